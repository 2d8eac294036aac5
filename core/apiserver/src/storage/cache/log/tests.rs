//! The memory of a log, and what watchers get from its packed part.

use super::*;
use futures::FutureExt;
use std::sync::Weak;

const PODS: usize = 1000;
const VERSIONS: usize = 5;

/// Returns a pod of 4 KiB, most of which it has in common with the others.
fn pod(number: usize, revision: u64) -> Object {
    let common = String::from_iter((0..800).map(|n| format!("{n:04x} ")));
    let node = number % 10;
    let text = format!(
        r#"{{"kind":"Pod","apiVersion":"v1","metadata":{{"name":"p{number}","labels":{{"at":"{revision}"}}}},"spec":{{"nodeName":"n{node}","hostname":"{common}"}}}}"#
    );
    Object::new("/pods", &format!("a/p{number}"), text.into(), revision).unwrap()
}

/// Writes each pod in turn, from revision 1 on, and returns all versions.
fn churn(cache: &Cache) -> Vec<Weak<Object>> {
    let resource = Arc::<str>::from("/pods");
    let mut written = Vec::new();
    for index in 0..PODS * VERSIONS {
        let revision = index as u64 + 1;
        let new = Arc::new(pod(index % PODS, revision));
        written.push(Arc::downgrade(&new));
        cache.update(|state| {
            let key = new.key().clone();
            let new = Some(new);
            let old = state.view.change(&resource, &key, revision, new.clone());
            state.view.set_revision(revision);
            let changes = vec![Change { revision, old, new }];
            state.append(resource.clone(), changes, MonotonicTime(Duration::ZERO));
        });
    }
    written
}

#[test]
fn log_frees_replaced_objects_and_still_delivers_each_change() {
    let cache = Arc::new(Cache::default());
    let written = churn(&cache);
    let whole = written.iter().filter(|o| o.strong_count() > 0).count();
    assert!(whole <= PODS + MAX_UNPACKED_BYTES / 4000, "{whole}");

    for (scope, step) in [(Scope::All, 1), (Scope::Node("n0".into()), 10)] {
        let mut watcher = cache.watch_after("/pods", scope, 0).unwrap();
        for index in (0..PODS * VERSIONS).step_by(step) {
            let change = watcher.take(1).unwrap().0.remove(0);
            let revision = index as u64 + 1;
            let json = |revision| pod(index % PODS, revision).json();
            let old = (index >= PODS).then(|| json(revision - PODS as u64));
            assert_eq!(change.old.map(|o| o.json()), old);

            let new = change.new.unwrap();
            assert_eq!(new.json(), json(revision));
            assert_eq!(new.label("at"), Some(&*revision.to_string()));
        }
        assert!(watcher.take(1).unwrap().0.is_empty());
    }
}

#[test]
fn collection_of_a_paged_list_outlasts_the_smaller_budget_of_old_changes() {
    let cache = Cache::default();
    cache.keep("/pods", 0, &Collection::default(), 0);
    churn(&cache);
    let is_kept_at = |age| {
        cache.update(|state| state.expire(MonotonicTime(age), |_| true));
        cache.collection_at("/pods", 0).is_some()
    };
    assert!(is_kept_at(MAX_AGE - Duration::from_secs(1)));
    assert!(!is_kept_at(MAX_AGE));
}

#[test]
fn paged_list_that_newer_ones_displace_is_served_from_the_log() {
    let cache = Cache::default();
    churn(&cache);
    for revision in [1].into_iter().chain(4000..4040) {
        cache.keep("/pods", revision, &Collection::default(), 0);
    }
    cache.update(|state| state.expire(MonotonicTime(2 * RECENT_AGE), |_| true));

    assert!(cache.collection_at("/pods", 1).is_none());
    let then = cache.undo_to("/pods", "a", 1).unwrap();
    let objects = Vec::from_iter(then.iter().map(|object| object.json()));
    assert_eq!(objects, [pod(0, 1).json()]);
}

#[test]
fn later_page_from_the_log_reuses_the_objects_that_the_first_unpacked() {
    let cache = Cache::default();
    churn(&cache);
    let [first, second] = [(); 2].map(|()| cache.undo_to("/pods", "a", 500).unwrap());
    assert_eq!(first.len(), 500);
    assert!(
        first
            .iter()
            .zip(second.iter())
            .all(|(a, b)| Arc::ptr_eq(a, b))
    );
}

#[test]
fn slow_watcher_holds_changes_up_to_the_size_of_the_collection() {
    let cache = Arc::new(Cache::default());
    let mut slow = cache.watch_from_now("/pods", Scope::All).1;
    churn(&cache);
    let trim = |collection_bytes| {
        let mut state = cache.lock();
        let log = state.logs.get_mut("/pods").unwrap();
        log.trim(MonotonicTime(2 * RECENT_AGE), collection_bytes);
        log.first
    };

    assert_eq!(trim(MAX_RECENT_BYTES), 0);
    assert_eq!(slow.take(10).unwrap().0.len(), 10);
    assert_eq!(trim(MAX_RECENT_BYTES), 10);
    assert!(trim(MAX_BYTES) > 10);
    assert!(slow.take(10).is_err());
}

#[test]
fn change_wakes_no_watcher_of_another_node_object_or_namespace() {
    let cache = Arc::new(Cache::default());
    let scopes = [
        Scope::Node("n1".into()),
        Scope::Object("a/p1".into()),
        Scope::Namespace("a".into()),
        Scope::Node("other".into()),
        Scope::Object("a/other".into()),
        Scope::Namespace("other".into()),
    ];
    let watchers = scopes.map(|scope| cache.watch_from_now("/pods", scope).1);
    churn(&cache);
    let woken = watchers.map(|watcher| watcher.wait().now_or_never().is_some());
    assert_eq!(woken, [true, true, true, false, false, false]);
}
