//! An index from a pod's labels to the PodDisruptionBudgets that select it.

use crate::{
    request::Selector,
    storage::{Object, Observer},
};
use luthier_env::lock;
use luthier_object::tree::Tree;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};

const COLLECTION: &str = "policy/poddisruptionbudgets";

/// The selectors of all budgets in the cache.
#[derive(Default)]
pub(super) struct Budgets(Mutex<BTreeMap<String, Namespace>>);

/// A key and a value.
type Label = (String, String);

#[derive(Default)]
struct Namespace {
    by_name: BTreeMap<String, Budget>,
    /// The names of the budgets that may select a pod with a label. `None` stands for any pod.
    by_label: BTreeMap<Option<Label>, BTreeSet<Arc<str>>>,
}

struct Budget {
    selector: Selector,
    /// Its keys in `by_label`.
    anchors: Vec<Option<Label>>,
}

impl Budgets {
    /// Returns the names of the budgets whose selector matches the pod.
    pub(super) fn of(&self, namespace: &str, pod: &Tree) -> Vec<String> {
        let labels = pod.path(&["metadata", "labels"]).into_iter();
        let labels = labels.flat_map(|all| pod.fields(all));
        let labels = BTreeMap::from_iter(labels.filter_map(|(key, at)| Some((key, pod.str(at)?))));
        let labels = BTreeMap::from_iter(labels.iter().map(|(key, value)| (*key, &**value)));

        let namespaces = self.namespaces();
        let Some(namespace) = namespaces.get(namespace) else {
            return Vec::new();
        };
        let selects = |name: &&str| {
            let selector = &namespace.by_name[*name].selector;
            selector.matches_labels(|key| labels.get(key).copied())
        };
        let found = namespace.candidates(&labels).into_iter().filter(selects);
        found.map(str::to_owned).collect()
    }

    fn namespaces(&self) -> MutexGuard<'_, BTreeMap<String, Namespace>> {
        lock(&self.0)
    }
}

impl Observer for Budgets {
    fn observes(&self, resource: &str) -> bool {
        resource == COLLECTION
    }

    fn observe(&self, _: &str, key: &str, old: Option<&Arc<Object>>, new: Option<&Arc<Object>>) {
        if old.and_then(|old| old.member("spec")) == new.and_then(|new| new.member("spec")) {
            return;
        }
        let selector = new.and_then(|new| {
            let tree = new.tree();
            Some(Selector::of_labels(
                &tree,
                tree.path(&["spec", "selector"])?,
            ))
        });

        let (namespace, name) = key.split_once('/').unwrap_or_default();
        let mut namespaces = self.namespaces();
        let budgets = namespaces.entry(namespace.to_owned()).or_default();
        budgets.remove(name);
        if let Some(selector) = selector {
            budgets.insert(name, selector);
        }
        if budgets.by_name.is_empty() {
            namespaces.remove(namespace);
        }
    }
}

impl Namespace {
    fn candidates(&self, labels: &BTreeMap<&str, &str>) -> BTreeSet<&str> {
        let anchors = labels.iter().map(|(key, value)| anchor(key, value));
        let names = anchors
            .chain([None])
            .filter_map(|anchor| self.by_label.get(&anchor));
        names.flatten().map(|name| &**name).collect()
    }

    /// Files a budget under the required label that the fewest others are filed under.
    fn insert(&mut self, name: &str, selector: Selector) {
        let sharers = |anchor: &Option<Label>| self.by_label.get(anchor).map_or(0, BTreeSet::len);
        let anchors = selector
            .requirements()
            .into_iter()
            .filter(|(_, operator, _)| *operator == "In")
            .map(|(key, _, values)| Vec::from_iter(values.iter().map(|value| anchor(key, value))))
            .min_by_key(|anchors| anchors.iter().map(sharers).sum::<usize>())
            .unwrap_or_else(|| vec![None]);

        let shared: Arc<str> = name.into();
        for anchor in &anchors {
            let names = self.by_label.entry(anchor.clone()).or_default();
            names.insert(shared.clone());
        }
        self.by_name
            .insert(name.to_owned(), Budget { selector, anchors });
    }

    fn remove(&mut self, name: &str) {
        let Some(budget) = self.by_name.remove(name) else {
            return;
        };
        for anchor in budget.anchors {
            if let Some(names) = self.by_label.get_mut(&anchor)
                && names.remove(name)
                && names.is_empty()
            {
                self.by_label.remove(&anchor);
            }
        }
    }
}

fn anchor(key: &str, value: &str) -> Option<Label> {
    Some((key.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(name: &str, spec: &str) -> Arc<Object> {
        let text = format!(
            r#"{{"kind":"PodDisruptionBudget","apiVersion":"policy/v1","metadata":{{"name":"{name}"}},"spec":{spec}}}"#
        );
        Arc::new(Object::new(COLLECTION, &format!("n/{name}"), text.into(), 1).unwrap())
    }

    #[test]
    fn pod_finds_the_budgets_that_select_it_now() {
        let budgets = Budgets::default();
        let pod = Tree::parse(r#"{"metadata":{"labels":{"app":"b"}}}"#.into()).unwrap();
        let mut old = None;
        for (spec, selects) in [
            (r#"{"selector":{"matchLabels":{"app":"b"}}}"#, true),
            (r#"{"selector":{"matchLabels":{"app":"b","c":"d"}}}"#, false),
            (r#"{"selector":{}}"#, true),
            (r#"{"minAvailable":1}"#, false),
            (
                r#"{"selector":{"matchExpressions":[{"key":"app","operator":"In","values":["a","b"]}]}}"#,
                true,
            ),
            (
                r#"{"selector":{"matchExpressions":[{"key":"app","operator":"NotIn","values":["b"]}]}}"#,
                false,
            ),
            (
                r#"{"selector":{"matchExpressions":[{"key":"app","operator":"Exists"}]}}"#,
                true,
            ),
        ] {
            let new = budget("a", spec);
            budgets.observe(COLLECTION, "n/a", old.as_ref(), Some(&new));
            assert_eq!(budgets.of("n", &pod).len(), usize::from(selects), "{spec}");
            assert!(budgets.of("other", &pod).is_empty());
            old = Some(new);
        }
        budgets.observe(COLLECTION, "n/a", old.as_ref(), None);
        assert!(budgets.namespaces().is_empty());
    }

    #[test]
    fn label_that_all_budgets_share_does_not_make_them_candidates() {
        let mut namespace = Namespace::default();
        for n in 0..100 {
            let selector = Selector::parse(&format!("a=shared,b={n}"), "").unwrap();
            namespace.insert(&n.to_string(), selector);
        }
        let labels = BTreeMap::from([("a", "shared"), ("b", "7")]);
        assert_eq!(namespace.candidates(&labels), BTreeSet::from(["0", "7"]));
    }
}
