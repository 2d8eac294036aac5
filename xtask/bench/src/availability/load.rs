//! The load: writers and watchers. They are not notified of faults; each fails over to the next
//! server after an error or a timeout.

use super::{
    STEP_TIMEOUT,
    checker::{Checker, Version, WATCHERS, WRITERS},
    client::{Client, Connection, field},
    ensure, eventually,
};
use crate::{Outcome, measurements::Measurements};
use http::Method;
use http_body_util::BodyExt;
use luthier::env::{Cancel, MonotonicTime};
use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";
/// The timeout of a writer's request, and the most that a writer catches up on its schedule.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time without data after which the last watcher fails over. The other watchers wait much
/// longer.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before the next server is tried.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The writer and watcher tasks, which run until the runtime shuts down.
pub(super) struct Load {
    pub(super) client: Client,
    checker: Mutex<Checker>,
    route: Mutex<Route>,
    /// The interval between two updates by one writer.
    period: Duration,
}

/// The servers that clients use until `over` is cancelled.
#[derive(Clone)]
struct Route {
    hosts: Vec<usize>,
    over: Cancel,
}

impl Route {
    fn new(hosts: &[usize]) -> Self {
        Self {
            hosts: hosts.to_vec(),
            over: Cancel::new(),
        }
    }

    /// Returns the servers in the order in which the `n`th client tries them.
    fn tries(&self, n: usize) -> impl Iterator<Item = usize> + Send {
        self.hosts
            .iter()
            .copied()
            .cycle()
            .skip(n)
            .take_while(|_| !self.over.is_cancelled())
    }
}

impl Load {
    /// Starts `rate` updates per second against the server on `host`.
    pub(super) async fn start(client: Client, host: usize, rate: u32) -> Outcome<Arc<Self>> {
        let (env, mut checker) = (client.env.clone(), Checker::default());
        let mut connection = client.connect(host).await?;
        for (writer, known) in checker.known.iter_mut().enumerate() {
            let made = connection
                .call(Method::POST, CONFIG_MAPS_PATH, config_map(writer, 0, ""))
                .await?;
            *known = Version::parse(&made)?;
        }
        let revision = checker.revision();
        checker
            .watchers
            .iter_mut()
            .for_each(|w| w.revision = revision);
        let load = Arc::new(Self {
            client,
            checker: Mutex::new(checker),
            route: Mutex::new(Route::new(&[host])),
            period: Duration::from_secs(WRITERS as u64) / rate,
        });
        (0..WRITERS).for_each(|n| env.spawn("writer", load.clone().writer(n)).detach());
        (0..WATCHERS).for_each(|n| env.spawn("watcher", load.clone().watcher(n)).detach());
        Ok(load)
    }

