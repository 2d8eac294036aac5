//! The namespace controller: deletes the content of terminating namespaces, pods first.

use crate::{
    conditions,
    discovery::{self, ServedKind},
    error::{Error, Result},
    finalizers::ignore_obsolete,
    job::TRACKING_FINALIZER,
    live::concurrently,
    sync::lock,
    time::{api_time, now},
    writer::Writer,
};
use k8s_openapi::{
    api::core::v1::{Namespace, NamespaceCondition, NamespaceStatus, Pod},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, DynamicObject, ListParams},
};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::MonotonicTime;
use luthier_kube::{ApiError, KubeSources, ObjectKey, Objects};
use luthier_macros::async_impl;
use std::{collections::BTreeMap, sync::Mutex, time::Duration};

/// The finalizer of `spec.finalizers` that stands for a namespace's content.
const FINALIZER: &str = "kubernetes";

/// The interval between checks of content that is still being deleted.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The time that all API servers get to observe a deletion and reject new content. Only a pass that
/// begins after it may finalize the namespace.
const PROPAGATION_TIME: Duration = Duration::from_secs(5);

/// The controller that empties and finalizes terminating namespaces.
#[derive(Debug)]
pub(crate) struct NamespaceController {
    pub(crate) namespaces: Objects<Namespace>,
    pub(crate) pods: Objects<Pod>,
    pub(crate) writer: Writer,
    /// The UID of each terminating namespace, and the time at which it was first observed
    /// terminating.
    pub(crate) seen: Mutex<BTreeMap<ObjectKey, (Option<String>, MonotonicTime)>>,
}

#[async_impl]
impl ControlLoop for NamespaceController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "namespace-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.namespaces);
        let namespaces = self.namespaces.clone();
        s.watch(&*self.pods, move |pod: &Pod| {
            let key = ObjectKey::new("", pod.namespace().unwrap_or_default());
            let terminating = namespaces
                .get(&key)
                .is_some_and(|n| n.metadata.deletion_timestamp.is_some());
            terminating.then_some(key).into_iter().collect()
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let held = |n: &Namespace| {
            n.spec
                .iter()
                .any(|s| s.finalizers.iter().flatten().any(|f| f == FINALIZER))
        };
        let Some(namespace) = self
            .namespaces
            .get(key)
            .filter(|n| n.metadata.deletion_timestamp.is_some() && held(n))
        else {
            lock(&self.seen).remove(key);
            return Ok(Next::Done);
        };
        let wait = self.propagation_wait(key, &namespace, cx.env.now());
        let discovery = discovery::discover(self.writer.client()).await?;
        // The name may belong to a new namespace by now, whose content must not be touched.
        let Some(namespace) = self.writer.get_live(&*namespace).await?.filter(held) else {
            return Ok(Next::Done);
        };
        let at = api_time(now(&cx.env));
        let mut found = Blockers::default();
        let (pods, mut rest): (Vec<_>, Vec<_>) = discovery
            .kinds
            .into_iter()
            .filter(|k| k.namespaced && k.supports(&["delete"]))
            .partition(|k| k.resource.group.is_empty() && k.resource.plural == "pods");
        self.delete_content(&key.name, &pods, &mut found).await;
        if found.is_clear() {
            self.delete_content(&key.name, &rest, &mut found).await;
        } else if found.finalizers.contains_key(TRACKING_FINALIZER) {
            // A Job with `backoffLimitPerIndex` keeps a failed pod until it has replaced it, which
            // a terminating namespace does not allow.
            rest.retain(|k| k.name() == "jobs.batch");
            self.delete_content(&key.name, &rest, &mut found).await;
        }
        found.undiscovered = Vec::from_iter(discovery.failed);
        if found.is_clear() && !wait.is_zero() {
            return Ok(Next::After(wait));
        }
        let mut status = namespace.status.clone().unwrap_or_default();
        found.write_conditions(&mut status, &at);
        if found.is_clear() {
            let finalized = self.writer.update_subresource(
                &namespace,
                "finalize",
                "its content is deleted",
                |n| {
                    if let Some(all) = n.spec.as_mut().and_then(|s| s.finalizers.as_mut()) {
                        all.retain(|f| f != FINALIZER);
                    }
                },
            );
            return ignore_obsolete(finalized.await).map(|()| Next::Done);
        }
        if namespace.status.as_ref() != Some(&status) {
            self.writer
                .update_status(&namespace, |n| n.status = Some(status.clone()))
                .await?;
        }
        Ok(Next::After(RECHECK_INTERVAL))
    }
}

