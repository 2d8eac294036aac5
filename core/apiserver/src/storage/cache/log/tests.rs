//! The memory of a log, and what watchers get from its packed part.

use super::*;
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
