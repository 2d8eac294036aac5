//! The ReplicaSet and ReplicationController controllers: keep a given number of pods running.

mod counts;
pub(crate) mod ranking;

use crate::{
    conditions, controller_ref,
    error::{Error, Result},
    expectations::Expectations,
    pod_control::{BURST_REPLICAS, Parent, PodControl},
    pod_status::{is_active, is_terminating},
    template,
    time::{api_time, debounce, now, until},
    writer::{Kind, Writer},
};
use counts::Counts;
use k8s_openapi::{
    api::{
        apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus},
        core::v1::{
            Pod, PodTemplateSpec, ReplicationController, ReplicationControllerCondition,
            ReplicationControllerStatus,
        },
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::core::Selector;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{
    KubeSources, ObjectKey, Objects, Recorder, VersionedField, controller_of, key_of, owned_by,
    version_of,
};
use luthier_macros::async_impl;
use std::{fmt::Debug, sync::Arc};

/// A kind that maintains a number of identical pods.
pub(crate) trait Replicated: Kind {
    const CONTROLLER_NAME: &'static str;
    fn replicas(&self) -> i32;
    fn min_ready_seconds(&self) -> i32;
    fn selector(&self) -> Option<Selector>;
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// Returns whether the status already reports these values for the current generation.
    fn status_matches(&self, counts: &Counts, failure: Option<&ReplicaFailure>) -> bool;
    fn set_status(
        &mut self,
        counts: &Counts,
        failure: Option<&ReplicaFailure>,
        generation: Option<i64>,
    );
}

/// The cause of a `ReplicaFailure` condition: pods could not be created or deleted.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaFailure {
    reason: &'static str,
    message: String,
    at: Time,
}

/// The controller that creates and deletes pods until each `K` has its desired number.
#[derive(Debug)]
pub(crate) struct ReplicaSetController<K> {
    sets: Objects<K>,
    pods: PodControl,
    writer: Writer,
    expectations: Expectations<ObjectKey>,
}

impl<K: Replicated> ReplicaSetController<K> {
    pub(crate) fn new(
        sets: Objects<K>,
        pods: Objects<Pod>,
        writer: Writer,
        recorder: Recorder,
    ) -> Self {
        Self {
            sets,
            pods: PodControl::new(pods, writer.clone(), recorder),
            writer,
            expectations: Expectations::new(),
        }
    }

    fn count(
        &self,
        set: &K,
        parent: &Parent<'_, K>,
        active: &[Arc<Pod>],
        at: jiff::Timestamp,
    ) -> Counts {
        let all = controller_ref::dependents(self.pods.cache(), set);
        let is_own_terminating =
            |p: &&Arc<Pod>| is_terminating(p) && controller_ref::matches(parent.selector, &***p);
        let labels = set
            .template()
            .and_then(|t| t.metadata.as_ref()?.labels.as_ref());
        let terminating = all.iter().filter(is_own_terminating).count();
        counts::count(active, terminating, labels, set.min_ready_seconds(), at)
    }

    /// Returns the pods of `set` and of all other sets with the same controller.
    fn related(&self, set: &K) -> Vec<Arc<Pod>> {
        let sets = match controller_of(set) {
            Some(c) => self.sets.by_index("owner", &c.uid),
            None => self.sets.get(&key_of(set)).into_iter().collect(),
        };
        let in_namespace = sets
            .iter()
            .filter(|s| s.meta().namespace == set.meta().namespace);
        in_namespace
            .flat_map(|s| controller_ref::dependents(self.pods.cache(), &**s))
            .collect()
    }
}

