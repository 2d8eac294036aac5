//! The conditions of a Node that report a problem.

use k8s_openapi::api::core::v1::Node;

/// The name of the problem of a Node that is not Ready.
pub(crate) const NOT_READY: &str = "NotReady";

/// Returns the name and the message of each problem of a Node.
pub(crate) fn of(node: &Node) -> Vec<(String, String)> {
    let conditions = node.status.as_ref().and_then(|s| s.conditions.as_deref());
    let conditions = conditions.unwrap_or_default();

    let mut problems = Vec::new();
    if !conditions.iter().any(|one| one.type_ == "Ready") {
        problems.push((NOT_READY.to_owned(), "it has reported no status".to_owned()));
    }
    for condition in conditions {
        // By Kubernetes' convention, every condition but Ready is true while something is wrong.
        let name = match (condition.type_.as_str(), condition.status == "True") {
            ("Ready", false) => NOT_READY,
            (name, true) if !name.ends_with("Ready") && !name.ends_with("Healthy") => name,
            _ => continue,
        };
        let message = condition.message.as_ref().or(condition.reason.as_ref());
        problems.push((name.to_owned(), message.cloned().unwrap_or_default()));
    }
    problems
}
