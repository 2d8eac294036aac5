//! The ReplicaSet and ReplicationController controllers: keep a given number of pods running.
//!
//! Source: `pkg/controller/replicaset/replica_set.go`.

mod counts;
pub(crate) mod ranking;

use crate::{
    changes, conditions, controller_ref,
    error::{Error, Result},
    expectations::Expectations,
    pacing::{MAX_HOLD, Pacing, is_deadline_near},
    pod_control::{BURST_REPLICAS, Parent, PodControl},
    pod_status::{is_active, is_terminating, replica_changed},
    progress::Progress,
    template,
    time::{api_time, debounce, now, requeue, until},
    writer::{Kind, Writer},
};
use counts::Counts;
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet, ReplicaSetCondition, ReplicaSetStatus},
        core::v1::{
            PodTemplateSpec, ReplicationController, ReplicationControllerCondition,
            ReplicationControllerStatus,
        },
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{
    KubeSources, ObjectKey, Objects, ObjectsExt, Recorder, Selects, TrimmedPod, VersionedField,
    controller_of, key_of, owned_by,
};
use luthier_macros::async_impl;
use std::{fmt::Debug, sync::Arc, time::Duration};

/// The longest hold of newly available pods during a rollout. Each lets the Deployment take a step.
const MAX_ROLLOUT_HOLD: Duration = Duration::from_millis(100);

/// A kind that maintains a number of identical pods.
pub(crate) trait Replicated: Kind + Selects {
    const CONTROLLER_NAME: &'static str;
    fn replicas(&self) -> i32;
    fn min_ready_seconds(&self) -> i32;
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// Returns the counts in the status.
    fn progress(&self) -> Progress;
    /// Returns whether the status reports exactly the desired pods, all of them available.
    fn is_at_rest(&self) -> bool {
        self.progress().is_final(self.meta().generation)
    }
    /// Returns whether the status has the condition `ReplicaFailure`.
    fn has_failure(&self) -> bool;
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
    deployments: Objects<Deployment>,
    pods: PodControl,
    writer: Writer,
    expectations: Arc<Expectations<ObjectKey>>,
    pacing: Pacing,
}

impl<K: Replicated> ReplicaSetController<K> {
    pub(crate) fn new(
        sets: Objects<K>,
        deployments: Objects<Deployment>,
        pods: Objects<TrimmedPod>,
        writer: Writer,
        recorder: Recorder,
        pacing: Pacing,
    ) -> Self {
        Self {
            sets,
            deployments,
            pods: PodControl::new(pods, writer.clone(), recorder),
            writer,
            expectations: Arc::new(Expectations::new()),
            pacing,
        }
    }

    fn count(
        &self,
        set: &K,
        parent: &Parent<'_, K>,
        active: &[Arc<TrimmedPod>],
        at: jiff::Timestamp,
    ) -> Counts {
        let all = controller_ref::dependents(self.pods.cache(), set);
        let is_own_terminating = |p: &&Arc<TrimmedPod>| {
            is_terminating(p) && controller_ref::matches(parent.selector, &***p)
        };
        let labels = set
            .template()
            .and_then(|t| t.metadata.as_ref()?.labels.as_ref());
        let terminating = all.iter().filter(is_own_terminating).count();
        counts::count(active, terminating, labels, set.min_ready_seconds(), at)
    }

    /// Returns `set` and all other sets with the same controller.
    fn siblings(&self, set: &K) -> Vec<Arc<K>> {
        let mut sets = match controller_of(set) {
            Some(c) => self.sets.by_index("owner", &c.uid),
            None => self.sets.get(&key_of(set)).into_iter().collect(),
        };
        sets.retain(|s| s.meta().namespace == set.meta().namespace);
        sets
    }

    /// Returns whether another set of the same controller wants pods.
    fn is_in_rollout(&self, set: &K) -> bool {
        let is_other = |other: &Arc<K>| other.meta().uid != set.meta().uid && other.replicas() > 0;
        self.siblings(set).iter().any(is_other)
    }

