//! Clients that take more than their share of a server or of its store.

use super::{
    plugged::{Faulty, found_on, start_agent},
    pool::{Pool, Sandbox, pool},
    site::*,
    *,
};
use crate::fleet::protocol::Request;
use futures::future::join_all;
use luthier_env::{Cancel, lock};
use luthier_store::{Store, StoreExt};
use std::{collections::BTreeMap, sync::Mutex};

const QUOTA_BYTES: u64 = 1 << 20;

#[test]
fn flood_of_requests_is_refused_and_delays_no_other_host() {
    on_site(async |site| {
        let env = &site.sim.env;
        let store = Faulty::new(env);
        let (server, client) = found_on(&site, store.clone()).await;
        site.sleep(SECOND).await;
        *lock(&store.0.write_delay) = 3 * SECOND;

        // There are more than a server has handshakes, and none may be evicted.
        let flooder = site.connection(&server.token(Role::Client));
        let flood = join_all((0..150).map(async |n| {
            let name = format!("w{n}");
            let spec = serde_json::value::to_raw_value(&job("web")).unwrap();
            flooder
                .sibling()
                .call::<()>(&Request::Create { name, spec })
                .await
        }));
        let other = async {
            site.sleep(SECOND).await;
            env.timeout(SECOND / 2, client.get("w")).await
        };
        let (mut results, served) = futures::join!(flood, other);

        served.unwrap().unwrap();
        results.retain(Result::is_err);
        assert_eq!(results.len(), 150 - 128);
        for refusal in results {
            let cause = "too many requests from the token \"client\" at caller";
            assert_fails(refusal, ErrorKind::Unavailable, cause);
        }
    });
}

#[test]
fn client_that_fills_the_store_is_refused_before_others_and_recovers_by_deleting() {
    on_site(async |site| {
        let server = site
            .server(1)
            .with_quota(QUOTA_BYTES)
            .start()
            .await
            .unwrap();
        start_agent(&site.machine("a"), &server);
        let token = server.token(Role::Client);
        let [flooder, other] = ["flooder", "other"]
            .map(|name| Client::<Job>::new(&site.machine(name), FIRST, &token).unwrap());
        let large = Job {
            place: Some("nowhere".into()),
            ..job(&"x".repeat(20_000))
        };

        let mut count = 0;
        while flooder.create(&format!("w{count}"), &large).await.is_ok() {
            count += 1;
        }
        assert!((35..47).contains(&count), "{count}");
        assert_fails(
            flooder.create("more", &large).await,
            ErrorKind::Failed,
            "its share",
        );
        flooder.create("w0", &large).await.unwrap();
        let mut stale = flooder.get("w0").await.unwrap().unwrap();
        stale.revision -= 1;
        assert_fails(
            flooder.update(&stale, &large).await,
            ErrorKind::Conflict,
            "",
        );

        let error = flooder.store().put("k", "v").await.unwrap_err();
        assert_eq!(*error.kind(), luthier_store::ErrorKind::NoSpace);
        other.create("web", &job("web")).await.unwrap();
        other.until("web", is_running).await.unwrap();

        let compacted = server.store().status().await.unwrap().compacted;
        flooder.create("more", &large).await.unwrap_err();
        assert_eq!(server.store().status().await.unwrap().compacted, compacted);

        for n in 0..10 {
            flooder.delete(&format!("w{n}")).await.unwrap();
        }
        flooder.create("more", &large).await.unwrap();
    });
}

#[test]
fn store_whose_alarm_is_raised_deletes_running_work_and_recovers() {
    on_site(async |site| {
        site.found().await.stop().await;
        let server = site
            .server(1)
            .with_quota(QUOTA_BYTES)
            .start()
            .await
            .unwrap();
        let host = start_agent(&site.machine("a"), &server);
        site.run("web", "a").await;
        for n in 0.. {
            if server
                .store()
                .put(format!("fleet/user/{n}"), vec![0; 100_000])
                .await
                .is_err()
            {
                break;
            }
        }
        assert!(server.store().status().await.unwrap().no_space);

        let client = site.client();
        client.delete("web").await.unwrap();
        assert_fails(
            client.create("db", &job("db")).await,
            ErrorKind::Failed,
            "delete work",
        );
        site.sleep(MINUTE).await;
        assert_eq!(host.sandboxes().await, 0);

        client.store().delete("0").await.unwrap();
        site.run("db", "a").await;
    });
}

/// Runs the works `w0` to `w29`, and lowers the quota to about half of their size.
async fn overfill(p: &mut Pool) {
    for n in 0..30 {
        p.run(&format!("w{n}"), |it| it.owner = "x".repeat(60_000))
            .await;
    }
    let server = Server::builder::<Sandbox>(&p.machines.boot("server"), FIRST);
    p.server = server.with_quota(QUOTA_BYTES).start().await.unwrap();
    assert!(p.server.store().status().await.unwrap().no_space);
}

