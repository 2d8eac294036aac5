//! Node selectors and label requirements.
//!
//! Sources: `k8s.io/component-helpers/scheduling/corev1/nodeaffinity/nodeaffinity.go` and
//! `k8s.io/apimachinery/pkg/labels/selector.go`.

use crate::NodeInfo;
use std::sync::Arc;

/// A pod's `nodeSelector` combined with its required node affinity.
///
/// A node matches if it has all `labels` and matches at least one term of `any`.
///
/// ```
/// use luthier_sched::{NodeInfo, NodeSelector};
///
/// let ssd = NodeSelector::label("disk", "ssd");
/// assert!(ssd.matches(&NodeInfo::new("a").with_label("disk", "ssd")));
/// assert!(!ssd.matches(&NodeInfo::new("b")));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeSelector {
    /// The labels that a node must have, with exactly these values.
    #[doc(alias = "nodeSelector")]
    pub labels: Vec<(Arc<str>, Arc<str>)>,
    /// The terms of which at least one must match. `None` matches every node, and an empty list
    /// matches none.
    #[doc(alias = "nodeSelectorTerms")]
    pub any: Option<Vec<NodeTerm>>,
}

impl NodeSelector {
    /// Creates a selector for nodes with the label `key=value`.
    pub fn label(key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        Self {
            labels: vec![(key.into(), value.into())],
            any: None,
        }
    }

    /// Creates a selector for nodes that match at least one of `terms`.
    pub fn any(terms: impl IntoIterator<Item = NodeTerm>) -> Self {
        Self {
            labels: vec![],
            any: Some(terms.into_iter().collect()),
        }
    }

    /// Adds a label that a node must have.
    pub fn with_label(mut self, key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        self.labels.push((key.into(), value.into()));
        self
    }

    /// Returns whether `node` matches. To match all nodes at once, use
    /// [`Snapshot::select`](crate::Snapshot::select).
    pub fn matches(&self, node: &NodeInfo) -> bool {
        let labelled = |(key, value): &(Arc<str>, Arc<str>)| node.labels.get(key) == Some(value);
        let any = |terms: &Vec<NodeTerm>| terms.iter().any(|t| t.matches(node));
        self.labels.iter().all(labelled) && self.any.as_ref().is_none_or(any)
    }
}

impl NodeSelector {
    /// Returns the label requirements that `node` does not meet. Of several terms, the one with the
    /// fewest unmet requirements is used.
    pub(crate) fn unmet(&self, node: &NodeInfo) -> Vec<Requirement> {
        let is_unmet = |r: &&Requirement| !r.matches_value(node.labels.get(&r.key).map(|v| &**v));
        let labels = self.labels.iter().cloned();
        let labels = labels.map(|(key, value)| Requirement::new(key, Operator::In, [value]));
        let labels: Vec<_> = labels.collect();
        let terms = self.any.iter().flatten();
        let unmet = terms.map(|t| {
            t.labels
                .iter()
                .filter(is_unmet)
                .cloned()
                .collect::<Vec<_>>()
        });
        let closest = unmet.min_by_key(Vec::len).unwrap_or_default();
        let labels = labels.iter().filter(is_unmet).cloned();
        labels.chain(closest).collect()
    }
}

/// A node selector term, whose requirements must all be met. An empty term matches no node.
///
/// ```
/// use luthier_sched::{NodeInfo, NodeTerm, Operator, Requirement};
///
/// let term = NodeTerm::labels([Requirement::new("cores", Operator::Gt, ["8"])]);
/// assert!(term.matches(&NodeInfo::new("a").with_label("cores", "16")));
/// ```
#[doc(alias = "NodeSelectorTerm")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeTerm {
    /// The requirements on the node's labels.
    #[doc(alias = "matchExpressions")]
    pub labels: Vec<Requirement>,
    /// The requirements on the node's name.
    #[doc(alias = "matchFields")]
    pub names: Vec<Requirement>,
}

impl NodeTerm {
    /// Creates a term from requirements on labels.
    pub fn labels(requirements: impl IntoIterator<Item = Requirement>) -> Self {
        Self {
            labels: requirements.into_iter().collect(),
            names: vec![],
        }
    }

