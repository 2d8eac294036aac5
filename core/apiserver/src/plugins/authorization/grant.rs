//! Privilege escalation prevention: users cannot grant permissions that they lack.
//!
//! Sources: `pkg/registry/rbac/escalation_check.go` and `pkg/registry/rbac/validation/rule.go`.

use super::{Authorizer, MASTERS, RBAC, Rule, rule::quoted_list};
use crate::{
    extend::{Admission, Context, Reinvocation, Review},
    offload,
    request::{Info, Request},
};
use luthier_macros::async_impl;
use luthier_object::{
    status::{Result, Status, go_quote},
    tree::Tree,
};
use std::collections::{BTreeMap, BTreeSet};

/// The number of single permissions that one check compares.
const MAX_RULE_COMBINATIONS: usize = 200_000;
/// The work of comparing one of them, in the units of CEL.
const COMBINATION_COST: u64 = 20;

/// The admission plugin that rejects a role or binding with permissions that its writer lacks.
pub(crate) struct Escalation(pub(crate) Authorizer);

#[async_impl]
impl Admission for Escalation {
    fn name(&self) -> &str {
        "RBACEscalation"
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        review.kind.group == RBAC && !review.kind.custom
    }

    /// Checks early, because Kubernetes reports an escalation before an invalid object.
    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&mut Tree>,
        pass: &mut Reinvocation,
    ) -> Result<()> {
        if pass.is_requested && !pass.is_repeat {
            Ok(())
        } else {
            self.validate(cx, review, new.as_deref()).await
        }
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        let (request, Some(new)) = (review.request, new) else {
            return Ok(());
        };
        match exemption(request, new, review.old) {
            Some(info) if !cx.allows(&request.identity, &info).await => {
                offload::attempt(|| self.0.check_held(request, new, review.old)).await
            }
            _ => Ok(()),
        }
    }
}

/// Returns the permission, `escalate` or `bind`, that exempts a write from the check, or `None` if
/// the write needs no check.
pub(crate) fn exemption(request: &Request, new: &Tree, old: Option<&Tree>) -> Option<Info> {
    let info = &request.info;
    if info.group != RBAC
        || request.identity.is_in(MASTERS)
        || old.is_some_and(|old| only_ownership_differs(new, old))
    {
        return None;
    }
    if !is_binding(info) {
        return Some(Info {
            verb: "escalate".into(),
            version: "*".into(),
            ..info.clone()
        });
    }
    let role = |field| new.text(new.root(), &["roleRef", field]).into_owned();
    Some(Info {
        verb: "bind".into(),
        is_resource: true,
        group: role("apiGroup"),
        version: "*".into(),
        resource: format!("{}s", role("kind").to_lowercase()),
        namespace: info.namespace.clone(),
        name: role("name"),
        ..Info::default()
    })
}

fn is_binding(info: &Info) -> bool {
    info.resource.ends_with("bindings")
}

impl Authorizer {
    /// Fails with 403 unless the writer holds all that a role or binding grants, and with 404 if a
    /// binding's role does not exist.
    pub(crate) fn check_held(
        &self,
        request: &Request,
        new: &Tree,
        old: Option<&Tree>,
    ) -> Result<()> {
        let info = &request.info;
        let missing = if is_binding(info) {
            let role = |field| new.text(new.root(), &["roleRef", field]);
            let (kind, namespace) = match &*role("kind") {
                "Role" => ("role", &*info.namespace),
                _ => ("clusterrole", ""),
            };
            let rules = self.state().rbac.role(namespace, &role("name"));
            let rules = rules.ok_or_else(|| {
                // In Kubernetes, the details have the resource of the request.
                let mut status = Status::not_found(RBAC, kind, &role("name"));
                status
                    .details
                    .get_or_insert_default()
                    .kind
                    .clone_from(&info.resource);
                status
            })?;
            self.missing(request, &rules)
        } else {
            self.missing(request, &Rule::all(new))
                .or_else(|| self.missing_to_aggregate(request, new, old))
        };
        let name = new.text(new.root(), &["metadata", "name"]);
        missing.map_or(Ok(()), |why| {
            Err(Status::forbidden(RBAC, &info.resource, &name, why))
        })
    }

