//! NodeRestriction admission: a kubelet may change only its own Node and the pods bound to it. New
//! nodes are also tainted as not ready.
//!
//! Source: `plugin/pkg/admission/noderestriction/admission.go`.

mod mirror;
mod token;

use super::{Plugin, certificate, forbidden, is_core, is_create};
use crate::{
    extend::{Admission, Context, Reinvocation, Review},
    plugins::authorization::node_of,
    request::{Operation, Write},
};
use luthier_macros::async_impl;
use luthier_object::{
    status::{Result, Status, go_quote},
    tree::{Tree, Value},
};
use std::collections::BTreeSet;

const NOT_READY: &str = "node.kubernetes.io/not-ready";

/// The Kubernetes labels that a kubelet may set on its node.
const OWN_LABELS: [&str; 11] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

pub(super) const TAINT: Plugin = Plugin::new("TaintNodesByCondition", |write| {
    is_create(write) && is_core(write, "nodes")
})
.with_mutation(taint);

pub(super) struct Restriction;

#[async_impl]
impl Admission for Restriction {
    fn name(&self) -> &str {
        "NodeRestriction"
    }

    fn validates(&self) -> bool {
        false
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        review.operation != Operation::Connect && node_of(&review.request.identity).is_some()
    }

    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&mut Tree>,
        _: &mut Reinvocation,
    ) -> Result<()> {
        let node = node_of(&review.request.identity).unwrap_or_default();
        check(cx, review, new.as_deref(), node).await
    }

    fn check_unmasked(&self, review: &Review<'_>, new: &Tree) -> Result<()> {
        restrict_unmasked(review, new)
    }
}

fn taint(_: &Context, _: &Write<'_>, node: &mut Tree) {
    let spec = node.object_at(node.root(), "spec");
    let taints = node.array_at(spec, "taints");
    let is_ours =
        |at| node.text(at, &["key"]) == NOT_READY && node.text(at, &["effect"]) == "NoSchedule";
    if !node.items(taints).any(is_ours) {
        let taint = node.push(taints, Value::Object);
        node.set(taint, "key", NOT_READY);
        node.set(taint, "effect", "NoSchedule");
    }
}

/// Rejects a kubelet's status update that also asks for a forbidden change of the spec. The field
/// mask would drop that change before [`check`] sees it.
fn restrict_unmasked(write: &Write<'_>, new: &Tree) -> Result<()> {
    let Some(node) = node_of(&write.request.identity) else {
        return Ok(());
    };
    match (&*write.kind.group, &*write.kind.plural, write.subresource) {
        ("", "nodes", "status") if write.name == node => {
            own_node(write, Some(new), &go_quote(node))
        }
        ("", "persistentvolumeclaims", "status") => claim_status(write, Some(new), &go_quote(node)),
        _ => Ok(()),
    }
}

