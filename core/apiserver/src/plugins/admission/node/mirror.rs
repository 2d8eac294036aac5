//! Mirror pods, the only pods that a node may create.
//!
//! Source: `admitPodCreate` in `plugin/pkg/admission/noderestriction/admission.go`.

use crate::{
    extend::Context,
    plugins::{admission::forbidden, authorization::refers_to},
    request::Write,
};
use luthier_object::{
    status::{Result, Status, go_quote},
    tree::Tree,
};

/// Volume types that refer to an API object, whether or not they name one.
const VOLUME_REFERENCES: [(&str, &str); 7] = [
    ("azureFile", "secrets"),
    ("configMap", "configmaps"),
    ("persistentVolumeClaim", "persistentvolumeclaims"),
    ("secret", "secrets"),
    ("csi", "csidrivers (via CSI volumes)"),
    ("glusterfs", "endpoints (via glusterFS volumes)"),
    (
        "ephemeral",
        "persistentvolumeclaims (via ephemeral volumes)",
    ),
];
/// The same for the sources of projected volumes.
const SOURCE_REFERENCES: [(&str, &str); 3] = [
    (
        "serviceAccountToken",
        "serviceaccounts (via projected volumes)",
    ),
    ("clusterTrustBundle", "clustertrustbundles"),
    ("podCertificate", "podcertificates"),
];

/// Requires a pod that is bound to `node`, owned by it, and refers to no API object: a reference
/// would give the node access to that object.
pub(super) fn check(cx: &Context, write: &Write<'_>, pod: &Tree, node: &str) -> Result<()> {
    let refuse = |why: String| Err(forbidden(write, Some(pod), why));
    let root = pod.root();
    let quoted = go_quote(node);
    if pod
        .path(&["metadata", "annotations", "kubernetes.io/config.mirror"])
        .is_none()
    {
        return refuse(format!(
            "pod does not have \"kubernetes.io/config.mirror\" annotation, node {quoted} can only create mirror pods"
        ));
    }
    let only = |what: &str| {
        refuse(format!(
            "node {quoted} can only create pods with {what} set to itself"
        ))
    };
    if pod.text(root, &["spec", "nodeName"]) != node {
        return only("spec.nodeName");
    }
    let owners = pod.path(&["metadata", "ownerReferences"]).into_iter();
    let owners: Vec<_> = owners.flat_map(|o| pod.items(o)).collect();
    let [owner] = owners[..] else {
        return only(if owners.is_empty() {
            "an owner reference"
        } else {
            "a single owner reference"
        });
    };
    let text = |field| pod.text(owner, &[field]);
    if text("apiVersion") != "v1" || text("kind") != "Node" || text("name") != node {
        return only("an owner reference");
    }
    let flag = |field| {
        pod.get(owner, field)
            .and_then(|f| pod.bool(f))
            .unwrap_or(false)
    };
    if !flag("controller") {
        return only("a controller owner reference");
    }
    if flag("blockOwnerDeletion") {
        return refuse(format!(
            "node {quoted} must not set blockOwnerDeletion on an owner reference"
        ));
    }
    let view = cx.view();
    let stored = view.get("", "nodes", "", node).map(|n| n.tree());
    let stored = stored.ok_or_else(|| Status::not_found("", "nodes", node))?;
    let uid = stored.text(stored.root(), &["metadata", "uid"]);
    if text("uid") != uid {
        return refuse(format!(
            "node {node} UID mismatch: expected {} got {uid}",
            text("uid")
        ));
    }
    match reference(pod) {
        Some(resource) => refuse(format!(
            "node {quoted} can not create pods that reference {resource}"
        )),
        None => Ok(()),
    }
}

/// Returns a resource that the pod refers to.
fn reference(pod: &Tree) -> Option<&'static str> {
    let items = |at, path: &[&str]| {
        let list = pod.path_from(at, path);
        list.into_iter().flat_map(|list| pod.items(list))
    };
    let find = |at, table: &[(&str, &'static str)]| {
        let found = table.iter().find(|(field, _)| pod.get(at, field).is_some());
        found.map(|(_, resource)| *resource)
    };
    let by_source = |at| {
        let is_other = pod.get(at, "downwardAPI").is_none();
        find(at, &SOURCE_REFERENCES)
            .or(is_other.then_some("projected sources other than downwardAPI"))
    };
    let claims = items(pod.root(), &["spec", "resourceClaims"]).next();
    let by_volume = items(pod.root(), &["spec", "volumes"]).find_map(|volume| {
        let mut sources = items(volume, &["projected", "sources"]);
        find(volume, &VOLUME_REFERENCES).or_else(|| sources.find_map(by_source))
    });
    let tracked = refers_to(pod).first().copied();
    tracked.or(claims.map(|_| "resourceclaims")).or(by_volume)
}
