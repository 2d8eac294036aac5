//! Admission control: the plugins that kube-apiserver enables by default.
//!
//! Mutating plugins run first, then the object is validated, then validating plugins run, so that
//! no check sees an object that will still change. Each plugin is a function from the request and
//! the server's state to a changed object or a rejection.
//!
//! | Rule | Module |
//! |---|---|
//! | nothing is created in a missing or terminating namespace | `namespace` |
//! | pods get their service account and its token | `account` |
//! | pods get priority, tolerations, RuntimeClass settings and topology labels | `pod` |
//! | a resize fits the pod's node | `resize` |
//! | LimitRange defaults and bounds | `limits` |
//! | a namespace stays within its ResourceQuotas | `quota` |
//! | claims and ingresses get the default class; claims in use are protected | `storage` |
//! | admin access to devices needs a namespace label | `device` |
//! | allocations and device status of a ResourceClaim need their own permissions | `claim_status` |
//! | a kubelet changes only its own node's objects | `node` |
//! | approving and signing certificates need permission for the signer | `certificate` |
//! | pods meet the Pod Security Standard of their namespace | `security`, `standards` |
//! | the rules of the embedding program | `hook` |
//! | users cannot grant permissions that they lack | [`authorization`](crate::authorization) |

mod account;
mod certificate;
mod claim_status;
mod device;
mod hook;
mod limits;
mod namespace;
mod node;
mod pod;
mod quota;
mod resize;
mod security;
mod standards;
mod storage;

pub use hook::{AdmissionHook, AdmissionRequest, Denial};
pub(crate) use node::restrict_unmasked;
pub use pod::DefaultTolerations;

use crate::{
    hooks::{Operation, Write},
    server::Server,
    status::{Result, Status},
    tree::Tree,
};
use std::fmt::Display;

/// Runs the mutating admission plugins on `new`.
///
/// # Errors
/// The status of the first plugin that rejects the request.
pub async fn mutate(server: &Server, write: &Write<'_>, new: &mut Tree) -> Result<()> {
    mutate_builtin(server, write, new).await?;
    // As in Kubernetes, the plugins see what a hook has added, such as a container.
    if !server.admission.is_empty() && Box::pin(hook::mutate(server, write, new)).await? {
        mutate_builtin(server, write, new).await?;
    }
    server.authorizer.check_grant(write.request, new, write.old)
}

async fn mutate_builtin(server: &Server, write: &Write<'_>, new: &mut Tree) -> Result<()> {
    namespace::check(server, write).await?;
    limits::fill(server, write, new)?;
    account::assign(server, write, new).await?;
    node::restrict(server, write, Some(new)).await?;
    pod::fill(server, write, new).await?;
    storage::fill(server, write, new)
}

/// Runs the validating admission plugins. `new` is `None` for a deletion.
///
/// # Errors
/// The status of the first plugin that rejects the request.
pub async fn admit(server: &Server, write: &Write<'_>, new: Option<&Tree>) -> Result<()> {
    let Some(new) = new else {
        namespace::check(server, write).await?;
        pod::keep_system_class(write)?;
        node::restrict(server, write, None).await?;
        return validate_by_hooks(server, write, None).await;
    };
    limits::check(server, write, new)?;
    account::check(server, write, new).await?;
    pod::check(server, write, new)?;
    security::check(server, write, new).await?;
    resize::check(server, write, new)?;
    storage::check(server, write, new)?;
    certificate::check(server, write, new)?;
    device::check(server, write, new).await?;
    claim_status::check(server, write, new)?;
    validate_by_hooks(server, write, Some(new)).await?;
    // Quota runs last, so that a rejected request is not charged.
    quota::charge(server, write, new).await
}

async fn validate_by_hooks(server: &Server, write: &Write<'_>, new: Option<&Tree>) -> Result<()> {
    match server.admission.is_empty() {
        true => Ok(()),
        // Boxed, so that the future of a write is no larger for a server without hooks.
        false => Box::pin(hook::validate(server, write, new)).await,
    }
}

/// Returns whether the write is to this resource of the core group, and not to a subresource.
fn is_core(write: &Write<'_>, plural: &str) -> bool {
    write.subresource.is_empty() && write.kind.group.is_empty() && write.kind.plural == plural
}

/// Returns whether the write is to this subresource of a pod.
fn is_pod_part(write: &Write<'_>, subresource: &str) -> bool {
    write.subresource == subresource && write.kind.group.is_empty() && write.kind.plural == "pods"
}

/// Returns the 403 that rejects the object.
fn forbidden(write: &Write<'_>, new: Option<&Tree>, why: impl Display) -> Status {
    let kind = write.kind;
    let own = |field| match new {
        Some(tree) => tree.text(tree.root(), &["metadata", field]).into_owned(),
        None => String::new(),
    };
    let names = [write.name.to_owned(), own("name"), own("generateName")];
    let name = names.into_iter().find(|n| !n.is_empty());
    let name = name.unwrap_or_else(|| "Unknown".into());
    Status::forbidden(&kind.group, &kind.plural, &name, why)
}

/// Looks up an object in the cache, or in the store if another server may have just created it.
async fn find(
    server: &Server,
    group: &str,
    plural: &str,
    namespace: &str,
    name: &str,
) -> Result<Option<Tree>> {
    if let Some(object) = server.view().get(group, plural, namespace, name) {
        return Ok(Some(object.tree()));
    }
    let kinds = server.kinds();
    let Some(kind) = kinds.versions(group, plural).next() else {
        return Ok(None);
    };
    let found = server.read(kind, namespace, name).await?;
    Ok(found.map(|object| object.tree()))
}

fn is_create(write: &Write<'_>) -> bool {
    write.operation == Operation::Create
}

#[cfg(test)]
mod tests;
