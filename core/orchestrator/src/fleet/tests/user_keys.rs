//! The store of a client.

use super::{
    plugged::{Faulty, found_on},
    site::*,
    *,
};
use crate::Mirror;
use futures::StreamExt;
use luthier_env::lock;
use luthier_store::{
    Delete, ErrorKind as Kind, KeyRange, Put, RangeRequest, Store, StoreExt, Txn, WatchRequest,
    testing::{Fixture, TestResult, run_test_case, strict_test_cases, verify_strict},
};
use std::sync::Mutex;

#[derive(Debug)]
struct Fleets {
    sim: Sim,
    /// Whether a crash takes the server too, and not only the client.
    crashes_server: bool,
    current: Mutex<Option<(SimulatedMachines, Server)>>,
}

impl Fleets {
    async fn start(&self, machines: SimulatedMachines) -> Arc<dyn Store> {
        let server = Server::builder::<Job>(&machines.boot("server"), FIRST);
        let server = server.start().await.unwrap();
        *lock(&self.current) = Some((machines, server));
        self.connect()
    }

    fn connect(&self) -> Arc<dyn Store> {
        let current = lock(&self.current);
        let (machines, server) = current.as_ref().unwrap();
        let client =
            Client::<Job>::new(&machines.boot("laptop"), FIRST, &server.token(Role::Client));
        client.unwrap().store()
    }
}

#[async_trait::async_trait]
impl Fixture for Fleets {
    async fn open(&self) -> Arc<dyn Store> {
        let store = self.start(SimulatedMachines::new(&self.sim)).await;
        self.advance(SECOND).await; // the election takes a revision
        store
    }

    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        if !self.crashes_server {
            return Some(self.connect());
        }
        let machines = lock(&self.current).as_ref()?.0.clone();
        Some(self.start(machines).await)
    }

    async fn advance(&self, time: Duration) {
        self.sim.env.sleep(time).await;
    }
}

#[test]
fn client_store_passes_the_strict_contract() {
    Simulation::new(1).run(async |sim: Sim| {
        let mut fleets = Fleets {
            sim,
            crashes_server: false,
            current: Mutex::default(),
        };
        verify_strict(&fleets).await.assert_passed();

        // The other clauses on crashes count revisions, of which a server's start takes some.
        fleets.crashes_server = true;
        for name in [
            "what_was_acknowledged_survives_a_crash",
            "a_watch_goes_on_or_is_refused_after_a_crash",
        ] {
            let case = strict_test_cases().iter().find(|case| case.name == name);
            assert_eq!(
                run_test_case(&fleets, case.unwrap()).await,
                TestResult::Passed
            );
        }
    });
}

#[test]
fn client_store_reaches_no_key_lease_or_history_of_the_fleet() {
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        world.run("web", &job("web")).await;
        let store = world.client.store();
        let whole = world.server.store();
        whole.put("other", "").await.unwrap();

        let revision = store.put("fleet/work/web", "").await.unwrap();
        store.compact(revision).await.unwrap();
        assert_eq!(store.list("").await.unwrap().1.len(), 1);
        let wipe = Txn::new().then(Txn::new().then(Delete::new(KeyRange::all())));
        store.txn(wipe).await.unwrap();
        let lease = whole.get("fleet/leader").await.unwrap().unwrap().lease;
        let leased = store.txn(Txn::new().then(Put::new("k", "").with_lease(lease)));
        assert_eq!(*leased.await.unwrap_err().kind(), Kind::LeaseNotFound);

        assert!(is_running(&world.get("web").await));
        assert!(whole.get("other").await.unwrap().is_some());
        assert!(whole.status().await.unwrap().compacted < revision);
    });
}

#[test]
fn large_ranges_and_revisions_arrive_whole_and_large_transactions_are_refused() {
    simulate(async |world| {
        let store = world.client.store();
        for key in ["a", "b", "c", "d"] {
            store.put(key, vec![7; 600 << 10]).await.unwrap();
        }
        let three = RangeRequest::new(KeyRange::all())
            .with_limit(3)
            .with_total();
        let found = store.range(three).await.unwrap();
        assert_eq!((found.kvs.len(), found.count, found.more), (3, 4, true));

        let puts = (0..128).map(|n| Put::new(n.to_string(), ""));
        let reads = (0..20).map(|_| RangeRequest::new("a"));
        for txn in [
            puts.fold(Txn::new(), Txn::then),
            reads.fold(Txn::new(), Txn::then),
            Txn::new().then(Put::new("k", vec![0; 2 << 20])),
        ] {
            assert_eq!(*store.txn(txn).await.unwrap_err().kind(), Kind::TooLarge);
        }

        let mut watch = store
            .watch(WatchRequest::new(KeyRange::all()).with_prev())
            .await
            .unwrap();
        store
            .txn(Txn::new().then(Delete::new(KeyRange::all())))
            .await
            .unwrap();
        let events = watch.next().await.unwrap().unwrap().events;
        assert_eq!(
            Vec::from_iter(events.iter().map(|it| it.kv.key[0])),
            b"abcd"
        );
    });
}

#[test]
fn write_whose_response_is_lost_is_not_repeated() {
    on_site(async |site| {
        let store = Faulty::new(&site.sim.env);
        let (_server, client) = found_on(&site, store.clone()).await;
        client.store().get("k").await.unwrap();

        *lock(&store.0.write_delay) = 6 * SECOND;
        let error = client.store().put("k", "v").await.unwrap_err();

        assert_eq!(*error.kind(), Kind::Indeterminate);
        site.sleep(MINUTE).await;
        assert_eq!(client.store().get("k").await.unwrap().unwrap().version, 1);
    });
}

#[test]
fn watch_continues_after_a_failover_and_mirror_follows_a_restore() {
    on_site(async |site| {
        let first = site.found().await;
        let second = site.joining(2, 1).start().await.unwrap();
        let third = site.joining(3, 1).start().await.unwrap();
        let client = site.client();
        let apps = Mirror::<u32>::start(client.env(), client.store(), "apps/");
        apps.create("kept", &1).await.unwrap();
        first.back_up(&site.backups).await.unwrap();
        let mut watch = client
            .store()
            .watch(WatchRequest::new("apps/lost"))
            .await
            .unwrap();

        first.stop().await;
        site.sleep(5 * SECOND).await;
        let created = apps.create("lost", &2).await.unwrap().unwrap();
        assert_eq!(watch.next().await.unwrap().unwrap().revision, created);
        assert_eq!(apps.list().len(), 2);

        futures::join!(second.stop(), third.stop());
        site.remove("s1/store");
        site.restore().await.unwrap();
        let _restored = site.server(1).start().await.unwrap();
        let error = watch.next().await.unwrap().unwrap_err();
        assert!(matches!(error.kind(), Kind::Compacted { .. }), "{error:?}");
        apps.until(|all| matches!(all, [one] if one.name() == "kept"))
            .await;
    });
}
