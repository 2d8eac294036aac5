//! The Node authorizer: a kubelet may read the objects that the pods on its node refer to.

use crate::{
    Identity,
    request::Info,
    tree::{NodeId, Tree},
};
use std::collections::{BTreeMap, BTreeSet};

/// Resource, namespace, name.
type Key = (&'static str, String, String);

/// The objects that each node may read. A kubelet is denied those that none of its pods refers to.
#[derive(Debug, Default)]
pub(super) struct NodeGraph {
    /// Pods, attachments and slices: their node and what they refer to.
    known: BTreeMap<Key, (String, BTreeSet<Key>)>,
    /// For each object, the number of references to it from each node.
    reach: BTreeMap<Key, BTreeMap<String, usize>>,
    /// For each volume, its claim and the Secrets needed to mount it.
    volumes: BTreeMap<String, (Key, BTreeSet<Key>)>,
    /// The volumes that need a secret.
    secret_volumes: BTreeMap<Key, BTreeSet<String>>,
}

/// Returns the node's name if `who` is a kubelet.
pub(crate) fn node_of(who: &Identity) -> Option<&str> {
    let name = who.name.strip_prefix("system:node:")?;
    who.is_in("system:nodes").then_some(name)
}

impl NodeGraph {
    /// Updates the graph with the new state of an object.
    pub(super) fn set(&mut self, resource: &str, namespace: &str, name: &str, new: Option<&Tree>) {
        let resource = match resource {
            "persistentvolumes" => return self.set_volume(name, new),
            "pods" => "pods",
            "volumeattachments" => "volumeattachments",
            "resourceslices" => "resourceslices",
            _ => return,
        };
        let key = (resource, namespace.to_owned(), name.to_owned());
        let state = new.and_then(|tree| {
            let node = tree.field_str(tree.get(tree.root(), "spec")?, "nodeName")?;
            let mut refers = match resource {
                "pods" => references(tree, namespace, name),
                _ => BTreeSet::new(),
            };
            refers.insert(key.clone());
            (!node.is_empty()).then(|| (node.into_owned(), refers))
        });
        if self.known.get(&key) == state.as_ref() {
            return; // most changes of a pod are of its status
        }
        if let Some((node, refers)) = self.known.remove(&key) {
            for thing in refers {
                if let Some(nodes) = self.reach.get_mut(&thing) {
                    if let Some(count) = nodes.get_mut(&node) {
                        *count -= 1;
                        if *count == 0 {
                            nodes.remove(&node);
                        }
                    }
                    if nodes.is_empty() {
                        self.reach.remove(&thing);
                    }
                }
            }
        }
        if let Some((node, refers)) = state {
            for thing in &refers {
                let nodes = self.reach.entry(thing.clone()).or_default();
                *nodes.entry(node.clone()).or_default() += 1;
            }
            self.known.insert(key, (node, refers));
        }
    }

    fn set_volume(&mut self, name: &str, new: Option<&Tree>) {
        if let Some((_, secrets)) = self.volumes.remove(name) {
            for secret in secrets {
                if let Some(volumes) = self.secret_volumes.get_mut(&secret) {
                    volumes.remove(name);
                    if volumes.is_empty() {
                        self.secret_volumes.remove(&secret);
                    }
                }
            }
        }
        let Some((claim, secrets)) = new.and_then(volume) else {
            return;
        };
        for secret in &secrets {
            let volumes = self.secret_volumes.entry(secret.clone()).or_default();
            volumes.insert(name.to_owned());
        }
        self.volumes.insert(name.to_owned(), (claim, secrets));
    }

    fn reaches(&self, node: &str, key: &Key) -> bool {
        let direct = |key: &Key| self.reach.get(key).is_some_and(|n| n.contains_key(node));
        let volume = |name: &String| {
            self.volumes
                .get(name)
                .is_some_and(|(claim, _)| direct(claim))
        };
        match key.0 {
            "persistentvolumes" => volume(&key.2),
            "secrets" => {
                direct(key)
                    || self
                        .secret_volumes
                        .get(key)
                        .is_some_and(|v| v.iter().any(volume))
            }
            _ => direct(key),
        }
    }

    /// Returns `Ok` if the kubelet of `node` is allowed, the reason if it is denied, and `None` if
    /// the static rules for nodes decide.
    pub(super) fn decide(&self, node: &str, what: &Info) -> Option<Result<(), String>> {
        let no = |why: &str| Some(Err(why.to_owned()));
        let sub = what.subresource.as_str();
        let verb = what.verb.as_str();
        let reads = matches!(verb, "get" | "list" | "watch");
        let selects_own = || what.selected("spec.nodeName").as_deref() == Some(node);
        let related = |resource: &'static str| {
            if what.name.is_empty() {
                return no("No Object name found");
            }
            let key = (resource, what.namespace.clone(), what.name.clone());
            if self.reaches(node, &key) {
                return Some(Ok(()));
            }
            no(&format!(
                "no relationship found between node '{node}' and this object"
            ))
        };
        match (what.group.as_str(), what.resource.as_str()) {
            _ if node.is_empty() => no("unknown node for user \"system:node:\""),
            _ if !what.is_resource => None,
            ("", resource @ ("secrets" | "configmaps")) => {
                let resource = if resource == "secrets" {
                    "secrets"
                } else {
                    "configmaps"
                };
                match () {
                    () if !reads => no("can only read resources of this type"),
                    () if !sub.is_empty() => no("cannot read subresource"),
                    () if what.namespace.is_empty() => {
                        no("can only read namespaced object of this type")
                    }
                    () => related(resource),
                }
            }
            ("", "persistentvolumeclaims") if sub == "status" => match verb {
                "update" | "patch" => related("persistentvolumeclaims"),
                _ => no("can only get/update/patch this type"),
            },
            ("", "persistentvolumeclaims") => get_only(what, || related("persistentvolumeclaims")),
            ("", "persistentvolumes") => get_only(what, || related("persistentvolumes")),
            ("resource.k8s.io", "resourceclaims") => get_only(what, || related("resourceclaims")),
            ("storage.k8s.io", "volumeattachments") => {
                get_only(what, || related("volumeattachments"))
            }
            ("", "serviceaccounts") => match (verb, sub) {
                ("get", "") => related("serviceaccounts"),
                ("create", "token") if !what.name.is_empty() => related("serviceaccounts"),
                ("create", _) if !what.name.is_empty() => {
                    no("can only create token subresource of serviceaccount")
                }
                _ => no("can only create tokens for individual service accounts"),
            },
            ("coordination.k8s.io", "leases") => {
                match verb {
                    "get" | "create" | "update" | "patch" | "delete" => {}
                    _ => return no("can only get, create, update, patch, or delete a node lease"),
                }
                if what.namespace != "kube-node-lease" {
                    return no(
                        "can only access leases in the \"kube-node-lease\" system namespace",
                    );
                }
                if verb != "create" && what.name != node {
                    return no(
                        "can only access node lease with the same name as the requesting node",
                    );
                }
                Some(Ok(()))
            }
            ("storage.k8s.io", "csinodes") => {
                match verb {
                    "get" | "create" | "update" | "patch" | "delete" => {}
                    _ => return no("can only get, create, update, patch, or delete a CSINode"),
                }
                if !sub.is_empty() {
                    return no("cannot authorize CSINode subresources");
                }
                if verb != "create" && what.name != node {
                    return no("can only access CSINode with the same name as the requesting node");
                }
                Some(Ok(()))
            }
            ("resource.k8s.io", "resourceslices") => match verb {
                _ if !sub.is_empty() => no("cannot authorize ResourceSlice subresources"),
                "create" => Some(Ok(())),
                "get" | "update" | "patch" | "delete" => related("resourceslices"),
                "list" | "watch" | "deletecollection" if selects_own() => Some(Ok(())),
                _ => no(
                    "can only list/watch/deletecollection resourceslices with nodeName field selector",
                ),
            },
            ("", "nodes") => match (sub, verb) {
                ("", "create" | "update" | "patch") | ("status", "update" | "patch") => {
                    Some(Ok(()))
                }
                ("", _) if reads && what.name == node => Some(Ok(())),
                ("", _) if reads && what.name.is_empty() => no(&format!(
                    "node '{node}' cannot read all nodes, only its own Node object"
                )),
                ("", _) if reads => no(&format!(
                    "node '{node}' cannot read '{}', only its own Node object",
                    what.name
                )),
                _ => no(""),
            },
            ("", "pods") => match (sub, verb) {
                ("", "get") => related("pods"),
                ("", "list" | "watch") if selects_own() => Some(Ok(())),
                ("", "list" | "watch") if !what.name.is_empty() => related("pods"),
                ("", "list" | "watch") => {
                    no("can only list/watch pods with spec.nodeName field selector")
                }
                ("", "create" | "delete")
                | ("status", "update" | "patch")
                | ("eviction", "create") => Some(Ok(())),
                _ => no(""),
            },
            _ => None,
        }
    }
}

