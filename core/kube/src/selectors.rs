//! Label selectors, indexed in both directions: from a selector to the objects that it matches,
//! and from an object to the selectors that match it.

use crate::VersionedField;
use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet},
        batch::v1::Job,
        core::v1::{ReplicationController, Service},
        networking::v1::NetworkPolicy,
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta},
};
use kube::Resource;
use std::{any::Any, collections::BTreeMap};

pub(crate) const LABEL_INDEX: &str = "luthier/label";
pub(crate) const SELECTOR_INDEX: &str = "luthier/selector";

type Labels = BTreeMap<String, String>;

/// A kind that selects objects in its own namespace by their labels.
///
/// It is implemented for Service, ReplicationController, ReplicaSet, Deployment, StatefulSet,
/// DaemonSet, Job, PodDisruptionBudget and NetworkPolicy.
pub trait Selects: Resource {
    /// Returns the selector, which must depend on the object alone. An empty one matches every
    /// object. `None` and an invalid one match none.
    fn selector(&self) -> Option<LabelSelector>;
}

/// Returns, for each indexed requirement of `selector`, the values of the label index of which a
/// matching object has one.
pub(crate) fn requirements(namespace: &str, selector: &LabelSelector) -> Vec<Vec<String>> {
    let equal = selector.match_labels.iter().flatten();
    let equal = equal.map(|(key, value)| vec![label_value(namespace, key, value)]);
    let one_of = sets(selector).map(|(key, values)| {
        Vec::from_iter(
            values
                .iter()
                .map(|value| label_value(namespace, key, value)),
        )
    });
    equal.chain(one_of).collect()
}

/// Returns the key and the values of each expression with the operator `In`.
fn sets(selector: &LabelSelector) -> impl Iterator<Item = (&str, &[String])> {
    let expressions = selector.match_expressions.iter().flatten();
    let sets = expressions.filter(|expression| expression.operator == "In");
    sets.map(|set| (set.key.as_str(), set.values.as_deref().unwrap_or_default()))
}

/// Returns the values of an object in the label index.
pub(crate) fn label_values(meta: &ObjectMeta) -> Vec<String> {
    let value = |(key, value): (&String, &String)| label_value(namespace(meta), key, value);
    labels(meta).iter().map(value).collect()
}

fn label_value(namespace: &str, key: &str, value: &str) -> String {
    [namespace, "/", key, "=", value].concat()
}

/// Returns the values of an object in the selector index.
///
/// The index is a tree. A selector is at the path `namespace,key=value,key=value` of its sorted
/// labels, and marks each shorter path with a trailing comma. Indexing it under one label alone
/// would not do: Helm charts give all their Services labels such as `component=web`.
pub(crate) fn selector_values(meta: &ObjectMeta, selector: Option<LabelSelector>) -> Vec<String> {
    let Some(selector) = selector else {
        return vec![];
    };
    let mut path = namespace(meta).to_owned();
    let mut values = vec![];

    for (key, value) in selector.match_labels.iter().flatten() {
        path.push(',');
        values.push(path.clone());
        path.extend([key.as_str(), "=", value.as_str()]);
    }

    match sets(&selector).next() {
        Some((key, set)) if values.is_empty() => {
            path.push(',');
            values.extend(set.iter().map(|value| format!("{path}{key}={value}")));
            values.push(path);
        }
        _ => values.push(path),
    }
    values
}

/// Returns the paths of the selector index that consist of labels of `meta`. It descends only
/// where `has_any` finds the mark of a longer path.
pub(crate) fn paths_to(meta: &ObjectMeta, has_any: &dyn Fn(&str) -> bool) -> Vec<String> {
    let mut paths = vec![];
    let mut open = vec![(namespace(meta).to_owned(), labels(meta).iter())];

    while let Some((path, mut later)) = open.pop() {
        let mark = [&path, ","].concat();
        if has_any(&mark) {
            while let Some((key, value)) = later.next() {
                open.push(([mark.as_str(), key, "=", value].concat(), later.clone()));
            }
        }
        paths.push(path);
    }
    paths
}

pub(crate) fn namespace(meta: &ObjectMeta) -> &str {
    meta.namespace.as_deref().unwrap_or_default()
}

pub(crate) fn labels(meta: &ObjectMeta) -> &Labels {
    static NONE: Labels = Labels::new();
    meta.labels.as_ref().unwrap_or(&NONE)
}

/// Converts the selector of a Service or a ReplicationController, where an empty one is none.
fn from_map(labels: Option<&Labels>) -> Option<LabelSelector> {
    Some(LabelSelector {
        match_labels: Some(labels.filter(|labels| !labels.is_empty())?.clone()),
        match_expressions: None,
    })
}

/// Implements [`Selects`] for the built-in kinds, from their `spec`.
macro_rules! built_in {
    ($($kind:ty => |$spec:ident| $selector:expr,)*) => {
        $(impl Selects for $kind {
            fn selector(&self) -> Option<LabelSelector> {
                let $spec = self.spec.optional()?;
                $selector
            }
        })*

        /// Returns whether the type `id` is a built-in kind with a selector.
        pub(crate) fn is_built_in(id: std::any::TypeId) -> bool {
            [$(std::any::TypeId::of::<$kind>()),*].contains(&id)
        }

        /// Returns the selector of `object`, if it is of a built-in kind.
        pub(crate) fn of_built_in(object: &dyn Any) -> Option<LabelSelector> {
            None$(.or_else(|| object.downcast_ref::<$kind>()?.selector()))*
        }
    };
}

built_in! {
    DaemonSet => |spec| Some(spec.selector.clone()),
    Deployment => |spec| Some(spec.selector.clone()),
    Job => |spec| spec.selector.clone(),
    NetworkPolicy => |spec| Some(spec.pod_selector.clone().unwrap_or_default()),
    PodDisruptionBudget => |spec| spec.selector.clone(),
    ReplicaSet => |spec| Some(spec.selector.clone()),
    ReplicationController => |spec| from_map(spec.selector.as_ref()),
    Service => |spec| from_map(spec.selector.as_ref()),
    StatefulSet => |spec| Some(spec.selector.clone()),
}
