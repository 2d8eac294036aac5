//! Drops the problems that only repeat another, so that the doctor reports each cause once.
//!
//! The checks of the machine, the server's health and the Node's conditions overlap. The problem
//! that is nearest to the cause has the best remedy.

use super::{Findings, Problem, Skipped, cause::Cause};
use luthier_kube::rules::diagnosis::MachineFault;
use luthier_runtime::LimitationCause;

/// A set of problems.
enum Pattern {
    /// All that a check of the doctor finds.
    Check(&'static str),
    /// Those with this cause.
    Is(Cause),
    /// A limitation of the Node's runtime.
    Lacks(LimitationCause),
    /// A condition of the Node, by its type.
    Condition(&'static str),
    /// A health check of the server, by its name.
    Health(&'static str),
    /// A control loop of the server, by its name.
    Loop(&'static str),
    /// Any health check that this fault of the machine fails.
    Machine(MachineFault),
}

use Pattern::{Check, Condition, Health, Is, Lacks, Loop, Machine};

impl Pattern {
    fn matches(&self, found_by: &str, problem: &Problem) -> bool {
        match (self, &problem.kind) {
            (Check(name), _) => *name == found_by,
            (Is(wanted), kind) => wanted == kind,
            (Lacks(wanted), Cause::RuntimeLimited(limitation)) => wanted == limitation,
            (Condition(name), Cause::Condition(condition)) => name == condition,
            (Health(name), Cause::Health { check, .. }) => name == check,
            (Loop(name), Cause::Health { control_loop, .. }) => {
                control_loop.as_deref() == Some(*name)
            }
            (Machine(wanted), Cause::Health { fault, .. }) => *fault == Some(*wanted),
            _ => false,
        }
    }
}

const NO_STORE: &[Pattern] = &[Health("store-quorum"), Health("etcd-connection")];
const NO_CGROUPS: &[Pattern] = &[Check("delegation"), Check("cgroups")];
const NO_PRIVILEGES: &[Pattern] = &[Check("root"), Check("user-namespaces")];
const NO_NODE: &[Pattern] = &[
    Check("runtime"),
    Health("container-runtime"),
    Condition("AddressUnavailable"),
];

/// Each symptom, with the problems that explain it. No chain of rows may lead back to its start.
#[rustfmt::skip]
const SYMPTOMS: &[(Pattern, &[Pattern])] = &[
    (Lacks(LimitationCause::NoCgroupDelegation), NO_CGROUPS),
    (Lacks(LimitationCause::NoCgroupController), NO_CGROUPS),
    (Lacks(LimitationCause::NoCgroups), NO_CGROUPS),
    (Lacks(LimitationCause::NoCgroups), NO_PRIVILEGES),
    (Lacks(LimitationCause::NoPrivileges), NO_PRIVILEGES),
    (Lacks(LimitationCause::NoSubordinateIds), &[Check("subordinate-ids")]),
    (Lacks(LimitationCause::OldKernel), &[Check("kernel")]),
    (Condition("PodEgressUnavailable"), &[Check("gateway")]),
    (Condition("DataplaneUnavailable"), &[Check("nft"), Check("forwarding")]),
    (Condition("StandardPathsUnavailable"), &[Check("root")]),
    (Condition("FirewallBlocksPods"), &[Check("firewall")]),
    (Condition("DiskPressure"), &[Check("disk")]),
    (Is(Cause::NotReady), NO_NODE),
    (Is(Cause::NotReporting), NO_NODE),
    (Is(Cause::NodeUnreadable), &[Check("server"), Is(Cause::ApiUnresponsive)]),
    (Is(Cause::NodeUnreadable), NO_STORE),
    (Health("address"), &[Condition("AddressUnavailable")]),
    (Health("container-runtime"), &[Check("runtime")]),
    (Health("docker"), &[Check("runtime")]),
    (Health("docker-logs"), &[Check("runtime")]),
    (Health("store-space"), &[Is(Cause::DiskFull)]),
    (Machine(MachineFault::PodNetwork), &[Check("cni"), Check("nft")]),
    (Machine(MachineFault::DiskFull), &[Check("disk")]),
    (Loop("services"), &[Condition("DataplaneUnavailable"), Condition("HostPortsUnavailable")]),
    (Health("etcd"), NO_STORE),
    (Health("store-cache"), NO_STORE),
    (Health("store-peer"), NO_STORE),
    (Health("election"), NO_STORE),
    (Health("events"), NO_STORE),
    (Health("heartbeat"), NO_STORE),
    (Health("node-status"), NO_STORE),
    (Health("watch"), NO_STORE),
];

pub(super) fn remove(checks: &mut [(&'static str, Findings)]) {
    let is_found = |pattern: &Pattern| {
        checks.iter().any(|(name, findings)| {
            let mut problems = findings.iter().flatten();
            problems.any(|problem| pattern.matches(name, problem))
        })
    };
    let explained = SYMPTOMS
        .iter()
        .filter(|(_, causes)| causes.iter().any(is_found));
    let explained = Vec::from_iter(explained.map(|(symptom, _)| symptom));

    for (name, findings) in checks {
        let is_symptom = |problem: &Problem| explained.iter().any(|one| one.matches(name, problem));
        if let Ok(problems) = findings
            && !problems.is_empty()
        {
            problems.retain(|problem| !is_symptom(problem));
            if problems.is_empty() {
                *findings = Err(Skipped("another check reports the cause of its problems"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::remedies::{of_check, of_node},
        *,
    };
    use luthier_kube::rules::diagnosis::FailedCheck;
    use serde_json::json;

    /// Returns the problems of a Node with one bad condition, while `failing` fails too.
    fn remaining(kind: &str, reason: &str, message: &str, failing: &'static str) -> Vec<Problem> {
        let condition = |status| json!({ "type": kind, "status": status, "reason": reason, "message": message });
        let conditions = match kind {
            "Ready" => json!([condition("False")]),
            _ => json!([{ "type": "Ready", "status": "True" }, condition("True")]),
        };
        let node = serde_json::from_value(json!({ "status": { "conditions": conditions } }));
        let of_node = of_node("a", &node.unwrap());
        let other = vec![Problem::new("cause", "remedy")];
        let mut checks = [(failing, Ok(other)), ("node", Ok(of_node))];

        remove(&mut checks);

        let [(_, other), (_, of_node)] = checks;
        assert_eq!(other.unwrap().len(), 1);
        of_node.unwrap_or_default()
    }

    #[test]
    fn condition_keeps_only_the_causes_that_no_other_check_reports() {
        let earlier = "limits are not enforced: no cgroup v2. Delegate one; \
                       without subordinate IDs only root runs: install uidmap";
        for (reason, message) in [
            (
                "NoCgroupDelegation,NoSubordinateIDs",
                "any words. Delegate one; other words: install uidmap",
            ),
            ("MachineRefuses", earlier),
        ] {
            let remedies = |failing| {
                let problems = remaining("RuntimeLimited", reason, message, failing);
                Vec::from_iter(problems.into_iter().map(|problem| problem.remedy))
            };

            assert_eq!(remedies("dns"), ["Delegate one", "install uidmap"]);
            assert_eq!(remedies("delegation"), ["install uidmap"]);
            assert_eq!(remedies("subordinate-ids"), ["Delegate one"]);
        }
    }

    #[test]
    fn limitation_with_an_unknown_reason_is_kept_whatever_its_words() {
        for reason in ["Other", "OfALaterRelease"] {
            let problems = remaining("RuntimeLimited", reason, "no cgroups", "cgroups");

            assert_eq!(problems.len(), 1, "{reason}");
        }
    }

    #[test]
    fn fault_of_the_pod_network_does_not_hide_why_a_node_is_not_ready() {
        for reason in ["KubeletNotReady", "NodeStatusUnknown"] {
            assert_eq!(remaining("Ready", reason, "x", "cni").len(), 1);
        }
    }

    #[test]
    fn condition_that_only_mentions_another_cause_is_kept() {
        let problems = remaining(
            "KernelDeadlock",
            "",
            "a task hangs in a cgroup",
            "delegation",
        );

        assert_eq!(problems.len(), 1);
    }

    #[test]
    fn lost_quorum_explains_only_the_checks_that_need_the_store() {
        let problem =
            |name: &str| of_check(&FailedCheck::parse(name, "failed: check etcd first")[0]);
        let found = ["store-quorum", "etcd", "manifests"].map(problem);
        let mut checks = [("health", Ok(Vec::from(found)))];

        remove(&mut checks);

        let [(_, left)] = checks;
        assert_eq!(left.unwrap(), ["store-quorum", "manifests"].map(problem));
    }

    #[test]
    fn node_that_leaves_policies_to_its_plugin_has_no_problem() {
        assert_eq!(remaining("NetworkPolicyUnenforced", "", "CNI", "dns"), []);
    }
}
