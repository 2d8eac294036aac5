//! The APIServices of the groups and versions that this server serves itself.
//!
//! Source: `k8s.io/kube-aggregator/pkg/controllers/autoregister`.

use super::{GROUP, PATH, Services};
use crate::{
    builtin::{apiregistration::local_condition, maintained::Step},
    extend::{Context, restore},
    plugins::resource_metrics,
};
use luthier_object::tree::Tree;
use std::collections::BTreeMap;

pub(super) const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";
/// `true` on an APIService that follows definitions, and `onstart` on one that is written at start.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// Returns the default priorities of a group and of its version, which are those of Kubernetes.
pub(super) fn priorities(group: &str, version: &str) -> (i64, i64) {
    match (group, version) {
        (GROUP, _) => (i64::MAX, 15),
        ("", "v1") => (18000, 1),
        ("apps", "v1") => (17800, 15),
        ("events.k8s.io", "v1") => (17750, 15),
        ("authentication.k8s.io", "v1") => (17700, 15),
        ("authorization.k8s.io", "v1") => (17600, 15),
        ("autoscaling", "v1") => (17500, 15),
        ("autoscaling", "v2") => (17500, 30),
        ("batch", "v1") => (17400, 15),
        ("certificates.k8s.io", "v1") => (17300, 15),
        ("networking.k8s.io", "v1") => (17200, 15),
        ("policy", "v1") => (17100, 15),
        ("rbac.authorization.k8s.io", "v1") => (17000, 15),
        ("storage.k8s.io", "v1") => (16800, 15),
        ("admissionregistration.k8s.io" | "apiextensions.k8s.io", "v1") => (16700, 15),
        ("scheduling.k8s.io", "v1") => (16600, 15),
        ("scheduling.k8s.io", "v1alpha2") => (16600, 2),
        ("coordination.k8s.io", "v1") => (16500, 15),
        ("node.k8s.io", "v1") => (16300, 15),
        ("discovery.k8s.io", "v1") => (16200, 15),
        ("resource.k8s.io", "v1") => (16200, 21),
        ("flowcontrol.apiserver.k8s.io", "v1") => (16100, 21),
        _ => (1000, 100),
    }
}

pub(super) fn plan(cx: &Context, services: &Services, is_first: bool) -> Vec<Step> {
    let (kinds, view) = (cx.kinds(), cx.view());
    let mut served = BTreeMap::new();
    // The name of the metrics API stays free for the manifest or the chart of metrics-server.
    for kind in kinds
        .iter()
        .filter(|kind| ![GROUP, resource_metrics::GROUP].contains(&&*kind.group))
    {
        served.entry((&*kind.version, &*kind.group)).or_insert(kind);
    }
    let mut steps = Vec::new();
    for (name, service) in &services.by_name {
        let (version, group) = name.split_once('.').unwrap_or_default();
        let is_served = served.remove(&(version, group)).is_some();
        let label = service.object.label(MANAGED);
        let is_managed = (label == Some("true") || is_first && label == Some("onstart"))
            && group != GROUP
            && !service.object.is_terminating();
        if is_managed && !is_served {
            steps.push(Step::Delete(PATH, service.object.clone()));
        } else if is_managed
            && (service.backend.is_some() || service.priorities != priorities(group, version))
        {
            let mut object = service.object.tree();
            let wanted = local(group, version, "");
            let root = object.root();
            restore(&mut object, root, &wanted, wanted.root(), "spec");
            steps.push(Step::Update(PATH, object));
        } else if service.backend.is_none() && !service.is_marked_local {
            let mut object = service.object.tree();
            local_condition().set(cx, &mut object);
            steps.push(Step::UpdateStatus(PATH, object));
        }
    }
    for ((version, group), kind) in served {
        if kind.custom
            && view
                .collection(DEFINITIONS)
                .get_key(&kind.qualified())
                .is_some()
        {
            steps.push(Step::Create(PATH, local(group, version, "true")));
        } else if is_first {
            steps.push(Step::Create(PATH, local(group, version, "onstart")));
        }
    }
    steps
}

fn local(group: &str, version: &str, managed: &str) -> Tree {
    let mut object = Tree::object();
    let root = object.root();
    object.set(root, "kind", "APIService");
    object.set(root, "apiVersion", "apiregistration.k8s.io/v1");
    let metadata = object.object_at(root, "metadata");
    object.set(metadata, "name", &format!("{version}.{group}"));
    let labels = object.object_at(metadata, "labels");
    object.set(labels, MANAGED, managed);
    let (spec, (of_group, of_version)) =
        (object.object_at(root, "spec"), priorities(group, version));
    object.set(spec, "group", group);
    object.set(spec, "version", version);
    object.set(spec, "groupPriorityMinimum", of_group);
    object.set(spec, "versionPriority", of_version);
    object
}