    /// Adds a requirement on the node's name.
    ///
    /// Its key is ignored. Only [`Operator::In`] and [`Operator::NotIn`] with exactly one value are
    /// supported; any other requirement matches no node.
    pub fn with_name(mut self, requirement: Requirement) -> Self {
        self.names.push(requirement);
        self
    }

    /// Returns whether `node` meets every requirement. An empty term never matches.
    pub fn matches(&self, node: &NodeInfo) -> bool {
        let empty = self.labels.is_empty() && self.names.is_empty();
        let labelled = |r: &Requirement| r.matches_value(node.labels.get(&r.key).map(|v| &**v));
        let named = |r: &Requirement| match (r.operator, &r.values[..]) {
            (Operator::In, [name]) => *name == node.name,
            (Operator::NotIn, [name]) => *name != node.name,
            _ => false,
        };
        !empty && self.labels.iter().all(labelled) && self.names.iter().all(named)
    }
}

/// A requirement on the value of one label.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Requirement {
    /// The label's key.
    pub key: Arc<str>,
    /// The comparison operator.
    pub operator: Operator,
    /// The values to compare the label with.
    pub values: Vec<Arc<str>>,
}

impl Requirement {
    /// Creates a requirement.
    pub fn new<V: Into<Arc<str>>>(
        key: impl Into<Arc<str>>,
        operator: Operator,
        values: impl IntoIterator<Item = V>,
    ) -> Self {
        Self {
            key: key.into(),
            operator,
            values: values.into_iter().map(Into::into).collect(),
        }
    }
}

impl Requirement {
    /// Returns whether the values suit the operator: at least one for `In` and `NotIn`, none for
    /// `Exists` and `DoesNotExist`, and one integer for `Gt` and `Lt`. An invalid requirement
    /// matches nothing.
    pub fn is_valid(&self) -> bool {
        match self.operator {
            Operator::In | Operator::NotIn => !self.values.is_empty(),
            Operator::Exists | Operator::DoesNotExist => self.values.is_empty(),
            Operator::Gt | Operator::Lt => self.bound().is_some(),
        }
    }

    /// Returns the integer operand of `Gt` and `Lt`.
    pub(crate) fn bound(&self) -> Option<i64> {
        match &self.values[..] {
            [one] => one.parse().ok(),
            _ => None,
        }
    }

    /// Returns whether a label value meets the requirement. `None` stands for a missing label.
    pub(crate) fn matches_value(&self, label: Option<&str>) -> bool {
        let listed = || label.is_some_and(|l| self.values.iter().any(|v| **v == *l));
        let number = || label.and_then(|l| l.parse::<i64>().ok());
        let compare = |ok: fn(&i64, &i64) -> bool| {
            number().zip(self.bound()).is_some_and(|(n, b)| ok(&n, &b))
        };
        self.is_valid()
            && match self.operator {
                Operator::In => listed(),
                Operator::NotIn => !listed(),
                Operator::Exists => label.is_some(),
                Operator::DoesNotExist => label.is_none(),
                Operator::Gt => compare(i64::gt),
                Operator::Lt => compare(i64::lt),
            }
    }
}

/// The operator of a [`Requirement`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Operator {
    /// The label has one of the values.
    In,
    /// The label is missing or has none of the values.
    NotIn,
    /// The label is set.
    Exists,
    /// The label is not set.
    DoesNotExist,
    /// The label is an integer greater than the value.
    Gt,
    /// The label is an integer less than the value.
    Lt,
}

/// A preferred node affinity term.
#[doc(alias = "PreferredSchedulingTerm")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PreferredNodeTerm {
    /// The weight, from 1 to 100.
    pub weight: i64,
    /// The term that preferred nodes match.
    pub term: NodeTerm,
}

impl PreferredNodeTerm {
    /// Creates a preferred term with the given weight.
    pub fn new(weight: i64, term: NodeTerm) -> Self {
        Self { weight, term }
    }
}
