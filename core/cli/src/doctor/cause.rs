//! The kinds of causes, by which the doctor chooses a remedy and recognizes a repeated problem.
//!
//! A cause follows from data: the type and the reason of a condition, or the name of a check.

use super::earlier_releases;
use luthier_kube::rules::diagnosis::{FailedCheck, MachineFault, NOT_READY, NodeProblem};
use luthier_runtime::LimitationCause;

/// The condition that lists the limitations of a runtime. Its reason has a name for each part of its
/// message.
const RUNTIME_LIMITED: &str = "RuntimeLimited";
/// The reason of a Node that reports by itself that it is not Ready.
const KUBELET_NOT_READY: &str = "KubeletNotReady";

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
    /// The Node reports that it is not Ready.
    NotReady,
    /// The Node is not Ready because its reports do not arrive.
    NotReporting,
    /// The Node's runtime lacks a feature.
    RuntimeLimited(LimitationCause),
    /// The Node has another condition, of this type.
    Condition(String),
    /// A health check of the server fails.
    Health {
        check: String,
        control_loop: Option<String>,
        fault: Option<MachineFault>,
    },
}

impl Cause {
    /// Returns each cause in a condition with this `reason`, and its part of the message.
    pub(super) fn of_condition<'a>(
        condition: &'a NodeProblem,
        reason: &str,
    ) -> Vec<(Self, &'a str)> {
        let message = condition.message.as_str();
        let cause = match condition.name.as_str() {
            RUNTIME_LIMITED => return Self::of_limitations(reason, message),
            NOT_READY if reason == KUBELET_NOT_READY => Self::NotReady,
            NOT_READY => Self::NotReporting,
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

    fn of_limitations<'a>(reason: &str, message: &'a str) -> Vec<(Self, &'a str)> {
        let mut names = reason.split(',');
        let with_cause = |sentence| {
            let cause = if reason == earlier_releases::LIMITED_REASON {
                earlier_releases::limitation_cause(sentence)
            } else {
                LimitationCause::from_name(names.next().unwrap_or_default())
            };
            (Self::RuntimeLimited(cause), sentence)
        };
        message.split("; ").map(with_cause).collect()
    }
}
