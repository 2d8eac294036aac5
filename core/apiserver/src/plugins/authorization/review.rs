//! The access reviews and rules reviews of `authorization.k8s.io`.
//!
//! Sources: `pkg/registry/authorization` and `pkg/apis/authorization/validation/validation.go`.

use super::{Authorizer, BUILTIN_AUTHORIZERS, bootstrap::to_json, selectors};
use crate::{
    extend::{Attributes, Context, Decision, Handler, Input, Outcome},
    plugins::access::read_user,
    request::{Identity, Info, Request},
    revocation,
};
use luthier_macros::async_impl;
use luthier_object::{
    kinds::Kind,
    managed_fields::{self, Manager},
    status::{BadValue, FieldError, Result, Status, aggregate},
    tree::{NodeId, Tree},
};
use serde_json::json;
use std::sync::Arc;

pub(super) const GROUP: &str = "authorization.k8s.io";

/// The handler of one of the three kinds of access review.
pub(super) struct AccessReviews(pub(super) Arc<Kind>);

#[async_impl]
impl Handler for AccessReviews {
    async fn call(&self, cx: &Arc<Context>, request: &Request, input: Input) -> Result<Outcome> {
        let mut review = input.object.ok_or_else(Status::method_not_allowed)?;
        let mut spec = AccessSpec::read(request, &self.0.kind, &review)?;
        let manager = Manager::of(request, &self.0, false);
        managed_fields::update(&self.0, None, &mut review, &manager, &cx.time());
        let attributes = Attributes {
            labels: &spec.labels,
            ..Attributes::new(&spec.user, &spec.info)
        };
        // A kubelet verifies its clients' certificates itself, and learns of a revocation here.
        let credential = revocation::check_user(&cx.view(), &spec.user);
        let (decision, error) = match credential {
            Ok(()) => cx.decide(&attributes).await,
            Err(revoked) => (Decision::Deny(revoked.message), None),
        };
        spec.errors.splice(0..0, error);
        Ok(Outcome::Object(201, spec.respond(review, &decision)))
    }
}

/// The handler of SelfSubjectRulesReviews.
pub(super) struct RulesReviews(pub(super) Authorizer);

#[async_impl]
impl Handler for RulesReviews {
    async fn call(&self, cx: &Arc<Context>, request: &Request, input: Input) -> Result<Outcome> {
        let review = input.object.ok_or_else(Status::method_not_allowed)?;
        let has_others = cx.authorizers.len() > BUILTIN_AUTHORIZERS;
        Ok(Outcome::Object(
            201,
            self.0.rules_review(request, &review, has_others)?,
        ))
    }
}

/// The validated spec of an access review.
pub(crate) struct AccessSpec {
    pub(crate) user: Identity,
    pub(crate) info: Info,
    labels: String,
    /// The failure of an authorizer, and the selectors that could not be used.
    errors: Vec<String>,
}

impl AccessSpec {
    pub(crate) fn read(request: &Request, kind: &str, review: &Tree) -> Result<Self> {
        let spec = review.get(review.root(), "spec");
        let errors = validate(kind, review, spec);
        if !errors.is_empty() {
            // Kubernetes leaves the kind out of the details.
            let mut status = Status::invalid(GROUP, kind, "", errors);
            status.details.get_or_insert_default().kind.clear();
            return Err(status);
        }
        let spec = spec.unwrap_or(review.root());
        let mut info = asked(review, spec);
        let namespace = &request.info.namespace;
        if kind == "LocalSubjectAccessReview" && info.namespace != *namespace {
            return Err(Status::bad_request(format!(
                "spec.resourceAttributes.namespace must match namespace: {namespace}"
            )));
        }
        let user = match kind {
            "SelfSubjectAccessReview" => request.identity.clone(),
            _ => read_user(review, spec, "user"),
        };
        let mut errors = Vec::new();
        info.fields = selectors::read(review, selectors::FIELDS, &mut errors);
        let labels = selectors::read(review, selectors::LABELS, &mut errors);
        Ok(Self {
            user,
            info,
            labels,
            errors,
        })
    }

    /// Returns the review with the decision as its status.
    pub(crate) fn respond(&self, mut review: Tree, decision: &Decision) -> Tree {
        let status = review.object_at(review.root(), "status");
        review.clear(status);
        review.set(status, "allowed", decision.is_allowed());
        if let Decision::Deny(_) = decision {
            review.set(status, "denied", true);
        }
        for (field, text) in [
            ("reason", decision.reason()),
            ("evaluationError", &self.errors.join("; ")),
        ] {
            if !text.is_empty() {
                review.set(status, field, text);
            }
        }
        review
    }
}

