//! Cases that a typed pod and the same pod as a tree must both pass.

use super::{QosClass, Side, Totals, pod_totals, qos_class};
use k8s_openapi::api::core::v1::Pod;
use luthier_apimachinery::pod::{self, Resizes};
use luthier_object::{kinds::PodView, tree::Tree};
use serde_json::{Value, json};

fn both_forms(pod: &Value) -> (Pod, Tree) {
    let tree = Tree::parse(pod.to_string().into()).unwrap();
    (serde_json::from_value(pod.clone()).unwrap(), tree)
}

/// Returns the total request and limit of CPU in cores, once both forms have agreed on them.
#[track_caller]
fn cores(pod: &Value, totals: Totals<'_>) -> [Option<i128>; 2] {
    let (typed, tree) = both_forms(pod);
    [Side::Requests, Side::Limits].map(|side| {
        let of_typed = pod_totals(&typed, totals, side)
            .get("cpu")
            .map(|total| total.to_nano());
        let of_tree = totals
            .of(&PodView::of(&tree), side)
            .get("cpu")
            .map(|total| total.nano());
        assert_eq!(of_typed, of_tree, "{side:?} of {pod}");
        of_typed.map(|nanos| nanos / 1_000_000_000)
    })
}

fn cpu(request: u32, limit: u32) -> Value {
    json!({"requests": {"cpu": request.to_string()}, "limits": {"cpu": limit.to_string()}})
}

fn container(name: &str, resources: Value) -> Value {
    json!({"name": name, "resources": resources})
}

fn sidecar(name: &str, resources: Value) -> Value {
    json!({"name": name, "restartPolicy": "Always", "resources": resources})
}

#[test]
fn init_container_runs_beside_earlier_sidecars_only() {
    let pod = json!({"spec": {
        "initContainers": [
            sidecar("early", cpu(1, 1)),
            container("init", cpu(10, 10)),
            sidecar("late", cpu(2, 20)),
        ],
        "containers": [container("a", cpu(3, 3)), container("b", cpu(4, 4))],
    }});
    assert_eq!(cores(&pod, Totals::SPEC), [Some(11), Some(28)]);
}

#[test]
fn overhead_is_added_only_to_a_limit_that_the_pod_has() {
    for (resources, expected) in [
        (json!({}), [Some(1), None]),
        (cpu(0, 0), [Some(1), Some(0)]),
        (cpu(2, 3), [Some(3), Some(4)]),
    ] {
        let containers = [container("a", resources)];
        let pod = json!({"spec": {"overhead": {"cpu": "1"}, "containers": containers}});
        assert_eq!(cores(&pod, Totals::QUOTA), expected, "{pod}");
    }
}

#[test]
fn resize_counts_with_its_largest_amounts_unless_it_is_infeasible() {
    for (reason, expected) in [
        ("Deferred", [Some(8), Some(9)]),
        ("Infeasible", [Some(3), Some(2)]),
    ] {
        let pod = json!({
            "spec": {
                "initContainers": [container("init", cpu(1, 1))],
                "containers": [container("a", cpu(8, 9))],
            },
            "status": {
                "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}],
                "initContainerStatuses": [container("init", cpu(50, 50))],
                "containerStatuses": [
                    {"name": "a", "resources": cpu(1, 2), "allocatedResources": {"cpu": "3"}},
                ],
            },
        });
        assert_eq!(cores(&pod, Totals::QUOTA), expected, "{reason}");
        assert_eq!(cores(&pod, Totals::SPEC), [Some(8), Some(9)], "{reason}");
    }
}

#[test]
fn pod_level_resources_replace_the_totals_that_they_name() {
    let pod = json!({
        "spec": {
            "resources": {"requests": {"cpu": "5"}},
            "containers": [container("a", cpu(1, 6))],
        },
        "status": {"resources": cpu(7, 8)},
    });
    let with_status = Totals {
        resizes: Resizes::OfContainersAndPod,
        ..Totals::SPEC
    };

    assert_eq!(cores(&pod, Totals::CONTAINERS), [Some(1), Some(6)]);
    assert_eq!(cores(&pod, Totals::QUOTA), [Some(5), Some(6)]);
    assert_eq!(cores(&pod, with_status), [Some(7), Some(6)]);
}

#[test]
fn qos_class_follows_from_requests_and_limits() {
    let limits = json!({"cpu": "1", "memory": "1Gi"});
    let equal = json!({"limits": limits, "requests": {"cpu": "1000m", "memory": "1024Mi"}});
    let with = |resources| json!({"containers": [container("a", resources)]});
    let guaranteed = [container("a", equal.clone())];

    for (spec, class) in [
        (with(json!({})), QosClass::BestEffort),
        (with(cpu(0, 0)), QosClass::BestEffort),
        (
            with(json!({"limits": {"a.b/c": "1"}})),
            QosClass::BestEffort,
        ),
        (with(json!({"requests": {"cpu": "1"}})), QosClass::Burstable),
        (with(json!({"limits": {"cpu": "1"}})), QosClass::Burstable),
        (with(json!({"limits": limits})), QosClass::Guaranteed),
        (with(equal.clone()), QosClass::Guaranteed),
        (
            with(json!({"limits": limits, "requests": {"cpu": "500m"}})),
            QosClass::Burstable,
        ),
        (
            json!({"containers": guaranteed, "initContainers": [{"name": "i"}]}),
            QosClass::Burstable,
        ),
        (
            json!({"containers": guaranteed, "resources": {}}),
            QosClass::BestEffort,
        ),
        (
            json!({"containers": [{"name": "a"}], "resources": equal}),
            QosClass::Guaranteed,
        ),
    ] {
        let (typed, tree) = both_forms(&json!({"spec": spec}));
        assert_eq!(qos_class(&typed), class, "{spec}");
        assert_eq!(pod::qos_class(&PodView::of(&tree)), class, "{spec}");
    }
}

#[test]
fn qos_class_in_the_status_takes_precedence() {
    let (pod, _) = both_forms(&json!({"status": {"qosClass": "Burstable"}}));
    assert_eq!(qos_class(&pod), QosClass::Burstable);
}
