//! The nodes that a reconcile reads, and the sets that the change of a node concerns.
//!
//! Source: `updateNode` in `pkg/controller/daemon/daemon_controller.go`.

use super::placement::{add_daemon_tolerations, eligibility, target_node};
use crate::nodes::taints::taints_of;
use k8s_openapi::api::{
    apps::v1::DaemonSet,
    core::v1::{Node, PodSpec, Service, ServiceSpec},
};
use luthier_core::Delta;
use luthier_kube::{ObjectKey, Objects, ObjectsExt, SelectExt, TrimmedPod, VersionedField, key_of};
use std::{collections::BTreeSet, sync::Arc};

/// Returns the nodes that match the `nodeSelector` of `spec` or have one of `pods`, sorted by name.
/// No other node affects a plan.
pub(super) fn nodes(
    all: &Objects<Node>,
    spec: Option<&PodSpec>,
    pods: &[Arc<TrimmedPod>],
) -> Vec<Arc<Node>> {
    let labels = spec.and_then(|spec| spec.node_selector.as_ref());
    let Some(labels) = labels.filter(|labels| !labels.is_empty()) else {
        return all.list();
    };

    // The label index takes its selector from an object. Like a Node, this one has no namespace.
    let selecting = Service {
        spec: Some(ServiceSpec {
            selector: Some(labels.clone()),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut found = all.selected_by(&selecting);

    let is_found = |name: &str| {
        let position =
            found.binary_search_by(|node| node.metadata.name.as_deref().cmp(&Some(name)));
        position.is_ok()
    };
    let occupied = pods.iter().filter_map(|pod| target_node(pod));
    let others = BTreeSet::from_iter(occupied.filter(|name| !is_found(name)));
    for name in others {
        found.extend(all.get(&ObjectKey::new("", name)));
    }
    found.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
    found
}

/// Returns the sets whose plan the change of a node can alter.
pub(super) fn affected_sets(sets: &Objects<DaemonSet>, change: &Delta<Node>) -> Vec<ObjectKey> {
    let (old, new) = match change {
        Delta::Upsert {
            old: Some(old),
            new,
        } => (old, new),
        Delta::Synced => return vec![],
        _ => return sets.keys(),
    };
    if old.metadata.labels == new.metadata.labels && taints_of(old) == taints_of(new) {
        return vec![];
    }

    let mut affected = vec![];
    for set in sets.list() {
        let template = set.spec.optional().and_then(|s| s.template.spec.clone());
        let mut spec = template.unwrap_or_default();
        add_daemon_tolerations(&mut spec);
        if eligibility(&spec, old) != eligibility(&spec, new) {
            affected.push(key_of(&*set));
        }
    }
    affected
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_status::test_pods::pod;
    use kube::ResourceExt;
    use serde_json::{Value, from_value, json};

    fn node(name: &str, labels: Value, taints: Value) -> Node {
        let metadata = json!({ "name": name, "labels": labels });
        from_value(json!({ "metadata": metadata, "spec": { "taints": taints } })).unwrap()
    }

    #[test]
    fn set_with_a_node_selector_reads_only_matching_nodes_and_those_of_its_pods() {
        let cache = luthier_kube::indexed::<Node>();
        for (name, gpu) in [("a", "no"), ("b", "yes"), ("c", "no"), ("d", "yes")] {
            let node = node(name, json!({ "gpu": gpu }), json!([]));
            cache.put(key_of(&node), node);
        }
        let all: Objects<Node> = Arc::new(cache);
        let pods = ["a", "a", "b", "gone"].map(|node| Arc::new(pod("p", node, None)));
        let names = |spec: &PodSpec| {
            let found = nodes(&all, Some(spec), &pods);
            Vec::from_iter(found.iter().map(|node| node.name_any()))
        };

        let mut spec = PodSpec::default();
        assert_eq!(names(&spec), ["a", "b", "c", "d"]);
        spec.node_selector = Some([("gpu".to_owned(), "yes".to_owned())].into());
        assert_eq!(names(&spec), ["a", "b", "d"]);
    }

    #[test]
    fn change_of_a_node_wakes_only_the_sets_whose_eligibility_it_alters() {
        let cache = luthier_kube::indexed::<DaemonSet>();
        for (name, labels) in [("all", json!({})), ("gpu", json!({ "gpu": "yes" }))] {
            let template = json!({ "spec": { "containers": [], "nodeSelector": labels } });
            let spec = json!({ "selector": {}, "template": template });
            let set = json!({ "metadata": { "name": name }, "spec": spec });
            let set: DaemonSet = from_value(set).unwrap();
            cache.put(key_of(&set), set);
        }
        let sets: Objects<DaemonSet> = Arc::new(cache);
        let woken = |labels: Value, taints: Value| {
            let change = Delta::Upsert {
                old: Some(Arc::new(node("a", json!({}), json!([])))),
                new: Arc::new(node("a", labels, taints)),
            };
            Vec::from_iter(
                affected_sets(&sets, &change)
                    .into_iter()
                    .map(|key| key.name),
            )
        };
        let taint = |key: &str| json!([{ "key": key, "effect": "NoExecute" }]);

        assert_eq!(woken(json!({ "gpu": "yes" }), json!([])), ["gpu"]);
        assert_eq!(woken(json!({}), taint("mine")), ["all"]);
        assert!(
            woken(
                json!({ "zone": "1" }),
                taint("node.kubernetes.io/not-ready")
            )
            .is_empty()
        );
    }
}
