//! The StatefulSet controller: runs numbered pods with stable names and volumes.
//!
//! Source: `pkg/controller/statefulset/stateful_set.go`.

mod plan;
mod storage;
mod volume_claims;

use crate::{
    controller_ref,
    error::{Error, Result},
    expectations::Expectations,
    history::{History, Revisions, template_of},
    pacing::{MAX_HOLD, Pacing},
    pod_control::{Parent, PodControl},
    pod_status::replica_changed,
    template,
    time::{now, requeue, until},
    writer::Writer,
};
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus},
    core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec},
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{
    KubeSources, ObjectKey, Objects, ObjectsExt, Recorder, TrimmedPod, VersionedField, owned_by,
    version_of,
};
use luthier_macros::async_impl;
pub(crate) use plan::REVISION;
use plan::{NewPod, Plan, RevisionNames, ordinal};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use volume_claims::VolumeClaims;

const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

/// The controller that creates, updates and deletes the pods and claims of StatefulSets.
#[derive(Debug)]
pub(crate) struct StatefulSetController {
    sets: Objects<StatefulSet>,
    claims: VolumeClaims,
    pods: PodControl,
    history: History,
    writer: Writer,
    expectations: Expectations<ObjectKey>,
    pacing: Pacing,
}

impl StatefulSetController {
    pub(crate) fn new(
        sets: Objects<StatefulSet>,
        pods: Objects<TrimmedPod>,
        claims: Objects<PersistentVolumeClaim>,
        revisions: Objects<ControllerRevision>,
        writer: Writer,
        recorder: Recorder,
        pacing: Pacing,
    ) -> Self {
        Self {
            sets,
            claims: VolumeClaims {
                cache: claims,
                writer: writer.clone(),
                recorder: recorder.clone(),
            },
            pods: PodControl::new(pods, writer.clone(), recorder),
            history: History::new(revisions, writer.clone(), "controller.kubernetes.io/hash"),
            writer,
            expectations: Expectations::new(),
            pacing,
        }
    }
}

#[async_impl]
impl ControlLoop for StatefulSetController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "statefulset-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.sets)
            .owned::<StatefulSet, _>(self.history.cache());
        let sets = self.sets.clone();
        s.watch(&*self.claims.cache, move |claim: &PersistentVolumeClaim| {
            let mut keys = storage::possible_sets(claim);
            keys.retain(|key| {
                let set = sets.get(key);
                set.is_some_and(|set| storage::claim_ordinal(&set, claim).is_some())
            });
            keys
        });
        let sets = self.sets.clone();
        s.watch(
            &*self.pods.cache().when(replica_changed),
            move |pod: &TrimmedPod| controller_ref::parents(pod, &sets, |_| true),
        );
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.sets.observed(self.expectations.last(key).0).await;
        let Some(set) = self.sets.get(key) else {
            self.pods.forget(key);
            self.history.forget(key);
            self.expectations.forget(key);
            self.pacing.forget(key);
            return Ok(Next::Done);
        };
        let Some((spec, selector)) = set
            .spec
            .optional()
            .and_then(|s| Some((s, controller_ref::selector(&s.selector)?)))
        else {
            return Ok(Next::Done);
        };
        let parent = Parent {
            key,
            object: &*set,
            owner: owned_by(&*set),
            selector: &selector,
        };
        let is_caught_up = self.pods.is_caught_up(key);
        self.pods.wait_for_own_writes(&parent).await?;
        let pods = self
            .pods
            .claim(&parent, |p| ordinal(p, &key.name).is_some())
            .await?;
        let by_ordinal: BTreeMap<i32, &TrimmedPod> = pods
            .iter()
            .filter_map(|p| Some((ordinal(p, &key.name)?, &**p)))
            .collect();
        let retained = self.claims.sync(&set, &by_ordinal).await;
        // The garbage collector deletes the revisions of a terminating set. Do not recreate them.
        let revisions = match set.metadata.deletion_timestamp {
            None => Some(
                self.history
                    .sync(&parent, &spec.template, &self.expectations)
                    .await?,
            ),
            Some(_) => None,
        };
        let status = set.status.clone().unwrap_or_default();
        let (mut current, mut update) = (
            status.current_revision.unwrap_or_default(),
            status.update_revision.unwrap_or_default(),
        );
        let mut old_template = None;
        if let Some(Revisions { latest, past }) = &revisions {
            let before = past.iter().find(|r| r.name_any() == current);
            old_template = before.and_then(|r| template_of(r));
            (current, update) = (before.unwrap_or(latest).name_any(), latest.name_any());
        }
        let at = now(&cx.env);
        let names = RevisionNames {
            current: &current,
            update: &update,
        };
        let mut plan = plan::plan(&set, &pods, names, at);
        if !is_caught_up && !plan.is_idle(&set) {
            self.pods.catch_up(&parent).await?;
            return Ok(Next::After(Duration::ZERO));
        }

        let postponed = self.pods.postpone(&cx.env, &parent, &mut plan.create);
        if plan.status.ready_replicas > set.status.as_ref().and_then(|s| s.ready_replicas) {
            self.pacing.publish_endpoints(cx, &pods).await;
        }

        let new_pod = |new: NewPod| {
            if new.updated {
                pod(&set, &spec.template, new, &update, &parent)
            } else {
                let template = old_template.as_ref().unwrap_or(&spec.template);
                pod(&set, template, new, &current, &parent)
            }
        };
        let applied = self.apply(cx, &parent, &plan, new_pod).await;
        let deferred = self.report(cx, key, &set, &plan.status).await?;
        retained.and(applied)?;
        if let Some(revisions) = &revisions {
            self.restore_identity(key, &by_ordinal).await?;
            let running = pods.iter().filter_map(|p| p.labels().get(REVISION));
            let live: BTreeSet<&str> = running.chain([&current]).map(String::as_str).collect();
            self.history
                .trim::<StatefulSet>(&revisions.past, &live, spec.revision_history_limit)
                .await?;
        }

        let next_available = plan.requeue_at.and_then(|t| until(t, at));
        Ok(requeue([next_available, deferred, postponed]))
    }
}

