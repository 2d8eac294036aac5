//! Restricts admin access to devices to namespaces that are labelled for it (KEP-5018), because it
//! reaches devices that others are using.
//!
//! Source: `AuthorizedForAdmin` in `pkg/registry/resource/utils.go`.

use super::{Plugin, is_create, namespace::namespace_of};
use crate::{extend::Context, request::Write};
use luthier_object::{
    status::{FieldError, Result, Status},
    tree::Tree,
};

pub(super) const ADMIN_ACCESS: Plugin = Plugin::new("DeviceAdminAccess", |write| {
    write.kind.group == "resource.k8s.io"
})
.with_async_check(|cx, write, new| Box::pin(check(cx, write, new)));

const LABEL: &str = "resource.kubernetes.io/admin-access";

async fn check(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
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
    if namespace_of(cx, write).await?.label(LABEL) == Some("true") {
        return Ok(());
    }
    let error = FieldError::forbidden(
        // Kubernetes gives the request of a template the path that it has in a claim.
        format!(
            "{}[{i}].adminAccess",
            list.join(".").replace("spec.spec.", "spec.")
        ),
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
