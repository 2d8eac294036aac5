//! The objects that pods and persistent volumes refer to.
//!
//! Source: `plugin/pkg/auth/authorizer/node/graph.go`.

use luthier_object::tree::{NodeId, Tree};
use std::collections::BTreeSet;

/// Resource, namespace and name.
pub(super) type Key = (&'static str, String, String);
/// The resource and name of an object in a pod's namespace.
pub(super) type Reference = (&'static str, String);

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

/// Returns the objects that a pod lets its node read. A mirror pod grants none, because the node
/// itself creates it.
pub(super) fn granted_by(pod: &Tree, name: &str) -> Box<[Reference]> {
    match pod.path(&["metadata", "annotations", "kubernetes.io/config.mirror"]) {
        Some(_) => Box::default(),
        None => references(pod, name).into_iter().collect(),
    }
}

/// Returns the objects in its namespace that a pod refers to.
fn references(tree: &Tree, pod: &str) -> BTreeSet<Reference> {
    let mut found = BTreeSet::new();
    let Some(spec) = tree.get(tree.root(), "spec") else {
        return found;
    };
    let mut add = |resource: &'static str, name: Option<String>| {
        found.extend(name.map(|name| (resource, name)));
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
    references(pod, "").iter().map(|key| key.0).collect()
}

/// Returns the claim of a persistent volume, and the Secrets needed to mount it.
pub(super) fn volume(tree: &Tree) -> Option<(Key, BTreeSet<Key>)> {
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