impl NamespaceController {
    /// Returns how much of [`PROPAGATION_TIME`] is left.
    fn propagation_wait(
        &self,
        key: &ObjectKey,
        namespace: &Namespace,
        now: MonotonicTime,
    ) -> Duration {
        let mut all = lock(&self.seen);
        let seen = all.entry(key.clone()).or_insert((namespace.uid(), now));
        if seen.0 != namespace.metadata.uid {
            *seen = (namespace.uid(), now);
        }
        (seen.1 + PROPAGATION_TIME) - now
    }

    /// Deletes all objects of these kinds and records in `found` what remains.
    async fn delete_content(&self, namespace: &str, kinds: &[ServedKind], found: &mut Blockers) {
        let deletions = Vec::from_iter(kinds.iter().map(|k| self.delete_all(namespace, k)));
        let left = concurrently(deletions).await;
        for (kind, left) in kinds.iter().zip(left) {
            match left {
                Ok(left) if left.count > 0 => {
                    for (finalizer, n) in left.finalizers {
                        *found.finalizers.entry(finalizer).or_default() += n;
                    }
                    found.content.insert(kind.name(), left.count);
                }
                Ok(_) => {}
                Err(kube::Error::Api(s)) if matches!(s.code, 404 | 405) => {}
                Err(e) => found.failures.push(format!("{}: {e}", kind.name())),
            }
        }
    }

    async fn delete_all(&self, namespace: &str, kind: &ServedKind) -> kube::Result<Remaining> {
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.writer.client().clone(), namespace, &kind.resource);
        let (all, params) = (ListParams::default(), DeleteParams::background());
        if kind.supports(&["list"])
            && api
                .list_metadata(&all.clone().limit(1))
                .await?
                .items
                .is_empty()
        {
            return Ok(Remaining::default());
        }
        tracing::debug!(
            resource = kind.resource.plural,
            reason = "the namespace is terminating",
            "deleting all"
        );
        if kind.supports(&["deletecollection"]) {
            api.delete_collection(&params, &all).await?;
        } else {
            for object in api.list_metadata(&all).await?.items {
                match api.delete(&object.name_any(), &params).await {
                    Err(e) if !e.is_not_found() => return Err(e),
                    _ => {}
                }
            }
        }
        let mut left = Remaining::default();
        for object in api.list_metadata(&all).await?.items {
            left.count += 1;
            for finalizer in object.finalizers() {
                *left.finalizers.entry(finalizer.clone()).or_default() += 1;
            }
        }
        Ok(left)
    }
}

/// The remaining objects of one kind.
#[derive(Default)]
struct Remaining {
    count: usize,
    finalizers: BTreeMap<String, usize>,
}

/// The reasons why a namespace cannot be finalized yet.
#[derive(Debug, Default)]
struct Blockers {
    /// The number of remaining objects, by resource and group.
    content: BTreeMap<String, usize>,
    /// The number of remaining objects that have each finalizer.
    finalizers: BTreeMap<String, usize>,
    failures: Vec<String>,
    /// Group versions whose kinds are unknown, and which may therefore hold content.
    undiscovered: Vec<String>,
}

impl Blockers {
    fn is_clear(&self) -> bool {
        self.content.is_empty() && self.failures.is_empty() && self.undiscovered.is_empty()
    }