fn get_only(
    what: &Info,
    then: impl FnOnce() -> Option<Result<(), String>>,
) -> Option<Result<(), String>> {
    if what.verb != "get" {
        return Some(Err("can only get individual resources of this type".into()));
    }
    if !what.subresource.is_empty() {
        return Some(Err("cannot get subresource".into()));
    }
    then()
}

/// The paths at which a pod's volumes name a Secret in its namespace.
const VOLUME_SECRETS: [&[&str]; 10] = [
    &["secret", "secretName"],
    &["azureFile", "secretName"],
    &["cephfs", "secretRef", "name"],
    &["cinder", "secretRef", "name"],
    &["flexVolume", "secretRef", "name"],
    &["iscsi", "secretRef", "name"],
    &["rbd", "secretRef", "name"],
    &["scaleIO", "secretRef", "name"],
    &["storageos", "secretRef", "name"],
    &["csi", "nodePublishSecretRef", "name"],
];

/// The paths at which persistent volumes name a Secret that the kubelet needs.
const PERSISTENT_SECRETS: [&[&str]; 10] = [
    &["storageos", "secretRef"],
    &["cephfs", "secretRef"],
    &["cinder", "secretRef"],
    &["flexVolume", "secretRef"],
    &["iscsi", "secretRef"],
    &["rbd", "secretRef"],
    &["scaleIO", "secretRef"],
    &["csi", "nodePublishSecretRef"],
    &["csi", "nodeStageSecretRef"],
    &["csi", "nodeExpandSecretRef"],
];

