//! The namespace controller: deletes the content of terminating namespaces, pods first
//! (`pkg/controller/namespace/deletion` of Kubernetes).
//!
//! A *pass* deletes the objects of every kind and finds out what remains. A large namespace takes
//! several reconciles for one pass. While pods terminate, a pass reads only their cache.

mod content;
mod throttle;

use crate::{
    conditions,
    discovery::{self, ServedKind},
    error::{Error, Result},
    finalizers::ignore_obsolete,
    job::TRACKING_FINALIZER,
    time::{api_time, now},
    writer::Writer,
};
use content::{Content, Progress, Remaining, Unfinished};
use k8s_openapi::{
    api::core::v1::{Namespace, NamespaceCondition, NamespaceStatus},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::{MonotonicTime, lock};
use luthier_kube::{KubeSources, ObjectKey, Objects, TrimmedPod};
use luthier_macros::async_impl;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use throttle::Throttle;

/// The finalizer of `spec.finalizers` that stands for a namespace's content.
const FINALIZER: &str = "kubernetes";

/// The interval between checks of content that is still being deleted.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The time that all API servers get to observe a deletion and reject new content. Only a pass that
/// begins after it may finalize the namespace.
const PROPAGATION_TIME: Duration = Duration::from_secs(5);

/// A reconcile asks for no further page after this time, and leaves the rest to the next one.
const STEP_TIME: Duration = Duration::from_secs(5);

/// A namespace with at most this many pods does not wait for the [`Throttle`].
const MAX_UNTHROTTLED_PODS: usize = 100;
/// The interval at which a namespace that waits asks the [`Throttle`] again.
const THROTTLE_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which a namespace ignores the [`Throttle`], which others can keep closed.
const MAX_THROTTLE_TIME: Duration = Duration::from_secs(300);

const PODS: &str = "pods.";

/// The controller that empties and finalizes terminating namespaces.
#[derive(Debug)]
pub(crate) struct NamespaceController {
    namespaces: Objects<Namespace>,
    pods: Objects<TrimmedPod>,
    throttle: Throttle,
    writer: Writer,
    /// The terminating namespaces.
    seen: Mutex<BTreeMap<ObjectKey, Arc<Deletion>>>,
}

/// The state of one namespace's deletion. Losing it only repeats work.
#[derive(Debug)]
struct Deletion {
    uid: Option<String>,
    /// A pass that begins at this time or later may finalize the namespace.
    propagated_at: MonotonicTime,
    pass: Mutex<Pass>,
    progress: Progress,
}

#[derive(Clone, Copy, Debug)]
enum Pass {
    /// The next pass is due at this time, or when no pod is left.
    Due(MonotonicTime),
    /// A pass began at this time.
    Running(MonotonicTime),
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
        // A pass waits for pods to be gone, whatever their status.
        s.deltas(self.throttle.subscribe(), move |pod: &TrimmedPod| {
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
        let start = cx.env.now();
        let deletion = self.deletion(key, &namespace, start);
        let pass = *lock(&deletion.pass);
        let began_at = match pass {
            Pass::Due(at) if start < at && self.has_pods(key) => {
                return Ok(Next::After(at - start));
            }
            Pass::Due(_) => start,
            Pass::Running(since) => since,
        };
        let is_large = self.pods.count("namespace", &key.name) > MAX_UNTHROTTLED_PODS;
        let is_overdue = start - deletion.propagated_at >= MAX_THROTTLE_TIME;
        let throttle = (is_large && !is_overdue).then_some(&self.throttle);
        if throttle.is_some_and(|throttle| deletion.progress.waits_for(throttle, start)) {
            return Ok(Next::After(THROTTLE_INTERVAL));
        }
        *lock(&deletion.pass) = Pass::Running(began_at);

        let discovery = discovery::discover(self.writer.client()).await?;
        // The name may belong to a new namespace by now, whose content must not be touched.
        let Some(namespace) = self.writer.get_live(&*namespace).await?.filter(held) else {
            return Ok(Next::Done);
        };
        let content = Content {
            env: &cx.env,
            client: self.writer.client(),
            namespace: &key.name,
            progress: &deletion.progress,
            throttle,
            until: start + STEP_TIME,
        };
        let Ok(mut found) = self.delete_content(&content, discovery.kinds).await else {
            return Ok(Next::After(Duration::ZERO));
        };
        found.undiscovered = Vec::from_iter(discovery.failed);

        // Pods that are terminating need not be deleted again.
        let terminating = self.has_pods(key).then_some(PODS);
        deletion.progress.restart(terminating);
        *lock(&deletion.pass) = Pass::Due(cx.env.now() + RECHECK_INTERVAL);
        if found.is_clear() && began_at < deletion.propagated_at {
            return Ok(Next::After(deletion.propagated_at - cx.env.now()));
        }

        let at = api_time(now(&cx.env));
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
    pub(crate) fn new(
        namespaces: Objects<Namespace>,
        pods: Objects<TrimmedPod>,
        writer: Writer,
    ) -> Self {
        Self {
            namespaces,
            throttle: Throttle::new(&pods),
            pods,
            writer,
            seen: Mutex::default(),
        }
    }

    fn deletion(
        &self,
        key: &ObjectKey,
        namespace: &Namespace,
        now: MonotonicTime,
    ) -> Arc<Deletion> {
        let mut all = lock(&self.seen);
        if let Some(known) = all.get(key).filter(|d| d.uid == namespace.metadata.uid) {
            return known.clone();
        }
        let new = Arc::new(Deletion {
            uid: namespace.uid(),
            propagated_at: now + PROPAGATION_TIME,
            pass: Mutex::new(Pass::Due(now)),
            progress: Progress::default(),
        });
        all.insert(key.clone(), new.clone());
        new
    }

    fn has_pods(&self, namespace: &ObjectKey) -> bool {
        self.pods.count("namespace", &namespace.name) > 0
    }

    /// Continues a pass, and returns what remains at its end.
    async fn delete_content(
        &self,
        content: &Content<'_>,
        mut kinds: Vec<ServedKind>,
    ) -> std::result::Result<Blockers, Unfinished> {
        kinds.retain(|k| k.namespaced && k.supports(&["delete"]));
        // Both groups serve the same objects.
        if kinds.iter().any(|k| k.name() == "events.") {
            kinds.retain(|k| k.name() != "events.events.k8s.io");
        }

        let mut found = Blockers::default();
        if let Some(index) = kinds.iter().position(|k| k.name() == PODS) {
            let pods = kinds.remove(index);
            found.add(&pods, content.delete_pods(&pods, &self.pods).await?);
        }
        if !found.is_clear() {
            // A Job with `backoffLimitPerIndex` keeps a failed pod until it has replaced it, which
            // a terminating namespace does not allow.
            let has_jobs = found.finalizers.contains_key(TRACKING_FINALIZER);
            kinds.retain(|k| has_jobs && k.name() == "jobs.batch");
        }
        for (kind, left) in kinds.iter().zip(content.delete(&kinds).await?) {
            found.add(kind, left);
        }
        Ok(found)
    }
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
    fn add(&mut self, kind: &ServedKind, left: Remaining) {
        if left.count > 0 {
            self.content.insert(kind.name(), left.count);
        }
        for (finalizer, n) in left.finalizers {
            *self.finalizers.entry(finalizer).or_default() += n;
        }
        if let Some(cause) = left.failure {
            self.failures.push(format!("{}: {cause}", kind.name()));
        }
    }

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
                    let n = self.undiscovered.len();
                    let all = self.undiscovered.join(", ");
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
                    let n = self.failures.len();
                    let all = self.failures.join(", ");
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
