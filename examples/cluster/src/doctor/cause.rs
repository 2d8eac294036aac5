//! The kinds of causes, by which the doctor chooses a remedy and recognizes a repeated problem.
//!
//! The API has the names of conditions and checks as data. Two conditions have several causes and
//! carry them only as text, also from nodes of other releases. This module alone reads that text.

use luthier::kube::rules::diagnosis::{FailedCheck, MachineFault, NOT_READY, NodeProblem};

/// The condition whose message lists the limitations of a runtime.
const RUNTIME_LIMITED: &str = "RuntimeLimited";
/// The kubelet's words in the message of a Node that waits for its pod network.
const NETWORK_NOT_READY: &str = "network not ready";

/// The words by which a runtime reports each limitation. The first row that fits applies.
const LIMITATIONS: [(&str, Limitation); 7] = [
    ("limits are not enforced", Limitation::Delegation),
    ("no cgroups", Limitation::Cgroups),
    ("its cgroup controller", Limitation::Controller),
    ("subordinate IDs", Limitation::SubordinateIds),
    ("needs Linux", Limitation::Kernel),
    ("only host programs", Limitation::Privileges),
    ("are not allowed here", Limitation::Privileges),
];

/// The kind of a problem's cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The name of the doctor's check is all that identifies it.
    Other,
    /// The disk of the data directory is full.
    DiskFull,
    /// The API of the running server does not respond.
    ApiUnresponsive,
    /// This machine's Node cannot be read.
    NodeUnreadable,
    /// The Node is not Ready, and waits for its pod network.
    NetworkNotReady,
    /// The Node is not Ready for another reason.
    NotReady,
    /// The Node's runtime lacks a feature.
    RuntimeLimited(Limitation),
    /// The Node has another condition, of this type.
    Condition(String),
    /// A health check of the server fails.
    Health {
        check: String,
        control_loop: Option<String>,
        fault: Option<MachineFault>,
    },
}

/// The feature of the machine that a runtime lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limitation {
    Cgroups,
    Controller,
    Delegation,
    Kernel,
    Privileges,
    SubordinateIds,
    Other,
}

impl Cause {
    /// Returns each cause in a condition, with its part of the message.
    pub(super) fn of_condition(condition: &NodeProblem) -> Vec<(Self, &str)> {
        let message = condition.message.as_str();
        let cause = match condition.name.as_str() {
            RUNTIME_LIMITED => {
                let parts = message.split("; ");
                return parts
                    .map(|part| (Self::of_limitation(part), part))
                    .collect();
            }
            NOT_READY if message.contains(NETWORK_NOT_READY) => Self::NetworkNotReady,
            NOT_READY => Self::NotReady,
            name => Self::Condition(name.to_owned()),
        };
        vec![(cause, message)]
    }

    pub(super) fn of_check(check: &FailedCheck) -> Self {
        Self::Health {
            check: check.name.clone(),
            control_loop: check.control_loop().map(str::to_owned),
            fault: check.machine_fault(),
        }
    }

    fn of_limitation(text: &str) -> Self {
        let known = LIMITATIONS.iter().find(|(words, _)| text.contains(words));
        Self::RuntimeLimited(known.map_or(Limitation::Other, |(_, limitation)| *limitation))
    }
}
