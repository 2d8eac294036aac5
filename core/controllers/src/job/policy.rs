//! The evaluation of a Job's pod failure policy and success policy.
//!
//! Sources: `pkg/controller/job/pod_failure_policy.go` and `pkg/controller/job/success_policy.go`.

use super::indexes::Indexes;
use k8s_openapi::api::batch::v1::{
    PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement, SuccessPolicy,
};
use kube::ResourceExt;
use luthier_kube::{TrimmedContainerStatus, TrimmedPod};

/// The effect of a failed pod on its Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FailureAction {
    /// The failure counts against the backoff limit.
    Counts,
    /// The failure does not count.
    Ignored,
    /// The pod's index fails.
    Index,
    /// The whole Job fails, with this message.
    Job(String),
}

/// Returns the action of the first rule that matches a failed pod.
pub(crate) fn match_failure_policy(
    policy: Option<&PodFailurePolicy>,
    pod: &TrimmedPod,
) -> FailureAction {
    let name = format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any());
    for (i, rule) in policy.iter().flat_map(|p| &p.rules).enumerate() {
        let message = if let Some(codes) = &rule.on_exit_codes {
            match_exit_code(pod, codes).map(|(container, code)| {
                format!("Container {container} for pod {name} failed with exit code {code}")
            })
        } else {
            let has = pod.status.as_ref().and_then(|s| s.conditions.as_ref());
            let wanted = rule.on_pod_conditions.iter().flatten();
            let matches_pattern = |c: &&k8s_openapi::api::core::v1::PodCondition| {
                wanted.clone().any(|w| {
                    w.type_ == c.type_ && w.status.as_deref().unwrap_or("True") == c.status
                })
            };
            let found = has.into_iter().flatten().find(matches_pattern);
            found.map(|c| format!("Pod {name} has condition {}", c.type_))
        };
        let Some(message) = message else { continue };
        return match rule.action.as_str() {
            "Ignore" => FailureAction::Ignored,
            "FailIndex" => FailureAction::Index,
            "FailJob" => {
                FailureAction::Job(format!("{message} matching FailJob rule at index {i}"))
            }
            _ => FailureAction::Counts,
        };
    }
    FailureAction::Counts
}

/// Returns the name and exit code of the first failed container that matches `requirement`.
fn match_exit_code<'a>(
    pod: &'a TrimmedPod,
    wanted: &PodFailurePolicyOnExitCodesRequirement,
) -> Option<(&'a str, i32)> {
    let status = pod.status.as_ref()?;
    let all = status
        .container_statuses
        .iter()
        .chain(&status.init_container_statuses)
        .flatten();
    let code =
        |c: &TrimmedContainerStatus| c.state.as_ref()?.terminated.as_ref().map(|t| t.exit_code);
    all.filter(|c| wanted.container_name.as_ref().is_none_or(|n| *n == c.name))
        .filter_map(|c| Some((c.name.as_str(), code(c)?)))
        .find(|(_, code)| *code != 0 && wanted.values.contains(code) == (wanted.operator == "In"))
}

/// Returns a message that names the first success policy rule that the succeeded indexes meet.
pub(crate) fn match_success_policy(
    policy: Option<&SuccessPolicy>,
    done: &Indexes,
    completions: usize,
) -> Option<String> {
    if done.len() == 0 {
        return None;
    }
    let rules = policy.iter().flat_map(|p| &p.rules).enumerate();
    let mut met = rules.filter(|(_, rule)| {
        let count = rule.succeeded_count.and_then(|n| usize::try_from(n).ok());
        match &rule.succeeded_indexes {
            Some(text) => {
                let wanted = Indexes::parse(text, completions);
                let have = wanted.len() + done.len() - wanted.union(done).len();
                wanted.len() > 0 && (have == wanted.len() || count.is_some_and(|n| have >= n))
            }
            None => count.is_some_and(|n| done.len() >= n),
        }
    });
    met.next()
        .map(|(i, _)| format!("Matched rules at index {i}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_status::test_pods::pod;
    use k8s_openapi::api::{
        batch::v1::{PodFailurePolicyRule, SuccessPolicyRule},
        core::v1::{ContainerState, ContainerStateTerminated},
    };

    #[test]
    fn first_matching_failure_rule_decides() {
        let mut p = pod("a", "n", None);
        p.status.as_mut().unwrap().container_statuses = Some(vec![TrimmedContainerStatus {
            name: "main".into(),
            state: Some(ContainerState {
                terminated: Some(ContainerStateTerminated {
                    exit_code: 42,
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        }]);
        let rule = |action: &str, codes: &[i32]| PodFailurePolicyRule {
            action: action.into(),
            on_exit_codes: Some(PodFailurePolicyOnExitCodesRequirement {
                container_name: None,
                operator: "In".into(),
                values: codes.to_vec(),
            }),
            on_pod_conditions: None,
        };
        let policy = |rules| PodFailurePolicy { rules };
        assert_eq!(match_failure_policy(None, &p), FailureAction::Counts);
        assert_eq!(
            match_failure_policy(
                Some(&policy(vec![
                    rule("Ignore", &[1]),
                    rule("FailIndex", &[42])
                ])),
                &p
            ),
            FailureAction::Index
        );
        let FailureAction::Job(message) =
            match_failure_policy(Some(&policy(vec![rule("FailJob", &[42])])), &p)
        else {
            panic!("the Job should fail");
        };
        assert_eq!(
            message,
            "Container main for pod default/a failed with exit code 42 matching FailJob rule at index 0"
        );
    }

    #[test]
    fn success_policy_is_met_by_enough_listed_indexes() {
        let policy = SuccessPolicy {
            rules: vec![SuccessPolicyRule {
                succeeded_indexes: Some("0,2-3".into()),
                succeeded_count: Some(2),
            }],
        };
        let done = |t| Indexes::parse(t, 9);
        assert_eq!(match_success_policy(Some(&policy), &done("0,5"), 9), None);
        assert!(match_success_policy(Some(&policy), &done("0,3"), 9).is_some());
    }
}
