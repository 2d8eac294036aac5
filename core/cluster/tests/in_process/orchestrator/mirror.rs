use super::{Replaceable, run};
use futures::{FutureExt, StreamExt};
use luthier::{
    core::{Cache, Delta},
    orchestrator::Mirror,
    store::{ErrorKind, MemoryStore, Put, Store, StoreExt, Txn},
};
use std::{sync::Arc, time::Duration};

fn content(mirror: &Mirror<u32>) -> Vec<String> {
    let records = mirror.list().into_iter();
    records
        .map(|r| format!("{}={}", r.name(), r.value()))
        .collect()
}

#[test]
fn writes_compare_and_swap_and_are_visible_on_return() {
    run(1, async |w| {
        let (env, store) = w.node("a");
        let mirror = Mirror::<u32>::builder(&env, store, "n/")
            .with_index("parity", |n| vec![(n.value() % 2).to_string()])
            .start();
        assert!(mirror.create("a", &1).await.unwrap().is_some());
        assert_eq!(mirror.create("a", &9).await.unwrap(), None);
        let first = mirror.get("a").unwrap();
        assert!(mirror.update(&first, &2).await.unwrap().is_some());
        assert_eq!(mirror.update(&first, &9).await.unwrap(), None);
        assert_eq!(mirror.delete(&first).await.unwrap(), None);
        let second = &mirror.by_index("parity", "0")[0];
        assert!(mirror.delete(second).await.unwrap().is_some());
        assert!(mirror.list().is_empty());
    });
}

#[test]
fn update_keeps_the_lease_of_the_key() {
    run(1, async |w| {
        let lease = w
            .store
            .leases()
            .unwrap()
            .grant(Duration::from_secs(5), None);
        let put = Put::new("n/a", "1").with_lease(lease.await.unwrap().id);
        w.store.txn(Txn::new().then(put)).await.unwrap();
        let mirror = Mirror::<u32>::start(&w.env, w.store.clone(), "n/");
        mirror.ready().await;
        mirror
            .update(&mirror.get("a").unwrap(), &2)
            .await
            .unwrap()
            .unwrap();
        mirror.until(<[_]>::is_empty).await;
    });
}

#[test]
fn prefix_of_several_pages_is_listed_whole() {
    run(1, async |w| {
        for page in 0..5 {
            let puts = (0..500).map(|n| Put::new(format!("n/{page}-{n}"), "1"));
            w.store.txn(puts.fold(Txn::new(), Txn::then)).await.unwrap();
        }
        w.store.put("other", "not JSON").await.unwrap();
        let mirror = Mirror::<u32>::start(&w.env, w.store.clone(), "n/");
        mirror.ready().await;
        assert_eq!(mirror.list().len(), 2500);
        assert_eq!(w.env.health().failure("undecodable-object"), None);
    });
}

#[test]
fn compacted_watch_is_replaced_by_the_differences_of_a_new_list() {
    run(1, async |w| {
        let (env, store) = w.node("a");
        let mirror = Mirror::<u32>::start(&env, store, "n/");
        for name in ["changed", "deleted", "same"] {
            mirror.create(name, &1).await.unwrap();
        }
        let mut deltas = mirror.subscribe();
        while deltas.next().now_or_never().is_some() {}

        env.freeze();
        w.store.delete("n/deleted").await.unwrap();
        w.store.put("n/changed", "2").await.unwrap();
        let latest = w.store.put("n/changed", "3").await.unwrap();
        w.store.compact(latest).await.unwrap();
        env.thaw();
        w.sleep(5).await;

        assert_eq!(content(&mirror), ["changed=3", "same=1"]);
        assert_eq!(env.health().metrics()["mirror"].failures, 1);
        let delivered = std::iter::from_fn(|| deltas.next().now_or_never());
        assert_eq!(delivered.count(), 2, "the unchanged key is not delivered");
    });
}

#[test]
fn silent_partition_fails_the_health_check_until_the_mirror_catches_up() {
    run(1, async |w| {
        let (env, store) = w.node("a");
        let mirror = Mirror::<u32>::start(&env, store, "n/");
        mirror.create("old", &1).await.unwrap();
        w.network.partition("a", "db");
        w.sleep(45).await;
        assert!(env.health().failure("mirror").unwrap().starts_with("n/: "));
        assert_eq!(content(&mirror), ["old=1"]);
        w.store.put("n/new", "2").await.unwrap();
        w.network.heal();
        w.sleep(10).await;
        assert_eq!(content(&mirror), ["new=2", "old=1"]);
        assert_eq!(env.health().failure("mirror"), None);
    });
}

#[test]
fn mirror_follows_a_store_that_lost_its_data() {
    run(1, async |w| {
        let store = Replaceable::new(w.store.clone());
        let mirror = Mirror::<u32>::start(&w.env, store.clone(), "n/");
        for name in ["a", "b", "c"] {
            mirror.create(name, &1).await.unwrap();
        }
        // The key has the same revision as before, but another value.
        let restored = Arc::new(MemoryStore::new(&w.env));
        restored.put("n/a", "7").await.unwrap();
        *store.0.lock().unwrap() = restored;
        w.sleep(15).await;
        assert_eq!(content(&mirror), ["a=7"]);
        mirror.create("d", &8).await.unwrap();
        assert_eq!(content(&mirror), ["a=7", "d=8"]);
    });
}

#[test]
fn undecodable_value_affects_only_its_key_and_is_reported() {
    run(1, async |w| {
        w.store.put("n/bad", "{").await.unwrap();
        w.store.put(&b"n/\xff"[..], "1").await.unwrap();
        let mirror = Mirror::<u32>::start(&w.env, w.store.clone(), "n/");
        mirror.create("good", &1).await.unwrap();
        w.store.put("n/good", "-1").await.unwrap();
        mirror.create("later", &2).await.unwrap();
        assert_eq!(content(&mirror), ["good=1", "later=2"]);
        assert_eq!(w.env.health().metrics()["undecodable-object"].failing, 3);
        let cause = w.env.health().failure("undecodable-object").unwrap();
        assert!(cause.starts_with("n/good: not the JSON of u32"), "{cause}");

        w.store.put("n/good", "3").await.unwrap();
        w.store.delete("n/bad").await.unwrap();
        w.store.delete(&b"n/\xff"[..]).await.unwrap();
        w.sleep(1).await;
        assert_eq!(content(&mirror), ["good=3", "later=2"]);
        assert_eq!(w.env.health().failure("undecodable-object"), None);
    });
}

#[test]
fn write_whose_response_is_lost_conflicts_when_repeated() {
    run(1, async |w| {
        let (env, store) = w.node("a");
        let mirror = Mirror::<u32>::start(&env, store, "n/");
        w.network.set("db", "a", |link| link.cut = true);
        let error = mirror.create("a", &1).await.unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::Indeterminate);
        w.network.heal();
        assert_eq!(mirror.create("a", &1).await.unwrap(), None);
        mirror.refresh().await;
        assert_eq!(content(&mirror), ["a=1"]);
    });
}

#[test]
fn watch_lives_as_long_as_a_subscription() {
    run(1, async |w| {
        let (env, store) = w.node("a");
        let mut deltas = Mirror::<u32>::start(&env, store, "n/").subscribe();
        assert!(matches!(deltas.next().await, Some(Delta::Synced)));
        w.store.put("n/a", "1").await.unwrap();
        assert!(matches!(deltas.next().await, Some(Delta::Upsert { .. })));
        drop(deltas);
        w.sleep(1).await;
        assert!(env.stragglers().is_empty());
    });
}
