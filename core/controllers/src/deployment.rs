//! The Deployment controller: keeps a ReplicaSet for each revision of the pod template and rolls
//! out from one to the next.
//!
//! Source: `pkg/controller/deployment/deployment_controller.go`.

mod plan;
mod revision;
mod rollout;
mod status;

use crate::{
    changes, conditions, controller_ref,
    error::{Error, ErrorKind, Result},
    expectations::Expectations,
    pacing::{MAX_HOLD, Pacing, backdate, is_deadline_near},
    pod_status::is_terminal,
    time::{now, requeue, until},
    writer::{DeleteOptions, Kind, Writer},
};
use futures::{StreamExt, future::ready};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_kube::{
    KubeSources, ObjectKey, Objects, ObjectsExt, Recorder, TrimmedPod, VersionedField,
    controller_of, key_of, owned_by, version_of,
};
use luthier_macros::async_impl;
use plan::{Change, Plan, size};
use status::{PROGRESSING, condition};
use std::{sync::Arc, time::Duration};

/// The controller that creates and scales the ReplicaSets of Deployments.
#[derive(Debug)]
pub(crate) struct DeploymentController {
    pub(crate) deployments: Objects<Deployment>,
    pub(crate) sets: Objects<ReplicaSet>,
    pub(crate) pods: Objects<TrimmedPod>,
    pub(crate) writer: Writer,
    pub(crate) recorder: Recorder,
    /// This controller's writes to ReplicaSets, and to Deployments.
    pub(crate) expectations: (Expectations<ObjectKey>, Arc<Expectations<ObjectKey>>),
    pub(crate) pacing: Pacing,
}

#[async_impl]
impl ControlLoop for DeploymentController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "deployment-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        let writes = self.expectations.1.clone();
        let changed = changes::without_final_writes(&self.deployments, writes, status::is_at_rest);
        s.objects(&changed);

        let deployments = self.deployments.clone();
        s.deltas(changes::after_sync(&self.sets), move |set: &ReplicaSet| {
            controller_ref::parents(set, &deployments, |_| true)
        });
        // Recreate waits for old pods to end. The status of their ReplicaSet need not report that,
        // or may do so before the pod cache does.
        let (deployments, sets) = (self.deployments.clone(), self.sets.clone());
        let pods = self
            .pods
            .when(|old, new| is_terminal(new) || controller_of(old) != controller_of(new));
        let keys = pods.subscribe().map(move |change| {
            let ended = match change {
                Delta::Delete(pod) => pod,
                Delta::Upsert {
                    old: Some(old),
                    new,
                } if is_terminal(&new)
                    || controller_of(&*old) != controller_of(&*new)
                    || old.metadata.uid != new.metadata.uid =>
                {
                    old
                }
                _ => return vec![],
            };
            let deployment = controller(&*ended, &sets).and_then(|s| controller(&*s, &deployments));
            let recreating = deployment.filter(|d| rollout::Limits::of(d).recreate);
            recreating.iter().map(|d| key_of(&**d)).collect()
        });
        s.stream(keys.filter(|keys: &Vec<ObjectKey>| ready(!keys.is_empty())));
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.sets.observed(self.expectations.0.last(key).0).await;
        self.deployments
            .observed(self.expectations.1.last(key).0)
            .await;
        let Some(d) = self.deployments.get(key) else {
            self.expectations.0.forget(key);
            self.expectations.1.forget(key);
            self.pacing.forget(key);
            return Ok(Next::Done);
        };
        self.pacing.record_seen(key);
        let spec = d.spec.optional();
        let Some(selector) = spec.and_then(|s| controller_ref::selector(&s.selector)) else {
            self.recorder.warning(
                &*d,
                "SelectingAll",
                "This deployment is selecting all pods. A non-empty selector is required.",
            );
            return Ok(Next::Done);
        };
        let owner = owned_by(&*d);
        let claims = controller_ref::find(&self.sets, &*d, &selector, |_| true);
        let sets =
            controller_ref::adopt_and_release(&self.writer, &*d, &selector, None, claims).await?;
        let template = spec.map(|s| &s.template);
        let is_old = |s: &&Arc<ReplicaSet>| {
            let set_template = s.spec.optional().and_then(|s| s.template.as_ref());
            set_template
                .zip(template)
                .is_none_or(|(a, b)| !revision::equal_ignoring_hash(a, b))
        };
        self.pods.ready().await;
        let has_pods = |s: &Arc<ReplicaSet>| {
            // A ReplicaSet that has not observed its scale-down may still be creating pods.
            let status = s.status.as_ref();
            status.and_then(|s| s.observed_generation) < s.metadata.generation
                || status.is_some_and(|s| s.replicas > 0)
                || controller_ref::dependents(&self.pods, &**s)
                    .iter()
                    .any(|p| !is_terminal(p))
        };
        let old_pods = rollout::Limits::of(&d).recreate && sets.iter().filter(is_old).any(has_pods);
        let at = now(&cx.env);
        let is_new = sets.is_empty() && self.is_new(key, &d);
        let is_rollout = sets.iter().filter(is_old).any(|set| size(set) > 0);
        let progressed_at = self
            .pacing
            .dates()
            .latest(sets.iter().map(|s| key_of(&**s)));
        let mut plan = plan::plan(&d, sets, old_pods, owner, at);
        if let Some(date) = progressed_at.filter(|_| plan.create.is_none()) {
            backdate(&d, &mut plan.status, date, at);
        }

        let scales = plan.create.is_some() || !plan.change.is_empty();
        // A stale Deployment must not change its sets, or replace one that was deleted with it.
        if !is_new && (scales || !plan.remove.is_empty()) {
            self.writer.confirm(&*d).await?;
        }
        if scales {
            // The steps of a rollout wait their turn, which makes them larger and fewer.
            self.pacing.set_settling(key, !is_rollout);
        }

        let deferred = self.apply(cx, key, &d, &plan, at).await?;
        let available = plan.status.available_replicas.unwrap_or(0);
        let desired = spec.and_then(|s| s.replicas).unwrap_or(1);
        if !scales && deferred.is_none() && available == desired {
            self.pacing.set_settling(key, false);
        }

        let deadline = plan.requeue_at.and_then(|t| until(t, at));
        Ok(requeue([deadline, deferred]))
    }

    fn priority(&self, key: &ObjectKey) -> i32 {
        self.pacing.priority(key, || {
            let deployment = self.deployments.get(key);
            deployment.is_some_and(|d| status::is_at_rest(&d))
        })
    }
}

