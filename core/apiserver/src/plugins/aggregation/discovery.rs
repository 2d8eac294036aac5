//! The groups and versions of this server and of the aggregated ones, in the order of discovery.
//!
//! Sources: `k8s.io/kube-aggregator/pkg/apiserver/handler_discovery.go` and
//! `k8s.io/kube-aggregator/pkg/apis/apiregistration/v1/helper/helpers.go`.

use super::{Aggregator, registration};
use crate::{custom, extend::Context};
use luthier_object::kinds::Table;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

/// An API group.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) name: String,
    /// The preferred one first.
    pub(crate) versions: Vec<(String, Option<Remote>)>,
}

/// The last known resources of an aggregated API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Remote {
    /// Each an APIResourceDiscovery.
    pub(crate) resources: Arc<[Value]>,
    pub(crate) is_current: bool,
}

impl Aggregator {
    /// Returns all groups by falling priority, with the core group.
    pub(crate) fn groups(&self, cx: &Context, kinds: &Table) -> Vec<Group> {
        let services = self.services(cx);
        let mut all: BTreeMap<&str, BTreeMap<&str, Option<Remote>>> = BTreeMap::new();
        for kind in kinds.iter() {
            all.entry(&kind.group)
                .or_default()
                .insert(&kind.version, None);
        }
        for backend in &services.backends {
            all.entry(&backend.group)
                .or_default()
                .insert(&backend.version, Some(backend.state().discovery.clone()));
        }
        let priorities =
            |group: &str, version: &str| match services.by_name.get(&*format!("{version}.{group}"))
            {
                Some(service) => service.priorities,
                None => registration::priorities(group, version),
            };
        let mut groups = Vec::new();
        for (name, versions) in all {
            let mut versions = Vec::from_iter(
                versions
                    .into_iter()
                    .map(|(version, remote)| (version.to_owned(), remote)),
            );
            versions.sort_by_key(|(version, _)| {
                Reverse((priorities(name, version).1, custom::priority(version)))
            });
            let priority = versions
                .iter()
                .map(|(version, _)| priorities(name, version).0)
                .max();
            groups.push((
                priority,
                Group {
                    name: name.to_owned(),
                    versions,
                },
            ));
        }
        groups.sort_by_key(|(priority, _)| Reverse(*priority));
        groups.into_iter().map(|(_, group)| group).collect()
    }
}

/// An APIResource. Its types are checked, since one wrong value would break discovery for all clients.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Resource {
    name: String,
    singular_name: String,
    namespaced: bool,
    group: String,
    version: String,
    kind: String,
    verbs: Option<Vec<String>>,
    short_names: Option<Vec<String>>,
    categories: Option<Vec<String>>,
}

/// Converts an APIResourceList to the resources of aggregated discovery; `None` if it is malformed.
pub(super) fn convert(document: &[u8]) -> Option<Vec<Value>> {
    let list: Value = serde_json::from_slice(document)
        .ok()
        .filter(Value::is_object)?;
    let mut all = BTreeMap::new();
    for resource in Option::<Vec<Resource>>::deserialize(&list["resources"])
        .ok()?
        .unwrap_or_default()
    {
        let (plural, subresource) = resource
            .name
            .split_once('/')
            .unwrap_or((&resource.name, ""));
        let kind =
            json!({"group": resource.group, "version": resource.version, "kind": resource.kind});
        let verbs = resource.verbs.unwrap_or_default();
        // Custom metrics are subresources without a parent, which clients recognize by its empty kind.
        let (parent, subresources) = all.entry(plural.to_owned()).or_insert_with(|| {
            let scope = if resource.namespaced { "Namespaced" } else { "Cluster" };
            let none = json!({"group": "", "version": "", "kind": ""});
            (json!({"resource": plural, "responseKind": none, "scope": scope, "singularResource": "", "verbs": []}), Vec::new())
        });
        if !subresource.is_empty() {
            subresources
                .push(json!({"subresource": subresource, "responseKind": kind, "verbs": verbs}));
            continue;
        }
        parent["responseKind"] = kind;
        parent["singularResource"] = resource.singular_name.into();
        for (field, names) in [
            ("verbs", Some(verbs)),
            ("shortNames", resource.short_names),
            ("categories", resource.categories),
        ] {
            if let Some(names) = names {
                parent[field] = names.into();
            }
        }
    }
    let resources = all.into_values().map(|(mut parent, subresources)| {
        if !subresources.is_empty() {
            parent["subresources"] = subresources.into();
        }
        parent
    });
    Some(resources.collect())
}
