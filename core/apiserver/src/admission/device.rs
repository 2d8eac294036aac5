//! Restricts admin access to devices to namespaces that are labelled for it (KEP-5018), because it
//! reaches devices that others are using.

use super::{find, is_create};
use crate::{
    hooks::Write,
    server::Server,
    status::{FieldError, Result, Status},
    tree::Tree,
};

const LABEL: &str = "resource.kubernetes.io/admin-access";

pub(super) async fn check(server: &Server, write: &Write<'_>, new: &Tree) -> Result<()> {
    if write.kind.group != "resource.k8s.io" {
        return Ok(());
    }
    let (list, flag): (&[&str], &[&str]) = match (&*write.kind.plural, is_create(write)) {
        ("resourceclaims", true) => (
            &["spec", "devices", "requests"],
            &["exactly", "adminAccess"],
        ),
        ("resourceclaimtemplates", true) => (
            &["spec", "spec", "devices", "requests"],
            &["exactly", "adminAccess"],
        ),
        ("resourceclaims", false) => (
            &["status", "allocation", "devices", "results"],
            &["adminAccess"],
        ),
        _ => return Ok(()),
    };
    let asks = |tree: &Tree| {
        let is_set = |item| tree.path_from(item, flag).and_then(|at| tree.bool(at)) == Some(true);
        tree.items(tree.path(list)?).position(is_set)
    };
    // Access that was granted stays valid when the label is removed.
    let (Some(i), None) = (asks(new), write.old.and_then(asks)) else {
        return Ok(());
    };
    let namespace = find(server, "", "namespaces", "", write.namespace).await?;
    if namespace.is_some_and(|n| n.text(n.root(), &["metadata", "labels", LABEL]) == "true") {
        return Ok(());
    }
    let error = FieldError::forbidden(
        format!("{}[{i}].adminAccess", list.join(".")),
        format!(
            "admin access to devices requires the `{LABEL}: true` label on the containing namespace"
        ),
    );
    let name = new.text(new.root(), &["metadata", "name"]);
    Err(Status::invalid(
        &write.kind.group,
        &write.kind.kind,
        &name,
        vec![error],
    ))
}
