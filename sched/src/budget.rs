//! Disruption budgets.

use crate::{PodInfo, affinity::PodSelector};
use std::sync::Arc;

/// A PodDisruptionBudget: the number of matching pods that may be disrupted.
#[doc(alias = "PodDisruptionBudget")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DisruptionBudget {
    /// The namespace of the pods.
    pub namespace: Arc<str>,
    /// The selector for the pods. Here, an empty selector matches no pod.
    pub pods: PodSelector,
    /// The number of disruptions that are currently allowed.
    #[doc(alias = "disruptionsAllowed")]
    pub allowed: i64,
    /// The names of pods that are already being disrupted and are not counted again.
    #[doc(alias = "disruptedPods")]
    pub ending: Vec<Arc<str>>,
}

impl DisruptionBudget {
    /// Creates a budget that allows `allowed` disruptions.
    pub fn new(namespace: impl Into<Arc<str>>, pods: PodSelector, allowed: i64) -> Self {
        Self {
            namespace: namespace.into(),
            pods,
            allowed,
            ending: vec![],
        }
    }

    /// Sets the pods that are already being disrupted.
    pub fn with_disrupted_pods(mut self, names: impl IntoIterator<Item = Arc<str>>) -> Self {
        self.ending = names.into_iter().collect();
        self
    }

    /// Returns whether disrupting `pod` counts against the budget.
    pub fn counts(&self, pod: &PodInfo) -> bool {
        self.namespace == pod.namespace
            && !pod.labels.is_empty()
            && !self.pods.is_empty()
            && self.pods.matches(&pod.labels)
            && !self.ending.contains(&pod.name)
    }
}
