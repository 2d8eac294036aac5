//! API discovery: the kinds that an API server serves, including custom resources.

use crate::{
    error::{Error, Result},
    live::concurrently,
};
use kube::{
    Client, Resource,
    api::DynamicObject,
    core::{GroupVersion, discovery::v2::APIGroupDiscovery},
    discovery::ApiResource,
};
use std::collections::{BTreeMap, BTreeSet};

/// A served kind, addressed in its preferred version.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ServedKind {
    pub(crate) resource: ApiResource,
    pub(crate) namespaced: bool,
    /// Every `apiVersion` in which the kind is served.
    pub(crate) api_versions: Vec<String>,
    verbs: BTreeSet<String>,
}

impl ServedKind {
    /// Returns whether the kind supports all of `verbs`.
    pub(crate) fn supports(&self, verbs: &[&str]) -> bool {
        verbs.iter().all(|v| self.verbs.contains(*v))
    }

    /// Returns resource and group, which identify the kind: `deployments.apps`, `pods.`
    pub(crate) fn name(&self) -> String {
        format!("{}.{}", self.resource.plural, self.resource.group)
    }

    /// Returns the path of the kind's collection in a namespace, or in all if it is empty.
    pub(crate) fn path(&self, namespace: &str) -> String {
        let namespace = Some(namespace).filter(|n| self.namespaced && !n.is_empty());
        DynamicObject::url_path(&self.resource, namespace)
    }
}

/// The result of discovery, which may be partial.
#[derive(Debug, Default)]
pub(crate) struct DiscoveryResult {
    /// Sorted by group and resource.
    pub(crate) kinds: Vec<ServedKind>,
    /// The group versions that are registered but whose kinds are unknown, such as those of an
    /// aggregated API server that is down.
    pub(crate) failed: BTreeSet<String>,
}

impl DiscoveryResult {
    /// Returns whether kinds of this group may be missing.
    pub(crate) fn is_incomplete(&self, group: &str) -> bool {
        self.failed.iter().any(|failed| group_of(failed) == group)
    }
}

/// Returns the group of an `apiVersion`.
pub(crate) fn group_of(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

/// Returns the discovered kinds and ignores groups whose discovery failed.
pub(crate) async fn served(client: &Client) -> Result<Vec<ServedKind>> {
    Ok(discover(client).await?.kinds)
}

/// Runs aggregated discovery, or one request for each group version if the server lacks it.
pub(crate) async fn discover(client: &Client) -> Result<DiscoveryResult> {
    let failed = |e| Error::api("discover", "the kinds of the API server", e);
    let mut builder = Builder::default();
    match client.list_core_api_versions_aggregated().await {
        Ok(core) if !core.items.is_empty() => {
            let rest = client.list_api_groups_aggregated().await.map_err(failed)?;
            for group in core.items.into_iter().chain(rest.items) {
                builder.add_group(group);
            }
        }
        _ => builder.add_each_version(client).await.map_err(failed)?,
    }
    Ok(builder.finish())
}

/// A builder of a [`DiscoveryResult`]. Each group's versions must be added in order of preference.
#[derive(Default)]
struct Builder {
    kinds: BTreeMap<(String, String), ServedKind>,
    failed: BTreeSet<String>,
}

impl Builder {
    fn add_group(&mut self, group: APIGroupDiscovery) {
        let name = group.metadata.and_then(|m| m.name).unwrap_or_default();
        for version in group.versions {
            let at = GroupVersion::gv(&name, &version.version.unwrap_or_default());
            if version.freshness.as_deref() == Some("Stale") {
                self.failed.insert(at.api_version());
                continue;
            }
            for r in version.resources {
                let kind = r.response_kind.and_then(|k| k.kind);
                if let (Some(plural), Some(kind)) = (r.resource, kind) {
                    let namespaced = r.scope.as_deref() == Some("Namespaced");
                    self.add(&at, plural, kind, namespaced, r.verbs);
                }
            }
        }
    }

    async fn add_each_version(&mut self, client: &Client) -> kube::Result<()> {
        let core = client.list_core_api_versions().await?.versions;
        let mut versions: Vec<_> = core.iter().map(|v| GroupVersion::gv("", v)).collect();
        for mut group in client.list_api_groups().await?.groups {
            let preferred = group.preferred_version;
            group
                .versions
                .sort_by_key(|v| Some(v) != preferred.as_ref());
            let all = group.versions.iter();
            versions.extend(all.map(|v| GroupVersion::gv(&group.name, &v.version)));
        }
        let requests = versions.iter().map(|at| async move {
            if at.group.is_empty() {
                client.list_core_api_resources(&at.version).await
            } else {
                client.list_api_group_resources(&at.api_version()).await
            }
        });
        let requests = Vec::from_iter(requests);
        let lists = concurrently(requests).await;
        for (at, list) in versions.iter().zip(lists) {
            let Ok(list) = list else {
                self.failed.insert(at.api_version());
                continue;
            };
            for r in list.resources.into_iter().filter(|r| !r.name.contains('/')) {
                self.add(at, r.name, r.kind, r.namespaced, r.verbs);
            }
        }
        Ok(())
    }

    fn add(
        &mut self,
        at: &GroupVersion,
        plural: String,
        kind: String,
        namespaced: bool,
        verbs: Vec<String>,
    ) {
        let entry = self.kinds.entry((at.group.clone(), plural.clone()));
        let served = entry.or_insert_with(|| ServedKind {
            resource: ApiResource::from_gvk_with_plural(&at.clone().with_kind(&kind), &plural),
            namespaced,
            api_versions: vec![],
            verbs: verbs.into_iter().collect(),
        });
        served.api_versions.push(at.api_version());
    }

    fn finish(self) -> DiscoveryResult {
        DiscoveryResult {
            kinds: self.kinds.into_values().collect(),
            failed: self.failed,
        }
    }
}
