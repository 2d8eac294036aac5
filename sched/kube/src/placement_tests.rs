//! Cases that the scheduler and the rules of the kubelet and the controllers must both pass. If
//! they disagreed, a node would reject the pods that are bound to it.

use crate::{node::node_selector, node_info, pod_info};
use k8s_openapi::api::core::v1::{Node, NodeSelector};
use luthier_kube::rules::{selects_node, tolerates};
use serde_json::{Value, from_value, json};

fn taint() -> Value {
    json!({"key": "a", "value": "5", "effect": "NoExecute"})
}

fn node() -> Node {
    let metadata = json!({"name": "n", "labels": {"cores": "8", "zone": "x"}});
    from_value(json!({"metadata": metadata, "spec": {"taints": [taint()]}})).unwrap()
}

#[test]
fn tolerations_match_by_key_value_and_effect() {
    for (key, operator, value, effect, expected) in [
        ("a", "Equal", "5", "", true),
        ("a", "", "5", "NoExecute", true),
        ("", "Equal", "5", "", true),
        ("", "Exists", "", "", true),
        ("a", "Equal", "6", "", false),
        ("a", "Exists", "", "NoSchedule", false),
        ("a", "Exists", "", "Unknown", false),
        ("b", "Exists", "", "", false),
        ("a", "Lt", "6", "", false),
        ("a", "Gt", "4", "", false),
        ("a", "Unknown", "5", "", false),
    ] {
        let case = json!({"key": key, "operator": operator, "value": value, "effect": effect});
        let pod = from_value(json!({"spec": {"tolerations": [case]}})).unwrap();

        let of_scheduler = pod_info(&pod).tolerates(&node_info(&node()).taints[0]);
        let of_rules = tolerates(
            &from_value(case.clone()).unwrap(),
            &from_value(taint()).unwrap(),
        );
        assert_eq!([of_scheduler, of_rules], [expected; 2], "{case}");
    }
}

#[test]
fn node_selector_needs_one_term_that_is_well_formed_and_met() {
    let term = |list: &str, key: &str, operator: &str, values: &[&str]| json!({list: [{"key": key, "operator": operator, "values": values}]});
    let label = |key, operator, values: &[&str]| term("matchExpressions", key, operator, values);
    let name = |operator, values: &[&str]| term("matchFields", "metadata.name", operator, values);

    for (terms, expected) in [
        (vec![], false),
        (vec![json!({})], false),
        (vec![json!({}), label("zone", "In", &["y", "x"])], true),
        (vec![label("zone", "NotIn", &["x"])], false),
        (vec![label("rack", "NotIn", &["x"])], true),
        (vec![label("zone", "NotIn", &[])], false),
        (vec![label("zone", "Exists", &[])], true),
        (vec![label("zone", "Exists", &["x"])], false),
        (vec![label("rack", "DoesNotExist", &[])], true),
        (vec![label("cores", "Gt", &["7"])], true),
        (vec![label("cores", "Gt", &["8"])], false),
        (vec![label("cores", "Gt", &["7", "6"])], false),
        (vec![label("cores", "Lt", &["10"])], true),
        (vec![label("zone", "Lt", &["10"])], false),
        (vec![label("zone", "Unknown", &["x"])], false),
        (vec![name("In", &["n"])], true),
        (vec![name("In", &["n", "m"])], false),
        (vec![name("NotIn", &["m"])], true),
        (vec![name("Exists", &[])], false),
        (
            vec![term("matchFields", "metadata.uid", "In", &["n"])],
            false,
        ),
    ] {
        let selector: NodeSelector = from_value(json!({"nodeSelectorTerms": terms})).unwrap();

        let of_scheduler = node_selector(&selector).matches(&node_info(&node()));
        let of_rules = selects_node(&selector, &node());
        assert_eq!([of_scheduler, of_rules], [expected; 2], "{terms:?}");
    }
}
