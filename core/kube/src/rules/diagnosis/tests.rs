use super::*;
use k8s_openapi::api::networking::v1::IngressClass;
use serde_json::{Value, from_value, json};

fn class(name: &str, controller: &str, second: u8) -> IngressClass {
    let metadata = json!({
        "name": name,
        "creationTimestamp": format!("1970-01-01T00:00:{second:02}Z"),
    });
    from_value(json!({ "metadata": metadata, "spec": { "controller": controller } })).unwrap()
}

fn judge_ingress(ingress: &Value, classes: &[&IngressClass]) -> Option<Unserved> {
    Unserved::of_ingress(&from_value(ingress.clone()).unwrap(), classes)
}

#[test]
fn ingress_without_an_address_gets_the_remedy_and_the_patience_for_its_class() {
    let edge = class("edge", "example.com/edge", 0);
    let late = class("late", "example.com/late", 30);
    let nginx = class("nginx", "k8s.io/ingress-nginx", 0);
    let named = |name: &str| json!({ "spec": { "ingressClassName": name } });
    let legacy =
        json!({ "metadata": { "annotations": { "kubernetes.io/ingress.class": "edge" } } });

    for (ingress, classes, part, second) in [
        (json!({}), vec![], "none built in: install", 5),
        (named("x"), vec![], "x does not exist: install", 5),
        (named("x"), vec![&edge, &late], "to edge or late", 5),
        (json!({}), vec![&edge], "names no class", 20),
        (json!({}), vec![&edge, &late], "to edge or late", 50),
        (named("edge"), vec![&edge, &late], "example.com/edge", 20),
        (legacy, vec![&edge, &late], "example.com/edge", 20),
        (named("nginx"), vec![&nginx], "IngressClass nginx", 80),
    ] {
        let found = judge_ingress(&ingress, &classes).unwrap();

        assert!(found.message.contains(part), "{found:?}");
        assert_eq!(found.due.as_second(), second, "{found:?}");
    }
}

#[test]
fn ingress_with_an_address_or_in_deletion_is_not_reported() {
    let served = json!({ "status": { "loadBalancer": { "ingress": [{ "hostname": "a.test" }] } } });
    let deleted = json!({ "metadata": { "deletionTimestamp": "2030-01-01T00:00:00Z" } });

    assert_eq!(judge_ingress(&served, &[]), None);
    assert_eq!(judge_ingress(&deleted, &[]), None);
}

#[test]
fn load_balancer_is_unserved_without_an_address_or_an_announcer() {
    let assigned = |status: &str, reason: &str| {
        json!([{
            "type": "LoadBalancerAssigned", "status": status, "reason": reason,
            "message": "the port is taken", "lastTransitionTime": "2030-01-01T00:00:00Z",
        }])
    };
    let address = json!({ "ingress": [{ "ip": "192.0.2.1" }] });
    let foreign = json!({ "loadBalancer": address });
    let pooled = json!({ "loadBalancer": address, "conditions": assigned("True", "AddressPool") });
    let refused = json!({ "conditions": assigned("False", "PortConflict") });

    for (class, status, has_announcer, part) in [
        (None, &json!({}), true, "servicelb"),
        (Some("a.test/b"), &json!({}), true, "a.test/b"),
        (Some("a.test/b"), &foreign, false, "is served"),
        (None, &pooled, true, "is served"),
        (None, &pooled, false, "no node announces"),
        (None, &refused, true, "the port is taken"),
    ] {
        let spec = json!({ "type": "LoadBalancer", "loadBalancerClass": class });
        let service = from_value(json!({ "spec": spec, "status": status })).unwrap();

        let found = Unserved::of_service(&service, has_announcer);

        let message = found.map_or("is served".to_owned(), |found| found.message);
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn server_is_blamed_only_for_checks_that_no_object_fails() {
    for (name, cause, blame) in [
        ("container-start", "web: no image", Blame::Container),
        ("pod-setup", "web: no ConfigMap", Blame::Pod),
        ("pod-record", "web: the disk is full", Blame::Server),
        ("apiservice", "v1.a.test: no endpoints", Blame::Object),
        (
            "reconcile",
            "job-controller a/b: reconcile failed: quota",
            Blame::Object,
        ),
        (
            "reconcile",
            "job-controller a/b: reconcile panicked: x",
            Blame::Server,
        ),
        (
            "reconcile",
            "node-ipam-controller a: reconcile failed: full",
            Blame::Server,
        ),
        (
            "reconcile",
            "routes (): reconcile failed: denied",
            Blame::Server,
        ),
        ("pod-setup", "web: No space left on device", Blame::Server),
        ("fan", "it is stuck", Blame::Server),
    ] {
        let check = FailedCheck::parse(name, &format!("{name} failed: {cause}\n")).remove(0);

        assert_eq!((check.cause.as_str(), check.blame), (cause, blame));
    }
    assert!(FailedCheck::parse("fan", "ok").is_empty());
}

#[test]
fn problems_of_a_node_are_ordered_by_severity() {
    let conditions = [
        ("NetworkPolicyUnenforced", "True"),
        ("DiskPressure", "False"),
        ("GpuHealthy", "True"),
        ("RuntimeLimited", "True"),
        ("Ready", "Unknown"),
    ];
    let conditions = conditions.map(|(kind, status)| json!({ "type": kind, "status": status }));
    let node = from_value(json!({ "status": { "conditions": conditions } })).unwrap();

    let problems = node_problems(&node);

    let found = problems.iter().map(|one| (one.name.as_str(), one.severity));
    let expected = [
        (NOT_READY, Severity::Failure),
        ("RuntimeLimited", Severity::Warning),
        ("NetworkPolicyUnenforced", Severity::Note),
    ];
    assert_eq!(Vec::from_iter(found), expected);
}
