//! Namespaces that are being deleted: everything in them goes first, pods before the rest.

use crate::{
    catalog::{self, Served},
    conditions,
    error::{Error, Result},
    finalizers::unless_obsolete,
    live::concurrently,
    sync::lock,
    time::{now, stamp},
    writer::Writer,
};
use async_trait::async_trait;
use k8s_openapi::{
    api::core::v1::{Namespace, NamespaceCondition, NamespaceStatus, Pod},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, DynamicObject, ListParams},
};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::Mono;
use luthier_kube::{ApiError, KubeSources, ObjectKey, Objects};
use std::{collections::BTreeMap, sync::Mutex, time::Duration};

/// The finalizer of `spec.finalizers` that stands for a namespace's content.
const FINALIZER: &str = "kubernetes";

/// How soon to look again at content that someone else must let go.
const AGAIN: Duration = Duration::from_secs(5);

/// The time that all API servers get to learn of a deletion and refuse new content. Only a pass
/// that begins after it may let the namespace go.
const PROPAGATION_TIME: Duration = Duration::from_secs(5);

/// Empties namespaces and lets them go.
#[derive(Debug)]
pub(crate) struct Namespaces {
    pub(crate) namespaces: Objects<Namespace>,
    pub(crate) pods: Objects<Pod>,
    pub(crate) writer: Writer,
    /// The uid of each terminating namespace, and the time at which it was first seen so.
    pub(crate) seen: Mutex<BTreeMap<ObjectKey, (Option<String>, Mono)>>,
}

#[async_trait]
impl ControlLoop for Namespaces {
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
            let ending = namespaces
                .get(&key)
                .is_some_and(|n| n.metadata.deletion_timestamp.is_some());
            ending.then_some(key).into_iter().collect()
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
        let catalog = catalog::discover(self.writer.client()).await?;
        // The name may belong to a new namespace by now, whose content must not be touched.
        let Some(namespace) = self.writer.fresh(&*namespace).await?.filter(held) else {
            return Ok(Next::Done);
        };
        let at = stamp(now(&cx.env));
        let mut found = Findings::default();
        let (pods, rest): (Vec<_>, Vec<_>) = catalog
            .kinds
            .into_iter()
            .filter(|k| k.namespaced && k.can(&["delete"]))
            .partition(|k| k.resource.group.is_empty() && k.resource.plural == "pods");
        self.empty(&key.name, &pods, &mut found).await;
        if found.is_clear() {
            self.empty(&key.name, &rest, &mut found).await;
        }
        found.undiscovered = Vec::from_iter(catalog.failed);
        if found.is_clear() && !wait.is_zero() {
            return Ok(Next::After(wait));
        }
        let mut status = namespace.status.clone().unwrap_or_default();
        found.tell(&mut status, &at);
        if found.is_clear() {
            let let_go = self.writer.amend_part(&namespace, "finalize", |n| {
                if let Some(all) = n.spec.as_mut().and_then(|s| s.finalizers.as_mut()) {
                    all.retain(|f| f != FINALIZER);
                }
            });
            return unless_obsolete(let_go.await).map(|()| Next::Done);
        }
        if namespace.status.as_ref() != Some(&status) {
            self.writer
                .amend_status(&namespace, |n| n.status = Some(status.clone()))
                .await?;
        }
        Ok(Next::After(AGAIN))
    }
}

impl Namespaces {
    /// Returns how much of [`PROPAGATION_TIME`] is left.
    fn propagation_wait(&self, key: &ObjectKey, namespace: &Namespace, now: Mono) -> Duration {
        let mut all = lock(&self.seen);
        let seen = all.entry(key.clone()).or_insert((namespace.uid(), now));
        if seen.0 != namespace.metadata.uid {
            *seen = (namespace.uid(), now);
        }
        (seen.1 + PROPAGATION_TIME) - now
    }

    /// Deletes everything of these kinds and notes what is still there.
    async fn empty(&self, namespace: &str, kinds: &[Served], found: &mut Findings) {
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

    async fn delete_all(&self, namespace: &str, kind: &Served) -> kube::Result<Left> {
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.writer.client().clone(), namespace, &kind.resource);
        let (all, how) = (ListParams::default(), DeleteParams::background());
        if kind.can(&["list"])
            && api
                .list_metadata(&all.clone().limit(1))
                .await?
                .items
                .is_empty()
        {
            return Ok(Left::default());
        }
        if kind.can(&["deletecollection"]) {
            api.delete_collection(&how, &all).await?;
        } else {
            for object in api.list_metadata(&all).await?.items {
                match api.delete(&object.name_any(), &how).await {
                    Err(e) if !e.is_not_found() => return Err(e),
                    _ => {}
                }
            }
        }
        let mut left = Left::default();
        for object in api.list_metadata(&all).await?.items {
            left.count += 1;
            for finalizer in object.finalizers() {
                *left.finalizers.entry(finalizer.clone()).or_default() += 1;
            }
        }
        Ok(left)
    }
}

/// What is left of one kind.
#[derive(Default)]
struct Left {
    count: usize,
    finalizers: BTreeMap<String, usize>,
}

/// What keeps a namespace from going.
#[derive(Debug, Default)]
struct Findings {
    /// Objects left, by resource and group.
    content: BTreeMap<String, usize>,
    /// Objects that each finalizer holds.
    finalizers: BTreeMap<String, usize>,
    failures: Vec<String>,
    /// Group versions whose kinds are unknown, and which may therefore hold content.
    undiscovered: Vec<String>,
}

impl Findings {
    fn is_clear(&self) -> bool {
        self.content.is_empty() && self.failures.is_empty() && self.undiscovered.is_empty()
    }

    /// Says it in the conditions that `kubectl describe` shows.
    fn tell(&self, status: &mut NamespaceStatus, at: &Time) {
        status.phase = Some("Terminating".into());
        let list = |of: &BTreeMap<String, usize>, word: &str| {
            let each: Vec<_> = of
                .iter()
                .map(|(k, n)| format!("{k} {word} {n} resource instances"))
                .collect();
            each.join(", ")
        };
        // type; reason and message while it holds; reason and message once it does not
        let facts = [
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
        let known = status.conditions.get_or_insert_default();
        for (kind, trouble, fine) in facts {
            let holds = if trouble.is_some() { "True" } else { "False" };
            let (reason, message) = trouble.unwrap_or((fine.0, fine.1.to_owned()));
            let old = conditions::find(known, kind);
            let since = old
                .filter(|c| c.status == holds)
                .and_then(|c| c.last_transition_time.clone());
            let new = NamespaceCondition {
                type_: kind.into(),
                status: holds.into(),
                reason: Some(reason.into()),
                message: Some(message),
                last_transition_time: Some(since.unwrap_or_else(|| at.clone())),
            };
            match known.iter_mut().find(|c| c.type_ == kind) {
                Some(c) => *c = new,
                None => known.push(new),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::at;

    #[test]
    fn conditions_say_what_is_left_and_keep_their_times() {
        let mut found = Findings::default();
        found.content.insert("pods.".into(), 3);
        found.finalizers.insert("example.com/hold".into(), 1);
        let mut status = NamespaceStatus::default();
        found.tell(&mut status, &Time(at(1)));
        let first = status.clone();
        found.tell(&mut status, &Time(at(9)));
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
        Findings::default().tell(&mut status, &Time(at(10)));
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
