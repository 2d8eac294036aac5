//! The preview of a drain, by the rules of `kubectl drain` and the eviction API.
//!
//! Source: `k8s.io/kubectl/pkg/drain/filters.go`.

mod budgets;
mod planner;
#[cfg(test)]
mod tests;

use crate::{
    Profiles,
    cluster_snapshot::{Lists, list},
};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use luthier_env::Env;
use std::fmt;

/// The predicted effect of draining nodes. `Display` prints a line for each pod, and a summary.
///
/// Pods are evicted as their disruption budgets allow. The plan assumes that a controller replaces
/// a pod with an equal one, and that the replacement of a ready pod becomes ready if it gets a node.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DrainPlan {
    /// The pods on the drained nodes.
    pub pods: Vec<DrainedPod>,
    /// The pods on other nodes that replacements would preempt.
    pub preempted: Vec<DrainedPod>,
}

/// A pod that a drain affects.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DrainedPod {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's UID.
    pub uid: String,
    /// The node that the pod is on.
    pub node: String,
    /// The result of a drain that is allowed to delete bare pods and `emptyDir` data.
    pub outcome: DrainOutcome,
    /// The disruption budget that delays the eviction until other replacements are ready.
    pub delayed_by: Option<String>,
    /// Whether no controller would replace the pod, so that `kubectl drain` needs `--force`.
    pub is_bare: bool,
    /// Whether `emptyDir` data is lost, so that `kubectl drain` needs `--delete-emptydir-data`.
    pub loses_data: bool,
}

/// The result of a drain for one pod.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DrainOutcome {
    /// A replacement runs on this node.
    Moves(String),
    /// A replacement runs on this node although it is drained.
    Returns(String),
    /// The replacement is unschedulable, for this reason.
    Waits(String),
    /// The pod is deleted and nothing replaces it.
    Ends,
    /// The pod has finished or is terminating already, and is only removed.
    Finished,
    /// The eviction is rejected, for this reason, so the drain does not complete.
    Blocked(String),
    /// A drain skips the pod, for this reason.
    Stays(&'static str),
}

impl DrainPlan {
    /// Reads the cluster and predicts a drain of `nodes`. Changes nothing, and calls no extender.
    ///
    /// # Errors
    /// If a node does not exist, or `client` cannot list a kind that affects scheduling.
    pub fn read<'a>(
        env: &'a Env,
        client: &'a Client,
        profiles: &'a Profiles,
        nodes: &'a [String],
    ) -> BoxFuture<'a, Result<Self, kube::Error>> {
        Box::pin(async move {
            for node in nodes {
                Api::<Node>::all(client.clone()).get(node).await?;
            }
            let (lists, workloads) = Lists::read(client).await?;
            let daemon_sets = list(client).await?;
            let (profiles, nodes) = (profiles.clone(), nodes.to_vec());
            let plan = move || planner::plan(&lists, &workloads, &daemon_sets, &profiles, &nodes);
            let plan = env.blocking(plan).await;
            plan.map_err(|error| kube::Error::Service(error.to_string().into()))
        })
    }

    /// Returns whether a disruption budget would keep the drain from completing.
    pub fn is_blocked(&self) -> bool {
        self.count(|outcome| matches!(outcome, DrainOutcome::Blocked(_))) > 0
    }

    /// Returns the number of pods with each outcome, as one line.
    pub fn summary(&self) -> String {
        use DrainOutcome::{Blocked, Ends, Moves, Returns, Stays, Waits};
        format!(
            "{} would move, {} would wait, {} would end, {} would stay, {} would block the drain",
            self.count(|outcome| matches!(outcome, Moves(_))),
            self.count(|outcome| matches!(outcome, Waits(_))),
            self.count(|outcome| matches!(outcome, Ends)),
            self.count(|outcome| matches!(outcome, Stays(_) | Returns(_))),
            self.count(|outcome| matches!(outcome, Blocked(_))),
        )
    }

    fn count(&self, matches: fn(&DrainOutcome) -> bool) -> usize {
        self.pods.iter().filter(|pod| matches(&pod.outcome)).count()
    }
}

impl DrainedPod {
    /// Describes the outcome and its side effects, as a phrase that follows the pod's name.
    pub fn description(&self) -> String {
        let mut text = match &self.outcome {
            DrainOutcome::Moves(node) => format!("goes to {node}"),
            DrainOutcome::Returns(node) => {
                format!("is recreated on {node}: it names that node, or tolerates the cordon")
            }
            DrainOutcome::Waits(why) => format!("has to wait: {why}"),
            DrainOutcome::Ends => "would be deleted for good: it has no controller".into(),
            DrainOutcome::Finished => "is removed: it has finished or is terminating".into(),
            DrainOutcome::Blocked(why) => format!("cannot be evicted: {why}"),
            DrainOutcome::Stays(why) => format!("stays: {why}"),
        };
        if let Some(budget) = &self.delayed_by {
            text += &format!(" (the disruption budget {budget} first waits for a replacement)");
        }
        if self.is_bare && self.outcome != DrainOutcome::Ends {
            text += " (it has no controller)";
        }
        if self.loses_data {
            text += " (an eviction deletes its emptyDir data)";
        }
        text
    }
}

impl fmt::Display for DrainPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for pod in &self.pods {
            writeln!(f, "{}/{} {}", pod.namespace, pod.name, pod.description())?;
        }
        for pod in &self.preempted {
            write!(f, "{}/{} on {}", pod.namespace, pod.name, pod.node)?;
            writeln!(f, " would be preempted, and {}", pod.description())?;
        }
        let any = |test: fn(&DrainedPod) -> bool| self.pods.iter().any(test);
        let flags = [
            any(|pod| pod.is_bare).then_some("--force"),
            any(|pod| pod.loses_data).then_some("--delete-emptydir-data"),
            any(|pod| pod.outcome == planner::DAEMON).then_some("--ignore-daemonsets"),
        ];
        let flags = Vec::from_iter(flags.into_iter().flatten()).join(" ");
        if !flags.is_empty() {
            writeln!(f, "kubectl drain would refuse without {flags}")?;
        }
        writeln!(f, "{}", self.summary())
    }
}
