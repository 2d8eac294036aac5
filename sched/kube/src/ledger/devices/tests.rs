use super::*;
use crate::{
    devices::tests::{one, pool},
    ledger::tests::{at, ledger, next, said, upsert},
};
use k8s_openapi::api::core::v1::Pod;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const WAITS: &str = "b: 0/1 nodes are available: 1 cannot allocate all claims. still not schedulable, \
    preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.";

fn object<T: DeserializeOwned>(name: &str, version: &str, spec: Value) -> Arc<T> {
    let metadata = json!({ "name": name, "uid": name, "resourceVersion": version });
    Arc::new(serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap())
}

fn pod(name: &str, node: Option<&str>) -> Arc<Pod> {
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

/// The one device has been decided for `a`, and `b` is next.
fn decided() -> (Ledger, Reservation) {
    let mut l = ledger(&["n"]);
    l.device_class_changed(at(0), upsert(&object("any", "1", json!({}))));
    l.device_slice_changed(at(0), upsert(&object("n", "1", pool("n", &[0]))));
    for name in ["a", "b"] {
        l.device_claim_changed(at(0), unallocated(name, "1"));
        l.pod_changed(at(0), upsert(&pod(name, None)));
    }
    let Some(Order::Bind(assignment)) = next(&mut l, 0) else {
        panic!("it fits")
    };
    (l, assignment.reservations.unwrap().remove(0))
}

#[test]
fn a_device_stays_in_use_when_the_pod_is_seen_bound_before_its_claim() {
    let (mut l, reservation) = decided();
    reservation.writes.try_lock().unwrap().seen(3);
    drop(reservation);
    l.pod_changed(at(1), upsert(&pod("a", Some("n"))));
    l.device_claim_changed(at(1), unallocated("a", "2"));
    assert_eq!(said(next(&mut l, 1)), WAITS);
    // Allocated and deallocated, told as one change
    l.device_claim_changed(at(2), unallocated("a", "4"));
    assert_eq!(said(next(&mut l, 2)), "b on n");
}

#[test]
fn the_device_of_a_deleted_pod_is_free_once_nobody_can_write_it() {
    let (mut l, reservation) = decided();
    l.pod_changed(at(1), Delta::Delete(pod("a", None)));
    assert_eq!(said(next(&mut l, 1)), WAITS);
    l.device_claim_changed(at(2), unallocated("unrelated", "2"));
    assert!(next(&mut l, 5).is_none());
    drop(reservation);
    assert_eq!(said(next(&mut l, 5)), "b on n");
}

#[test]
fn a_write_without_an_answer_keeps_its_device_until_it_is_lost() {
    let (mut l, reservation) = decided();
    reservation.writes.try_lock().unwrap().unanswered = Some(1);
    drop(reservation);
    l.pod_changed(at(1), Delta::Delete(pod("a", None)));
    assert_eq!(said(next(&mut l, 1)), WAITS);
    assert!(next(&mut l, 120).is_none());
    assert_eq!(said(next(&mut l, 121)), "b on n");
}
