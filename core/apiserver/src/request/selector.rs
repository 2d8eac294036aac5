//! Label and field selectors, with Kubernetes' syntax and error messages.
//!
//! Sources: `k8s.io/apimachinery/pkg/labels/selector.go` and
//! `k8s.io/apimachinery/pkg/fields/selector.go`.

mod parse;

use luthier_object::{
    status::Status,
    tree::{NodeId, Tree},
};
use parse::{parse_fields, parse_labels};
use std::{borrow::Cow, fmt, ops::Deref};

/// The maximum number of requirements of a label selector. Each is checked against every object.
const MAX_LABEL_REQUIREMENTS: usize = 256;
/// The maximum number of requirements of a field selector. Each may scan every object.
const MAX_FIELD_REQUIREMENTS: usize = 64;

/// A label selector and a field selector, which must both match.
///
/// ```
/// use luthier_apiserver::request::Selector;
///
/// let selector = Selector::parse("app=web", "spec.nodeName=n1").unwrap();
/// assert_eq!(selector.only("spec.nodeName"), Some("n1"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    labels: Vec<Requirement>,
    /// The field requirements: name, whether it must be equal, and value.
    fields: Vec<(String, bool, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Requirement {
    key: String,
    is: Operator,
    /// The values, sorted.
    values: Vec<String>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Operator {
    Equals,
    In,
    NotIn,
    Exists,
    DoesNotExist,
    Greater,
    Less,
}

impl Selector {
    /// Parses both selectors of a request. Empty ones select everything.
    ///
    /// # Errors
    /// 400 if either is malformed.
    pub fn parse(labels: &str, fields: &str) -> Result<Self, Status> {
        let labels = parse_labels(labels).map_err(Status::bad_request)?;
        let fields = parse_fields(fields).map_err(Status::bad_request)?;
        for (name, count, limit) in [
            ("labelSelector", labels.len(), MAX_LABEL_REQUIREMENTS),
            ("fieldSelector", fields.len(), MAX_FIELD_REQUIREMENTS),
        ] {
            if count > limit {
                let message = format!("{name} has {count} requirements, limit is {limit}");
                return Err(Status::bad_request(message));
            }
        }
        Ok(Self { labels, fields })
    }

    /// Converts a `LabelSelector` or a plain label map in an object. An empty one selects
    /// everything.
    pub(crate) fn of_labels(tree: &Tree, at: NodeId) -> Self {
        let text = |at: Option<NodeId>| {
            let value = at.and_then(|at| tree.str(at));
            value.unwrap_or_default().into_owned()
        };
        let equal = |(key, at): (&str, NodeId)| Requirement {
            key: key.to_owned(),
            is: Operator::Equals,
            values: vec![text(Some(at))],
        };
        let mut labels = Vec::new();
        let (plain, more) = (
            tree.get(at, "matchLabels"),
            tree.get(at, "matchExpressions"),
        );
        if plain.is_none() && more.is_none() {
            labels.extend(tree.fields(at).map(equal));
        }
        labels.extend(plain.into_iter().flat_map(|m| tree.fields(m)).map(equal));
        for one in more.into_iter().flat_map(|m| tree.items(m)) {
            let values = tree.get(one, "values");
            let values = values.into_iter().flat_map(|v| tree.items(v));
            let mut values: Vec<String> = values.map(|v| text(Some(v))).collect();
            values.sort();
            labels.push(Requirement {
                key: text(tree.get(one, "key")),
                is: match &*text(tree.get(one, "operator")) {
                    "In" => Operator::In,
                    "NotIn" => Operator::NotIn,
                    "Exists" => Operator::Exists,
                    _ => Operator::DoesNotExist,
                },
                values,
            });
        }
        labels.sort_by(|a, b| a.key.cmp(&b.key));
        Self {
            labels,
            fields: Vec::new(),
        }
    }

    /// Returns whether an object with these labels is selected.
    pub(crate) fn matches_labels<S: Deref<Target = str>>(
        &self,
        label: impl Fn(&str) -> Option<S>,
    ) -> bool {
        self.labels
            .iter()
            .all(|r| r.matches(label(&r.key).as_deref()))
    }

    /// Returns whether it selects everything.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    /// Iterates over the names of the fields that the selector tests.
    pub fn fields(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(|(name, ..)| name.as_str())
    }

    /// Replaces the name of each field.
    pub(crate) fn rename_fields(
        &mut self,
        rename: impl Fn(&str) -> Result<String, Status>,
    ) -> Result<(), Status> {
        for (name, ..) in &mut self.fields {
            *name = rename(name)?;
        }
        Ok(())
    }

    /// Returns the value that the selector requires `field` to equal, if any.
    pub fn only(&self, field: &str) -> Option<&str> {
        let found = self
            .fields
            .iter()
            .find(|(n, equal, _)| *equal && n == field);
        found.map(|(.., value)| value.as_str())
    }

    /// Returns whether an object with these fields is selected.
    pub(crate) fn matches_fields<'a>(&self, field: impl Fn(&str) -> Cow<'a, str>) -> bool {
        self.fields
            .iter()
            .all(|(name, equal, value)| (field(name) == *value) == *equal)
    }

    /// Returns the key, operator and values of each requirement that a `LabelSelector` can express.
    pub(crate) fn requirements(&self) -> Vec<(&str, &'static str, &[String])> {
        let labels = self.labels.iter().filter_map(|r| {
            let operator = match r.is {
                Operator::Equals | Operator::In => "In",
                Operator::NotIn => "NotIn",
                Operator::Exists => "Exists",
                Operator::DoesNotExist => "DoesNotExist",
                Operator::Greater | Operator::Less => return None,
            };
            Some((&*r.key, operator, &*r.values))
        });
        let fields = self.fields.iter().map(|(name, equal, value)| {
            let operator = if *equal { "In" } else { "NotIn" };
            (&**name, operator, std::slice::from_ref(value))
        });
        labels.chain(fields).collect()
    }

    /// Adds the requirement that `field` equals `value`.
    pub(crate) fn require(&mut self, field: &str, value: &str) {
        self.fields.push((field.into(), true, value.into()));
    }
}

impl fmt::Display for Selector {
    /// Formats the label selector as it is written in a request.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, r) in self.labels.iter().enumerate() {
            let comma = if i > 0 { "," } else { "" };
            let key = &r.key;
            let values = r.values.join(",");
            match r.is {
                Operator::Equals => write!(f, "{comma}{key}={values}"),
                Operator::In => write!(f, "{comma}{key} in ({values})"),
                Operator::NotIn => write!(f, "{comma}{key} notin ({values})"),
                Operator::Exists => write!(f, "{comma}{key}"),
                Operator::DoesNotExist => write!(f, "{comma}!{key}"),
                Operator::Greater => write!(f, "{comma}{key}>{values}"),
                Operator::Less => write!(f, "{comma}{key}<{values}"),
            }?;
        }
        Ok(())
    }
}

impl Requirement {
    fn matches(&self, value: Option<&str>) -> bool {
        let listed = |v: &str| self.values.binary_search_by(|x| x.as_str().cmp(v)).is_ok();
        let compared = |v: &str| {
            let a = v.parse::<i64>().ok()?;
            let b = self.values.first()?.parse().ok()?;
            Some(a.cmp(&b))
        };
        match (self.is, value) {
            (Operator::Equals | Operator::In, v) => v.is_some_and(listed),
            (Operator::NotIn, v) => !v.is_some_and(listed),
            (Operator::Exists, v) => v.is_some(),
            (Operator::DoesNotExist, v) => v.is_none(),
            (Operator::Greater, v) => v.and_then(compared).is_some_and(std::cmp::Ordering::is_gt),
            (Operator::Less, v) => v.and_then(compared).is_some_and(std::cmp::Ordering::is_lt),
        }
    }
}
