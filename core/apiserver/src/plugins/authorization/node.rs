//! The Node authorizer: a kubelet may read the objects that the pods on its node refer to.
//!
//! Unlike in Kubernetes, it may also get the `local-path` volumes on its node. It confirms with
//! them that a directory is to be removed, at a time when no pod refers to them.
//!
//! Source: `plugin/pkg/auth/authorizer/node/node_authorizer.go`.

use super::references::{Key, Reference, granted_by, volume};
use crate::{
    request::{Identity, Info},
    storage::{Object, key_of},
};
use luthier_env::HashMap;
use luthier_object::tree::Tree;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{Arc, OnceLock},
};

/// A pod on a node. It is parsed when its kubelet first reads an object of its namespace.
#[derive(Debug)]
struct BoundPod {
    object: Option<Arc<Object>>,
    references: OnceLock<Box<[Reference]>>,
}

impl BoundPod {
    fn refers_to(&self, resource: &str, name: &str) -> bool {
        let parse = || {
            self.object
                .as_ref()
                .map(|pod| granted_by(&relevant_part(pod), pod.name()))
                .unwrap_or_default()
        };
        let references = self.references.get_or_init(parse);
        references
            .iter()
            .any(|other| other.0 == resource && other.1 == name)
    }
}

/// Returns whether a pod's status may have the names of generated claims.
fn names_claims(pod: &Object) -> bool {
    memchr::memmem::find(pod.stored(), b"esourceClaimStatus").is_some()
}

