//! The check that the writer of a policy or binding may read its parameters, which the policy's
//! messages can reveal.
//!
//! Sources: `pkg/registry/admissionregistration/validatingadmissionpolicy/authz.go` and
//! `pkg/registry/admissionregistration/validatingadmissionpolicybinding/authz.go`.

use super::GROUP;
use crate::{
    builtin::rules::is_changed,
    extend::{Admission, Context, Review},
    request::Info,
    validation::Field,
};
use luthier_macros::async_impl;
use luthier_object::{
    status::{FieldError, Result, Status},
    tree::Tree,
};

/// The check of `paramKind` and `paramRef`. It is a plugin because a strategy cannot wait for an
/// authorizer.
pub(super) struct ParamAccess;

#[async_impl]
impl Admission for ParamAccess {
    fn name(&self) -> &str {
        "AdmissionPolicyParamAccess"
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        review.kind.group == GROUP && !review.kind.custom
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        let Some(object) = new else {
            return Ok(());
        };
        let new = Field::root(object);
        let old = review.old.map(Field::root);
        let changes = |path| is_changed(&new, old.as_ref(), path);
        let (kind, reference) = (new.peek("spec.paramKind"), new.peek("spec.paramRef"));
        let (field, info) = if kind.exists() && changes("spec.paramKind") {
            (kind, read_of(cx, Some(object), "*", "*"))
        } else if reference.exists() && changes("spec") {
            // Other matches or actions can also bring the messages to the writer.
            let policies = review.kind.plural.replace("policybindings", "policies");
            let policy = cx
                .find(GROUP, &policies, "", &new.peek("spec.policyName").text())
                .await?;
            (
                reference,
                read_of(
                    cx,
                    policy.as_ref(),
                    &reference.peek("namespace").text(),
                    &reference.peek("name").text(),
                ),
            )
        } else {
            return Ok(());
        };
        if cx.allows(&review.request.identity, &info).await {
            return Ok(());
        }
        let Info {
            verb,
            group,
            resource,
            namespace,
            name,
            ..
        } = info;
        let why = format!(
            "the user must have {verb:?} permission on the parameters: resource {resource:?} in API \
             group {group:?}, namespace {namespace:?}, name {name:?}"
        );
        Err(Status::invalid(
            GROUP,
            &review.kind.kind,
            review.name,
            vec![FieldError::forbidden(field.path(), why)],
        ))
    }
}

/// Returns the request that reads a policy's parameters, with `*` for each part that is unknown.
fn read_of(cx: &Context, policy: Option<&Tree>, namespace: &str, name: &str) -> Info {
    let text = |field| {
        policy
            .map(|policy| policy.text(policy.root(), &["spec", "paramKind", field]))
            .unwrap_or_default()
    };
    let api_version = text("apiVersion");
    let (group, version) = match &*api_version {
        "" => ("*", "*"),
        given => given.split_once('/').unwrap_or(("", given)),
    };
    Info {
        verb: if name.is_empty() { "list" } else { "get" }.into(),
        is_resource: true,
        group: group.into(),
        version: version.into(),
        resource: cx
            .kinds()
            .kind(group, version, &text("kind"))
            .map_or("*", |kind| &kind.plural)
            .into(),
        namespace: namespace.into(),
        name: name.into(),
        ..Info::default()
    }
}
