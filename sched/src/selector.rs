use crate::NodeInfo;
use std::sync::Arc;

/// Which nodes: those that meet all of `labels` and at least one of `any`.
///
/// What Kubernetes writes as `nodeSelector` together with required node affinity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeSelector {
    /// Labels that a node must have with just these values.
    pub labels: Vec<(Arc<str>, Arc<str>)>,
    /// Terms of which one must match. `None`: nothing more is asked; an empty list matches no node.
    pub any: Option<Vec<NodeTerm>>,
}

impl NodeSelector {
    /// Nodes with that label.
    pub fn label(key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        Self {
            labels: vec![(key.into(), value.into())],
            any: None,
        }
    }

    /// Nodes that meet one of `terms`.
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

    /// Whether `node` is one of them. For all nodes at once there is [`Snapshot::select`](crate::Snapshot::select).
    pub fn matches(&self, node: &NodeInfo) -> bool {
        let labelled = |(key, value): &(Arc<str>, Arc<str>)| node.labels.get(key) == Some(value);
        let any = |terms: &Vec<NodeTerm>| terms.iter().any(|t| t.matches(node));
        self.labels.iter().all(labelled) && self.any.as_ref().is_none_or(any)
    }
}

impl NodeSelector {
    /// What `node` lacks to be one of them. Where several terms would do, of the one that it is closest to.
    pub(crate) fn unmet(&self, node: &NodeInfo) -> Vec<Requirement> {
        let has = |r: &&Requirement| !r.admits(node.labels.get(&r.key).map(|v| &**v));
        let labels = self.labels.iter().cloned();
        let labels = labels.map(|(key, value)| Requirement::new(key, Operator::In, [value]));
        let labels: Vec<_> = labels.collect();
        let terms = self.any.iter().flatten();
        let unmet = terms.map(|t| t.labels.iter().filter(has).cloned().collect::<Vec<_>>());
        let closest = unmet.min_by_key(Vec::len).unwrap_or_default();
        let labels = labels.iter().filter(has).cloned();
        labels.chain(closest).collect()
    }
}

/// Requirements that must all be met. With none at all it matches no node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeTerm {
    /// On labels.
    pub labels: Vec<Requirement>,
    /// On the node's name.
    pub names: Vec<Requirement>,
}

impl NodeTerm {
    /// Requirements on labels.
    pub fn labels(requirements: impl IntoIterator<Item = Requirement>) -> Self {
        Self {
            labels: requirements.into_iter().collect(),
            names: vec![],
        }
    }

    /// Adds a requirement on the node's name. Its key is not looked at; names know [`Operator::In`] and [`Operator::NotIn`] with just one value,
    /// and match nothing else.
    pub fn with_name(mut self, requirement: Requirement) -> Self {
        self.names.push(requirement);
        self
    }

    /// Whether `node` meets every requirement; never when there is none.
    pub fn matches(&self, node: &NodeInfo) -> bool {
        let empty = self.labels.is_empty() && self.names.is_empty();
        let labelled = |r: &Requirement| r.admits(node.labels.get(&r.key).map(|v| &**v));
        let named = |r: &Requirement| match (r.operator, &r.values[..]) {
            (Operator::In, [name]) => *name == node.name,
            (Operator::NotIn, [name]) => *name != node.name,
            _ => false,
        };
        !empty && self.labels.iter().all(labelled) && self.names.iter().all(named)
    }
}

/// One requirement on one label.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Requirement {
    /// The label.
    pub key: Arc<str>,
    /// How it is compared.
    pub operator: Operator,
    /// With what.
    pub values: Vec<Arc<str>>,
}

impl Requirement {
    /// A requirement.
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
    /// Whether it can be met at all: `In` and `NotIn` want values, `Exists` and `DoesNotExist` none, `Gt` and `Lt` one whole number.
    pub fn is_valid(&self) -> bool {
        match self.operator {
            Operator::In | Operator::NotIn => !self.values.is_empty(),
            Operator::Exists | Operator::DoesNotExist => self.values.is_empty(),
            Operator::Gt | Operator::Lt => self.bound().is_some(),
        }
    }

    /// What `Gt` and `Lt` compare with.
    pub(crate) fn bound(&self) -> Option<i64> {
        match &self.values[..] {
            [one] => one.parse().ok(),
            _ => None,
        }
    }

    /// Whether a label with this value, or none, will do.
    pub(crate) fn admits(&self, label: Option<&str>) -> bool {
        let listed = || label.is_some_and(|l| self.values.iter().any(|v| **v == *l));
        let number = || label.and_then(|l| l.parse::<i64>().ok());
        let versus = |ok: fn(&i64, &i64) -> bool| {
            number().zip(self.bound()).is_some_and(|(n, b)| ok(&n, &b))
        };
        self.is_valid()
            && match self.operator {
                Operator::In => listed(),
                Operator::NotIn => !listed(),
                Operator::Exists => label.is_some(),
                Operator::DoesNotExist => label.is_none(),
                Operator::Gt => versus(i64::gt),
                Operator::Lt => versus(i64::lt),
            }
    }
}

/// How a requirement compares.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Operator {
    /// One of the values.
    In,
    /// None of the values; a node without the label qualifies.
    NotIn,
    /// The label is there.
    Exists,
    /// The label is not there.
    DoesNotExist,
    /// The label is a whole number above the value.
    Gt,
    /// The label is a whole number below the value.
    Lt,
}

/// Nodes that a pod would rather run on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PreferredNodeTerm {
    /// From 1 to 100.
    pub weight: i64,
    /// Which nodes.
    pub term: NodeTerm,
}

impl PreferredNodeTerm {
    /// A preference.
    pub fn new(weight: i64, term: NodeTerm) -> Self {
        Self { weight, term }
    }
}
