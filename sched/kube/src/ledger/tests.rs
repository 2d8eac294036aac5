use super::*;
use serde_json::json;

fn pod(name: &str, uid: &str, node: Option<&str>) -> Arc<Pod> {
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

pub(super) fn at(s: u64) -> Mono {
    Mono(Duration::from_secs(s))
}

pub(super) fn ledger(nodes: &[&str]) -> Ledger {
    let mut ledger = Ledger::new(&Profiles::default());
    for name in nodes {
        ledger.node_changed(at(0), upsert(&node(name)));
    }
    KINDS.into_iter().for_each(|kind| ledger.told(kind));
    ledger
}

pub(super) fn next(ledger: &mut Ledger, now: u64) -> Option<Order> {
    while ledger.orders.is_empty() && ledger.step(at(now), |_| PodSelector::default()) {}
    ledger.orders.pop_front()
}

/// The binding of pod `a` fails. Returns what it is told.
fn refuse_a(ledger: &mut Ledger, now: u64) -> String {
    let pod = Arc::new(pod_info(&pod("a", "1", None)));
    ledger.unbound(at(now), &pod, "refused".into());
    said(ledger.orders.pop_front())
}

pub(super) fn said(order: Option<Order>) -> String {
    match order {
        Some(Order::Bind(a)) => format!("{} on {}", a.attempt.pod.name, a.node),
        Some(Order::Tell(notice)) => format!("{}: {}", notice.pod.name, notice.message),
        other => format!("{other:?}"),
    }
}

#[test]
fn an_assumed_pod_counts_until_its_binding_fails() {
    let mut l = ledger(&["n1"]);
    l.pod_changed(at(0), upsert(&pod("a", "1", None)));
    l.pod_changed(at(1), upsert(&pod("b", "2", None)));
    assert_eq!(said(next(&mut l, 1)), "a on n1");
    let full = "b: 0/1 nodes are available: 1 Insufficient cpu. no new claims to deallocate, \
        preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod.";
    assert_eq!(said(next(&mut l, 1)), full);
    assert!(next(&mut l, 1).is_none());
    assert_eq!(refuse_a(&mut l, 2), "a: refused");
    assert_eq!(said(next(&mut l, 5)), "b on n1");
    assert_eq!(said(next(&mut l, 5)), full.replacen('b', "a", 1));
}

#[test]
fn a_binding_that_failed_and_yet_arrived_is_counted_once() {
    let mut l = ledger(&["n1", "n2"]);
    l.pod_changed(at(0), upsert(&pod("a", "1", None)));
    assert!(said(next(&mut l, 0)).starts_with("a on"));
    assert_eq!(refuse_a(&mut l, 1), "a: refused");
    l.pod_changed(at(1), upsert(&pod("a", "1", Some("n2"))));
    assert_eq!(refuse_a(&mut l, 1), "None");
    assert!(next(&mut l, 60).is_none());
    assert_eq!(l.cluster.cpu().requested, [0, 600]);
    l.pod_changed(at(2), Delta::Delete(pod("a", "1", None)));
    assert_eq!(l.cluster.cpu().requested, [0, 0]);
}

#[test]
fn a_pod_made_again_under_its_name_is_another() {
    let mut l = ledger(&["n1"]);
    let first = pod("a", "1", Some("n1"));
    l.pod_changed(at(0), upsert(&first));
    let change = Delta::Upsert {
        old: Some(first),
        new: pod("a", "2", None),
    };
    l.pod_changed(at(1), change);
    assert_eq!(said(next(&mut l, 1)), "a on n1");
    assert_eq!(l.cluster.cpu().requested, [600]);
}

#[test]
fn pods_of_others_are_counted_but_not_placed() {
    let mut l = ledger(&["n1"]);
    let mut other = (*pod("a", "1", None)).clone();
    other.spec.as_mut().unwrap().scheduler_name = Some("mine".into());
    l.pod_changed(at(0), upsert(&Arc::new(other)));
    assert!(next(&mut l, 0).is_none());
    l.pod_changed(at(0), upsert(&pod("a", "1", Some("n1"))));
    l.pod_changed(at(0), upsert(&pod("b", "2", None)));
    assert!(said(next(&mut l, 0)).contains("Insufficient cpu"));
}

#[test]
fn pods_on_a_node_that_was_not_seen_yet_count_when_it_comes() {
    let mut l = ledger(&[]);
    l.pod_changed(at(0), upsert(&pod("a", "1", Some("late"))));
    l.pod_changed(at(0), upsert(&pod("b", "2", None)));
    assert!(said(next(&mut l, 0)).contains("no nodes available"));
    l.node_changed(at(1), upsert(&node("late")));
    assert!(said(next(&mut l, 9)).contains("Insufficient cpu"));
}

#[test]
fn ten_thousand_pods_fill_a_thousand_nodes_evenly() {
    let names: Vec<_> = (0..1000).map(|n| format!("n{n}")).collect();
    let mut l = ledger(&names.iter().map(|n| &**n).collect::<Vec<_>>());
    for n in 0..10_000 {
        let mut small = (*pod(&format!("p{n}"), &n.to_string(), None)).clone();
        let container = &mut small.spec.as_mut().unwrap().containers[0];
        let requests = json!({ "requests": { "cpu": "100m", "memory": "10Mi" } });
        container.resources = serde_json::from_value(requests).unwrap();
        l.pod_changed(at(0), upsert(&Arc::new(small)));
    }
    let mut bound = 0;
    while let Some(order) = next(&mut l, 1) {
        assert!(matches!(order, Order::Bind { .. }), "{order:?}");
        bound += 1;
    }
    assert_eq!(bound, 10_000);
    assert!(l.cluster.cpu().requested.iter().all(|cpu| *cpu == 1000));
}