fn items(tree: &Tree, at: NodeId, field: &str) -> Vec<NodeId> {
    let list = tree.get(at, field).into_iter();
    list.flat_map(|l| tree.items(l)).collect()
}

fn text(tree: &Tree, at: NodeId, path: &[&str]) -> Option<String> {
    let found = tree.str(tree.path_from(at, path)?)?;
    (!found.is_empty()).then(|| found.into_owned())
}

/// Returns the objects in its namespace that a pod refers to.
fn references(tree: &Tree, namespace: &str, pod: &str) -> BTreeSet<Key> {
    let mut found = BTreeSet::new();
    let Some(spec) = tree.get(tree.root(), "spec") else {
        return found;
    };
    let mirror = ["metadata", "annotations", "kubernetes.io/config.mirror"];
    if tree.path(&mirror).is_some() {
        return found; // whoever can make one must not gain rights by it
    }
    let mut add = |resource: &'static str, name: Option<String>| {
        found.extend(name.map(|name| (resource, namespace.to_owned(), name)));
    };
    add("serviceaccounts", text(tree, spec, &["serviceAccountName"]));
    for secret in items(tree, spec, "imagePullSecrets") {
        add("secrets", text(tree, secret, &["name"]));
    }
    for containers in ["containers", "initContainers", "ephemeralContainers"] {
        for container in items(tree, spec, containers) {
            for env in items(tree, container, "env") {
                let from = |source| text(tree, env, &["valueFrom", source, "name"]);
                add("secrets", from("secretKeyRef"));
                add("configmaps", from("configMapKeyRef"));
            }
            for env in items(tree, container, "envFrom") {
                add("secrets", text(tree, env, &["secretRef", "name"]));
                add("configmaps", text(tree, env, &["configMapRef", "name"]));
            }
        }
    }
    for volume in items(tree, spec, "volumes") {
        for path in VOLUME_SECRETS {
            add("secrets", text(tree, volume, path));
        }
        add("configmaps", text(tree, volume, &["configMap", "name"]));
        let claim = text(tree, volume, &["persistentVolumeClaim", "claimName"]);
        add("persistentvolumeclaims", claim);
        if tree.get(volume, "ephemeral").is_some() {
            let name = text(tree, volume, &["name"]).map(|name| format!("{pod}-{name}"));
            add("persistentvolumeclaims", name);
        }
        if let Some(projected) = tree.get(volume, "projected") {
            for source in items(tree, projected, "sources") {
                add("secrets", text(tree, source, &["secret", "name"]));
                add("configmaps", text(tree, source, &["configMap", "name"]));
            }
        }
    }
    let status = tree.get(tree.root(), "status");
    let generated = status.map_or_else(Vec::new, |at| items(tree, at, "resourceClaimStatuses"));
    for claim in items(tree, spec, "resourceClaims") {
        let name = text(tree, claim, &["name"]);
        let entry = generated
            .iter()
            .find(|at| text(tree, **at, &["name"]) == name);
        let named = |at: NodeId| text(tree, at, &["resourceClaimName"]);
        add("resourceclaims", named(claim).or_else(|| named(*entry?)));
    }
    let extended = ["status", "extendedResourceClaimStatus", "resourceClaimName"];
    add("resourceclaims", text(tree, tree.root(), &extended));
    found
}