/// Returns the controller of `child` if it is among `parents`.
fn controller<P: Kind>(child: &impl Kind, parents: &Objects<P>) -> Option<Arc<P>> {
    let owner = controller_of(child)?;
    let key = ObjectKey::new(child.namespace()?, &owner.name);
    parents
        .get(&key)
        .filter(|p| p.meta().uid.as_ref() == Some(&owner.uid))
}

impl DeploymentController {
    /// Returns whether `d` is unchanged since its creation, and has got no ReplicaSet or status.
    fn is_new(&self, key: &ObjectKey, d: &Deployment) -> bool {
        let observed = d.status.as_ref().and_then(|s| s.observed_generation);
        d.metadata.generation == Some(1)
            && observed.unwrap_or(0) == 0
            && self.expectations.0.last(key).0 == 0
    }

    /// Applies a plan. Returns the time for which the write of its status has to wait, if any.
    async fn apply(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        d: &Deployment,
        plan: &Plan,
        at: jiff::Timestamp,
    ) -> Result<Option<Duration>> {
        if let Some(set) = &plan.create {
            match self
                .writer
                .create_returning_version(set, "no ReplicaSet has the current template")
                .await
            {
                Ok(version) => {
                    self.expectations.0.record_write(key, version);
                    if size(set) > 0 {
                        self.record_scaling_event(d, set, 0, size(set));
                    }
                }
                Err(e) => {
                    self.handle_create_error(key, d, set, e, at).await?;
                    return Ok(None);
                }
            }
        }
        for change in &plan.change {
            self.change(key, d, change).await?;
        }
        for set in &plan.remove {
            self.writer
                .delete_unchanged(
                    &**set,
                    DeleteOptions::because("it exceeds revisionHistoryLimit"),
                )
                .await?;
        }
        self.report(cx, key, d, plan).await
    }