impl Authorizer {
    /// Lists the user's rules. `has_others` is whether further authorizers take part in decisions.
    pub(crate) fn rules_review(
        &self,
        request: &Request,
        review: &Tree,
        has_others: bool,
    ) -> Result<Tree> {
        let namespace = review.path(&["spec", "namespace"]);
        let namespace = namespace.and_then(|n| review.str(n)).unwrap_or_default();
        if namespace.is_empty() {
            return Err(Status::bad_request("no namespace on request"));
        }
        let who = &request.identity;
        let (mut rules, missing) = self.state().rbac.rules_of(who, &namespace);
        if who.is_in("system:masters") {
            // The group has these rights even without its binding.
            let mut implied = super::bootstrap::rules_of("cluster-admin");
            implied.retain(|rule| !rules.contains(rule));
            rules.splice(0..0, implied);
        }
        let (resources, paths): (Vec<_>, Vec<_>) = rules.iter().partition(|r| r.paths.is_empty());
        let mut status = json!({
            "resourceRules": resources.iter().map(|r| to_json(r)).collect::<Vec<_>>(),
            "nonResourceRules": paths.iter().map(|r| to_json(r)).collect::<Vec<_>>(),
            "incomplete": false
        });
        let mut unresolved = Vec::new();
        if self.node_of(who).is_some() {
            status["incomplete"] = true.into(); // the rest depends on its pods
            unresolved.push("node authorizer does not support user rule resolution".to_owned());
        }
        unresolved.extend(missing);
        if has_others {
            status["incomplete"] = true.into();
            unresolved.push("only RBAC supports user rule resolution".to_owned());
        }
        if !unresolved.is_empty() {
            status["evaluationError"] = aggregate(unresolved).into();
        }
        let answer = json!({
            "apiVersion": format!("{GROUP}/v1"), "kind": "SelfSubjectRulesReview", "metadata": {}, "spec": {}, "status": status
        });
        Tree::from_serialize(&answer).map_err(Status::internal)
    }
}

fn text(tree: &Tree, at: NodeId, field: &str) -> String {
    tree.field_str(at, field).unwrap_or_default().into_owned()
}

fn asked(tree: &Tree, spec: NodeId) -> Info {
    let mut what = Info::default();
    if let Some(at) = tree.get(spec, "resourceAttributes") {
        what.is_resource = true;
        what.verb = text(tree, at, "verb");
        what.group = text(tree, at, "group");
        what.version = text(tree, at, "version");
        what.resource = text(tree, at, "resource");
        what.subresource = text(tree, at, "subresource");
        what.namespace = text(tree, at, "namespace");
        what.name = text(tree, at, "name");
        if what.version.is_empty() {
            what.version = "*".into();
        }
    } else if let Some(at) = tree.get(spec, "nonResourceAttributes") {
        what.verb = text(tree, at, "verb");
        what.path = text(tree, at, "path");
    }
    what
}

fn validate(kind: &str, tree: &Tree, spec: Option<NodeId>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let field = |name| spec.and_then(|s| tree.get(s, name));
    let resource = field("resourceAttributes");
    let path = field("nonResourceAttributes");
    match (resource, path) {
        (Some(_), Some(path)) => errors.push(FieldError::invalid(
            "spec.nonResourceAttributes",
            BadValue::node(tree, path),
            "cannot be specified in combination with resourceAttributes",
        )),
        (None, None) => errors.push(FieldError::invalid(
            "spec.resourceAttributes",
            BadValue::plain("null"),
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        )),
        _ => {}
    }
    let empty = |name| {
        field(name).is_none_or(|v| tree.is_empty(v) && tree.str(v).is_none_or(|s| s.is_empty()))
    };
    if kind != "SelfSubjectAccessReview" && empty("user") && empty("groups") {
        let detail = "at least one of user or group must be specified";
        errors.push(FieldError::invalid("spec.user", "", detail));
    }
    errors.extend(selectors::validate(tree));
    let metadata = tree.get(tree.root(), "metadata");
    let local = kind == "LocalSubjectAccessReview";
    let allowed = |name: &str| name == "managedFields" || local && name == "namespace";
    let specified = metadata.into_iter().flat_map(|m| tree.fields(m));
    if let Some(metadata) = metadata
        && specified
            .into_iter()
            .any(|(name, at)| !allowed(name) && !tree.is_null(at))
    {
        let detail = if local {
            "must be empty except for namespace"
        } else {
            "must be empty"
        };
        let shown = BadValue::node(tree, metadata);
        errors.push(FieldError::invalid("metadata", shown, detail));
    }
    if local {
        let inside = metadata
            .map(|m| text(tree, m, "namespace"))
            .unwrap_or_default();
        let asked = resource.map(|r| text(tree, r, "namespace"));
        if let Some(asked) = asked.filter(|a| *a != inside) {
            let (field, detail) = (
                "spec.resourceAttributes.namespace",
                "must match metadata.namespace",
            );
            errors.push(FieldError::invalid(field, &asked, detail));
        }
        if let Some(path) = path {
            let (field, detail) = (
                "spec.nonResourceAttributes",
                "disallowed on this kind of request",
            );
            errors.push(FieldError::invalid(
                field,
                BadValue::node(tree, path),
                detail,
            ));
        }
    }
    errors
}
