use super::*;
use serde_json::json;

fn pod(name: &str, uid: &str, node: Option<&str>) -> Arc<TrimmedPod> {
    Arc::new(
        serde_json::from_value(json!({
            "metadata": { "name": name, "namespace": "default", "uid": uid },
            "spec": { "nodeName": node, "containers": [
                { "name": "c", "resources": { "requests": { "cpu": "600m" } } },
            ] },
        }))
        .unwrap(),
    )
}

fn node(name: &str) -> Arc<Node> {
    let allocatable = json!({ "cpu": "1", "memory": "1Gi", "pods": "110" });
    let node = json!({ "metadata": { "name": name }, "status": { "allocatable": allocatable } });
    Arc::new(serde_json::from_value(node).unwrap())
}

pub(super) fn upsert<T>(new: &Arc<T>) -> Delta<T> {
    Delta::Upsert {
        old: None,
        new: new.clone(),
    }
}

pub(super) fn at(s: u64) -> MonotonicTime {
    MonotonicTime(Duration::from_secs(s))
}

pub(super) fn synced_cache(nodes: &[&str]) -> SchedulerCache {
    let mut cache = SchedulerCache::new(&Profiles::default());
    for name in nodes {
        cache.node_changed(at(0), upsert(&node(name)));
    }
    KINDS.into_iter().for_each(|kind| cache.mark_synced(kind));
    cache
}

pub(super) fn next(cache: &mut SchedulerCache, now: u64) -> Option<Action> {
    while cache.actions.is_empty() && cache.step(at(now), |_| PodSelector::default()) {}
    cache.actions.pop_front()
}

/// Fails the binding of pod `a`, and returns the resulting action as text.
fn fail_binding_of_a(cache: &mut SchedulerCache, now: u64) -> String {
    let pod = Arc::new(trimmed_pod_info(&pod("a", "1", None)));
    cache.binding_failed(at(now), &pod, "refused".into());
    describe(cache.actions.pop_front())
}

pub(super) fn describe(action: Option<Action>) -> String {
    match action {
        Some(Action::Bind(a)) => format!("{} on {}", a.attempt.pod.name, a.node),
        Some(Action::ReportFailure(failure)) => {
            format!("{}: {}", failure.pod.name, failure.message)
        }
        other => format!("{other:?}"),
    }
}

#[test]
fn assumed_pod_counts_until_its_binding_fails() {
    let mut cache = synced_cache(&["n1"]);
    cache.pod_changed(at(0), upsert(&pod("a", "1", None)));
    cache.pod_changed(at(1), upsert(&pod("b", "2", None)));
    assert_eq!(describe(next(&mut cache, 1)), "a on n1");
    let full = "b: 0/1 nodes are available: 1 Insufficient cpu. no new claims to deallocate, \
        preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod.";
    assert_eq!(describe(next(&mut cache, 1)), full);
    assert!(next(&mut cache, 1).is_none());
    assert_eq!(fail_binding_of_a(&mut cache, 2), "a: refused");
    assert_eq!(describe(next(&mut cache, 5)), "b on n1");
    assert_eq!(describe(next(&mut cache, 5)), full.replacen('b', "a", 1));
}

#[test]
fn binding_that_succeeds_despite_an_error_is_counted_once() {
    let mut cache = synced_cache(&["n1", "n2"]);
    cache.pod_changed(at(0), upsert(&pod("a", "1", None)));
    assert!(describe(next(&mut cache, 0)).starts_with("a on"));
    assert_eq!(fail_binding_of_a(&mut cache, 1), "a: refused");
    cache.pod_changed(at(1), upsert(&pod("a", "1", Some("n2"))));
    assert_eq!(fail_binding_of_a(&mut cache, 1), "None");
    assert!(next(&mut cache, 60).is_none());
    assert_eq!(cache.cluster.cpu().requested, [0, 600]);
    cache.pod_changed(at(2), Delta::Delete(pod("a", "1", None)));
    assert_eq!(cache.cluster.cpu().requested, [0, 0]);
}

