use super::{Replaceable, World, run};
use luthier::{
    core::Elector,
    env::Env,
    orchestrator::{FencedStore, StoreElector},
    store::{ErrorKind, Revision, StoreExt},
};
use std::time::Duration;

const TTL: Duration = Duration::from_secs(15);

fn candidate(w: &World, name: &str) -> (Env, StoreElector) {
    let (env, store) = w.node(name);
    let elector = StoreElector::new(&env, store, "leader", name);
    (env, elector.expect("the store should have leases"))
}

#[test]
fn term_is_marked_as_a_revision_for_the_log() {
    run(1, async |w| {
        let (_, elector) = candidate(&w, "a");
        assert!(elector.elected().await.is_revision);
    });
}

#[test]
fn leader_keeps_its_term_until_it_resigns() {
    run(1, async |w| {
        let ((_, a), (_, b)) = (candidate(&w, "a"), candidate(&w, "b"));
        let first = a.elected().await;
        let mut second = b.elected();
        assert!(w.env.timeout(20 * TTL, &mut second).await.is_err());
        assert!(!first.lost.is_cancelled());
        a.resign(first.clone()).await;
        let second = w.env.timeout(TTL / 10, second).await.unwrap();
        assert!(first.lost.is_cancelled() && second.transitions > first.transitions);

        a.resign(first).await;
        assert_eq!(a.leader().await.unwrap().as_deref(), Some("b"));
    });
}

#[test]
fn partitioned_leader_steps_down_before_its_successor_is_elected() {
    run(1, async |w| {
        let ((env, a), (_, b)) = (candidate(&w, "a"), candidate(&w, "b"));
        let first = a.elected().await;
        w.network.partition("a", "db");
        w.env.timeout(TTL + TTL / 10, b.elected()).await.unwrap();
        assert!(first.lost.is_cancelled());

        let mut again = a.elected();
        assert!(w.env.timeout(2 * TTL, &mut again).await.is_err());
        assert!(env.health().failure("election").is_some());
    });
}

#[test]
fn write_of_a_suspended_leader_is_fenced_by_the_store() {
    run(1, async |w| {
        // Both candidates have one identity, as a restarted master would.
        let ((env, a), (_, successor)) = (candidate(&w, "a"), candidate(&w, "a"));
        let term = a.elected().await;
        let fenced = FencedStore::new(w.store.clone(), &term);
        let written = fenced.put("k", "in time").await.unwrap();
        assert_eq!(fenced.get("k").await.unwrap().unwrap().modified, written);
        assert_eq!(
            fenced.update("k", Revision(1), "stale").await.unwrap(),
            None
        );

        env.freeze();
        successor.elected().await;
        assert!(!term.lost.is_cancelled(), "the old leader has not noticed");
        let error = fenced.put("k", "late").await.unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::Fenced);
        assert!(term.lost.is_cancelled());
        assert_eq!(fenced.get("k").await.unwrap().unwrap().value, "in time");
    });
}

#[test]
fn term_ends_when_its_key_is_deleted_or_its_elector_is_dropped() {
    run(1, async |w| {
        let (_, a) = candidate(&w, "a");
        let term = a.elected().await;
        w.store.delete("leader").await.unwrap();
        w.env.timeout(TTL / 2, term.lost.cancelled()).await.unwrap();

        let term = a.elected().await;
        drop(a);
        assert!(term.lost.is_cancelled());
        w.env
            .timeout(2 * TTL, candidate(&w, "b").1.elected())
            .await
            .unwrap();
    });
}

#[test]
fn candidate_whose_winning_response_is_lost_recognizes_its_key() {
    run(1, async |w| {
        let (env, a) = candidate(&w, "a");
        let slow = Duration::from_millis(100);
        w.network.set("db", "a", |link| link.latency = (slow, slow));
        // The transaction follows two responses, and its own response is blocked.
        let term = env.spawn("campaign", async move { (a.elected().await, a) });
        w.env.sleep(slow + slow / 2).await;
        w.network.set("db", "a", |link| link.cut = true);
        w.sleep(6).await;
        let key = w.store.get("leader").await.unwrap().unwrap();
        w.network.heal();
        assert_eq!(term.await.unwrap().0.transitions, key.created.0);
    });
}

#[test]
fn store_without_leases_and_key_without_a_lease_are_reported() {
    run(1, async |w| {
        let plain = Replaceable::new(w.store.clone());
        let error = StoreElector::new(&w.env, plain, "leader", "a").unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::Unsupported);

        w.store.put("leader", "nobody").await.unwrap();
        let (env, a) = candidate(&w, "a");
        let mut campaign = a.elected();
        assert!(w.env.timeout(TTL, &mut campaign).await.is_err());
        assert!(
            env.health()
                .failure("election")
                .unwrap()
                .contains("no lease")
        );
    });
}
