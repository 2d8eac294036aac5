//! The cost and the delay of the path between agents and servers.

mod earlier;

use super::{site::*, *};
use crate::fleet::{
    connection::Connection,
    protocol::{Assignments, Extent, MAX_BATCH_REPORTS, Offer, Outcome, Process, Request, Verdict},
};
use futures::{
    StreamExt,
    future::{join, join_all},
    stream::BoxStream,
};
use luthier_env::lock;
use luthier_store::{Store, StoreExt};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::sync::Notify;

/// A driver that sends notices, and counts its lists and stops.
#[derive(Clone, Default)]
struct Counting {
    runs: Arc<Mutex<BTreeMap<String, State>>>,
    changed: Arc<Notify>,
    lists: Arc<AtomicUsize>,
    stops: Arc<AtomicUsize>,
    /// The length of a detail that differs after each list, or 0 for none.
    detail_bytes: usize,
}

#[async_trait::async_trait]
impl Driver<Job> for Counting {
    async fn start(&self, id: &str, _: &Job) -> Result<(), DriverError> {
        lock(&self.runs).insert(id.to_owned(), State::Running(vec![]));
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        self.stops.fetch_add(1, Ordering::Relaxed);
        lock(&self.runs).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        self.lists.fetch_add(1, Ordering::Relaxed);
        Ok(lock(&self.runs).clone())
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let next = |changed: Arc<Notify>| async move {
            changed.notified().await;
            Some(((), changed))
        };
        futures::stream::unfold(self.changed.clone(), next).boxed()
    }

    fn detail(&self, _: &str) -> Value {
        match self.detail_bytes {
            0 => Value::Null,
            bytes => json!(format!("{:bytes$}", self.lists.load(Ordering::Relaxed))),
        }
    }
}

impl Counting {
    /// Runs the agent `a` with `works` works, which are called `w0` and so on.
    async fn serve(self, site: &Site, server: &Server, works: usize) -> (Self, Client<Job>) {
        let machine = site.machine("a");
        let capacity = Resources::new(100_000, 0).with_pods(1_000);
        let agent = Agent::new(&machine, "a", capacity, self.clone());
        let token = server.token(Role::Agent);
        machine
            .env()
            .spawn("agent", async move { agent.run(FIRST, &token).await })
            .detach();

        let client = site.client();
        for number in 0..works {
            client
                .create(&format!("w{number}"), &job("web"))
                .await
                .unwrap();
        }
        site.sleep(5 * SECOND).await;
        assert_eq!(lock(&self.runs).len(), works);
        (self, client)
    }

    fn set_all(&self, state: &State) {
        lock(&self.runs)
            .values_mut()
            .for_each(|run| *run = state.clone());
    }
}

fn has_exited(work: &Work<Job>) -> bool {
    work.state == State::Exited(0)
}

#[test]
fn job_meets_no_pause_from_its_creation_to_its_exit() {
    on_site(async |site| {
        let server = site.found().await;
        let (driver, client) = Counting::default().serve(&site, &server, 0).await;
        let began = site.sim.env.now();

        client.create("sum", &job("sum")).await.unwrap();
        client.until("sum", is_running).await.unwrap();
        driver.set_all(&State::Exited(0));
        driver.changed.notify_one();
        client.until("sum", has_exited).await.unwrap();

        let virtual_time = site.sim.env.now() - began;
        assert!(virtual_time < SECOND / 20, "{virtual_time:?}");
        site.sleep(MINUTE).await;
        assert_eq!(driver.stops.load(Ordering::Relaxed), 1);
    });
}

#[test]
fn job_costs_a_fixed_number_of_writes_and_reports() {
    on_site(async |site| {
        let server = site.found().await;
        let (driver, client) = Counting::default().serve(&site, &server, 0).await;
        let before = server.store().status().await.unwrap().revision;

        client.create("sum", &job("sum")).await.unwrap();
        site.sleep(SECOND / 10).await;
        driver.set_all(&State::Exited(0));
        driver.changed.notify_one();
        site.sleep(10 * SECOND).await;

        let writes = server.store().status().await.unwrap().revision.0 - before.0;
        // The creation, the binding, the start, the two states, and the stop.
        assert_eq!(writes, 6);
        let metrics = client.metrics().await.unwrap();
        assert!(metrics.contains("{request=\"report\"} 4\n"), "{metrics}");
    });
}

#[test]
fn driver_with_notices_is_listed_rarely_even_if_its_details_always_differ() {
    on_site(async |site| {
        let server = site.found().await;
        // Together, the details exceed a request.
        let driver = Counting {
            detail_bytes: 16_000,
            ..Counting::default()
        };
        let (driver, client) = driver.serve(&site, &server, 10).await;
        driver.lists.store(0, Ordering::Relaxed);
        site.sleep(MINUTE).await;
        assert_eq!(driver.lists.load(Ordering::Relaxed), 2);

        driver.set_all(&State::Exited(0));
        site.sleep(31 * SECOND).await;
        assert!(client.list().await.unwrap().iter().all(has_exited));
    });
}

#[test]
fn many_exits_share_transactions_and_end_all_their_waits_at_once() {
    on_site(async |site| {
        let server = site.found().await;
        let (driver, client) = Counting::default().serve(&site, &server, 130).await;
        let before = server.store().status().await.unwrap().revision;

        let names = Vec::from_iter((0..130).map(|number| format!("w{number}")));
        let waits = join_all(names.iter().map(|name| client.until(name, has_exited)));
        let exit = async {
            site.sleep(3 * SECOND + SECOND / 20).await;
            driver.set_all(&State::Exited(0));
            driver.changed.notify_one();
            site.sim.env.now()
        };
        let (results, exited) = join(waits, exit).await;

        assert!(results.iter().all(Result::is_ok));
        assert!(site.sim.env.now() - exited < SECOND / 10);
        let writes = server.store().status().await.unwrap().revision.0 - before.0;
        assert!((2..=4).contains(&writes), "{writes}");
    });
}

