//! RBAC policy rules: matching requests, and comparing rules for escalation checks.
//!
//! Sources: `pkg/apis/rbac/v1/evaluation_helpers.go` and
//! `k8s.io/component-helpers/auth/rbac/validation/policy_comparator.go`.

use crate::{plugins::access::strings, request::Info};
use luthier_object::{status::go_quote, tree::Tree};
use std::fmt;

/// A `PolicyRule` of rbac.authorization.k8s.io/v1.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rule {
    /// The allowed verbs; `*` matches all.
    pub verbs: Vec<String>,
    /// The API groups that the rule applies to.
    pub groups: Vec<String>,
    /// The resources that the rule applies to, such as `pods` or `pods/log`.
    pub resources: Vec<String>,
    /// The object names that the rule applies to (`resourceNames`); empty matches all.
    pub names: Vec<String>,
    /// Non-resource paths (`nonResourceURLs`); a trailing `*` matches any suffix.
    pub paths: Vec<String>,
}

fn has(set: &[String], all: &str, one: &str) -> bool {
    set.iter().any(|s| s == all || s == one)
}

/// Returns whether a rule's non-resource URL matches `path`.
pub(crate) fn path_covers(rule: &str, path: &str) -> bool {
    rule == path || rule.ends_with('*') && path.starts_with(rule.trim_end_matches('*'))
}

impl Rule {
    /// Returns the rules of a role.
    pub(super) fn all(tree: &Tree) -> Vec<Self> {
        let rules = tree.get(tree.root(), "rules");
        rules
            .into_iter()
            .flat_map(|r| tree.items(r))
            .map(|r| Self {
                verbs: strings(tree, r, "verbs"),
                groups: strings(tree, r, "apiGroups"),
                resources: strings(tree, r, "resources"),
                names: strings(tree, r, "resourceNames"),
                paths: strings(tree, r, "nonResourceURLs"),
            })
            .collect()
    }

    /// Returns whether the rule allows the request.
    pub fn allows(&self, what: &Info) -> bool {
        if !has(&self.verbs, "*", &what.verb) {
            return false;
        }
        if !what.is_resource {
            return self.paths.iter().any(|p| path_covers(p, &what.path));
        }
        has(&self.groups, "*", &what.group)
            && self
                .resources
                .iter()
                .any(|r| matches(r, &what.resource, &what.subresource))
            && (self.names.is_empty() || self.names.contains(&what.name))
    }

    /// Splits the rule into the smallest rules that together are equivalent to it.
    pub(super) fn parts(&self) -> Vec<Self> {
        let one = |s: &String| vec![s.clone()];
        let mut parts = Vec::new();
        for group in &self.groups {
            for resource in &self.resources {
                for verb in &self.verbs {
                    let part = Self {
                        verbs: one(verb),
                        groups: one(group),
                        resources: one(resource),
                        ..Self::default()
                    };
                    if self.names.is_empty() {
                        parts.push(part.clone());
                    }
                    parts.extend(self.names.iter().map(|name| Self {
                        names: one(name),
                        ..part.clone()
                    }));
                }
            }
        }
        for path in &self.paths {
            parts.extend(self.verbs.iter().map(|verb| Self {
                verbs: one(verb),
                paths: one(path),
                ..Self::default()
            }));
        }
        parts
    }

    /// Returns whether this rule grants all of `part`, one of [`parts`](Self::parts).
    pub(super) fn covers(&self, part: &Self) -> bool {
        let all = |set: &[String], star: &str, wanted: &[String]| {
            wanted.iter().all(|w| has(set, star, w))
        };
        let resource = |wanted: &String| {
            let below = wanted.split_once('/').map(|(_, sub)| format!("*/{sub}"));
            let exact = has(&self.resources, "*", wanted);
            exact || below.is_some_and(|b| self.resources.contains(&b))
        };
        let path = |wanted: &String| self.paths.iter().any(|p| path_covers(p, wanted));
        let names = if part.names.is_empty() {
            self.names.is_empty()
        } else {
            self.names.is_empty() || part.names.iter().all(|n| self.names.contains(n))
        };
        all(&self.verbs, "*", &part.verbs)
            && all(&self.groups, "*", &part.groups)
            && part.resources.iter().all(resource)
            && names
            && part.paths.iter().all(path)
    }
}

/// Returns whether a rule's resource (`pods`, `pods/log`, `*/scale`, `*`) matches this one.
fn matches(rule: &str, resource: &str, subresource: &str) -> bool {
    if rule == "*" {
        return true;
    }
    match rule.split_once('/') {
        None => subresource.is_empty() && rule == resource,
        Some((r, s)) => !subresource.is_empty() && s == subresource && (r == "*" || r == resource),
    }
}

/// Formats a rule as in escalation errors: `{APIGroups:[""], Resources:["pods"], Verbs:["get"]}`.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields = [
            ("APIGroups", &self.groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.paths),
            ("ResourceNames", &self.names),
            ("Verbs", &self.verbs),
        ];
        let present = fields.iter().filter(|(_, values)| !values.is_empty());
        let texts: Vec<String> = present
            .map(|(name, values)| format!("{name}:{}", quoted_list(values)))
            .collect();
        write!(f, "{{{}}}", texts.join(", "))
    }
}

/// Formats a list of strings as Go does: `["a" "b"]`.
pub(super) fn quoted_list(values: &[String]) -> String {
    let quoted: Vec<String> = values.iter().map(|v| go_quote(v)).collect();
    format!("[{}]", quoted.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(verbs: &str, groups: &str, resources: &str, names: &str) -> Rule {
        let list = |s: &str| match s {
            "" => Vec::new(),
            s => s.split(',').map(|s| s.replace("core", "")).collect(),
        };
        Rule {
            verbs: list(verbs),
            groups: list(groups),
            resources: list(resources),
            names: list(names),
            ..Rule::default()
        }
    }

    #[test]
    fn subresources_are_named_alone_or_for_all_resources() {
        for (of_rule, resource, subresource, expected) in [
            ("pods", "pods", "", true),
            ("pods", "pods", "log", false),
            ("pods/log", "pods", "log", true),
            ("pods/log", "pods", "", false),
            ("*/scale", "deployments", "scale", true),
            ("*/scale", "deployments", "", false),
            ("*", "deployments", "scale", true),
        ] {
            assert_eq!(
                matches(of_rule, resource, subresource),
                expected,
                "{of_rule} {resource}/{subresource}"
            );
        }
    }

    #[test]
    fn a_rule_for_named_objects_does_not_cover_one_for_all() {
        let all = rule("get", "core", "pods", "");
        let one = rule("get", "core", "pods", "a");
        assert!(all.covers(&one) && !one.covers(&all) && one.covers(&one));
        assert!(rule("*", "*", "*", "").covers(&all));
        assert!(rule("get", "core", "*/log", "").covers(&rule("get", "core", "pods/log", "")));
    }

    #[test]
    fn parts_of_a_rule_are_equivalent_to_it() {
        let parts = rule("get,list", "core,apps", "a,b", "x").parts();
        assert_eq!(parts.len(), 8);
        assert_eq!(
            parts[0].to_string(),
            r#"{APIGroups:[""], Resources:["a"], ResourceNames:["x"], Verbs:["get"]}"#
        );
    }
}