    /// An aggregated role can collect any permission, so writing one needs them all.
    fn missing_to_aggregate(
        &self,
        request: &Request,
        new: &Tree,
        old: Option<&Tree>,
    ) -> Option<String> {
        let aggregates = |role: &Tree| {
            role.path(&["aggregationRule", "clusterRoleSelectors"])
                .is_some_and(|at| !role.is_empty(at))
        };
        if !aggregates(new) && !old.is_some_and(aggregates) {
            return None;
        }
        self.missing(request, &super::bootstrap::rules_of("cluster-admin"))?;
        Some("must have cluster-admin privileges to use the aggregationRule".into())
    }

    /// Describes the permissions in `wanted` that the writer lacks.
    fn missing(&self, request: &Request, wanted: &[Rule]) -> Option<String> {
        if let Some(why) = too_many_combinations(wanted) {
            return Some(why);
        }
        let who = &request.identity;
        let namespace = &request.info.namespace;
        let (held, unresolved) = self.state().rbac.rules_of(who, namespace);
        let lacks = |part: &Rule| !held.iter().any(|rule| rule.covers(part));
        let lacking: Vec<Rule> = wanted.iter().flat_map(Rule::parts).filter(lacks).collect();
        if lacking.is_empty() {
            return None;
        }
        // Rules that differ only in the verb are reported as one.
        let mut by_object: BTreeMap<(Vec<String>, Vec<String>, Vec<String>), Rule> =
            BTreeMap::new();
        let mut lines = BTreeSet::new();
        for part in lacking {
            if part.paths.is_empty() {
                let key = (
                    part.groups.clone(),
                    part.resources.clone(),
                    part.names.clone(),
                );
                let verbs = part.verbs.clone();
                let rule = by_object.entry(key).or_insert_with(|| Rule {
                    verbs: Vec::new(),
                    ..part
                });
                rule.verbs.extend(verbs);
            } else {
                lines.insert(part.to_string());
            }
        }
        lines.extend(by_object.values().map(ToString::to_string));
        let lines: Vec<String> = lines.into_iter().collect();
        let mut text = format!(
            "user {} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
            go_quote(&who.name),
            quoted_list(&who.groups),
            lines.join("\n")
        );
        if !unresolved.is_empty() {
            text.push_str(&format!("; resolution errors: [{}]", unresolved.join(" ")));
        }
        Some(text)
    }
}

/// Returns whether only owner references and finalizers changed. The garbage collector must be able
/// to make such updates.
fn only_ownership_differs(new: &Tree, old: &Tree) -> bool {
    let rest = |tree: &Tree| {
        let mut tree = tree.clone();
        if let Some(metadata) = tree.get(tree.root(), "metadata") {
            for field in ["ownerReferences", "finalizers", "managedFields"] {
                tree.remove(metadata, field);
            }
        }
        tree
    };
    let (new, old) = (rest(new), rest(old));
    new.equal(new.root(), &old, old.root())
}

fn too_many_combinations(rules: &[Rule]) -> Option<String> {
    // Each combination has copies of its strings, so a long one counts as several.
    let count = |list: &[String]| list.iter().map(|text| 1 + text.len() / 128).sum::<usize>();
    let combinations = rules.iter().map(|rule| {
        let objects = count(&rule.groups).saturating_mul(count(&rule.resources));
        let objects = objects.saturating_mul(count(&rule.names).max(1));
        let targets = objects.saturating_add(count(&rule.paths));
        targets.saturating_mul(count(&rule.verbs).max(1))
    });
    let total = combinations.fold(0, usize::saturating_add);
    if offload::is_deferred(COMBINATION_COST.saturating_mul(total as u64)) {
        return Some("the rules are not compared yet".into());
    }
    (total > MAX_RULE_COMBINATIONS).then(|| {
        format!(
            "the rules have {total} combinations of group, resource, verb and name, limit is {MAX_RULE_COMBINATIONS} without the verb escalate or bind"
        )
    })
}
