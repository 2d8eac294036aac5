//! The conditions of a Node that report a problem.

use k8s_openapi::api::core::v1::Node;

/// The name of the problem of a Node that is not Ready.
pub const NOT_READY: &str = "NotReady";

/// The conditions that follow from the network that was chosen for a node. Where the machine is the
/// cause, the Node has `DataplaneUnavailable` too.
const NOTES: [&str; 1] = ["NetworkPolicyUnenforced"];

/// The weight of a finding, with the heaviest last.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Nothing is known to need repair.
    Note,
    /// A part of the node, or the object, does not work.
    Warning,
    /// The node is not Ready.
    Failure,
}

/// A condition of a Node that its administrator should see.
#[derive(Debug, PartialEq, Eq)]
pub struct NodeProblem {
    /// The type of the condition, or [`NOT_READY`].
    pub name: String,
    /// The message of the condition, or else its reason.
    pub message: String,
    /// The weight of the problem.
    pub severity: Severity,
}

/// Returns the problems of a Node, with the heaviest first.
pub fn node_problems(node: &Node) -> Vec<NodeProblem> {
    let conditions = node.status.as_ref().and_then(|s| s.conditions.as_deref());
    let conditions = conditions.unwrap_or_default();

    let mut problems = Vec::new();
    if !conditions.iter().any(|one| one.type_ == "Ready") {
        problems.push(NodeProblem {
            name: NOT_READY.to_owned(),
            message: "it has reported no status".to_owned(),
            severity: Severity::Failure,
        });
    }
    for condition in conditions {
        let Some(severity) = condition_severity(&condition.type_, &condition.status) else {
            continue;
        };
        let name = match severity {
            Severity::Failure => NOT_READY,
            Severity::Note | Severity::Warning => condition.type_.as_str(),
        };
        let message = condition.message.as_ref().or(condition.reason.as_ref());
        problems.push(NodeProblem {
            name: name.to_owned(),
            message: message.cloned().unwrap_or_default(),
            severity,
        });
    }

    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    problems
}

/// Judges one condition of a Node by its type and status. Returns `None` if it is no problem.
pub fn condition_severity(kind: &str, status: &str) -> Option<Severity> {
    // By Kubernetes' convention, every other condition is true while something is wrong.
    let is_positive = kind.ends_with("Ready") || kind.ends_with("Healthy");
    match (kind, status == "True") {
        ("Ready", false) => Some(Severity::Failure),
        _ if NOTES.contains(&kind) && status != "False" => Some(Severity::Note),
        (_, true) if !is_positive => Some(Severity::Warning),
        _ => None,
    }
}
