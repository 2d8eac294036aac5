//! The remedies for the conditions of a Node and the failing checks of a server.

use super::{Problem, cause::Cause};
use k8s_openapi::api::core::v1::Node;
use luthier_kube::rules::diagnosis::{
    FailedCheck, MachineFault, NOT_READY, NodeProblem, Severity, node_problems,
};
use luthier_runtime::LimitationCause::{NoCgroupDelegation, NoSubordinateIds, OldKernel};

/// The source of a remedy.
#[derive(Clone, Copy)]
enum Remedy {
    Text(&'static str),
    /// The message's own, which follows the last of these separators.
    After(&'static str),
}

use Remedy::{After, Text};

/// The remedy for each condition that has only one cause.
#[rustfmt::skip]
const OF_CONDITIONS: &[(&str, Remedy)] = &[
    ("DiskPressure", Text("free some space on the disk of the data directory")),
    ("MemoryPressure", Text("free some memory, or move pods to other nodes")),
    ("PIDPressure", Text("end some processes, or raise the sysctl kernel.pid_max")),
    ("AddressUnavailable", After(": ")),
    ("FirewallBlocksPods", After(". ")),
    ("HostIPUnreachable", After(". ")),
    ("HostPortsUnavailable", After(": ")),
    ("PodEgressUnavailable", After(": ")),
    ("PodNetworkIsolated", After(": ")),
    ("StandardPathsUnavailable", After(". ")),
    ("VolumesHeld", After(". ")),
    ("DataplaneUnavailable", Text(
        "give the machine nft and what else docs/operate/firewalls.md lists, and restart the node",
    )),
    ("NetworkUnavailable", Text(
        "check the pods of the network's plugin, or restart the node with the cluster's \
         --flannel-backend",
    )),
    ("TunnelUnavailable", Text(
        "let this machine reach the API port of every server (docs/operate/nat.md)",
    )),
];

/// Returns a problem for each cause in the conditions of the Node `name`.
pub(super) fn of_node(name: &str, node: &Node) -> Vec<Problem> {
    let problems = node_problems(node);
    let of_problem = |problem| of_condition(name, problem, reason_of(node, problem));
    problems.iter().flat_map(of_problem).collect()
}

fn reason_of<'a>(node: &'a Node, problem: &NodeProblem) -> &'a str {
    let type_ = match problem.name.as_str() {
        NOT_READY => "Ready",
        name => name,
    };
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let condition = conditions.find(|condition| condition.type_ == type_);
    condition
        .and_then(|condition| condition.reason.as_deref())
        .unwrap_or_default()
}

fn of_condition(node: &str, condition: &NodeProblem, reason: &str) -> Vec<Problem> {
    if condition.severity == Severity::Note {
        return Vec::new();
    }

    let name = &condition.name;
    let unknown = format!(
        "see the log of the program that sets this condition. `kubectl get node {node} -o yaml \
         --show-managed-fields` names it"
    );
    let problem = |(kind, message): (Cause, &str)| {
        let (cause, remedy) = with_remedy(&kind, message).unwrap_or((message, unknown.as_str()));
        Problem::new(format!("the Node {node} reports {name}: {cause}"), remedy).with_kind(kind)
    };
    Cause::of_condition(condition, reason)
        .into_iter()
        .map(problem)
        .collect()
}

fn with_remedy<'a>(kind: &Cause, message: &'a str) -> Option<(&'a str, &'a str)> {
    let remedy = match kind {
        Cause::Condition(name) => OF_CONDITIONS.iter().find(|row| row.0 == name.as_str())?.1,
        Cause::RuntimeLimited(NoCgroupDelegation) => After(". "),
        Cause::RuntimeLimited(NoSubordinateIds | OldKernel) => After(": "),
        Cause::RuntimeLimited(_) => Text(
            "give the node the rights or the kernel feature that it lacks, or keep the pods that \
             need them on other nodes (docs/operate/rootless.md, docs/features/containers.md)",
        ),
        Cause::NotReady => Text(
            "check that the node's runtime responds. With --network cni, install a plugin and \
             check its pods (docs/features/cni.md). The node's log names the step that fails",
        ),
        Cause::NotReporting => {
            Text("check that the node reaches a server. Its log names the step that fails")
        }
        _ => return None,
    };
    match remedy {
        Text(text) => Some((message, text)),
        After(separator) => message.rsplit_once(separator),
    }
}

pub(super) fn of_check(check: &FailedCheck) -> Problem {
    let remedy = match check.name.as_str() {
        "store-quorum" => {
            "start the other servers, and open the peer port between them. If most are lost for \
             good, see `luthier member recover`. If the fault is this member's disk, free some \
             space on it or replace it"
        }
        "store-peer" => {
            "start that server, and open the peer port to it. If it is lost for good, see \
             `luthier member remove`"
        }
        _ if check.machine_fault() == Some(MachineFault::DiskFull) => {
            "free some space on that disk"
        }
        _ if check.machine_fault() == Some(MachineFault::PodNetwork) => {
            "check the node's network plugin, and that its range has free addresses. If an earlier \
             cluster has left a CNI plugin's bridge, remove it with `ip link delete NAME`"
        }
        "store-space" => "free some disk space, or raise --quota-backend-bytes",
        "etcd-connection" | "compaction" => "start etcd, or correct --datastore-endpoint",
        "postgres-connection" | "postgres-checkpoint" => {
            "start PostgreSQL, give it room on its disk, or correct --datastore-endpoint"
        }
        "pod-record" | "cluster-position" | "dns-file" | "mesh-peers" | "snapshots" => {
            "make that directory writable, and free some space on its disk"
        }
        "manifests" | "static-pods" => "correct that file, or take it out of its folder",
        "dns-config" => "correct it with `kubectl edit -n kube-system configmap coredns-custom`",
        "certificates" | "authority" => {
            "run `luthier certificate check`, and renew as docs/operate/certificates.md describes"
        }
        "oidc" | "authentication-webhook" | "authorization-webhook" => {
            "start that service, or correct its address and CA in the server's configuration"
        }
        "container-runtime" | "docker" => "restart the runtime's daemon, and see its log",
        "accept" => "raise the process's limit of open files",
        "address" => "give the machine that address again, or restart with another",
        "control-loop" => "restart the server, and report the panic in its log as a bug",
        _ => {
            "find the first warning of this check in the log, as with `journalctl -u luthier`. \
             docs/operate/health.md names the operation, which the server keeps retrying"
        }
    };
    let FailedCheck { name, cause, .. } = check;
    Problem::new(format!("the check {name} fails: {cause}"), remedy)
        .with_kind(Cause::of_check(check))
}
