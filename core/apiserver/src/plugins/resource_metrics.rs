//! The resource metrics API, `metrics.k8s.io/v1beta1`, with the objects that metrics-server has.
//!
//! Nothing is stored and nothing runs in the background: a request selects nodes or pods in the
//! cache, and `scraper` reads the kubelets that it needs. The kinds have neither `watch` nor
//! `delete`, so the garbage collector, quotas and namespace deletion skip them.

mod definition;
mod sample;
mod scraper;

use crate::{
    dial::nodes::NodeDialer,
    extend::{Context, Handler, Input, Outcome, Resource},
    request::{Info, Request, Selector},
    storage::{Object, Scope, View},
};
use luthier_macros::async_impl;
use luthier_object::{
    kinds::Kind,
    status::{Result, Status},
    tree::Tree,
};
use sample::{NodeSample, Usage};
use scraper::Scraper;
use serde_json::{Value, json};
use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

pub(crate) const GROUP: &str = "metrics.k8s.io";
pub(crate) const VERSION: &str = "v1beta1";

/// Returns the resources NodeMetrics and PodMetrics.
pub(crate) fn resources(dialer: Arc<dyn NodeDialer>) -> std::result::Result<Vec<Resource>, String> {
    let scraper = Arc::new(Scraper::new(dialer));
    let kinds = definition::kinds().into_iter().zip(definition::COLUMNS);
    let resources = kinds.map(|(kind, columns)| {
        let (kind, scraper) = (kind?, scraper.clone());
        Ok(Resource::computed(kind.clone(), Reader { kind, scraper }).with_columns(columns))
    });
    resources.collect()
}

/// The handler of gets and lists of one kind.
struct Reader {
    kind: Arc<Kind>,
    scraper: Arc<Scraper>,
}

#[async_impl]
impl Handler for Reader {
    async fn call(&self, cx: &Arc<Context>, request: &Request, _: Input) -> Result<Outcome> {
        let view = cx.view();
        let subjects = self.measured_objects(request, &view)?;
        let nodes = subjects.iter().map(|o| self.node_of(o).into_owned());
        let samples = self.scraper.samples(cx, nodes.collect()).await;
        let mut items = Vec::new();
        for subject in subjects {
            match samples.get(&*self.node_of(subject)) {
                Some(Ok(sample)) => items.extend(self.metrics_of(cx, subject, sample)?),
                // A cause can name a node's address, which a reader of pods need not see.
                Some(Err(cause)) if !self.kind.namespaced => {
                    let name = subject.name();
                    request.warn(format!("no metrics for node {name}: {cause}"));
                }
                _ => {}
            }
        }
        if request.info.verb == "list" {
            return Ok(Outcome::List(items));
        }
        let missing = || Status::not_found(GROUP, &self.kind.singular, &request.info.name);
        Ok(Outcome::Object(200, items.pop().ok_or_else(missing)?))
    }
}

impl Reader {
    /// Returns the nodes or the running pods that the request selects.
    fn measured_objects<'a>(
        &self,
        request: &Request,
        view: &'a View,
    ) -> Result<Vec<&'a Arc<Object>>> {
        let Info {
            namespace,
            name,
            fields,
            ..
        } = &request.info;
        let all = view.resource("", &self.kind.plural);
        let mut selected: Vec<_> = if request.info.verb == "list" {
            let selector = Selector::parse(
                request.query.get("labelSelector").unwrap_or_default(),
                fields,
            )?;
            let is_known = |field: &&str| {
                matches!(*field, "metadata.name" | "metadata.namespace")
                    || self.kind.namespaced && *field == "spec.nodeName"
            };
            if let Some(field) = selector.fields().find(|field| !is_known(field)) {
                return Err(Status::bad_request(format!(
                    "field label not supported: {field}"
                )));
            }
            let scope = Scope::of(
                &format!("/{}", self.kind.plural),
                self.kind.namespaced.then_some(namespace),
                &selector,
            );
            let candidates = all
                .scan(&scope, "")
                .filter(|o| namespace.is_empty() || o.namespace() == namespace);
            candidates.filter(|o| selector.matches(o)).collect()
        } else {
            let missing = || Status::not_found("", &self.kind.plural, name);
            vec![all.get(namespace, name).ok_or_else(missing)?]
        };
        selected.retain(|o| !self.kind.namespaced || o.field("status.phase") == "Running");
        Ok(selected)
    }

    /// Returns the only node whose report counts for a node or a pod.
    fn node_of<'a>(&self, subject: &'a Object) -> Cow<'a, str> {
        if self.kind.namespaced {
            subject.field("spec.nodeName")
        } else {
            subject.name().into()
        }
    }

    fn metrics_of(
        &self,
        cx: &Context,
        subject: &Object,
        sample: &NodeSample,
    ) -> Result<Option<Tree>> {
        let found = if self.kind.namespaced {
            pod_metrics(subject, sample)
        } else {
            sample
                .node()
                .map(|u| with_interval(json!({"usage": quantities(u)}), u))
        };
        let Some(mut object) = found else {
            return Ok(None);
        };
        let mut metadata = json!({"name": subject.name(), "creationTimestamp": cx.time()});
        if self.kind.namespaced {
            metadata["namespace"] = subject.namespace().into();
        }
        let labels: BTreeMap<_, _> = subject.labels().collect();
        if !labels.is_empty() {
            metadata["labels"] = json!(labels);
        }
        object["kind"] = json!(self.kind.kind);
        object["apiVersion"] = self.kind.api_version().into();
        object["metadata"] = metadata;
        Tree::from_serialize(&object)
            .map(Some)
            .map_err(Status::internal)
    }
}

fn pod_metrics(pod: &Object, sample: &NodeSample) -> Option<Value> {
    let (uid, containers) = sample.pod(pod.key())?;
    // A static pod is reported under the UID in its mirror's annotation.
    let mirrored = ["metadata", "annotations", "kubernetes.io/config.mirror"];
    let tree = pod.tree();
    let has = |path: &[&str]| tree.text(tree.root(), path) == uid;
    if !has(&["metadata", "uid"]) && !has(&mirrored) {
        return None;
    }
    let (_, oldest) = *containers.iter().min_by_key(|(_, usage)| usage.time)?;
    let containers: Vec<Value> = containers
        .into_iter()
        .map(|(name, usage)| json!({"name": name, "usage": quantities(usage)}))
        .collect();
    Some(with_interval(json!({"containers": containers}), oldest))
}

fn with_interval(mut object: Value, usage: Usage) -> Value {
    object["timestamp"] = format!("{:.0}", usage.time).into();
    object["window"] = format!("{}s", usage.window.as_millis() as f64 / 1000.0).into();
    object
}

fn quantities(usage: Usage) -> Value {
    let cpu = match usage.nano_cores {
        0 => "0".to_owned(),
        nano_cores => format!("{nano_cores}n"),
    };
    json!({"cpu": cpu, "memory": format!("{}Ki", usage.memory_bytes.div_ceil(1024))})
}
