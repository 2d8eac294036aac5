use super::{OMITTED, TrimmedPod};
use crate::{indexed, key_of};
use luthier_core::Cache;
use serde_json::json;

/// A pod in which each field that is not kept contains the word `dropped`.
const POD: &str = r#"{
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": { "name": "web", "namespace": "shop" },
    "spec": {
        "nodeName": "n1",
        "serviceAccountName": "dropped",
        "containers": [{ "name": "main", "image": "web", "env": [{ "name": "dropped" }] }],
        "initContainers": [{ "name": "proxy", "restartPolicy": "Always", "args": ["dropped"] }],
        "volumes": [
            { "name": "dropped", "downwardAPI": {} },
            { "name": "data", "persistentVolumeClaim": { "claimName": "orders" } }
        ]
    },
    "status": {
        "hostIP": "dropped",
        "podIPs": [{ "ip": "10.0.0.1" }],
        "containerStatuses": [{ "name": "main", "restartCount": 2, "imageID": "dropped" }]
    }
}"#;

fn decode(json: &str) -> TrimmedPod {
    serde_json::from_str(json).unwrap()
}

#[test]
fn dropped_paths_skip_exactly_the_fields_that_the_type_lacks() {
    let kept = OMITTED.cut(POD).unwrap();
    assert!(!kept.contains("dropped"), "{kept}");
    assert_eq!(decode(&kept), decode(POD));
}

#[test]
fn encoded_trimmed_pod_decodes_to_the_same_value() {
    let pod = decode(POD);
    assert_eq!(decode(&serde_json::to_string(&pod).unwrap()), pod);
}

#[test]
fn cache_of_trimmed_pods_is_indexed_by_node_and_claim() {
    let cache = indexed::<TrimmedPod>();
    let pod = decode(POD);
    cache.put(key_of(&pod), pod);

    assert_eq!(cache.by_index("node", "n1").len(), 1);
    assert_eq!(cache.by_index("luthier/claim", "shop/orders").len(), 1);
}

#[test]
fn merge_patch_erases_only_where_it_replaces_a_trimmed_value() {
    for (patch, erased) in [
        (json!({"metadata": {"finalizers": []}}), None),
        (json!({"status": {"conditions": [], "reason": null}}), None),
        (json!({"spec": {"containers": []}}), Some("containers")),
        (json!({"spec": {"volumes": null}}), Some("volumes")),
        (json!({"status": null}), Some("status")),
    ] {
        assert_eq!(TrimmedPod::field_erased_by(&patch), erased, "{patch}");
    }
}
