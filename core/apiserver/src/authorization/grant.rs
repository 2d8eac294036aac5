//! Privilege escalation prevention: users cannot grant permissions that they lack.

use super::{Authorizer, RBAC, Rule, rule::quoted_list};
use crate::{
    request::{Info, Request},
    status::{Result, Status, go_quote},
    tree::Tree,
};
use std::collections::{BTreeMap, BTreeSet};

impl Authorizer {
    /// Rejects a new or changed role or binding that grants permissions its writer lacks. Other
    /// objects pass.
    ///
    /// # Errors
    /// 403 with the missing permissions; 404 if a binding refers to a role that does not exist.
    pub fn check_grant(&self, request: &Request, new: &Tree, old: Option<&Tree>) -> Result<()> {
        let what = &request.info;
        let who = &request.identity;
        if what.group != RBAC || !what.subresource.is_empty() || who.is_in("system:masters") {
            return Ok(());
        }
        if old.is_some_and(|old| only_ownership_differs(new, old)) {
            return Ok(());
        }
        let name = new.path(&["metadata", "name"]).and_then(|n| new.str(n));
        let name = name.unwrap_or_default().into_owned();
        let refuse = |why: String| Err(Status::forbidden(RBAC, &what.resource, &name, why));
        match what.resource.as_str() {
            "roles" | "clusterroles" => {
                let escalate = Info {
                    verb: "escalate".into(),
                    ..what.clone()
                };
                if self.decide(who, &escalate).allowed {
                    return Ok(());
                }
                if let Some(why) = self.missing(request, &Rule::all(new)) {
                    return refuse(why);
                }
                let aggregates = |tree: &Tree| {
                    tree.path(&["aggregationRule", "clusterRoleSelectors"])
                        .is_some_and(|s| !tree.is_empty(s))
                };
                let all = || vec!["*".to_owned()];
                let everything = [
                    Rule {
                        verbs: all(),
                        groups: all(),
                        resources: all(),
                        ..Rule::default()
                    },
                    Rule {
                        verbs: all(),
                        paths: all(),
                        ..Rule::default()
                    },
                ];
                // An aggregated role can collect any permission, so setting or changing aggregation
                // needs them all.
                if (aggregates(new) || old.is_some_and(aggregates))
                    && self.missing(request, &everything).is_some()
                {
                    return refuse(
                        "must have cluster-admin privileges to use the aggregationRule".into(),
                    );
                }
                Ok(())
            }
            "rolebindings" | "clusterrolebindings" => {
                let role = |field| {
                    let found = new.path(&["roleRef", field]).and_then(|r| new.str(r));
                    found.unwrap_or_default().into_owned()
                };
                let of_namespace = role("kind") == "Role";
                let bind = Info {
                    verb: "bind".into(),
                    is_resource: true,
                    group: role("apiGroup"),
                    resource: if of_namespace {
                        "roles"
                    } else {
                        "clusterroles"
                    }
                    .into(),
                    namespace: what.namespace.clone(),
                    name: role("name"),
                    ..Info::default()
                };
                if self.decide(who, &bind).allowed {
                    return Ok(());
                }
                let namespace = if of_namespace {
                    what.namespace.as_str()
                } else {
                    ""
                };
                let rules = self.state().rbac.role(namespace, &bind.name);
                let Some(rules) = rules else {
                    let kind = if of_namespace { "role" } else { "clusterrole" };
                    return Err(Status::not_found(RBAC, kind, &bind.name));
                };
                match self.missing(request, &rules) {
                    Some(why) => refuse(why),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    /// Describes the permissions in `wanted` that the writer lacks.
    fn missing(&self, request: &Request, wanted: &[Rule]) -> Option<String> {
        if let Some(why) = crate::limits::too_many_combinations(wanted) {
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
