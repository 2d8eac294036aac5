//! NamespaceLifecycle admission: objects are created only in active namespaces.

use super::{find, forbidden, is_create};
use crate::{
    hooks::{Operation, Write},
    server::Server,
    status::{Cause, Result, Status},
};

const IMMORTAL: [&str; 3] = ["default", "kube-public", "kube-system"];

pub(super) async fn check(server: &Server, write: &Write<'_>) -> Result<()> {
    let own = write.kind.group.is_empty() && write.kind.plural == "namespaces";
    if own {
        let ends = write.operation == Operation::Delete && write.subresource.is_empty();
        return match ends && IMMORTAL.contains(&write.name) {
            true => Err(forbidden(write, None, "this namespace may not be deleted")),
            false => Ok(()),
        };
    }
    if write.namespace.is_empty() || write.operation == Operation::Delete {
        return Ok(());
    }
    let found = find(server, "", "namespaces", "", write.namespace).await?;
    let namespace = found.ok_or_else(|| Status::not_found("", "namespaces", write.namespace))?;
    let phase = namespace.text(namespace.root(), &["status", "phase"]);
    if !is_create(write) || phase != "Terminating" {
        return Ok(());
    }
    let name = write.namespace;
    let why =
        format!("unable to create new content in namespace {name} because it is being terminated");
    let cause = format!("namespace {name} is being terminated");
    let cause = Cause::new("NamespaceTerminating", cause, "metadata.namespace");
    Err(forbidden(write, None, why).with_cause(cause))
}
