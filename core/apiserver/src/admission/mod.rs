//! What is changed in objects and refused before they are stored, whatever the schema allows: the plugins that upstream has on
//! by default.
//!
//! First all that change an object run, then the object is validated, then those that only refuse: so nothing is judged that
//! still changes. Each rule is a function from the request and what the server knows to a changed object or a refusal.
//!
//! | rule | module |
//! |---|---|
//! | nothing is made in a namespace that is missing or ends | `namespace` |
//! | pods get their service account and its token | `account` |
//! | pods get priority, tolerations, what their runtime class asks for, topology labels | `pod` |
//! | a resize fits the pod's node | `resize` |
//! | limits of a namespace: defaults and bounds | `limits` |
//! | a namespace has no more than its quotas allow | `quota` |
//! | claims get the default class and are protected while in use; ingresses get theirs | `storage` |
//! | admin access to devices is for namespaces that are labelled for it | `device` |
//! | allocations and device status of a ResourceClaim need permissions of their own | `claim_status` |
//! | a node's agent changes what is its node's alone | `node` |
//! | certificates are approved and signed by those who may | `certificate` |
//! | pods keep to the security standard of their namespace | `security`, `standards` |
//! | nobody gives away rights that he lacks | [`authorization`](crate::authorization) |

mod account;
mod certificate;
mod claim_status;
mod device;
mod limits;
mod namespace;
mod node;
mod pod;
mod quota;
mod resize;
mod security;
mod standards;
mod storage;

pub use pod::DefaultTolerations;

use crate::{
    hooks::{Operation, Write},
    server::Server,
    status::{Result, Status},
    tree::Tree,
};
use std::fmt::Display;

/// Changes an object as the cluster's rules have it.
///
/// # Errors
/// A refusal.
pub async fn mutate(server: &Server, write: &Write<'_>, new: &mut Tree) -> Result<()> {
    namespace::check(server, write).await?;
    limits::fill(server, write, new)?;
    account::assign(server, write, new).await?;
    node::restrict(server, write, Some(new)).await?;
    pod::fill(server, write, new).await?;
    storage::fill(server, write, new)?;
    server.authorizer.check_grant(write.request, new, write.old)
}

/// Refuses what the cluster's rules forbid. `new` is none for deletions.
///
/// # Errors
/// A refusal.
pub async fn admit(server: &Server, write: &Write<'_>, new: Option<&Tree>) -> Result<()> {
    let Some(new) = new else {
        namespace::check(server, write).await?;
        return node::restrict(server, write, None).await;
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
    // the last, so that nothing is charged for what is refused
    quota::charge(server, write, new).await
}

/// Whether it is about this resource of the core group itself, not about a subresource.
fn is_core(write: &Write<'_>, plural: &str) -> bool {
    write.subresource.is_empty() && write.kind.group.is_empty() && write.kind.plural == plural
}

/// Returns whether the write is to this subresource of a pod.
fn is_pod_part(write: &Write<'_>, subresource: &str) -> bool {
    write.subresource == subresource && write.kind.group.is_empty() && write.kind.plural == "pods"
}

/// A refusal of the object.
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

/// One object, from the cache, or from the store if another server may just have made it.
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
