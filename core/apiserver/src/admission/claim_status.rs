//! Permissions for the parts of a ResourceClaim's status, beyond `resourceclaims/status`.
//!
//! The allocation and the reservations need `resourceclaims/binding` in all namespaces. The status
//! of a device needs `resourceclaims/driver` for its driver's name.

use crate::{
    hooks::Write,
    request::Info,
    server::Server,
    status::{FieldError, Result, Status},
    tree::{NodeId, Tree},
};
use std::collections::BTreeSet;

const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

pub(super) fn check(server: &Server, write: &Write<'_>, new: &Tree) -> Result<()> {
    let target = (&*write.kind.group, &*write.kind.plural, write.subresource);
    let (("resource.k8s.io", "resourceclaims", "status"), Some(old)) = (target, write.old) else {
        return Ok(());
    };
    let (who, verb) = (&write.request.identity, &write.request.info.verb);
    let authorize = |verb: &str, subresource: &str, namespace: &str, name: &str| {
        let what = Info {
            verb: verb.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..write.request.info.clone()
        };
        server.authorizer.check(who, &what)
    };
    let changed = |field| {
        let set = |tree: &Tree| {
            tree.path(&["status", field])
                .filter(|at| !tree.is_empty(*at))
        };
        match (set(old), set(new)) {
            (Some(a), Some(b)) => !old.equal(a, new, b),
            (a, b) => a.is_some() != b.is_some(),
        }
    };
    let mut errors = Vec::new();
    if (changed("allocation") || changed("reservedFor"))
        && let Err(refusal) = authorize(verb, "binding", "", "")
    {
        let detail = format!(
            "changing status.allocation or status.reservedFor requires \
             resource=\"resourceclaims/binding\", verb=\"{verb}\" permission: {}",
            refusal.message
        );
        errors.push(FieldError::forbidden("status.allocation", detail));
    }
    let mut verbs = vec![format!("arbitrary-node:{verb}")];
    if who.name.starts_with("system:serviceaccount:")
        && allocated_node(new).is_some_and(|node| who.extra.get(NODE_NAME) == Some(&vec![node]))
    {
        verbs.insert(0, format!("associated-node:{verb}"));
    }
    // Deallocation removes the status of every device.
    let allocated = new.path(&["status", "allocation"]).is_some();
    for driver in changed_drivers(old, new).iter().filter(|_| allocated) {
        let refusals: Option<Vec<Status>> = verbs
            .iter()
            .map(|verb| authorize(verb, "driver", write.namespace, driver).err())
            .collect();
        if let Some(refusal) = refusals.as_ref().and_then(|all| all.first()) {
            let detail = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", \
                 verb=\"[{}]\" permission: {}",
                verbs.join(" "),
                refusal.message
            );
            errors.push(FieldError::forbidden("status.devices", detail));
        }
    }
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid(
            target.0,
            "ResourceClaim",
            write.name,
            errors,
        )),
    }
}

fn items(tree: &Tree, at: NodeId, path: &[&str]) -> Vec<NodeId> {
    let list = tree.path_from(at, path).into_iter();
    list.flat_map(|list| tree.items(list)).collect()
}

/// Returns the drivers with an entry in `status.devices` that was added, changed or removed.
fn changed_drivers(old: &Tree, new: &Tree) -> BTreeSet<String> {
    let devices = |tree: &Tree| items(tree, tree.root(), &["status", "devices"]);
    let mut drivers = BTreeSet::new();
    for (one, other) in [(old, new), (new, old)] {
        let theirs = devices(other);
        for device in devices(one) {
            if !theirs.iter().any(|at| one.equal(device, other, *at)) {
                drivers.insert(one.text(device, &["driver"]).into_owned());
            }
        }
    }
    drivers
}

/// Returns the node of an allocation that selects exactly one by name.
fn allocated_node(claim: &Tree) -> Option<String> {
    let only = |at, path: &[&str]| {
        <[NodeId; 1]>::try_from(items(claim, at, path))
            .ok()
            .map(|[one]| one)
    };
    let terms = ["status", "allocation", "nodeSelector", "nodeSelectorTerms"];
    let term = only(claim.root(), &terms)?;
    let field = only(term, &["matchFields"])?;
    let name = claim.str(only(field, &["values"])?)?;
    let by_name = items(claim, term, &["matchExpressions"]).is_empty()
        && claim.text(field, &["key"]) == "metadata.name"
        && claim.text(field, &["operator"]) == "In";
    by_name.then(|| name.into_owned())
}
