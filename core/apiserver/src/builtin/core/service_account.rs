//! ServiceAccounts. Authentication serves their subresource `token`.
//!
//! Sources: `ValidateServiceAccount` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/serviceaccount/strategy.go`.

use crate::{builtin::Rules, extend::Resource, tables::Column, validation::Field};
use luthier_object::{kinds::Kind, tree::Tree};
use std::sync::Arc;

const MOUNTABLE: &str = "kubernetes.io/enforce-mountable-secrets";
const COLUMNS: &[Column] = &[Column::NAME, Column::AGE];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::UNCONSTRAINED
        .with_prepare(|_, _, new| keep_secret_names(new))
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
}

/// Reduces the references to Secrets to their names.
fn keep_secret_names(new: &mut Tree) {
    let references = new
        .path(&["secrets"])
        .into_iter()
        .flat_map(|all| new.items(all));
    for reference in Vec::from_iter(references) {
        new.retain(reference, |tree, field| tree.key(field) == "name");
    }
}

fn warnings(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    let is_annotated =
        |account: &Field<'_>| account.dig("metadata.annotations").get(MOUNTABLE).exists();
    if is_annotated(new) && !old.is_some_and(is_annotated) {
        warnings.push(format!(
            "metadata.annotations[{MOUNTABLE}]: deprecated in v1.32+; prefer separate namespaces \
             to isolate access to mounted secrets"
        ));
    }
}