    /// Returns whether `set` is unchanged since its creation, and has never had a pod.
    fn is_new(&self, key: &ObjectKey, set: &K) -> bool {
        set.meta().generation == Some(1)
            && set.progress().observed_generation.unwrap_or(0) == 0
            && !self.pods.has_written(key)
            && controller_ref::dependents(self.pods.cache(), set).is_empty()
    }

    /// Creates or deletes pods until `active` are as many as the set wants, up to a limit.
    async fn scale(
        &self,
        cx: &Ctx,
        parent: &Parent<'_, K>,
        active: &[Arc<TrimmedPod>],
    ) -> Result<()> {
        let Parent { key, object, .. } = parent;
        let want = usize::try_from(object.replicas()).unwrap_or(0);
        let difference = want.abs_diff(active.len()).min(BURST_REPLICAS);

        if active.len() > want {
            let siblings = self.siblings(object);
            let pods = |set: &Arc<K>| controller_ref::dependents(self.pods.cache(), &**set);
            let related = Vec::from_iter(siblings.iter().flat_map(pods));
            let surplus = ranking::pods_to_delete(active, &related, difference, now(&cx.env));
            let reason = "more pods are active than replicas";
            return self.pods.delete(parent, &surplus, reason).await;
        }

        let Some(template) = object.template() else {
            return Ok(());
        };
        let pod = template::pod(template, &key.namespace, &key.name, parent.owner.clone());
        self.pods
            .create_replicas(&cx.env, parent, pod, difference)
            .await
    }

    /// Writes the status, unless it is up to date or can wait. Returns the time for which it waits.
    async fn report(
        &self,
        cx: &Ctx,
        parent: &Parent<'_, K>,
        active: &[Arc<TrimmedPod>],
        counts: &Counts,
        failure: Option<&ReplicaFailure>,
    ) -> Result<Option<Duration>> {
        let Parent { key, object, .. } = *parent;
        let old = object.progress();
        let new = Progress {
            observed_generation: object.meta().generation,
            desired: object.replicas(),
            replicas: counts.replicas,
            updated: counts.replicas,
            ready: counts.ready,
            available: counts.available,
            leaving: counts.terminating,
        };
        let deployment = controller_of(object).filter(|owner| owner.kind == "Deployment");
        if deployment.is_some() {
            self.pacing.dates().record(key, &old, new, now(&cx.env));
        }
        if object.status_matches(counts, failure) {
            return Ok(None);
        }

        let is_step = new.available != old.available && self.is_in_rollout(object);
        let limit = if is_step { MAX_ROLLOUT_HOLD } else { MAX_HOLD };
        if object.has_failure() == failure.is_some()
            && new.is_interim_after(&old)
            && let Some(wait) = self.pacing.hold(cx, key, limit)
            && deployment.is_none_or(|owner| self.can_wait(cx, &key.namespace, &owner.name))
        {
            debounce(cx).await;
            return Ok(Some(wait));
        }

        if new.ready > old.ready {
            self.pacing.publish_endpoints(cx, active).await;
        }
        let generation = object.meta().generation;
        let written = self.writer.update_status_returning_version(object, |s| {
            s.set_status(counts, failure, generation);
            true
        });
        self.expectations.record_write(key, written.await?);
        self.pacing.end_hold(key);
        Ok(None)
    }

