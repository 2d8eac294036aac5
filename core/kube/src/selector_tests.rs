//! The selector indexes, compared with a scan.

use crate::{Objects, SelectExt, Selects, indexes::indexed, key_of, sink::CachedResource};
use k8s_openapi::{
    api::{
        core::v1::{Pod, Service},
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use kube::{
    ResourceExt,
    core::{Selector, SelectorExt},
};
use serde_json::{Value, json};
use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

fn cache<K: CachedResource>(objects: impl IntoIterator<Item = Value>) -> Objects<K> {
    let cache = indexed::<K>();
    for object in objects {
        let object: K = serde_json::from_value(object).unwrap();
        cache.put(key_of(&object), object);
    }
    Arc::new(cache)
}

/// Returns every way to give the keys `a`, `a.b` and `c` no value, an empty one or one of two.
fn label_sets() -> Vec<Value> {
    let mut sets = vec![json!({})];
    for key in ["a", "a.b", "c"] {
        for without in sets.clone() {
            for value in ["", "1", "2"] {
                let mut set = without.clone();
                set[key] = json!(value);
                sets.push(set);
            }
        }
    }
    sets
}

fn selectors() -> Vec<Value> {
    let expressions = [
        json!([]),
        json!([{ "key": "c", "operator": "In", "values": ["2", "1", "2"] }]),
        json!([{ "key": "c", "operator": "NotIn", "values": ["1"] }]),
        json!([{ "key": "a", "operator": "DoesNotExist" }]),
        json!([{ "key": "a", "operator": "In" }]),
        json!([{ "key": "a", "operator": "Near" }]),
    ];

    let mut all = vec![Value::Null];
    for labels in label_sets().into_iter().step_by(3) {
        let with = |e| json!({ "matchLabels": labels, "matchExpressions": e });
        all.extend(expressions.iter().map(with));
    }
    all
}

#[test]
fn both_directions_agree_with_a_scan() {
    let in_both = |specs: Vec<Value>| {
        let numbered = specs.into_iter().enumerate();
        numbered.flat_map(|(i, spec)| ["x", "y"].map(|ns| (ns, i.to_string(), spec.clone())))
    };
    let pods = cache::<Pod>(in_both(label_sets()).map(|(namespace, name, labels)| {
        json!({ "metadata": { "namespace": namespace, "name": name, "labels": labels } })
    }));
    let budgets = in_both(selectors()).map(|(namespace, name, selector)| {
        let metadata = json!({ "namespace": namespace, "name": name });
        json!({ "metadata": metadata, "spec": { "selector": selector } })
    });
    let budgets = cache::<PodDisruptionBudget>(budgets);

    let matches = |budget: &PodDisruptionBudget, pod: &Pod| {
        let selector = budget.selector().and_then(|s| Selector::try_from(s).ok());
        budget.namespace() == pod.namespace() && selector.is_some_and(|s| s.matches(pod.labels()))
    };

    for budget in budgets.list() {
        let mut scanned = pods.list();
        scanned.retain(|pod| matches(&budget, pod));
        assert_eq!(pods.selected_by(&*budget), scanned, "{:?}", budget.spec);
    }
    for pod in pods.list() {
        let mut scanned = budgets.list();
        scanned.retain(|budget| matches(budget, &pod));
        assert!(!scanned.is_empty());
        assert_eq!(budgets.selecting(&*pod), scanned, "{:?}", pod.labels());
    }
}

#[test]
fn service_with_an_empty_selector_selects_nothing() {
    let metadata = json!({ "namespace": "x", "name": "a", "labels": { "a": "1" } });
    let pods = cache::<Pod>([json!({ "metadata": metadata })]);
    let services = cache::<Service>([json!({ "metadata": metadata, "spec": { "selector": {} } })]);

    assert!(pods.selected_by(&*services.list()[0]).is_empty());
    assert!(services.selecting(&*pods.list()[0]).is_empty());
}

#[test]
fn expression_with_the_wrong_number_of_values_selects_nothing() {
    let metadata = json!({ "namespace": "x", "name": "a", "labels": { "a": "1" } });
    let pods = cache::<Pod>([json!({ "metadata": metadata })]);

    for (operator, values) in [("NotIn", json!([])), ("Exists", json!(["1"]))] {
        let expression = json!({ "key": "a", "operator": operator, "values": values });
        let spec = json!({ "selector": { "matchExpressions": [expression] } });
        let budgets = cache::<PodDisruptionBudget>([json!({ "metadata": metadata, "spec": spec })]);
        assert!(pods.selected_by(&*budgets.list()[0]).is_empty());
        assert!(budgets.selecting(&*pods.list()[0]).is_empty());
    }
}

static VISITS: AtomicUsize = AtomicUsize::new(0);

/// A Service that counts how often its metadata is read.
#[derive(Clone, Debug, serde::Deserialize)]
struct Counted(Service);

impl kube::Resource for Counted {
    type DynamicType = ();
    type Scope = k8s_openapi::NamespaceResourceScope;

    fn kind(_: &()) -> Cow<'_, str> {
        "Counted".into()
    }

    fn group(_: &()) -> Cow<'_, str> {
        "example.com".into()
    }

    fn version(_: &()) -> Cow<'_, str> {
        "v1".into()
    }

    fn plural(_: &()) -> Cow<'_, str> {
        "counteds".into()
    }

    fn meta(&self) -> &kube::api::ObjectMeta {
        VISITS.fetch_add(1, Relaxed);
        &self.0.metadata
    }

    fn meta_mut(&mut self) -> &mut kube::api::ObjectMeta {
        &mut self.0.metadata
    }
}

impl Selects for Counted {
    fn selector(&self) -> Option<LabelSelector> {
        VISITS.fetch_add(1, Relaxed);
        self.0.selector()
    }
}

#[test]
fn label_that_all_objects_share_causes_no_scan() {
    let cache = indexed::<Counted>().with_index(crate::selectors::SELECTOR_INDEX, |o: &Counted| {
        crate::selectors::selector_values(&o.0.metadata, o.selector())
    });
    for i in 0..200 {
        let labels = json!({ "component": "web", "instance": i.to_string(), "tier": "front" });
        let metadata = json!({ "namespace": "x", "name": i.to_string(), "labels": labels });
        let object = json!({ "metadata": metadata, "spec": { "selector": labels } });
        let object: Counted = serde_json::from_value(object).unwrap();
        cache.put(key_of(&object), object);
    }
    let objects: Objects<Counted> = Arc::new(cache);
    let one = objects.list().remove(7);
    let find = || {
        [
            objects.selected_by(&*one).len(),
            objects.selecting(&*one).len(),
        ]
    };
    assert_eq!(find(), [1, 1]);

    VISITS.store(0, Relaxed);
    assert_eq!(find(), [1, 1]);
    assert!(VISITS.load(Relaxed) < 20, "{VISITS:?} visits");
}