    /// Writes the status and the revision, unless they are up to date or can wait.
    async fn report(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        d: &Deployment,
        plan: &Plan,
    ) -> Result<Option<Duration>> {
        let revision = plan.revision.map(|n| n.to_string());
        let has = d
            .metadata
            .annotations
            .as_ref()
            .and_then(|a| a.get(revision::REVISION));
        let renumbered = revision.as_ref().is_some_and(|r| has != Some(r));
        if !renumbered && d.status.as_ref() == Some(&plan.status) {
            return Ok(None);
        }

        if !renumbered
            && !is_deadline_near(d, now(&cx.env))
            && status::is_interim(d, &plan.status)
            && let Some(wait) = self.pacing.hold(cx, key, MAX_HOLD)
        {
            return Ok(Some(wait));
        }

        let write = |live: &mut Deployment| {
            let current = live.status == d.status;
            live.status = Some(plan.status.clone());
            if let Some(r) = &revision {
                live.annotations_mut()
                    .insert(revision::REVISION.to_owned(), r.clone());
            }
            current
        };
        let written = self.writer.update_status_returning_version(d, write);
        self.expectations.1.record_write(key, written.await?);
        self.pacing.end_hold(key);
        Ok(None)
    }

    async fn change(&self, key: &ObjectKey, d: &Deployment, change: &Change) -> Result<()> {
        let was = size(&change.set);
        let changed = self
            .writer
            .update_returning_version(
                &*change.set,
                "the rollout needs another size or revision",
                |s| {
                    let cached = &change.set.metadata;
                    if size(s) != was
                        || s.metadata.annotations != cached.annotations
                        || s.metadata.owner_references != cached.owner_references
                    {
                        return false; // The plan was computed for an older version.
                    }
                    s.metadata.annotations = Some(change.annotations.clone());
                    if let Some(spec) = s.spec.optional_mut() {
                        spec.replicas = Some(change.replicas);
                        spec.min_ready_seconds = change.min_ready_seconds;
                    }
                    true
                },
            )
            .await?;
        self.expectations.0.record_write(key, changed);
        if change.replicas != was {
            self.record_scaling_event(d, &change.set, was, change.replicas);
        }
        Ok(())
    }

    fn record_scaling_event(&self, d: &Deployment, set: &ReplicaSet, from: i32, to: i32) {
        let direction = if to > from { "up" } else { "down" };
        let note = format!(
            "Scaled {direction} replica set {} from {from} to {to}",
            set.name_any()
        );
        self.recorder.normal(d, "ScalingReplicaSet", note);
    }

    /// Handles a failed ReplicaSet creation: a name collision or a rejection.
    async fn handle_create_error(
        &self,
        key: &ObjectKey,
        d: &Deployment,
        set: &ReplicaSet,
        e: Error,
        at: jiff::Timestamp,
    ) -> Result<()> {
        if e.is_namespace_terminating() {
            return Ok(());
        }
        if e.has_code(409) && e.kind() == ErrorKind::Conflict {
            let existing: Option<ReplicaSet> = self
                .writer
                .get(set.namespace().as_deref(), &set.name_any())
                .await?;
            let same = |t: &ReplicaSet| {
                let both = t
                    .spec
                    .optional()
                    .and_then(|s| s.template.as_ref())
                    .zip(d.spec.optional());
                both.is_some_and(|(a, b)| revision::equal_ignoring_hash(a, &b.template))
            };
            let is_controlled = |t: &ReplicaSet| {
                controller_of(t).is_some_and(|c| Some(&c.uid) == d.metadata.uid.as_ref())
            };
            let cached = self.sets.get(&key_of(set)).map_or(0, |s| version_of(&*s));
            match existing {
                // It may be an orphan to adopt; decide once the cache has it.
                Some(t) if version_of(&t) > cached => {
                    self.expectations.0.record_write(key, version_of(&t));
                }
                Some(t) if !is_controlled(&t) || !same(&t) => {
                    let before = d.status.as_ref().and_then(|s| s.collision_count);
                    let raised = self.writer.update_status(d, |d| {
                        let status = d.status.get_or_insert_default();
                        status.collision_count = Some(before.unwrap_or(0).saturating_add(1));
                    });
                    self.expectations
                        .1
                        .record_write(key, version_of(&raised.await?));
                }
                _ => {}
            }
            return Err(e); // The retry sees the ReplicaSet or uses another name.
        }
        let message = format!(
            "Failed to create new replica set {:?}: {}",
            set.name_any(),
            e.message()
        );
        self.recorder
            .warning(d, "ReplicaSetCreateError", message.clone());
        self.writer
            .update_status(d, |d| {
                let existing_conditions = d
                    .status
                    .get_or_insert_default()
                    .conditions
                    .get_or_insert_default();
                let failed = condition(
                    PROGRESSING,
                    "False",
                    "ReplicaSetCreateError",
                    message.clone(),
                    at,
                );
                conditions::set(existing_conditions, failed);
            })
            .await?;
        Err(e)
    }
}