impl StatefulSetController {
    /// Deletes and creates the pods of `plan`, each after its claims.
    async fn apply(
        &self,
        cx: &Ctx,
        parent: &Parent<'_, StatefulSet>,
        plan: &Plan,
        new_pod: impl Fn(NewPod) -> Pod,
    ) -> Result<()> {
        if plan.delete.is_empty() && plan.create.is_empty() {
            return Ok(());
        }
        let set = parent.object;
        self.writer.confirm(set).await?;
        for pod in &plan.delete {
            if let Some(ordinal) = ordinal(pod, &parent.key.name) {
                self.claims.before_delete(set, ordinal, pod).await?;
            }
        }
        let mut result = self
            .pods
            .delete(parent, &plan.delete, "the plan has chosen it")
            .await;
        // Use slow-start batches, so that a set whose pods are rejected does not get all its
        // claims.
        let mut rest = &plan.create[..];
        let mut size = 1;
        while !rest.is_empty() && result.is_ok() {
            let (batch, later) = rest.split_at(size.min(rest.len()));
            let mut pods = vec![];
            for new in batch {
                match self.claims.before_create(set, new.ordinal).await {
                    Ok(ready) => pods.extend(ready.then(|| new_pod(*new))),
                    Err(e) => result = result.and(Err(e)),
                }
            }
            result = result.and(self.pods.create(&cx.env, parent, pods).await.1);
            (rest, size) = (later, size * 2);
        }
        result
    }

    /// Writes the status, unless it is up to date or can wait. Returns the time for which it waits.
    async fn report(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        set: &StatefulSet,
        status: &StatefulSetStatus,
    ) -> Result<Option<Duration>> {
        if set.status.as_ref() == Some(status) {
            return Ok(None);
        }
        if !plan::is_urgent(set, status)
            && let Some(wait) = self.pacing.hold(cx, key, MAX_HOLD)
        {
            return Ok(Some(wait));
        }

        let written = self.writer.update_status_returning_version(set, |s| {
            s.status = Some(status.clone());
            true
        });
        self.expectations.record_write(key, written.await?);
        self.pacing.end_hold(key);
        Ok(None)
    }

    /// Restores the labels by which Services select one pod of the set.
    async fn restore_identity(
        &self,
        key: &ObjectKey,
        pods: &BTreeMap<i32, &TrimmedPod>,
    ) -> Result<()> {
        for (ordinal, pod) in pods {
            if pod.labels().get(POD_NAME) == pod.metadata.name.as_ref() {
                continue;
            }
            let label = |pod: &mut TrimmedPod| {
                set_identity(pod, *ordinal);
                true
            };
            match self
                .writer
                .update(*pod, "its labels do not match its ordinal", label)
                .await
            {
                Ok(written) => self.pods.record_write(key, version_of(&written)),
                Err(e) if e.has_code(404) || e.is_obsolete() => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}

fn set_identity(pod: &mut impl ResourceExt, ordinal: i32) {
    let name = pod.name_any();
    pod.labels_mut().insert(POD_NAME.into(), name);
    pod.labels_mut()
        .insert(POD_INDEX.into(), ordinal.to_string());
}

fn pod(
    set: &StatefulSet,
    template: &PodTemplateSpec,
    new: NewPod,
    revision: &str,
    parent: &Parent<'_, StatefulSet>,
) -> Pod {
    let mut pod = template::pod(
        template,
        &parent.key.namespace,
        &parent.key.name,
        parent.owner.clone(),
    );
    let name = format!("{}-{}", parent.key.name, new.ordinal);
    pod.metadata.generate_name = None;
    pod.metadata.name = Some(name.clone());
    pod.labels_mut().insert(REVISION.into(), revision.into());
    set_identity(&mut pod, new.ordinal);
    if let Some(spec) = &mut pod.spec {
        spec.hostname = Some(name);
        spec.subdomain = set
            .spec
            .optional()
            .and_then(|s| s.service_name.clone())
            .filter(|n| !n.is_empty());
    }
    storage::mount(set, &mut pod, new.ordinal);
    pod
}
