//! Permissions for the parts of a ResourceClaim's status, beyond `resourceclaims/status`.
//!
//! The allocation and the reservations need `resourceclaims/binding` in all namespaces. The status
//! of a device needs `resourceclaims/driver` for its driver's name.
//!
//! Source: `pkg/registry/resource/utils.go`.

use super::{Plugin, is_to};
use crate::{
    extend::Context,
    request::{Info, Write},
};
use luthier_object::{
    status::{FieldError, Result, Status},
    tree::{NodeId, Tree},
};
use std::collections::BTreeSet;

pub(super) const AUTHORIZATION: Plugin = Plugin::new("ResourceClaimStatusAuthorization", |write| {
    is_to(write, "resource.k8s.io", "resourceclaims", "status")
})
.with_async_check(|cx, write, new| Box::pin(check(cx, write, new)));

const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

async fn check(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let Some(old) = write.old else {
        return Ok(());
    };
    let who = &write.request.identity;
    let verb = &write.request.info.verb;
    let authorize = |verb: &str, subresource: &str, namespace: &str, name: &str| {
        let what = Info {
            verb: verb.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..write.request.info.clone()
        };
        async move { cx.require(who, &what).await }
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
        && let Err(refusal) = authorize(verb, "binding", "", "").await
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
    let drivers = if allocated {
        changed_drivers(old, new)
    } else {
        BTreeSet::new()
    };
    'drivers: for driver in &drivers {
        let mut first = None;
        for verb in &verbs {
            match authorize(verb, "driver", write.namespace, driver).await {
                Ok(()) => continue 'drivers,
                Err(refusal) => first = first.or(Some(refusal)),
            }
        }
        if let Some(refusal) = first {
            let detail = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", \
                 verb=\"[{}]\" permission: {}",
                verbs.join(" "),
                refusal.message
            );
            errors.push(FieldError::forbidden("status.devices", detail));
        }
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid(
            &write.kind.group,
            "ResourceClaim",
            write.name,
            errors,
        ))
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