/// Parses the spec of a pod, and the rest only if that can change what it grants.
fn relevant_part(pod: &Object) -> Tree {
    let has = |text: &[u8]| memchr::memmem::find(pod.metadata(), text).is_some();
    let may_be_mirror = has(b"config.mirror") || has(br"\u");
    let spec = pod.member("spec");
    spec.filter(|_| !may_be_mirror && !names_claims(pod))
        .and_then(|spec| Tree::parse_canonical(&[&br#"{"spec":"#[..], spec, b"}"].concat()).ok())
        .unwrap_or_else(|| pod.tree())
}

/// Returns whether two states of a pod are sure to refer to the same objects.
fn has_same_references(old: &Object, new: &Object) -> bool {
    old.uid() == new.uid()
        && old.member("spec") == new.member("spec")
        && !names_claims(old)
        && !names_claims(new)
}

/// The objects that each node may read. A kubelet is denied those that none of its pods refers to.
#[derive(Debug, Default)]
pub(super) struct NodeGraph {
    /// The bound pods, by node and key.
    pods: HashMap<String, BTreeMap<Arc<str>, BoundPod>>,
    /// The node of each VolumeAttachment, ResourceSlice and local volume, by resource and name.
    placed: BTreeMap<(String, String), String>,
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

/// Returns the node on which the `local-path` provisioner has created a PersistentVolume.
fn node_of_local_volume(volume: &Tree) -> Option<String> {
    volume.path(&["spec", "local"])?;
    let annotations = volume.path(&["metadata", "annotations"])?;
    let provisioner = volume.text(annotations, &["pv.kubernetes.io/provisioned-by"]);
    let node = volume.text(annotations, &["local.path.provisioner/selected-node"]);
    (provisioner == luthier_apimachinery::local_path::PROVISIONER).then(|| node.into_owned())
}

impl NodeGraph {
    /// Updates the graph with the new state of an object.
    pub(super) fn set(&mut self, resource: &str, namespace: &str, name: &str, new: Option<&Tree>) {
        let node = new.map(|tree| tree.text(tree.root(), &["spec", "nodeName"]).into_owned());
        let node = node.filter(|node| !node.is_empty());
        match (resource, node) {
            ("persistentvolumes", _) => {
                self.set_volume(name, new);
                self.place(resource, name, new.and_then(node_of_local_volume));
            }
            ("pods", node) => {
                let key = Arc::<str>::from(key_of(namespace, name));
                self.pods
                    .retain(|_, pods| pods.remove(&key).is_none() || !pods.is_empty());
                if let Some((node, tree)) = node.zip(new) {
                    let pod = BoundPod {
                        object: None,
                        references: granted_by(tree, name).into(),
                    };
                    self.pods.entry(node).or_default().insert(key, pod);
                }
            }
            (_, node) => self.place(resource, name, node),
        }
    }

    fn place(&mut self, resource: &str, name: &str, node: Option<String>) {
        let key = (resource.to_owned(), name.to_owned());
        match node {
            Some(node) => self.placed.insert(key, node),
            None => self.placed.remove(&key),
        };
    }

    fn is_placed(&self, node: &str, (resource, namespace, name): &Key) -> bool {
        let owner = self.placed.get(&((*resource).to_owned(), name.clone()));
        namespace.is_empty() && owner.is_some_and(|owner| owner == node)
    }

    /// Follows a change of a stored pod without parsing it.
    pub(super) fn set_pod(&mut self, old: Option<&Arc<Object>>, new: Option<&Arc<Object>>) {
        let node = new.map(|new| new.field("spec.nodeName"));
        let node = node.unwrap_or_default();
        let pods = self.pods.get_mut(&*node);
        if let Some((old, new)) = old.zip(new)
            && let Some(pod) = pods.and_then(|pods| pods.get_mut(new.key()))
        {
            if pod.references.get().is_some() && !has_same_references(old, new) {
                pod.references.take();
            }
            pod.object = Some(new.clone());
            return;
        }

        if let Some(old) = old {
            self.remove_pod(old);
        }
        let Some(new) = new.filter(|_| !node.is_empty()) else {
            return;
        };
        let pod = BoundPod {
            object: Some(new.clone()),
            references: OnceLock::new(),
        };
        self.pods
            .entry(node.into_owned())
            .or_default()
            .insert(new.key().clone(), pod);
    }

    fn remove_pod(&mut self, pod: &Object) {
        let node = pod.field("spec.nodeName");
        let Some(pods) = self.pods.get_mut(&*node) else {
            return;
        };
        pods.remove(pod.key());
        if pods.is_empty() {
            self.pods.remove(&*node);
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
        let pods = self.pods.get(node);
        let direct = |(resource, namespace, name): &Key| {
            let prefix = format!("{namespace}/");
            let from = (Bound::Included(&*prefix), Bound::Unbounded);
            let later = pods.into_iter().flat_map(|pods| pods.range::<str, _>(from));
            later
                .take_while(|(key, _)| key.starts_with(&prefix))
                .any(|(_, pod)| pod.refers_to(resource, name))
        };
        let volume = |name: &String| {
            self.volumes
                .get(name)
                .is_some_and(|(claim, _)| direct(claim))
        };
        match key.0 {
            "pods" => pods.is_some_and(|pods| pods.contains_key(&*key_of(&key.1, &key.2))),
            "volumeattachments" | "resourceslices" => self.is_placed(node, key),
            "persistentvolumes" => self.is_placed(node, key) || volume(&key.2),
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
        assert!(graph.pods.is_empty());
    }

    #[test]
    fn stored_pod_grants_what_its_current_state_refers_to() {
        let pod = |metadata: &str, node: &str, status: &str| {
            let text = format!(
                r#"{{"kind":"Pod","apiVersion":"v1","metadata":{{"name":"p",{metadata}}},"spec":{{"nodeName":"{node}","resourceClaims":[{{"name":"c"}}],"volumes":[{{"name":"v","secret":{{"secretName":"s"}}}}]}},"status":{{{status}}}}}"#
            );
            Arc::new(Object::new("/pods", "a/p", text.into(), 1).unwrap())
        };
        let claims = r#""resourceClaimStatuses":[{"name":"c","resourceClaimName":"made"}]"#;
        let mirror = r#""uid":"3","annotations":{"kubernetes.io/config.mirror":"x"}"#;
        let mut graph = NodeGraph::default();
        let mut old = None;
        for (new, expected) in [
            (pod(r#""uid":"1""#, "", ""), [false, false]),
            (pod(r#""uid":"1""#, "n", ""), [true, false]),
            (pod(r#""uid":"1""#, "n", claims), [true, true]),
            (pod(r#""uid":"2""#, "m", ""), [false, false]),
            (pod(r#""uid":"4""#, "n", ""), [true, false]),
            (pod(mirror, "n", ""), [false, false]),
        ] {
            graph.set_pod(old.as_ref(), Some(&new));
            let reached = [("secrets", "s"), ("resourceclaims", "made")]
                .map(|(resource, name)| graph.reaches("n", &(resource, "a".into(), name.into())));
            assert_eq!(reached, expected);
            old = Some(new);
        }
        graph.set_pod(old.as_ref(), None);
        assert!(graph.pods.is_empty());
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