    /// Returns whether the progress deadline of a Deployment leaves time for a hold.
    fn can_wait(&self, cx: &Ctx, namespace: &str, name: &str) -> bool {
        let deployment = self.deployments.get(&ObjectKey::new(namespace, name));
        deployment.is_some_and(|d| !is_deadline_near(&d, now(&cx.env)))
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
        let writes = self.expectations.clone();
        let changed = changes::without_final_writes(&self.sets, writes, K::is_at_rest);
        s.objects(&changed);

        let sets = self.sets.clone();
        let pods = self.pods.cache().when(replica_changed);
        s.deltas(changes::after_sync(&pods), move |pod: &TrimmedPod| {
            controller_ref::parents(pod, &sets, |_| true)
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.sets.observed(self.expectations.last(key).0).await;
        let Some(set) = self.sets.get(key) else {
            self.pods.forget(key);
            self.expectations.forget(key);
            self.pacing.forget(key);
            self.pacing.dates().forget(key);
            return Ok(Next::Done);
        };
        self.pacing.record_seen(key);
        let Some(selector) = set.selector().and_then(|s| controller_ref::selector(&s)) else {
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
        let found = active.len();
        let postponed = self.pods.creation_delay(&cx.env, &parent);
        let postponed = postponed.filter(|_| found < want);

        let mut result = Ok(());
        if set.meta().deletion_timestamp.is_none() && found != want && postponed.is_none() {
            self.pods.catch_up(&parent).await?;
            active = self.pods.claim(&parent, is_active).await?;
            // A stale set must not delete pods, or replace those that were deleted on purpose.
            if !active.is_empty() || !self.is_new(key, &set) {
                self.writer.confirm(&*set).await?;
                active = self.pods.claim(&parent, is_active).await?;
            }

            // The steps of a rollout wait their turn, which makes them larger and fewer.
            self.pacing.set_settling(key, !self.is_in_rollout(&set));
            result = self.scale(cx, &parent, &active).await;

            self.pods.wait_for_own_writes(&parent).await?;
            active = self.pods.claim(&parent, is_active).await?;
        }

        let at = now(&cx.env);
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
        let deferred = self
            .report(cx, &parent, &active, &counts, failure.as_ref())
            .await?;
        if result.is_err() || (deferred.is_none() && counts.available == set.replicas()) {
            self.pacing.set_settling(key, false);
        }
        result?;

        let next_available = counts.next.and_then(|t| until(t, at));
        Ok(requeue([next_available, deferred, postponed]))
    }

    fn priority(&self, key: &ObjectKey) -> i32 {
        let is_at_rest = || self.sets.get(key).is_some_and(|set| set.is_at_rest());
        self.pacing.priority(key, is_at_rest)
    }
}

/// Implements the status methods of [`Replicated`]. The status types of the two kinds share no
/// trait, and differ only in the field that counts terminating pods.
macro_rules! status_methods {
    ($status:ident, $condition:ident $(, $terminating:ident)?) => {
        fn progress(&self) -> Progress {
            let Some(status) = &self.status else {
                return Progress::default();
            };
            Progress {
                observed_generation: status.observed_generation,
                desired: self.replicas(),
                replicas: status.replicas,
                updated: status.replicas,
                ready: status.ready_replicas.unwrap_or(0),
                available: status.available_replicas.unwrap_or(0),
                leaving: 0 $(+ status.$terminating.unwrap_or(0))?,
            }
        }

        fn has_failure(&self) -> bool {
            let all = self.status.as_ref().and_then(|s| s.conditions.as_deref());
            conditions::is_true(all.unwrap_or(&[]), "ReplicaFailure")
        }

        fn status_matches(&self, c: &Counts, failure: Option<&ReplicaFailure>) -> bool {
            self.status.as_ref().is_some_and(|s| {
                s.replicas == c.replicas
                    && s.fully_labeled_replicas.unwrap_or(0) == c.fully_labeled
                    && s.ready_replicas.unwrap_or(0) == c.ready
                    && s.available_replicas.unwrap_or(0) == c.available
                    $(&& s.$terminating == Some(c.terminating))?
                    && s.observed_generation == self.metadata.generation
                    && self.has_failure() == failure.is_some()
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
    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref()?.template.as_ref()
    }

    status_methods!(ReplicationControllerStatus, ReplicationControllerCondition);
}
