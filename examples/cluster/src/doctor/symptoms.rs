//! Drops the problems that only repeat another, so that the doctor reports each cause once.
//!
//! The checks of the machine, the server's health and the Node's conditions overlap. The problem
//! that is nearest to the cause has the best remedy.

use super::{Findings, Problem, Skipped};

/// The name of a check, and a part of a problem's cause.
type Pattern = (&'static str, &'static str);

const NO_QUORUM: Pattern = ("health", "check store-quorum ");
const NO_ETCD: Pattern = ("health", "check etcd-connection ");
const NO_STORE: &[Pattern] = &[NO_QUORUM, NO_ETCD];
const NO_PRIVILEGES: &[Pattern] = &[("root", ""), ("user-namespaces", "")];
const NO_ADDRESS: &[Pattern] = &[("node", "reports AddressUnavailable")];

/// Each symptom, with the problems that explain it. No chain of rows may lead back to its start.
#[rustfmt::skip]
const SYMPTOMS: &[(Pattern, &[Pattern])] = &[
    (("node", "cgroup"), &[("delegation", ""), ("cgroups", "")]),
    (("node", "no cgroups"), NO_PRIVILEGES),
    (("node", "only host programs"), NO_PRIVILEGES),
    (("node", "are not allowed here"), NO_PRIVILEGES),
    (("node", "subordinate IDs"), &[("subordinate-ids", "")]),
    (("node", "needs Linux"), &[("kernel", "")]),
    (("node", "reports PodEgressUnavailable"), &[("gateway", "")]),
    (("node", "reports DataplaneUnavailable"), &[("nft", ""), ("forwarding", "")]),
    (("node", "reports FirewallBlocksPods"), &[("firewall", "")]),
    (("node", "reports DiskPressure"), &[("disk", "")]),
    (("node", "network not ready"), &[("cni", ""), ("node", "reports DataplaneUnavailable")]),
    (("node", "reports NotReady"), &[("runtime", ""), ("health", "check container-runtime ")]),
    (("node", "reports NotReady"), NO_ADDRESS),
    (("node", "cannot read the Node"), &[("server", ""), ("health", "does not respond")]),
    (("node", "cannot read the Node"), NO_STORE),
    (("health", "check address "), NO_ADDRESS),
    (("health", "check container-runtime "), &[("runtime", "")]),
    (("health", "check docker"), &[("runtime", "")]),
    (("health", "check store-space "), &[("disk", "is full")]),
    (("health", "the pod's network"), &[("cni", ""), ("nft", "")]),
    (("health", "No space left"), &[("disk", "")]),
    (("health", "check reconcile fails: services "), &[
        ("node", "reports DataplaneUnavailable"),
        ("node", "reports HostPortsUnavailable"),
    ]),
    (("health", "check etcd "), NO_STORE),
    (("health", "check store-cache "), NO_STORE),
    (("health", "check store-peer "), NO_STORE),
    (("health", "check election "), NO_STORE),
    (("health", "check events "), NO_STORE),
    (("health", "check heartbeat "), NO_STORE),
    (("health", "check node-status "), NO_STORE),
    (("health", "check watch "), NO_STORE),
];

pub(super) fn remove(checks: &mut [(&'static str, Findings)]) {
    let is_found = |(check, part): &Pattern| {
        let named = checks.iter().filter(|(name, _)| name == check);
        let mut problems = named.flat_map(|(_, findings)| findings.iter().flatten());
        problems.any(|problem| problem.cause.contains(part))
    };
    let explained = SYMPTOMS
        .iter()
        .filter(|(_, causes)| causes.iter().any(is_found));
    let explained = Vec::from_iter(explained.map(|(symptom, _)| *symptom));

    for (name, findings) in checks {
        let is_symptom = |problem: &Problem| {
            let mut patterns = explained.iter();
            patterns.any(|(check, part)| *check == *name && problem.cause.contains(part))
        };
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
    use super::{super::remedies::of_condition, *};
    use luthier::kube::rules::diagnosis::node_problems;
    use serde_json::json;

    /// Returns the problems of a ready Node with one more condition, while `failing` fails too.
    fn remaining(kind: &str, message: &str, failing: &'static str) -> Vec<Problem> {
        let conditions = json!([
            { "type": "Ready", "status": "True" },
            { "type": kind, "status": "True", "message": message },
        ]);
        let node = serde_json::from_value(json!({ "status": { "conditions": conditions } }));
        let of_node = of_condition("a", &node_problems(&node.unwrap())[0]);
        let other = vec![Problem::new("cause", "remedy")];
        let mut checks = [(failing, Ok(other)), ("node", Ok(of_node))];

        remove(&mut checks);

        let [(_, other), (_, of_node)] = checks;
        assert_eq!(other.unwrap().len(), 1);
        of_node.unwrap_or_default()
    }

    #[test]
    fn condition_keeps_only_the_causes_that_no_other_check_reports() {
        let message = "limits are not enforced: no cgroup v2. Delegate one; \
                       without subordinate IDs only root runs: install uidmap";
        let remedies = |failing| {
            let problems = remaining("RuntimeLimited", message, failing);
            Vec::from_iter(problems.into_iter().map(|problem| problem.remedy))
        };

        assert_eq!(remedies("dns"), ["Delegate one", "install uidmap"]);
        assert_eq!(remedies("delegation"), ["install uidmap"]);
        assert_eq!(remedies("subordinate-ids"), ["Delegate one"]);
    }

    #[test]
    fn node_that_leaves_policies_to_its_plugin_has_no_problem() {
        assert_eq!(remaining("NetworkPolicyUnenforced", "CNI", "dns"), []);
    }
}
