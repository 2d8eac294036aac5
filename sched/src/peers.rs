use crate::{LabelMap, Operator, PodInfo, Requirement};
use std::sync::Arc;

/// Which pods, by their labels: those that meet every requirement. With none it means all.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct PodSelector {
    /// All must be met.
    pub requirements: Vec<Requirement>,
}

impl PodSelector {
    /// Those that meet all of these.
    pub fn new(requirements: impl IntoIterator<Item = Requirement>) -> Self {
        Self {
            requirements: requirements.into_iter().collect(),
        }
    }

    /// Those on which that label has that value.
    pub fn label(key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        Self::new([Requirement::new(key, Operator::In, [value])])
    }

    /// None at all.
    pub fn none() -> Self {
        // A list of no values has nothing in it
        Self::new([Requirement::new("", Operator::In, [] as [Arc<str>; 0])])
    }

    /// Whether labels like these are meant.
    pub fn matches(&self, labels: &LabelMap) -> bool {
        let value = |r: &Requirement| labels.get(&r.key).map(|v| &**v);
        self.requirements.iter().all(|r| r.admits(value(r)))
    }

    /// Labels, with their values, that every pod has which it matches.
    pub(crate) fn required_labels(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<str>)> {
        let requirements = self.requirements.iter();
        requirements.filter_map(|r| match (r.operator, &r.values[..]) {
            (Operator::In, [value]) => Some((&r.key, value)),
            _ => None,
        })
    }

    /// Whether it asks for nothing, and so means all.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty()
    }
}

/// Other pods, and how near is near: on the same node, in the same zone, wherever a label of the nodes has one value.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct AffinityTerm {
    /// Which pods.
    pub pods: PodSelector,
    /// In which namespaces, by name.
    pub namespaces: Vec<Arc<str>>,
    /// And in those with such labels.
    pub namespace_labels: Option<PodSelector>,
    /// The label of nodes whose value they share.
    pub topology: Arc<str>,
}

impl AffinityTerm {
    /// Pods of one namespace.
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

/// A wish to be near other pods, or away from them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WeightedAffinityTerm {
    /// From 1 to 100 to be near, from -1 to -100 to be away.
    pub weight: i64,
    /// Which pods.
    pub term: AffinityTerm,
}

impl WeightedAffinityTerm {
    /// A wish.
    pub fn new(weight: i64, term: AffinityTerm) -> Self {
        Self { weight, term }
    }
}

/// Asks that pods of a kind be spread evenly.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpreadConstraint {
    /// How many more there may be in one place than in that with the fewest.
    pub max_skew: i64,
    /// The label of nodes whose values are the places.
    pub topology: Arc<str>,
    /// The pods that are counted, of the pod's own namespace.
    pub pods: PodSelector,
    /// It must be so; otherwise it is a wish.
    pub required: bool,
    /// With fewer places than this the fewest are taken to be none.
    pub min_places: usize,
    /// Only nodes that the pod's [selector](crate::PodInfo::selector) admits are places.
    pub heed_selector: bool,
    /// Only nodes whose taints it tolerates are places.
    pub heed_taints: bool,
}

impl SpreadConstraint {
    /// Must not differ by more than `max_skew`.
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

    /// Makes it a wish, or a must.
    pub fn with_required(mut self, required: bool) -> Self {
        self.required = required;
        self
    }

    /// Sets the number of places that there should be.
    pub fn with_min_domains(mut self, places: usize) -> Self {
        self.min_places = places;
        self
    }

    /// Sets which nodes are places.
    pub fn with_node_inclusion(mut self, selector: bool, taints: bool) -> Self {
        self.heed_selector = selector;
        self.heed_taints = taints;
        self
    }
}

/// How many pods of a kind may be ended by others than their owner.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DisruptionBudget {
    /// Of which namespace.
    pub namespace: Arc<str>,
    /// Which pods. With no requirement at all it means none.
    pub pods: PodSelector,
    /// How many may end now.
    pub allowed: i64,
    /// Names of those that are ending already, and are not counted again.
    pub ending: Vec<Arc<str>>,
}

impl DisruptionBudget {
    /// A budget.
    pub fn new(namespace: impl Into<Arc<str>>, pods: PodSelector, allowed: i64) -> Self {
        Self {
            namespace: namespace.into(),
            pods,
            allowed,
            ending: vec![],
        }
    }

    /// Sets who is ending already.
    pub fn with_disrupted_pods(mut self, names: impl IntoIterator<Item = Arc<str>>) -> Self {
        self.ending = names.into_iter().collect();
        self
    }

    /// Whether ending `pod` is counted.
    pub fn counts(&self, pod: &PodInfo) -> bool {
        self.namespace == pod.namespace
            && !pod.labels.is_empty()
            && !self.pods.is_empty()
            && self.pods.matches(&pod.labels)
            && !self.ending.contains(&pod.name)
    }
}
