use super::{DrainOutcome::*, *};
use crate::{cluster_snapshot::cache, workloads::Workloads};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

fn typed<T: DeserializeOwned>(value: &Value) -> T {
    serde_json::from_str(&value.to_string()).unwrap()
}

/// Returns a ready pod of one core on the node `a`, with `changes` by section and field.
fn pod(name: &str, changes: &[(&str, &str, Value)]) -> Value {
    let mut pod = json!({
        "metadata": { "name": name, "namespace": "n", "uid": name },
        "spec": {
            "nodeName": "a",
            "containers": [{ "name": "c", "resources": { "requests": { "cpu": "1" } } }],
        },
        "status": { "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] },
    });
    for (section, field, value) in [owner("ReplicaSet", "web")].iter().chain(changes) {
        pod[section][field] = value.clone();
    }
    pod
}

const BARE: (&str, &str, Value) = ("metadata", "ownerReferences", Value::Null);

fn owner(kind: &str, name: &str) -> (&'static str, &'static str, Value) {
    let owner = json!({ "apiVersion": "apps/v1", "kind": kind, "name": name, "controller": true });
    ("metadata", "ownerReferences", json!([owner]))
}

fn budget(healthy: i32, desired: i32) -> Value {
    json!({
        "metadata": { "name": "keep", "namespace": "n" },
        "spec": { "selector": {} },
        "status": {
            "currentHealthy": healthy,
            "desiredHealthy": desired,
            "disruptionsAllowed": (healthy - desired).max(0),
        },
    })
}

/// Drains `a`, beside a node `b` with `cores`.
fn drain(cores: u32, pods: &[Value], budgets: &[Value]) -> DrainPlan {
    let node = |name: &str, cores: u32| {
        let status = json!({ "allocatable": { "cpu": cores.to_string(), "pods": "99" } });
        typed(&json!({ "metadata": { "name": name }, "status": status }))
    };
    let lists = Lists {
        nodes: vec![node("a", 99), node("b", cores)],
        pods: pods.iter().map(typed).collect(),
        budgets: budgets.iter().map(typed).collect(),
        ..Lists::default()
    };
    let pinned = json!({
        "metadata": { "name": "pinned", "namespace": "n" },
        "spec": { "template": { "spec": { "nodeName": "a" } } },
    });
    let workloads = Workloads {
        services: cache(vec![]),
        controllers: cache(vec![]),
        replica_sets: cache(vec![typed(&pinned)]),
        stateful_sets: cache(vec![]),
    };
    let daemon_sets = [typed(&pinned)];
    let profiles = Profiles::default();
    planner::plan(&lists, &workloads, &daemon_sets, &profiles, &["a".into()])
}

fn outcomes(plan: DrainPlan) -> Vec<DrainOutcome> {
    plan.pods.into_iter().map(|pod| pod.outcome).collect()
}

#[test]
fn only_replaced_pods_move_and_take_room() {
    let mirror = json!({ "kubernetes.io/config.mirror": "x" });
    let pods = [
        pod("bare", &[BARE]),
        pod("daemon", &[owner("DaemonSet", "pinned")]),
        pod("done", &[BARE, ("status", "phase", json!("Failed"))]),
        pod("orphan", &[owner("DaemonSet", "gone")]),
        pod("pinned", &[owner("ReplicaSet", "pinned")]),
        pod("static", &[BARE, ("metadata", "annotations", mirror)]),
        pod("web", &[("spec", "volumes", json!([{ "emptyDir": {} }]))]),
    ];
    let expected = "\
n/bare would be deleted for good: it has no controller
n/daemon stays: it belongs to a DaemonSet
n/done is removed: it has finished or is terminating
n/orphan would be deleted for good: it has no controller
n/pinned is recreated on a: it names that node, or tolerates the cordon
n/static stays: it is a static pod
n/web goes to b (an eviction deletes its emptyDir data)
kubectl drain would refuse without --force --delete-emptydir-data --ignore-daemonsets
1 would move, 0 would wait, 2 would end, 3 would stay, 0 would block the drain
";
    assert_eq!(drain(1, &pods, &[]).to_string(), expected);
}

#[test]
fn budget_recovers_only_through_replacements_that_get_a_node() {
    let pods = ["x", "y", "z"].map(|name| pod(name, &[]));
    let roomy = drain(3, &pods, &[budget(3, 2)]);
    let delays = Vec::from_iter(roomy.pods.iter().map(|pod| pod.delayed_by.as_deref()));
    assert_eq!(delays, [None, Some("keep"), Some("keep")]);
    assert_eq!(outcomes(roomy), vec![Moves("b".into()); 3]);
    let tight = outcomes(drain(1, &pods, &[budget(3, 2)]));
    assert!(matches!(tight[..], [Moves(_), Waits(_), Blocked(_)]));
    let bare = ["x", "y"].map(|name| pod(name, &[BARE]));
    let bare = outcomes(drain(9, &bare, &[budget(2, 1)]));
    assert!(matches!(bare[..], [Ends, Blocked(_)]));
}

#[test]
fn budgets_block_by_the_rules_of_the_eviction_api() {
    let ready = pod("x", &[]);
    let unready = pod("x", &[("status", "conditions", Value::Null)]);
    let pending = pod("x", &[("status", "phase", json!("Pending"))]);
    let changed = |mut budget: Value, section: &str, field: &str, value: Value| {
        budget[section][field] = value;
        vec![budget]
    };
    let policy = "unhealthyPodEvictionPolicy";
    let lenient = changed(budget(0, 1), "spec", policy, json!("AlwaysAllow"));
    let elsewhere = changed(budget(1, 1), "metadata", "namespace", json!("other"));
    let selects_none = changed(budget(1, 1), "spec", "selector", Value::Null);
    let stale = changed(budget(2, 1), "metadata", "generation", json!(2));
    for (pod, budgets, is_blocked) in [
        (&ready, vec![budget(1, 1)], true),
        (&ready, vec![budget(2, 1), budget(2, 1)], true),
        (&ready, stale, true),
        (&ready, elsewhere, false),
        (&ready, selects_none, false),
        (&unready, vec![budget(1, 1)], false),
        (&unready, vec![budget(0, 1)], true),
        (&unready, lenient, false),
        (&pending, vec![budget(0, 1)], false),
    ] {
        let plan = drain(9, std::slice::from_ref(pod), &budgets);
        assert_eq!(plan.is_blocked(), is_blocked, "{pod} {budgets:?}");
    }
}

#[test]
fn preempted_bare_pod_is_not_recreated() {
    let pods = [
        pod("urgent", &[("spec", "priority", json!(9))]),
        pod("victim", &[BARE, ("spec", "nodeName", json!("b"))]),
    ];
    let plan = drain(1, &pods, &[]);
    assert_eq!(plan.preempted[0].outcome, Ends);
    assert_eq!(outcomes(plan), [Moves("b".into())]);
}
