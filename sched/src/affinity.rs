//! Rules that relate pods to each other: affinity, topology spread and disruption budgets.

use crate::{LabelMap, Operator, Requirement};
use std::sync::Arc;

/// A label selector. It matches objects that meet every requirement, so an empty one matches all.
///
/// ```
/// use luthier_sched::{LabelMap, PodSelector};
///
/// let labels = LabelMap::from([("app", "web")]);
/// assert!(PodSelector::label("app", "web").matches(&labels));
/// assert!(!PodSelector::none().matches(&labels));
/// ```
#[doc(alias = "LabelSelector")]
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct PodSelector {
    /// The requirements, all of which must be met.
    pub requirements: Vec<Requirement>,
}

impl PodSelector {
    /// Creates a selector from its requirements.
    pub fn new(requirements: impl IntoIterator<Item = Requirement>) -> Self {
        Self {
            requirements: requirements.into_iter().collect(),
        }
    }

    /// Creates a selector that matches the label `key=value`.
    pub fn label(key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        Self::new([Requirement::new(key, Operator::In, [value])])
    }

    /// Creates a selector that matches nothing.
    pub fn none() -> Self {
        // `In` with no values never matches.
        Self::new([Requirement::new("", Operator::In, [] as [Arc<str>; 0])])
    }

    /// Returns whether `labels` meet every requirement.
    pub fn matches(&self, labels: &LabelMap) -> bool {
        let value = |r: &Requirement| labels.get(&r.key).map(|v| &**v);
        self.requirements.iter().all(|r| r.matches_value(value(r)))
    }

    /// Returns the key-value pairs that every matching pod must have.
    pub(crate) fn required_labels(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<str>)> {
        let requirements = self.requirements.iter();
        requirements.filter_map(|r| match (r.operator, &r.values[..]) {
            (Operator::In, [value]) => Some((&r.key, value)),
            _ => None,
        })
    }

    /// Returns whether the selector has no requirements, and so matches everything.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty()
    }
}

/// A pod affinity or anti-affinity term: a set of pods and a topology key.
///
/// Two pods are co-located if their nodes have the same value for the topology key, such as the
/// same hostname or zone.
///
/// ```
/// use luthier_sched::*;
///
/// let replicas = PodSelector::label("app", "web");
/// let same_node = AffinityTerm::new("kubernetes.io/hostname", "default", replicas);
/// assert!(PodInfo::new("web-0").with_anti_affinity(same_node).has_pod_affinity());
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct AffinityTerm {
    /// The selector for the pods.
    #[doc(alias = "labelSelector")]
    pub pods: PodSelector,
    /// The namespaces in which pods are matched.
    pub namespaces: Vec<Arc<str>>,
    /// A selector for additional namespaces.
    #[doc(alias = "namespaceSelector")]
    pub namespace_labels: Option<PodSelector>,
    /// The node label whose values define the topology domains.
    #[doc(alias = "topologyKey")]
    pub topology: Arc<str>,
}

impl AffinityTerm {
    /// Creates a term that matches pods in one namespace.
    pub fn new(
        topology: impl Into<Arc<str>>,
        namespace: impl Into<Arc<str>>,
        pods: PodSelector,
    ) -> Self {
        Self {
            pods,
            namespaces: vec![namespace.into()],
            namespace_labels: None,
            topology: topology.into(),
        }
    }
}

/// A preferred pod affinity or anti-affinity term.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WeightedAffinityTerm {
    /// The weight: 1 to 100 for affinity, -1 to -100 for anti-affinity.
    pub weight: i64,
    /// The pods and the topology key.
    pub term: AffinityTerm,
}

impl WeightedAffinityTerm {
    /// Creates a preferred term with the given weight.
    pub fn new(weight: i64, term: AffinityTerm) -> Self {
        Self { weight, term }
    }
}

/// A topology spread constraint, which spreads matching pods evenly over topology domains.
///
/// ```
/// use luthier_sched::{PodSelector, SpreadConstraint};
///
/// let replicas = PodSelector::label("app", "web");
/// let zones = SpreadConstraint::new(1, "topology.kubernetes.io/zone", replicas);
/// assert!(zones.required);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpreadConstraint {
    /// The maximum difference between a domain's pod count and the global minimum.
    pub max_skew: i64,
    /// The node label whose values define the domains.
    #[doc(alias = "topologyKey")]
    pub topology: Arc<str>,
    /// The selector for the pods to count, in the pod's own namespace.
    #[doc(alias = "labelSelector")]
    pub pods: PodSelector,
    /// Whether the constraint is `DoNotSchedule` rather than `ScheduleAnyway`.
    #[doc(alias = "whenUnsatisfiable")]
    pub required: bool,
    /// The minimum number of domains. With fewer eligible domains, the global minimum is 0.
    #[doc(alias = "minDomains")]
    pub min_places: usize,
    /// Whether only nodes that match the pod's [selector](crate::PodInfo::selector) are counted
    /// (`nodeAffinityPolicy: Honor`).
    #[doc(alias = "nodeAffinityPolicy")]
    pub heed_selector: bool,
    /// Whether only nodes whose taints the pod tolerates are counted (`nodeTaintsPolicy: Honor`).
    #[doc(alias = "nodeTaintsPolicy")]
    pub heed_taints: bool,
}

impl SpreadConstraint {
    /// Creates a `DoNotSchedule` constraint.
    pub fn new(max_skew: i64, topology: impl Into<Arc<str>>, pods: PodSelector) -> Self {
        Self {
            max_skew,
            topology: topology.into(),
            pods,
            required: true,
            min_places: 1,
            heed_selector: true,
            heed_taints: false,
        }
    }

    /// Sets whether the constraint is `DoNotSchedule` (`true`) or `ScheduleAnyway` (`false`).
    pub fn with_required(mut self, required: bool) -> Self {
        self.required = required;
        self
    }

    /// Sets `minDomains`.
    pub fn with_min_domains(mut self, min_domains: usize) -> Self {
        self.min_places = min_domains;
        self
    }

    /// Sets the node inclusion policies: whether to honor the pod's node selector and the nodes'
    /// taints.
    pub fn with_node_inclusion(mut self, selector: bool, taints: bool) -> Self {
        self.heed_selector = selector;
        self.heed_taints = taints;
        self
    }
}
