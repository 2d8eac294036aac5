//! The access reviews and rules reviews of `authorization.k8s.io`.

use super::{Authorizer, bootstrap::to_json, node_of, rule::strings};
use crate::{
    Identity,
    request::{Info, Request},
    status::{BadValue, FieldError, Result, Status, aggregate},
    tree::{NodeId, Tree},
};
use serde_json::json;

const GROUP: &str = "authorization.k8s.io";

impl Authorizer {
    /// Evaluates a review of the given `kind` and returns the response body. `review` is the
    /// decoded request body.
    ///
    /// # Errors
    /// 422 if the review is invalid, 400 if it lacks a required namespace.
    pub fn review(&self, request: &Request, kind: &str, review: &Tree) -> Result<Tree> {
        if kind == "SelfSubjectRulesReview" {
            return self.rules_review(request, review);
        }
        let own = kind == "SelfSubjectAccessReview";
        let spec = review.get(review.root(), "spec");
        let errors = validate(kind, review, spec);
        if !errors.is_empty() {
            return Err(Status::invalid(GROUP, kind, "", errors));
        }
        let spec = spec.unwrap_or(review.root());
        if kind == "LocalSubjectAccessReview" {
            let inside = review.path(&["metadata", "namespace"]);
            let inside = inside.and_then(|n| review.str(n)).unwrap_or_default();
            if inside != request.info.namespace {
                let place = &request.info.namespace;
                return Err(Status::bad_request(format!(
                    "spec.resourceAttributes.namespace must match namespace: {place}"
                )));
            }
        }
        let other;
        let who = if own {
            &request.identity
        } else {
            other = subject(review, spec);
            &other
        };
        let decision = self.decide(who, &asked(review, spec));
        let mut answer = review.clone();
        let root = answer.root();
        answer.remove(root, "status");
        let status = answer.object_at(root, "status");
        answer.set(status, "allowed", decision.allowed);
        if !decision.reason.is_empty() {
            answer.set(status, "reason", decision.reason.as_str());
        }
        Ok(answer)
    }

    fn rules_review(&self, request: &Request, review: &Tree) -> Result<Tree> {
        let namespace = review.path(&["spec", "namespace"]);
        let namespace = namespace.and_then(|n| review.str(n)).unwrap_or_default();
        if namespace.is_empty() {
            return Err(Status::bad_request("no namespace on request"));
        }
        let who = &request.identity;
        let (mut rules, missing) = self.state().rbac.rules_of(who, &namespace);
        if who.is_in("system:masters") {
            rules.splice(0..0, super::bootstrap::rules_of("cluster-admin"));
        }
        let (resources, paths): (Vec<_>, Vec<_>) = rules.iter().partition(|r| r.paths.is_empty());
        let mut status = json!({
            "resourceRules": resources.iter().map(|r| to_json(r)).collect::<Vec<_>>(),
            "nonResourceRules": paths.iter().map(|r| to_json(r)).collect::<Vec<_>>(),
            "incomplete": false
        });
        let mut unresolved = Vec::new();
        if node_of(who).is_some() {
            status["incomplete"] = true.into(); // the rest depends on its pods
            unresolved.push("node authorizer does not support user rule resolution".to_owned());
        }
        unresolved.extend(missing);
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

fn subject(tree: &Tree, spec: NodeId) -> Identity {
    let mut who = Identity::anonymous();
    who.name = text(tree, spec, "user");
    who.uid = text(tree, spec, "uid");
    who.groups = strings(tree, spec, "groups");
    if let Some(extra) = tree.get(spec, "extra") {
        for (key, _) in tree.fields(extra) {
            who.extra.insert(key.to_owned(), strings(tree, extra, key));
        }
    }
    who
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
        if let Some(selector) = tree.get(at, "fieldSelector") {
            what.fields = text(tree, selector, "rawSelector");
            let requirements = tree.get(selector, "requirements");
            for term in requirements.into_iter().flat_map(|r| tree.items(r)) {
                if let [value] = &strings(tree, term, "values")[..]
                    && text(tree, term, "operator") == "In"
                {
                    what.fields = format!("{},{}={value}", what.fields, text(tree, term, "key"));
                }
            }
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
    let metadata = tree.get(tree.root(), "metadata");
    let local = kind == "LocalSubjectAccessReview";
    let allowed = |name: &str| name == "managedFields" || local && name == "namespace";
    let specified = metadata.into_iter().flat_map(|m| tree.fields(m));
    if let Some(metadata) = metadata
        && specified
            .into_iter()
            .any(|(name, at)| !allowed(name) && !tree.is_null(at))
    {
        let detail = match local {
            true => "must be empty except for namespace",
            false => "must be empty",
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
