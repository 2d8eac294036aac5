use super::*;
use crate::{
    cache::tests::{at, describe, next, synced_cache, upsert},
    devices::tests::{one, pool},
};
use luthier_kube::TrimmedPod;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const UNSCHEDULABLE: &str = "b: 0/1 nodes are available: 1 cannot allocate all claims. still not schedulable, \
    preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.";

fn object<T: DeserializeOwned>(name: &str, version: &str, spec: Value) -> Arc<T> {
    let metadata = json!({ "name": name, "uid": name, "resourceVersion": version });
    Arc::new(serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap())
}

fn pod(name: &str, node: Option<&str>) -> Arc<TrimmedPod> {
    let claims = json!([{ "name": "c", "resourceClaimName": name }]);
    object(
        name,
        "1",
        json!({ "nodeName": node, "resourceClaims": claims }),
    )
}

fn unallocated(name: &str, version: &str) -> Delta<ResourceClaim> {
    upsert(&object(name, version, json!({ "devices": one(json!({})) })))
}

/// Returns a cache in which the only device is allocated to pod `a`, and pod `b` is next.
fn decided() -> (SchedulerCache, Reservation) {
    let mut cache = synced_cache(&["n"]);
    cache.device_class_changed(at(0), upsert(&object("any", "1", json!({}))));
    cache.device_slice_changed(at(0), upsert(&object("n", "1", pool("n", &[0]))));
    for name in ["a", "b"] {
        cache.device_claim_changed(at(0), unallocated(name, "1"));
        cache.pod_changed(at(0), upsert(&pod(name, None)));
    }
    let Some(Action::Bind(assignment)) = next(&mut cache, 0) else {
        panic!("expected a binding for pod a")
    };
    (cache, assignment.reservations.unwrap().remove(0))
}

#[test]
fn device_stays_in_use_if_the_pod_is_observed_bound_before_its_claim() {
    let (mut cache, reservation) = decided();
    reservation.writes.try_lock().unwrap().seen(3);
    drop(reservation);
    cache.pod_changed(at(1), upsert(&pod("a", Some("n"))));
    cache.device_claim_changed(at(1), unallocated("a", "2"));
    assert_eq!(describe(next(&mut cache, 1)), UNSCHEDULABLE);
    // The claim was allocated and deallocated, which arrives as a single event.
    cache.device_claim_changed(at(2), unallocated("a", "4"));
    assert_eq!(describe(next(&mut cache, 2)), "b on n");
}

#[test]
fn device_of_a_deleted_pod_is_freed_once_no_write_is_pending() {
    let (mut cache, reservation) = decided();
    cache.pod_changed(at(1), Delta::Delete(pod("a", None)));
    assert_eq!(describe(next(&mut cache, 1)), UNSCHEDULABLE);
    cache.device_claim_changed(at(2), unallocated("unrelated", "2"));
    assert!(next(&mut cache, 5).is_none());
    drop(reservation);
    assert_eq!(describe(next(&mut cache, 5)), "b on n");
}

#[test]
fn unconfirmed_write_keeps_its_device_until_the_timeout() {
    let (mut cache, reservation) = decided();
    reservation.writes.try_lock().unwrap().unconfirmed = Some(1);
    drop(reservation);
    cache.pod_changed(at(1), Delta::Delete(pod("a", None)));
    assert_eq!(describe(next(&mut cache, 1)), UNSCHEDULABLE);
    assert!(next(&mut cache, 120).is_none());
    assert_eq!(describe(next(&mut cache, 121)), "b on n");
}

#[test]
fn placeholder_holds_its_device_until_the_created_claim_is_observed() {
    let mut cache = synced_cache(&["n"]);
    let class = object("any", "1", json!({ "extendedResourceName": "x.io/gpu" }));
    cache.device_class_changed(at(0), upsert(&class));
    cache.device_slice_changed(at(0), upsert(&object("n", "1", pool("n", &[0]))));
    let container = json!({ "name": "c", "resources": { "requests": { "x.io/gpu": "1" } } });
    let pod = |name: &str| object::<TrimmedPod>(name, "1", json!({ "containers": [container] }));
    for name in ["a", "b"] {
        cache.pod_changed(at(0), upsert(&pod(name)));
    }
    let Some(Action::Bind(assignment)) = next(&mut cache, 0) else {
        panic!("expected a binding for pod a")
    };

    // The claim was created, and pod a was deleted during the allocation.
    let owner = json!({ "kind": "Pod", "name": "a", "uid": "a", "controller": true });
    let metadata = json!({
        "name": "created", "uid": "created", "resourceVersion": "2", "ownerReferences": [owner],
        "annotations": { "resource.kubernetes.io/extended-resource-claim": "true" },
    });
    let created: Arc<ResourceClaim> =
        Arc::new(serde_json::from_value(json!({ "metadata": metadata, "spec": {} })).unwrap());
    let reservation = assignment.reservations.unwrap().remove(0);
    *reservation.writes.try_lock().unwrap() = WriteState {
        allocated_at: 2,
        unconfirmed: Some(2),
        created: Some(devices::claim_ref(&created)),
    };
    drop(reservation);
    cache.pod_changed(at(1), Delta::Delete(pod("a")));
    assert_eq!(describe(next(&mut cache, 1)), UNSCHEDULABLE);

    cache.device_claim_changed(at(2), upsert(&created));
    assert!(next(&mut cache, 5).is_none());
    cache.device_claim_changed(at(6), Delta::Delete(created));
    assert_eq!(describe(next(&mut cache, 6)), "b on n");
}

#[test]
fn other_pod_passes_pods_with_costly_selectors_which_then_follow_at_once() {
    let mut cache = synced_cache(&["n"]);
    cache.device_class_changed(at(0), upsert(&object("any", "1", json!({}))));
    cache.device_slice_changed(at(0), upsert(&object("n", "1", pool("n", &[0; 3]))));
    for name in ["a", "b", "c"] {
        let expression = format!("'{}' != ''", name.repeat(4_000));
        let request = json!({ "selectors": [{ "cel": { "expression": expression } }] });
        let claim = object(name, "1", json!({ "devices": one(request) }));
        cache.device_claim_changed(at(0), upsert(&claim));
        cache.pod_changed(at(0), upsert(&pod(name, None)));
    }
    cache.pod_changed(at(0), upsert(&object("z", "1", json!({}))));

    for expected in ["a on n", "z on n", "b on n", "c on n"] {
        assert_eq!(describe(next(&mut cache, 0)), expected);
    }
}