#[test]
fn report_that_a_restore_has_lost_is_repeated_in_the_new_session() {
    on_site(async |site| {
        let server = site.found().await;
        let (driver, client) = Counting::default().serve(&site, &server, 1).await;
        server.back_up(&site.backups).await.unwrap();
        let state = State::Running(vec![[10, 88, 0, 2].into()]);
        driver.set_all(&state);
        client.until("w0", |it| it.state == state).await.unwrap();

        server.stop().await;
        site.remove("s1");
        site.restore().await.unwrap();
        let _server = site.server(1).start().await.unwrap();
        site.sleep(10 * SECOND).await;
        assert_eq!(client.get("w0").await.unwrap().unwrap().state, state);
    });
}

#[test]
fn exit_during_an_outage_is_reported_in_the_new_session() {
    for works in [1, 40] {
        on_site(async move |site| {
            let server = site.found().await;
            let (driver, client) = Counting::default().serve(&site, &server, works).await;
            server.stop().await;
            driver.set_all(&State::Exited(0));
            driver.changed.notify_one();
            // The report's next attempt is then half a minute away.
            site.sleep(40 * SECOND).await;

            let _server = site.server(1).start().await.unwrap();
            site.sleep(5 * SECOND).await;
            let all = client.list().await.unwrap();
            assert_eq!(all.iter().filter(|it| has_exited(it)).count(), works);
        });
    }
}

/// An agent whose requests the test makes.
struct Manual {
    connection: Connection,
    process: Process,
}

impl Manual {
    /// Joins, and waits until the works `names` are bound.
    async fn join(site: &Site, names: &[&str]) -> (Self, Assignments) {
        let (identity, connection) = site.identity("a", "a").await;
        let agent = Self {
            connection,
            process: identity.process,
        };
        agent.heartbeat(&[], true).await;
        for name in names {
            site.client().create(name, &job("web")).await.unwrap();
        }
        site.sleep(5 * SECOND).await;
        let all = agent.heartbeat(&[], true).await.unwrap();
        (agent, all)
    }

    async fn heartbeat(&self, known: &[u8], takes_deltas: bool) -> Option<Assignments> {
        let offer = Offer::new(&Resources::new(1_000, 0));
        let request = json!({"Heartbeat": {
            "process": self.process, "offer": offer, "known": known, "takes_deltas": takes_deltas
        }});
        self.connection
            .call(&serde_json::from_value(request).unwrap())
            .await
            .unwrap()
    }

    async fn report_pending(&self, runs: &[&String]) -> Result<Vec<Outcome>> {
        let reports = runs.iter().zip(1..).map(|(run, sequence)| {
            let report =
                json!({"run": run, "sequence": sequence, "observation": {"Listed": "Pending"}});
            serde_json::from_value(report).unwrap()
        });
        let request = Request::Reports {
            takes_pages: false,
            process: self.process,
            reports: reports.collect(),
        };
        self.connection.call(&request).await
    }
}

#[test]
fn agent_gets_deltas_unless_it_has_missed_one_or_is_of_an_earlier_release() {
    on_site(async |site| {
        let _server = site.found().await;
        let (agent, all) = Manual::join(&site, &["one", "two"]).await;
        let client = site.client();
        let shape = |it: &Assignments| (it.extent, it.runs.len(), it.removed.len());
        assert!(agent.heartbeat(&all.digest, true).await.is_none());

        client.create("three", &job("web")).await.unwrap();
        client.delete("one").await.unwrap();
        site.sleep(SECOND).await;
        let delta = agent.heartbeat(&all.digest, true).await.unwrap();
        assert_eq!(shape(&delta), (Extent::Delta, 1, 1));

        let again = agent.heartbeat(&all.digest, true).await.unwrap();
        assert_eq!(shape(&again), (Extent::Complete, 2, 0));

        client.create("four", &job("web")).await.unwrap();
        let earlier = agent.heartbeat(&again.digest, false).await.unwrap();
        assert_eq!(shape(&earlier), (Extent::Complete, 3, 0));
        assert!(agent.heartbeat(&earlier.digest, false).await.is_none());
    });
}

#[test]
fn damaged_or_repeated_work_in_a_batch_affects_no_other() {
    on_site(async |site| {
        let server = site.found().await;
        let (agent, all) = Manual::join(&site, &["bad", "good"]).await;
        let ids = Vec::from_iter(all.runs.keys());
        server.store().put("fleet/work/bad", "{").await.unwrap();

        let outcomes = agent
            .report_pending(&[ids[0], ids[1], ids[1], &"x".to_owned()])
            .await
            .unwrap();
        assert!(matches!(
            outcomes[..],
            [
                Err((ErrorKind::Failed, _)),
                Ok(Verdict::Start(_)),
                Ok(Verdict::Start(_)),
                Ok(Verdict::Stop)
            ]
        ));
        assert_eq!(site.client().get("good").await.unwrap().unwrap().runs, 1);

        let oversized = agent.report_pending(&[ids[1]; MAX_BATCH_REPORTS + 1]).await;
        assert_fails(oversized, ErrorKind::Invalid, "at most 120");
    });
}