async fn check(cx: &Context, write: &Write<'_>, new: Option<&Tree>, node: &str) -> Result<()> {
    let refuse = |why: String| Err(forbidden(write, new, why));
    let quoted = go_quote(node);
    let own_name = new.map(|n| n.text(n.root(), &["metadata", "name"]).into_owned());
    let name = match write.name {
        "" => own_name.as_deref().unwrap_or_default(),
        name => name,
    };
    match (&*write.kind.group, &*write.kind.plural, write.subresource) {
        _ if node.is_empty() => {
            refuse("could not determine node from user \"system:node:\"".into())
        }
        ("", "serviceaccounts", "token") => match new {
            Some(request) => token::check(cx, write, request, node).await,
            None => Ok(()),
        },
        ("", "pods", sub) => pod(cx, write, new, node, sub),
        ("", "nodes", _) if name != node => refuse(format!(
            "node {quoted} is not allowed to modify node {}",
            go_quote(name)
        )),
        ("", "nodes", _) => own_node(write, new, &quoted),
        ("", "persistentvolumeclaims", "status") => claim_status(write, new, &quoted),
        ("", "persistentvolumeclaims", _) => refuse("may only update PVC status".into()),
        ("coordination.k8s.io", "leases", _) => {
            if write.namespace != "kube-node-lease" {
                let why = "can only access leases in the \"kube-node-lease\" system namespace";
                return refuse(why.into());
            }
            if name == node {
                Ok(())
            } else {
                refuse(
                    "can only access node lease with the same name as the requesting node".into(),
                )
            }
        }
        ("storage.k8s.io", "csinodes", _) if name != node => {
            refuse("can only access CSINode with the same name as the requesting node".into())
        }
        ("resource.k8s.io", "resourceslices", _) => {
            let (tree, what) = match write.operation {
                Operation::Create => (new, "create"),
                Operation::Delete => (write.old, "delete"),
                _ => return Ok(()),
            };
            if tree.is_some_and(|t| t.text(t.root(), &["spec", "nodeName"]) == node) {
                Ok(())
            } else {
                refuse(format!(
                    "can only {what} ResourceSlice with the same NodeName as the requesting node"
                ))
            }
        }
        ("certificates.k8s.io", "certificatesigningrequests", "") if is_create(write) => {
            let Some(csr) = new else { return Ok(()) };
            let signers = [
                "kubernetes.io/kubelet-serving",
                "kubernetes.io/kube-apiserver-client-kubelet",
            ];
            let signer = csr.text(csr.root(), &["spec", "signerName"]);
            if !signers.contains(&&*signer) {
                return Ok(());
            }
            match certificate::request(csr) {
                Err(why) => refuse(format!("unable to parse csr: {why}")),
                Ok(r) if r.subject.user == format!("system:node:{node}") => Ok(()),
                Ok(_) => refuse(format!(
                    "can only create a node CSR with CN=system:node:{node}"
                )),
            }
        }
        _ => Ok(()),
    }
}

fn pod(cx: &Context, write: &Write<'_>, new: Option<&Tree>, node: &str, sub: &str) -> Result<()> {
    let refuse = |why: String| Err(forbidden(write, new, why));
    let quoted = go_quote(node);
    let old = write.old;
    let place = match old {
        Some(old) => Some(old.text(old.root(), &["spec", "nodeName"]).into_owned()),
        None => cx
            .view()
            .get("", "pods", write.namespace, write.name)
            .map(|pod| pod.field("spec.nodeName").into_owned()),
    };
    let missing = || Status::not_found("", "pods", write.name);
    match (sub, write.operation) {
        ("", Operation::Create) => match new {
            Some(pod) => mirror::check(cx, write, pod, node),
            None => Ok(()),
        },
        ("", Operation::Delete) if place.as_deref().ok_or_else(missing)? != node => refuse(
            format!("node {quoted} can only delete pods with spec.nodeName set to itself"),
        ),
        ("", Operation::Delete) => Ok(()),
        ("", _) => refuse(format!(
            "unexpected operation \"UPDATE\", node {quoted} can only create and delete mirror pods"
        )),
        ("status", _) => {
            if place.as_deref() != Some(node) {
                return refuse(format!(
                    "node {quoted} can only update pod status for pods with spec.nodeName set to itself"
                ));
            }
            let fixed = [
                (["metadata", "labels"], "labels through pod status"),
                (
                    ["status", "resourceClaimStatuses"],
                    "resource claim statuses",
                ),
                (
                    ["status", "extendedResourceClaimStatus"],
                    "extended resource claim status",
                ),
            ];
            let changed = |path: &[&str]| old.zip(new).is_some_and(|(a, b)| !same(a, b, path));
            match fixed.iter().find(|(path, _)| changed(path)) {
                Some((_, what)) => refuse(format!("node {quoted} cannot update {what}")),
                None => Ok(()),
            }
        }
        ("eviction", _) if place.as_deref().ok_or_else(missing)? != node => refuse(format!(
            "node {node} can only evict pods with spec.nodeName set to itself"
        )),
        ("eviction", _) => Ok(()),
        (other, _) => refuse(format!(
            "unexpected pod subresource {}, only 'status' and 'eviction' are allowed",
            go_quote(other)
        )),
    }
}