/// Returns the resources of which a pod names an object, even if it is a mirror pod.
pub(crate) fn refers_to(pod: &Tree) -> BTreeSet<&'static str> {
    let mut bare = pod.clone();
    if let Some(annotations) = bare.path(&["metadata", "annotations"]) {
        bare.clear(annotations);
    }
    references(&bare, "", "").iter().map(|key| key.0).collect()
}

/// Returns the claim of a persistent volume, and the Secrets needed to mount it.
fn volume(tree: &Tree) -> Option<(Key, BTreeSet<Key>)> {
    let spec = tree.get(tree.root(), "spec")?;
    let claim_namespace = text(tree, spec, &["claimRef", "namespace"])?;
    let claim = text(tree, spec, &["claimRef", "name"])?;
    let mut secrets = BTreeSet::new();
    let mut add = |name: Option<String>, namespace: Option<String>| {
        let namespace = namespace.unwrap_or_else(|| claim_namespace.clone());
        secrets.extend(name.map(|name| ("secrets", namespace, name)));
    };
    for path in PERSISTENT_SECRETS {
        if let Some(secret) = tree.path_from(spec, path) {
            let part = |field| text(tree, secret, &[field]);
            add(part("name"), part("namespace"));
        }
    }
    if let Some(file) = tree.get(spec, "azureFile") {
        let part = |field| text(tree, file, &[field]);
        add(part("secretName"), part("secretNamespace"));
    }
    let claim = ("persistentvolumeclaims", claim_namespace.clone(), claim);
    Some((claim, secrets))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(json: &str) -> Tree {
        Tree::parse(json.to_owned().into()).unwrap()
    }

    fn get(graph: &NodeGraph, node: &str, resource: &str, name: &str) -> bool {
        let what = Info {
            verb: "get".into(),
            is_resource: true,
            resource: resource.into(),
            namespace: if resource == "persistentvolumes" {
                ""
            } else {
                "a"
            }
            .into(),
            name: name.into(),
            ..Info::default()
        };
        graph.decide(node, &what).unwrap().is_ok()
    }

    #[test]
    fn kubelet_reads_objects_only_while_its_pods_refer_to_them() {
        let mut graph = NodeGraph::default();
        let pod = tree(
            r#"{"spec":{"nodeName":"n","serviceAccountName":"sa","volumes":[{"secret":{"secretName":"s"}},
            {"persistentVolumeClaim":{"claimName":"c"}}],"containers":[{"envFrom":[{"configMapRef":{"name":"cm"}}]}]}}"#,
        );
        graph.set("pods", "a", "p", Some(&pod));
        graph.set("pods", "a", "q", Some(&pod));
        let volume = tree(
            r#"{"spec":{"claimRef":{"namespace":"a","name":"c"},"csi":{"nodeStageSecretRef":{"name":"deep","namespace":"a"}}}}"#,
        );
        graph.set("persistentvolumes", "", "pv", Some(&volume));
        let all = [
            ("secrets", "s"),
            ("secrets", "deep"),
            ("configmaps", "cm"),
            ("persistentvolumes", "pv"),
        ];
        for (resource, name) in all {
            assert!(get(&graph, "n", resource, name), "{resource} {name}");
            assert!(!get(&graph, "m", resource, name), "{resource} {name}");
        }
        assert!(!get(&graph, "n", "secrets", "other"));
        graph.set("pods", "a", "p", None);
        assert!(get(&graph, "n", "secrets", "s"), "q still refers to it");
        graph.set("pods", "a", "q", None);
        for (resource, name) in all {
            assert!(!get(&graph, "n", resource, name), "{resource} {name}");
        }
        assert!(graph.reach.is_empty() && graph.known.is_empty());
    }

    #[test]
    fn mirror_pod_grants_no_permissions() {
        let mut graph = NodeGraph::default();
        let pod = tree(
            r#"{"metadata":{"annotations":{"kubernetes.io/config.mirror":"x"}},"spec":{"nodeName":"n","volumes":[{"secret":{"secretName":"s"}}]}}"#,
        );
        graph.set("pods", "a", "p", Some(&pod));
        assert!(get(&graph, "n", "pods", "p") && !get(&graph, "n", "secrets", "s"));
    }
}