#[async_impl]
impl<K: Replicated> ControlLoop for ReplicaSetController<K> {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        K::CONTROLLER_NAME
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.sets);
        let sets = self.sets.clone();
        s.watch(&**self.pods.cache(), move |pod: &Pod| {
            controller_ref::parents(pod, &sets, K::selector)
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.sets.observed(self.expectations.last(key).0).await;
        let Some(set) = self.sets.get(key) else {
            self.pods.forget(key);
            self.expectations.forget(key);
            return Ok(Next::Done);
        };
        let Some(selector) = set.selector() else {
            return Ok(Next::Done);
        };
        let parent = Parent {
            key,
            object: &*set,
            owner: owned_by(&*set),
            selector: &selector,
        };
        self.pods.wait_for_own_writes(&parent).await?;
        let mut active = self.pods.claim(&parent, is_active).await?;
        let want = usize::try_from(set.replicas()).unwrap_or(0);
        let mut result = Ok(());
        if set.meta().deletion_timestamp.is_none() && active.len() != want {
            self.pods.catch_up(&parent).await?;
            self.writer.confirm(&*set).await?;
            active = self.pods.claim(&parent, is_active).await?;
            result = if active.len() < want {
                let missing = (want - active.len()).min(BURST_REPLICAS);
                let Some(template) = set.template() else {
                    return Ok(Next::Done);
                };
                let pod = template::pod(template, &key.namespace, &key.name, parent.owner.clone());
                self.pods
                    .create(&cx.env, &parent, vec![pod; missing])
                    .await
                    .1
            } else if active.len() > want {
                let surplus = (active.len() - want).min(BURST_REPLICAS);
                let out =
                    ranking::pods_to_delete(&active, &self.related(&set), surplus, now(&cx.env));
                self.pods
                    .delete(&parent, &out, "more pods are active than replicas")
                    .await
            } else {
                Ok(())
            };
        }
        let mut waited = false;
        let (counts, at) = loop {
            let at = now(&cx.env);
            self.pods.wait_for_own_writes(&parent).await?;
            let active = self.pods.claim(&parent, is_active).await?;
            let counts = self.count(&set, &parent, &active, at);
            let failure = result.as_ref().err().map(|e| ReplicaFailure {
                reason: if counts.replicas < set.replicas() {
                    "FailedCreate"
                } else {
                    "FailedDelete"
                },
                message: e.message().to_owned(),
                at: api_time(at),
            });
            if set.status_matches(&counts, failure.as_ref()) {
                break (counts, at);
            }
            if !waited {
                waited = true;
                debounce(cx).await;
                continue;
            }
            let generation = set.meta().generation;
            let written = self
                .writer
                .update_status(&*set, |s| {
                    s.set_status(&counts, failure.as_ref(), generation);
                })
                .await?;
            self.expectations.record_write(key, version_of(&written));
            break (counts, at);
        };
        result?;
        Ok(match counts.next.and_then(|t| until(t, at)) {
            Some(wait) => Next::After(wait),
            None => Next::Done,
        })
    }
}

/// Implements the status methods of [`Replicated`]. The status types of the two kinds share no
/// trait, and differ only in the field that counts terminating pods.
macro_rules! status_methods {
    ($status:ident, $condition:ident $(, $terminating:ident)?) => {
        fn status_matches(&self, c: &Counts, failure: Option<&ReplicaFailure>) -> bool {
            self.status.as_ref().is_some_and(|s| {
                s.replicas == c.replicas
                    && s.fully_labeled_replicas.unwrap_or(0) == c.fully_labeled
                    && s.ready_replicas.unwrap_or(0) == c.ready
                    && s.available_replicas.unwrap_or(0) == c.available
                    $(&& s.$terminating == Some(c.terminating))?
                    && s.observed_generation == self.metadata.generation
                    && conditions::is_true(s.conditions.as_deref().unwrap_or(&[]), "ReplicaFailure")
                        == failure.is_some()
            })
        }

        fn set_status(
            &mut self,
            c: &Counts,
            failure: Option<&ReplicaFailure>,
            generation: Option<i64>,
        ) {
            let mut existing = self
                .status
                .take()
                .and_then(|s| s.conditions)
                .unwrap_or_default();
            match failure {
                Some(f) => conditions::set(
                    &mut existing,
                    $condition {
                        type_: VersionedField::present("ReplicaFailure".into()),
                        status: VersionedField::present("True".into()),
                        reason: Some(f.reason.into()),
                        message: Some(f.message.clone()),
                        last_transition_time: Some(f.at.clone()),
                    },
                ),
                None => conditions::remove(&mut existing, "ReplicaFailure"),
            }
            self.status = Some($status {
                replicas: c.replicas,
                fully_labeled_replicas: Some(c.fully_labeled),
                ready_replicas: Some(c.ready),
                available_replicas: Some(c.available),
                $($terminating: Some(c.terminating),)?
                observed_generation: generation,
                conditions: (!existing.is_empty()).then_some(existing),
            });
        }
    };
}

impl Replicated for ReplicaSet {
    const CONTROLLER_NAME: &'static str = "replicaset-controller";

    fn replicas(&self) -> i32 {
        self.spec.optional().and_then(|s| s.replicas).unwrap_or(1)
    }
    fn min_ready_seconds(&self) -> i32 {
        self.spec
            .optional()
            .and_then(|s| s.min_ready_seconds)
            .unwrap_or(0)
    }
    fn selector(&self) -> Option<Selector> {
        controller_ref::selector(&self.spec.optional()?.selector)
    }
    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.optional()?.template.as_ref()
    }

    status_methods!(ReplicaSetStatus, ReplicaSetCondition, terminating_replicas);
}

impl Replicated for ReplicationController {
    const CONTROLLER_NAME: &'static str = "replicationcontroller-controller";

    fn replicas(&self) -> i32 {
        self.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1)
    }
    fn min_ready_seconds(&self) -> i32 {
        self.spec
            .as_ref()
            .and_then(|s| s.min_ready_seconds)
            .unwrap_or(0)
    }
    fn selector(&self) -> Option<Selector> {
        let labels = self.spec.as_ref()?.selector.clone()?;
        Some(Selector::from_iter(labels)).filter(|s| !s.selects_all())
    }
    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref()?.template.as_ref()
    }

    status_methods!(ReplicationControllerStatus, ReplicationControllerCondition);
}