/// Returns whether two objects agree at `path`. An absent list or map equals an empty one.
fn same(a: &Tree, b: &Tree, path: &[&str]) -> bool {
    let is_unset = |tree: &Tree, at| tree.is_empty(at) && tree.str(at).is_none_or(|s| s.is_empty());
    match (a.path(path), b.path(path)) {
        (Some(x), Some(y)) => a.equal(x, b, y),
        (x, y) => x.is_none_or(|x| is_unset(a, x)) && y.is_none_or(|y| is_unset(b, y)),
    }
}

/// Lets a node report the progress of a volume's expansion, and nothing else.
fn claim_status(write: &Write<'_>, new: Option<&Tree>, quoted: &str) -> Result<()> {
    const WRITABLE: [&str; 4] = [
        "capacity",
        "conditions",
        "allocatedResources",
        "allocatedResourceStatuses",
    ];
    let Some((old, new)) = write.old.zip(new) else {
        return Err(forbidden(write, new, "may only update PVC status"));
    };
    let status = [old, new].into_iter().flat_map(|tree| {
        let fields = tree
            .path(&["status"])
            .into_iter()
            .flat_map(|at| tree.fields(at));
        fields
            .map(|(name, _)| name)
            .filter(|name| !WRITABLE.contains(name))
    });
    let metadata = [
        "labels",
        "annotations",
        "finalizers",
        "ownerReferences",
        "generateName",
    ];
    let mut fixed = status
        .map(|name| vec!["status", name])
        .chain(metadata.map(|name| vec!["metadata", name]))
        .chain([vec!["spec"]]);
    let Some(path) = fixed.find(|path| !same(old, new, path)) else {
        return Ok(());
    };
    let why = format!(
        "node {quoted} is not allowed to update fields other than status.quantity and \
         status.conditions: {}",
        path.join(".")
    );
    Err(forbidden(write, Some(new), why))
}

fn own_node(write: &Write<'_>, new: Option<&Tree>, quoted: &str) -> Result<()> {
    let (Some(new), create) = (new, is_create(write)) else {
        return Ok(());
    };
    let refuse = |why: String| Err(forbidden(write, Some(new), why));
    let old = write.old;
    let source = ["spec", "configSource"];
    if new.path(&source).is_some() && !old.is_some_and(|old| same(old, new, &source)) {
        return refuse(format!(
            "node {quoted} is not allowed to set a configSource"
        ));
    }
    if let Some(old) = old.filter(|_| !create) {
        let same = |path: &[&str]| same(old, new, path);
        if !same(&["spec", "taints"]) {
            return refuse(format!("node {quoted} is not allowed to modify taints"));
        }
        if !same(&["metadata", "ownerReferences"]) {
            return refuse(format!(
                "node {quoted} is not allowed to modify ownerReferences"
            ));
        }
    }
    let labels = |tree: &Tree| -> BTreeSet<(String, String)> {
        let labels = tree.path(&["metadata", "labels"]).into_iter();
        let pairs = labels.flat_map(|l| tree.fields(l));
        pairs
            .map(|(k, v)| (k.to_owned(), tree.str(v).unwrap_or_default().into_owned()))
            .collect()
    };
    let now = labels(new);
    let before = old.map(labels).unwrap_or_default();
    let changed: BTreeSet<&str> = now
        .symmetric_difference(&before)
        .map(|(key, _)| key.as_str())
        .collect();
    let taken: Vec<&str> = changed.into_iter().filter(|key| !may_label(key)).collect();
    if taken.is_empty() {
        return Ok(());
    }
    let taken = taken.join(", ");
    refuse(if create {
        format!("node {quoted} is not allowed to set the following labels: {taken}")
    } else {
        format!("is not allowed to modify labels: {taken}")
    })
}

/// Returns whether a node may give its own Node a label with this key.
pub fn may_label(key: &str) -> bool {
    let Some((space, _)) = key.split_once('/') else {
        return true;
    };
    let below = |domain: &str| space == domain || space.ends_with(&format!(".{domain}"));
    if below("node-restriction.kubernetes.io") {
        return false;
    }
    let own = below("kubelet.kubernetes.io") || below("node.kubernetes.io");
    !(below("kubernetes.io") || below("k8s.io")) || own || OWN_LABELS.contains(&key)
}