#[test]
fn store_far_over_its_quota_deletes_running_work_and_overfills_no_agent() {
    pool(async |mut p| {
        p.run("slow", |it| (it.image, it.slots) = ("slow".into(), 4))
            .await;
        overfill(&mut p).await;

        p.client.delete("slow").await.unwrap();
        let first = p.get("w0").await;
        p.client.delete_unchanged(&first).await.unwrap();
        for n in 1..20 {
            p.client.delete(&format!("w{n}")).await.unwrap();
        }
        p.run("next", |it| it.slots = 4).await;

        let left = p.client.list().await.unwrap();
        assert!(left.iter().all(|work| work.runs == 1));
        assert_eq!((left.len(), p.runs().len()), (11, 11));
    });
}

#[test]
fn forgotten_run_whose_report_was_refused_keeps_its_room_and_repels_new_work() {
    pool(async |mut p| {
        p.run("slow", |it| {
            it.image = "slow".into();
            it.slots = 4;
        })
        .await;
        overfill(&mut p).await;
        // A restarted agent reports every run, which the full store does not record.
        p.boot_agent("a");
        p.sleep(20).await;

        p.client.delete("slow").await.unwrap();
        for n in 0..20 {
            p.client.delete(&format!("w{n}")).await.unwrap();
        }
        p.sleep(20).await;
        p.create("next", |it| it.slots = 4).await;

        let left = p.until("next", |work| work.agent.is_some()).await;
        assert_eq!(left.state, State::Pending);
        p.until("next", |work| work.agent.is_none()).await;
        assert_eq!(p.settled("next").await.runs, 1);
    });
}

#[test]
fn forgotten_run_keeps_its_room_while_its_stop_fails() {
    pool(async |mut p| {
        p.run("stubborn", |it| {
            it.image = "stubborn".into();
            it.slots = 4;
        })
        .await;
        overfill(&mut p).await;

        p.client.delete("stubborn").await.unwrap();
        for n in 0..20 {
            p.client.delete(&format!("w{n}")).await.unwrap();
        }
        p.sleep(40).await;

        assert_eq!(p.run("next", |it| it.slots = 4).await.runs, 1);
        assert!(p.runs().iter().all(|run| run.image != "stubborn"));
    });
}

#[test]
fn full_store_keeps_exclusive_work_until_there_is_room_or_its_agent_is_removed() {
    pool(async |mut p| {
        for agent in ["a", "b"] {
            p.run(agent, |it| {
                (it.is_exclusive, it.place) = (true, Some(agent.into()));
            })
            .await;
        }
        overfill(&mut p).await;
        for name in ["a", "b"] {
            assert_fails(
                p.client.delete(name).await,
                ErrorKind::Failed,
                "first delete other work",
            );
        }

        p.machines.boot("b");
        p.client.remove_agent("b").await.unwrap();
        p.client.delete("b").await.unwrap();
        for n in 0..20 {
            p.client.delete(&format!("w{n}")).await.unwrap();
        }
        p.client.delete("a").await.unwrap();
        p.sleep(30).await;
        assert_eq!(p.client.list().await.unwrap().len(), 10);
    });
}

/// A driver whose runs have large details once `is_verbose` is cancelled.
#[derive(Default)]
struct Verbose {
    runs: Mutex<BTreeMap<String, State>>,
    is_verbose: Cancel,
}

#[async_trait::async_trait]
impl Driver<Job> for Verbose {
    async fn start(&self, id: &str, _: &Job) -> Result<(), DriverError> {
        lock(&self.runs).insert(id.to_owned(), State::Running(vec![]));
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        lock(&self.runs).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        Ok(lock(&self.runs).clone())
    }

    fn detail(&self, _: &str) -> serde_json::Value {
        self.is_verbose
            .is_cancelled()
            .then(|| "x".repeat(16_000))
            .into()
    }
}

#[test]
fn running_work_whose_details_would_fill_the_store_can_be_deleted() {
    on_site(async |site| {
        let server = site.server(1).with_quota(QUOTA_BYTES);
        let server = server.start().await.unwrap();
        let machine = site.machine("a");
        let driver = Verbose::default();
        let is_verbose = driver.is_verbose.clone();
        let agent = Agent::new(&machine, "a", Resources::new(10_000, 0), driver);
        let token = server.token(Role::Agent);
        let run = async move { agent.run(FIRST, &token).await };
        machine.env().spawn("agent", run).detach();

        let client = Client::new(&machine, FIRST, &server.token(Role::Client)).unwrap();
        let names = Vec::from_iter((0..30).map(|n| format!("w{n}")));
        for name in &names {
            client
                .create(name, &job(&"x".repeat(22_000)))
                .await
                .unwrap();
            client.until(name, is_running).await.unwrap();
        }
        is_verbose.cancel();
        site.sleep(3 * MINUTE).await;
        let status = server.store().status().await.unwrap();
        assert!(
            !status.no_space && status.bytes > QUOTA_BYTES / 100 * 85,
            "{status:?}"
        );

        for name in &names[..15] {
            client.delete(name).await.unwrap();
        }
        site.sleep(2 * MINUTE).await;
        let left = client.list().await.unwrap();
        assert_eq!(left.len(), 15);
        assert!(left.iter().all(|it| it.runs == 1 && it.detail.is_string()));
    });
}