#[test]
fn recreated_pod_replaces_the_pod_with_the_old_uid() {
    let mut cache = synced_cache(&["n1"]);
    let first = pod("a", "1", Some("n1"));
    cache.pod_changed(at(0), upsert(&first));
    let change = Delta::Upsert {
        old: Some(first),
        new: pod("a", "2", None),
    };
    cache.pod_changed(at(1), change);
    assert_eq!(describe(next(&mut cache, 1)), "a on n1");
    assert_eq!(cache.cluster.cpu().requested, [600]);
}

#[test]
fn updates_of_a_bound_pod_give_the_same_result_as_its_conversion() {
    let mut cache = synced_cache(&["n1"]);
    let mut old = pod("a", "1", Some("n1"));
    cache.pod_changed(at(0), upsert(&old));

    let time = "2026-01-01T00:00:00Z";
    let resized = json!([{
        "name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
        "resources": { "requests": { "cpu": "900m" } },
    }]);
    let preempted =
        json!([{ "type": "DisruptionTarget", "status": "True", "reason": crate::pod::PREEMPTED }]);
    for (part, field, value) in [
        ("status", "startTime", json!(time)),
        ("status", "nominatedNodeName", json!("n1")),
        ("status", "nominatedNodeName", json!("")),
        ("status", "containerStatuses", resized),
        ("status", "conditions", preempted),
        ("metadata", "labels", json!({ "app": "web" })),
        ("metadata", "annotations", json!({ "note": "1" })),
        ("spec", "tolerations", json!([{ "operator": "Exists" }])),
        ("metadata", "deletionTimestamp", json!(time)),
    ] {
        let mut object = serde_json::to_value(&*old).unwrap();
        object[part][field] = value;
        let new: Arc<TrimmedPod> = Arc::new(serde_json::from_value(object).unwrap());
        let change = Delta::Upsert {
            old: Some(old),
            new: new.clone(),
        };
        cache.pod_changed(at(1), change);

        assert_eq!(
            *cache.placed[&uid(&new)].pod,
            trimmed_pod_info(&new),
            "{field}"
        );
        old = new;
    }
    assert_eq!(cache.cluster.cpu().requested, [900]);
}

#[test]
fn pods_of_other_schedulers_are_counted_but_not_scheduled() {
    let mut cache = synced_cache(&["n1"]);
    let mut other = (*pod("a", "1", None)).clone();
    other.spec.as_mut().unwrap().scheduler_name = Some("mine".into());
    cache.pod_changed(at(0), upsert(&Arc::new(other)));
    assert!(next(&mut cache, 0).is_none());
    cache.pod_changed(at(0), upsert(&pod("a", "1", Some("n1"))));
    cache.pod_changed(at(0), upsert(&pod("b", "2", None)));
    assert!(describe(next(&mut cache, 0)).contains("Insufficient cpu"));
}

#[test]
fn pods_on_an_unknown_node_count_once_it_is_added() {
    let mut cache = synced_cache(&[]);
    cache.pod_changed(at(0), upsert(&pod("a", "1", Some("late"))));
    cache.pod_changed(at(0), upsert(&pod("b", "2", None)));
    assert!(describe(next(&mut cache, 0)).contains("no nodes available"));
    cache.node_changed(at(1), upsert(&node("late")));
    assert!(describe(next(&mut cache, 9)).contains("Insufficient cpu"));
}

#[test]
fn ten_thousand_pods_fill_a_thousand_nodes_evenly() {
    let names: Vec<_> = (0..1000).map(|n| format!("n{n}")).collect();
    let mut cache = synced_cache(&names.iter().map(|n| &**n).collect::<Vec<_>>());
    for n in 0..10_000 {
        let mut small = (*pod(&format!("p{n}"), &n.to_string(), None)).clone();
        let container = &mut small.spec.as_mut().unwrap().containers[0];
        let requests = json!({ "requests": { "cpu": "100m", "memory": "10Mi" } });
        container.resources = serde_json::from_value(requests).unwrap();
        cache.pod_changed(at(0), upsert(&Arc::new(small)));
    }
    let mut bound = 0;
    while let Some(action) = next(&mut cache, 1) {
        assert!(matches!(action, Action::Bind { .. }), "{action:?}");
        bound += 1;
    }
    assert_eq!(bound, 10_000);
    assert!(cache.cluster.cpu().requested.iter().all(|cpu| *cpu == 1000));
}