    pub(super) fn checker(&self) -> MutexGuard<'_, Checker> {
        self.checker
            .lock()
            .expect("no client task should have panicked")
    }

    /// Spreads the clients over `hosts`. With three hosts, the first gets both a watcher that stays
    /// and the one that fails over.
    pub(super) async fn spread(&self, hosts: &[usize]) -> Outcome {
        self.settle().await?; // A server has no history from before its start.
        std::mem::replace(&mut *self.route(), Route::new(hosts))
            .over
            .cancel();
        self.settle().await
    }

    /// Waits until every writer has completed an update that began after this call, and every
    /// watcher has seen those updates.
    pub(super) async fn settle(&self) -> Outcome {
        let wanted = self.checker().known.map(|v| Version {
            count: v.count + 2,
            ..v
        });
        eventually(&self.client.env, async || {
            let checker = self.checker();
            let written = wanted
                .iter()
                .all(|v| checker.known[v.writer].count >= v.count);
            ensure(written, "writers are stuck")?;
            ensure(checker.all_saw(&wanted), "watchers are stuck")
        })
        .await
    }

    /// Reads a writer's ConfigMap, and returns whether it lacks a write that was acknowledged
    /// earlier. Odd-numbered writers are read with a list, the others with a get.
    pub(super) async fn is_stale(
        &self,
        connection: &mut Connection,
        writer: usize,
    ) -> Outcome<bool> {
        let known = self.checker().known[writer];
        let by = ["/", "?fieldSelector=metadata.name%3D"][writer % 2];
        let path = format!("{CONFIG_MAPS_PATH}{by}load-{writer}");
        let text = self
            .client
            .env
            .timeout(STEP_TIMEOUT, connection.get(&path))
            .await??;
        let object = text
            .split_once(r#""items":"#)
            .map_or(&*text, |(_, items)| items);
        Ok(!Version::parse(object)?.includes(known))
    }

    /// Checks that each of `hosts` has the last writes, and records all violations since the start.
    pub(super) async fn verify(
        &self,
        name: &str,
        hosts: &[usize],
        measurements: &mut Measurements,
    ) -> Outcome {
        self.settle().await?;
        let mut missing = 0;
        for &host in hosts {
            let mut connection = self.client.connect(host).await?;
            for writer in 0..WRITERS {
                missing += usize::from(self.is_stale(&mut connection, writer).await?);
            }
        }
        let checker = self.checker();
        measurements.add(
            format!("{name}: writes acknowledged"),
            checker.writes as f64,
            "",
        );
        measurements.violations(format!("{name}: writes lost"), checker.lost + missing);
        measurements.violations(format!("{name}: gaps in watches"), checker.gaps);
        measurements.violations(format!("{name}: repeats in watches"), checker.repeats);
        Ok(())
    }

    fn route(&self) -> MutexGuard<'_, Route> {
        self.route
            .lock()
            .expect("no client task should have panicked")
    }

    async fn writer(self: Arc<Self>, n: usize) {
        let env = &self.client.env;
        let mut due = env.now() + self.period * n as u32 / WRITERS as u32;
        loop {
            let route = self.route().clone();
            for host in route.tries(n) {
                if self.write(n, host, &mut due, &route.over).await.is_err() {
                    self.checker().failed += 1;
                    env.sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn write(
        &self,
        n: usize,
        host: usize,
        due: &mut MonotonicTime,
        over: &Cancel,
    ) -> Outcome {
        let (env, path) = (&self.client.env, format!("{CONFIG_MAPS_PATH}/load-{n}"));
        let mut connection = env
            .timeout(WRITE_TIMEOUT, self.client.connect(host))
            .await??;
        let mut last = Version::parse(&env.timeout(WRITE_TIMEOUT, connection.get(&path)).await??)?;
        self.checker().read(last);
        while !over.is_cancelled() {
            env.sleep_until(*due).await;
            let next = config_map(n, last.count + 1, &last.revision.to_string());
            let update = connection.call(Method::PUT, &path, next);
            last = Version::parse(&env.timeout(WRITE_TIMEOUT, update).await??)?;
            let now = env.now();
            self.checker().acknowledged(last, now);
            *due = (*due + self.period).max(MonotonicTime(now.0.saturating_sub(WRITE_TIMEOUT)));
        }
        Ok(())
    }

    async fn watcher(self: Arc<Self>, n: usize) {
        loop {
            let route = self.route().clone();
            for host in route.tries(n) {
                luthier::env::select! {
                    () = route.over.cancelled() => {}
                    _ = self.watch(n, host) => self.client.env.sleep(RETRY_DELAY).await,
                }
            }
        }
    }

    async fn watch(&self, n: usize, host: usize) -> Outcome {
        let silence = if n + 1 == WATCHERS {
            WATCH_IDLE_TIMEOUT
        } else {
            STEP_TIMEOUT
        };
        let after = self.checker().watchers[n].revision;
        let path =
            format!("{CONFIG_MAPS_PATH}?watch=true&labelSelector=load&resourceVersion={after}");
        let mut connection = self.client.connect(host).await?;
        let mut body = connection.stream(Method::GET, &path, String::new()).await?;
        let mut unread = String::new();
        while let Some(frame) = self.client.env.timeout(silence, body.frame()).await? {
            unread += str::from_utf8(&frame?.into_data().unwrap_or_default())?; // ASCII only.
            let whole = unread.rfind('\n').map_or(0, |at| at + 1);
            for event in unread.drain(..whole).as_str().lines() {
                if field(event, "type")? == "ERROR" {
                    eprintln!("watcher {n} at server {host}: {event}");
                    self.checker().expired(n);
                    return Ok(());
                }
                self.checker().watched(n, Version::parse(event)?);
            }
        }
        Ok(())
    }
}

/// Returns a writer's ConfigMap, with 1 KiB of data.
fn config_map(writer: usize, count: u64, version: &str) -> String {
    let metadata =
        format!(r#""name":"load-{writer}","resourceVersion":"{version}","labels":{{"load":""}}"#);
    let data = format!(
        r#""by":"{writer}","count":"{count}","fill":"{}""#,
        "x".repeat(1024)
    );
    format!(
        r#"{{"kind":"ConfigMap","apiVersion":"v1","metadata":{{{metadata}}},"data":{{{data}}}}}"#
    )
}