    /// Writes the blockers to the namespace's conditions, which `kubectl describe` shows.
    fn write_conditions(&self, status: &mut NamespaceStatus, at: &Time) {
        status.phase = Some("Terminating".into());
        let list = |of: &BTreeMap<String, usize>, word: &str| {
            let each: Vec<_> = of
                .iter()
                .map(|(k, n)| format!("{k} {word} {n} resource instances"))
                .collect();
            each.join(", ")
        };
        // Each entry has the type, the reason and message if it is true, and those if it is false.
        let entries = [
            (
                "NamespaceDeletionDiscoveryFailure",
                (!self.undiscovered.is_empty()).then(|| {
                    let (n, all) = (self.undiscovered.len(), self.undiscovered.join(", "));
                    let message = format!("Discovery failed for some groups, {n} failing: {all}");
                    ("DiscoveryFailed", message)
                }),
                (
                    "ResourcesDiscovered",
                    "All resources successfully discovered",
                ),
            ),
            (
                "NamespaceDeletionGroupVersionParsingFailure",
                None,
                (
                    "ParsedGroupVersions",
                    "All legacy kube types successfully parsed",
                ),
            ),
            (
                "NamespaceDeletionContentFailure",
                (!self.failures.is_empty()).then(|| {
                    let (n, all) = (self.failures.len(), self.failures.join(", "));
                    let message =
                        format!("Failed to delete all resource types, {n} remaining: {all}");
                    ("ContentDeletionFailed", message)
                }),
                (
                    "ContentDeleted",
                    "All content successfully deleted, may be waiting on finalization",
                ),
            ),
            (
                "NamespaceContentRemaining",
                (!self.content.is_empty()).then(|| {
                    let message = format!(
                        "Some resources are remaining: {}",
                        list(&self.content, "has")
                    );
                    ("SomeResourcesRemain", message)
                }),
                ("ContentRemoved", "All content successfully removed"),
            ),
            (
                "NamespaceFinalizersRemaining",
                (!self.finalizers.is_empty()).then(|| {
                    let all = list(&self.finalizers, "in");
                    let message =
                        format!("Some content in the namespace has finalizers remaining: {all}");
                    ("SomeFinalizersRemain", message)
                }),
                (
                    "ContentHasNoFinalizers",
                    "All content-preserving finalizers finished",
                ),
            ),
        ];
        let existing = status.conditions.get_or_insert_default();
        for (kind, problem, resolved) in entries {
            let condition_status = if problem.is_some() { "True" } else { "False" };
            let (reason, message) = problem.unwrap_or((resolved.0, resolved.1.to_owned()));
            let old = conditions::find(existing, kind);
            let since = old
                .filter(|c| c.status == condition_status)
                .and_then(|c| c.last_transition_time.clone());
            let new = NamespaceCondition {
                type_: kind.into(),
                status: condition_status.into(),
                reason: Some(reason.into()),
                message: Some(message),
                last_transition_time: Some(since.unwrap_or_else(|| at.clone())),
            };
            match existing.iter_mut().find(|c| c.type_ == kind) {
                Some(c) => *c = new,
                None => existing.push(new),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::at;

    #[test]
    fn conditions_report_remaining_content_and_keep_transition_times() {
        let mut found = Blockers::default();
        found.content.insert("pods.".into(), 3);
        found.finalizers.insert("example.com/hold".into(), 1);
        let mut status = NamespaceStatus::default();
        found.write_conditions(&mut status, &Time(at(1)));
        let first = status.clone();
        found.write_conditions(&mut status, &Time(at(9)));
        assert_eq!(first, status);
        let of = |s: &NamespaceStatus, kind| {
            conditions::find(s.conditions.as_ref().unwrap(), kind)
                .unwrap()
                .clone()
        };
        let left = of(&status, "NamespaceContentRemaining");
        assert_eq!(left.status, "True");
        assert_eq!(
            left.message.as_deref(),
            Some("Some resources are remaining: pods. has 3 resource instances")
        );
        Blockers::default().write_conditions(&mut status, &Time(at(10)));
        assert_eq!(
            of(&status, "NamespaceContentRemaining").last_transition_time,
            Some(Time(at(10)))
        );
        assert_eq!(
            of(&status, "NamespaceDeletionDiscoveryFailure").last_transition_time,
            Some(Time(at(1)))
        );
    }
}
