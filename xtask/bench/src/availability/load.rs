//! Writers and watchers. Nobody tells them of a fault: each goes to the next master when its own fails or is silent.

use super::{
    LIMIT,
    client::{Client, Connection, field},
    ensure, eventually,
    ledger::{Ledger, Version, WATCHERS, WRITERS},
};
use crate::{Outcome, figures::Figures};
use http::Method;
use http_body_util::BodyExt;
use luthier::env::{Cancel, Mono};
use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// How long a writer waits for an answer, and how far behind its schedule it may be and still catch up.
const PATIENCE: Duration = Duration::from_secs(2);
/// The last watcher leaves a master that is silent for so long. The others stay with theirs.
const SILENCE: Duration = Duration::from_secs(5);
/// Before the next master is tried.
const PAUSE: Duration = Duration::from_millis(10);

/// Runs until the runtime ends.
pub(super) struct Load {
    pub(super) client: Client,
    ledger: Mutex<Ledger>,
    route: Mutex<Route>,
    /// Between two updates of one writer.
    period: Duration,
}

/// The masters that clients use, until it is `over`.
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

    /// The masters in the order in which the `n`th client tries them.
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
    /// Begins `rate` updates a second at the master on `host`.
    pub(super) async fn start(client: Client, host: usize, rate: u32) -> Outcome<Arc<Self>> {
        let (env, mut ledger) = (client.env.clone(), Ledger::default());
        let mut connection = client.connect(host).await?;
        for (writer, known) in ledger.known.iter_mut().enumerate() {
            let made = connection
                .call(Method::POST, MAPS, config_map(writer, 0, ""))
                .await?;
            *known = Version::parse(&made)?;
        }
        let revision = ledger.revision();
        ledger
            .watchers
            .iter_mut()
            .for_each(|w| w.revision = revision);
        let load = Arc::new(Self {
            client,
            ledger: Mutex::new(ledger),
            route: Mutex::new(Route::new(&[host])),
            period: Duration::from_secs(WRITERS as u64) / rate,
        });
        (0..WRITERS).for_each(|n| env.spawn("writer", load.clone().writer(n)).detach());
        (0..WATCHERS).for_each(|n| env.spawn("watcher", load.clone().watcher(n)).detach());
        Ok(load)
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no client panics")
    }

    /// Spreads the clients over these masters. Of three, the first has a watcher that stays and the one that leaves.
    pub(super) async fn spread(&self, hosts: &[usize]) -> Outcome {
        self.settle().await?; // a master has no changes from before its start
        std::mem::replace(&mut *self.route(), Route::new(hosts))
            .over
            .cancel();
        self.settle().await
    }

    /// Waits until every writer has made an update that began after this call, and every watcher has seen those.
    pub(super) async fn settle(&self) -> Outcome {
        let wanted = self.ledger().known.map(|v| Version {
            count: v.count + 2,
            ..v
        });
        eventually(&self.client.env, async || {
            let ledger = self.ledger();
            let written = wanted
                .iter()
                .all(|v| ledger.known[v.writer].count >= v.count);
            ensure(written, "writers are stuck")?;
            ensure(ledger.all_saw(&wanted), "watchers are stuck")
        })
        .await
    }

    /// Reads a writer's ConfigMap, of every other writer by a list. Whether it lacks what was acknowledged before.
    pub(super) async fn is_stale(
        &self,
        connection: &mut Connection,
        writer: usize,
    ) -> Outcome<bool> {
        let known = self.ledger().known[writer];
        let by = ["/", "?fieldSelector=metadata.name%3D"][writer % 2];
        let path = format!("{MAPS}{by}load-{writer}");
        let text = self
            .client
            .env
            .timeout(LIMIT, connection.get(&path))
            .await??;
        let object = text
            .split_once(r#""items":"#)
            .map_or(&*text, |(_, items)| items);
        Ok(!Version::parse(object)?.includes(known))
    }

    /// Looks for the last writes on each of these masters, and says what went wrong since the start.
    pub(super) async fn judge(
        &self,
        name: &str,
        hosts: &[usize],
        figures: &mut Figures,
    ) -> Outcome {
        self.settle().await?;
        let mut missing = 0;
        for &host in hosts {
            let mut connection = self.client.connect(host).await?;
            for writer in 0..WRITERS {
                missing += usize::from(self.is_stale(&mut connection, writer).await?);
            }
        }
        let ledger = self.ledger();
        figures.add(
            format!("{name}: writes acknowledged"),
            ledger.writes as f64,
            "",
            None,
        );
        figures.never(format!("{name}: writes lost"), ledger.lost + missing);
        figures.never(format!("{name}: gaps in watches"), ledger.gaps);
        figures.never(format!("{name}: repeats in watches"), ledger.repeats);
        Ok(())
    }

    fn route(&self) -> MutexGuard<'_, Route> {
        self.route.lock().expect("no client panics")
    }

    async fn writer(self: Arc<Self>, n: usize) {
        let env = &self.client.env;
        let mut due = env.now() + self.period * n as u32 / WRITERS as u32;
        loop {
            let route = self.route().clone();
            for host in route.tries(n) {
                if self.write(n, host, &mut due, &route.over).await.is_err() {
                    self.ledger().failed += 1;
                    env.sleep(PAUSE).await;
                }
            }
        }
    }

    async fn write(&self, n: usize, host: usize, due: &mut Mono, over: &Cancel) -> Outcome {
        let (env, path) = (&self.client.env, format!("{MAPS}/load-{n}"));
        let mut connection = env.timeout(PATIENCE, self.client.connect(host)).await??;
        let mut last = Version::parse(&env.timeout(PATIENCE, connection.get(&path)).await??)?;
        self.ledger().read(last);
        while !over.is_cancelled() {
            env.sleep_until(*due).await;
            let next = config_map(n, last.count + 1, &last.revision.to_string());
            let update = connection.call(Method::PUT, &path, next);
            last = Version::parse(&env.timeout(PATIENCE, update).await??)?;
            let now = env.now();
            self.ledger().acknowledged(last, now);
            *due = (*due + self.period).max(Mono(now.0.saturating_sub(PATIENCE)));
        }
        Ok(())
    }

    async fn watcher(self: Arc<Self>, n: usize) {
        loop {
            let route = self.route().clone();
            for host in route.tries(n) {
                luthier::env::select! {
                    () = route.over.cancelled() => {}
                    _ = self.watch(n, host) => self.client.env.sleep(PAUSE).await,
                }
            }
        }
    }

    async fn watch(&self, n: usize, host: usize) -> Outcome {
        let silence = if n + 1 == WATCHERS { SILENCE } else { LIMIT };
        let after = self.ledger().watchers[n].revision;
        let path = format!("{MAPS}?watch=true&labelSelector=load&resourceVersion={after}");
        let mut connection = self.client.connect(host).await?;
        let mut body = connection.stream(Method::GET, &path, String::new()).await?;
        let mut unread = String::new();
        while let Some(frame) = self.client.env.timeout(silence, body.frame()).await? {
            unread += str::from_utf8(&frame?.into_data().unwrap_or_default())?; // all is ASCII
            let whole = unread.rfind('\n').map_or(0, |at| at + 1);
            for event in unread.drain(..whole).as_str().lines() {
                if field(event, "type")? == "ERROR" {
                    eprintln!("watcher {n} at master {host}: {event}");
                    self.ledger().expired(n);
                    return Ok(());
                }
                self.ledger().watched(n, Version::parse(event)?);
            }
        }
        Ok(())
    }
}

/// With 1 KiB of data.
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
