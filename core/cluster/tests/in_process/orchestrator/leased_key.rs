use super::{World, run};
use luthier::{env::Env, orchestrator::LeasedKey, store::StoreExt};
use std::time::Duration;

fn register(w: &World, node: &str, value: u32) -> (Env, LeasedKey) {
    let (env, store) = w.node(node);
    let key = LeasedKey::start(&env, store, "hosts/h", &value, Duration::from_secs(10));
    (env, key.expect("the store should have leases"))
}

async fn value(w: &World) -> Option<u32> {
    let found = w
        .store
        .get("hosts/h")
        .await
        .expect("the read should succeed");
    serde_json::from_slice(&found?.value).ok()
}

#[test]
fn key_outlives_its_handle_but_not_its_host() {
    run(1, async |w| {
        let (env, _) = register(&w, "h", 1);
        w.sleep(100).await;
        let kv = w.store.get("hosts/h").await.unwrap().unwrap();
        assert_eq!(kv.version, 1, "renewals do not write the key");
        env.kill();
        w.sleep(11).await;
        assert_eq!(value(&w).await, None);
    });
}

#[test]
fn partitioned_host_learns_of_its_expiry_first_and_registers_again() {
    run(1, async |w| {
        let (env, key) = register(&w, "h", 1);
        let lost = key.held().await;
        w.network.partition("h", "db");
        lost.cancelled().await;
        assert_eq!(value(&w).await, Some(1));
        key.set(&2).unwrap();
        w.sleep(20).await;
        assert_eq!(value(&w).await, None);
        assert!(env.health().failure("lease").is_some());

        w.network.heal();
        assert!(!key.held().await.is_cancelled());
        assert_eq!(value(&w).await, Some(2));
        assert_eq!(env.health().failure("lease"), None);
    });
}

#[test]
fn key_is_restored_after_a_deletion_and_leased_after_a_plain_put() {
    run(1, async |w| {
        let (_, key) = register(&w, "h", 1);
        let lost = key.held().await;
        w.store.delete("hosts/h").await.unwrap();
        w.sleep(4).await;
        assert!(lost.is_cancelled());
        assert_eq!(value(&w).await, Some(1));

        w.store.put("hosts/h", "7").await.unwrap();
        w.sleep(4).await;
        assert_eq!(value(&w).await, Some(7));
        key.release().await.unwrap();
        assert_eq!(value(&w).await, None);
    });
}

#[test]
fn later_holder_replaces_an_earlier_one_which_does_not_fight_back() {
    run(1, async |w| {
        let (env, first) = register(&w, "old", 1);
        let lost = first.held().await;
        let (_, second) = register(&w, "new", 2);
        w.sleep(60).await;
        let kv = w.store.get("hosts/h").await.unwrap().unwrap();
        assert_eq!((&kv.value[..], kv.version), (&b"2"[..], 2));
        assert!(lost.is_cancelled());
        assert!(
            env.health()
                .failure("lease")
                .unwrap()
                .contains("another lease")
        );

        second.release().await.unwrap();
        first.held().await;
        assert_eq!(value(&w).await, Some(1));
    });
}
