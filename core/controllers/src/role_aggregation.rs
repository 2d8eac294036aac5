//! The ClusterRole aggregation controller.
//!
//! Source: `pkg/controller/clusterroleaggregation/clusterroleaggregation_controller.go`.

use crate::{
    error::{Error, Result},
    writer::Writer,
};
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use kube::core::Selector;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{ObjectKey, Objects, key_of};
use luthier_macros::async_impl;
use std::sync::Arc;

/// The controller that sets an aggregated ClusterRole's rules to those of the roles it selects.
#[derive(Debug)]
pub(crate) struct ClusterRoleAggregationController {
    pub(crate) roles: Objects<ClusterRole>,
    pub(crate) writer: Writer,
}

#[async_impl]
impl ControlLoop for ClusterRoleAggregationController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "clusterrole-aggregation-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        let roles = self.roles.clone();
        s.watch(&*self.roles, move |role: &ClusterRole| {
            let mut keys: Vec<_> = role.aggregation_rule.iter().map(|_| key_of(role)).collect();
            if role.metadata.labels.is_some() {
                let all = roles.list();
                keys.extend(
                    all.iter()
                        .filter(|r| selects(r, role))
                        .map(|r| key_of(&**r)),
                );
            }
            keys
        });
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(role) = self.roles.get(key).filter(|r| r.aggregation_rule.is_some()) else {
            return Ok(Next::Done);
        };
        let rules = aggregated_rules(&role, &self.roles.list());
        if role.rules.as_deref().unwrap_or(&[]) != rules {
            let changed =
                self.writer
                    .update(&*role, "the roles that it aggregates have changed", |r| {
                        r.rules = Some(rules.clone());
                        r.aggregation_rule == role.aggregation_rule
                    });
            changed.await?;
        }
        Ok(Next::Done)
    }
}

/// Returns whether the aggregation rule of `role` selects `other`.
fn selects(role: &ClusterRole, other: &ClusterRole) -> bool {
    let selectors = role
        .aggregation_rule
        .iter()
        .flat_map(|a| a.cluster_role_selectors.iter().flatten());
    role.metadata.name != other.metadata.name
        && selectors
            .filter_map(|s| Selector::try_from(s.clone()).ok())
            .any(|s| crate::controller_ref::matches(&s, other))
}

/// Returns the rules of all roles that `role` selects, without duplicates.
fn aggregated_rules(role: &ClusterRole, all: &[Arc<ClusterRole>]) -> Vec<PolicyRule> {
    let mut rules: Vec<PolicyRule> = vec![];
    for rule in all
        .iter()
        .filter(|r| selects(role, r))
        .flat_map(|r| r.rules.iter().flatten())
    {
        if !rules.contains(rule) {
            rules.push(rule.clone());
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::{
        api::rbac::v1::AggregationRule, apimachinery::pkg::apis::meta::v1::LabelSelector,
    };

    #[test]
    fn aggregated_role_gets_selected_rules_without_duplicates() {
        let labels = |v: &str| Some([("for".to_owned(), v.to_owned())].into());
        let role = |name: &str, to: &str, verb: &str| {
            let mut r = ClusterRole {
                rules: Some(vec![PolicyRule {
                    verbs: vec![verb.into()],
                    ..Default::default()
                }]),
                ..Default::default()
            };
            (r.metadata.name, r.metadata.labels) = (Some(name.into()), labels(to));
            Arc::new(r)
        };
        let mut edit = (*role("edit", "edit", "old")).clone();
        edit.aggregation_rule = Some(AggregationRule {
            cluster_role_selectors: Some(vec![LabelSelector {
                match_labels: labels("edit"),
                match_expressions: None,
            }]),
        });
        let all = [
            role("a", "edit", "get"),
            role("b", "edit", "get"),
            role("c", "view", "list"),
            Arc::new(edit.clone()),
        ];
        let verbs: Vec<_> = aggregated_rules(&edit, &all)
            .into_iter()
            .flat_map(|r| r.verbs)
            .collect();
        assert_eq!(verbs, ["get"]);
    }
}
