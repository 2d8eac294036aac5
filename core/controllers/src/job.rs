//! The Job controller: runs pods until the required number has succeeded or the Job fails.
//!
//! Source: `pkg/controller/job/job_controller.go`.

mod backoff;
mod indexes;
mod manage;
mod plan;
mod pods;
mod policy;
mod progress;
#[cfg(test)]
mod tests;

use crate::{
    controller_ref,
    error::{Error, Result},
    expectations::Expectations,
    pacing::{MAX_HOLD, Pacing},
    pod_control::{Parent, PodControl},
    pod_status::{is_active, replica_changed},
    server_clocks::ServerClocks,
    time::{now, requeue, until},
    writer::{Writer, subject},
};
use backoff::Backoff;
use futures::{StreamExt, future::join_all};
use k8s_openapi::api::batch::v1::Job;
use kube::{ResourceExt, core::Selector};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::{HashMap, lock};
use luthier_kube::{
    ObjectKey, Objects, ObjectsExt, Recorder, TrimmedPod, controller_of, key_of, owned_by,
    version_of,
};
use luthier_macros::async_impl;
pub(crate) use plan::is_finished;
pub(crate) use pods::TRACKING_FINALIZER;
use pods::is_tracked;
use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

/// The interval at which a pod is checked while a Job is expected to adopt it or to reach the
/// cache.
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A key in the work queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Job(ObjectKey),
    /// A pod that has the tracking finalizer but may no longer have a Job that counts it.
    Stray(ObjectKey),
}

/// The controller that creates, counts and deletes the pods of Jobs.
#[derive(Debug)]
pub(crate) struct JobController {
    jobs: Objects<Job>,
    pods: PodControl,
    writer: Writer,
    recorder: Recorder,
    expectations: Expectations<ObjectKey>,
    pacing: Pacing,
    clocks: ServerClocks,
    /// Each Job's UID and backoff state.
    backoffs: Mutex<HashMap<ObjectKey, (String, Backoff)>>,
}

impl JobController {
    pub(crate) fn new(
        jobs: Objects<Job>,
        pods: Objects<TrimmedPod>,
        writer: Writer,
        recorder: Recorder,
        pacing: Pacing,
        clocks: ServerClocks,
    ) -> Self {
        Self {
            jobs,
            pods: PodControl::new(pods, writer.clone(), recorder.clone())
                .with_finalizer(TRACKING_FINALIZER),
            writer,
            recorder,
            expectations: Expectations::new(),
            pacing,
            clocks,
            backoffs: Mutex::default(),
        }
    }

    fn backoffs(&self) -> MutexGuard<'_, HashMap<ObjectKey, (String, Backoff)>> {
        lock(&self.backoffs)
    }
}

/// Returns the key of the Job that controls a pod.
fn job_of(pod: &TrimmedPod) -> Option<ObjectKey> {
    let owner =
        controller_of(pod).filter(|o| o.kind == "Job" && o.api_version.starts_with("batch/"))?;
    Some(ObjectKey::new(
        pod.namespace().unwrap_or_default(),
        &owner.name,
    ))
}

fn is_managed_elsewhere(job: &Job) -> bool {
    let manager = job.spec.as_ref().and_then(|s| s.managed_by.as_deref());
    manager.is_some_and(|m| m != "kubernetes.io/job-controller")
}

/// Returns whether `job` controls `pod` and will still count or release it.
fn is_tracked_by(job: &Job, pod: &TrimmedPod) -> bool {
    // A terminating Job does not release pods that no longer match its selector.
    let abandoned = job.metadata.deletion_timestamp.is_some()
        && !selector(job).is_some_and(|s| controller_ref::matches(&s, pod));
    controller_of(pod).map(|c| &c.uid) == job.metadata.uid.as_ref()
        && (!(is_finished(job) || abandoned) || is_managed_elsewhere(job))
}

fn selector(job: &Job) -> Option<Selector> {
    controller_ref::selector(job.spec.as_ref()?.selector.as_ref()?)
}

/// Returns the Jobs that may adopt a pod without a controller.
fn adopters(pod: &TrimmedPod, jobs: &Objects<Job>) -> Vec<ObjectKey> {
    controller_ref::parents(pod, jobs, |job: &Job| {
        let ended = job.metadata.deletion_timestamp.is_some() || is_finished(job);
        !ended && !is_managed_elsewhere(job) && selector(job).is_some()
    })
}

/// Returns whether an update of a pod can change the plan of its Job.
fn affects_job(old: &TrimmedPod, new: &TrimmedPod) -> bool {
    !is_active(new)
        || replica_changed(old, new)
        || pods::restarts(old) != pods::restarts(new)
        || old.metadata.annotations != new.metadata.annotations
}

#[async_impl]
impl ControlLoop for JobController {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "job-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        s.watch(&*self.jobs, |j: &Job| vec![Key::Job(key_of(j))]);
        let jobs = self.jobs.clone();
        s.watch(
            &*self.pods.cache().when(affects_job),
            move |pod: &TrimmedPod| {
                let Some(job) = job_of(pod) else {
                    let stray = is_tracked(pod) && controller_of(pod).is_none();
                    let adopters = adopters(pod, &jobs).into_iter().map(Key::Job);
                    return adopters
                        .chain(stray.then(|| Key::Stray(key_of(pod))))
                        .collect();
                };
                let tracked_by_job = jobs.get(&job).is_some_and(|j| is_tracked_by(&j, pod));
                let stray = (!tracked_by_job && is_tracked(pod)).then(|| Key::Stray(key_of(pod)));
                [Key::Job(job)].into_iter().chain(stray).collect()
            },
        );
        let pods = self.pods.cache().clone();
        s.stream(self.jobs.subscribe().map(move |change| {
            let (old, new) = match change {
                Delta::Delete(old) => (old, None),
                // A delete and a create under the same name may arrive as one update.
                Delta::Upsert {
                    old: Some(old),
                    new,
                } if old.uid() != new.uid() => (old, None),
                Delta::Upsert { new, .. }
                    if is_finished(&new) || new.metadata.deletion_timestamp.is_some() =>
                {
                    (new.clone(), Some(new))
                }
                _ => return vec![],
            };
            let mut left = pods.by_index("owner", old.metadata.uid.as_deref().unwrap_or(""));
            left.retain(|p| is_tracked(p) && new.as_ref().is_none_or(|job| !is_tracked_by(job, p)));
            left.iter().map(|p| Key::Stray(key_of(&**p))).collect()
        }));
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::Job(key) => self.sync_job(cx, key).await,
            Key::Stray(key) => self.sync_orphan_pod(key).await,
        }
    }
}

impl JobController {
    async fn sync_job(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.jobs.observed(self.expectations.last(key).0).await;
        let job = self.jobs.get(key);
        let job = job.filter(|j| !is_managed_elsewhere(j) && !is_finished(j));
        let Some((selector, job)) = job.and_then(|j| Some((selector(&j)?, j))) else {
            self.pods.forget(key);
            self.expectations.forget(key);
            self.pacing.forget(key);
            self.backoffs().remove(key);
            return Ok(Next::Done);
        };
        let parent = Parent {
            key,
            object: &*job,
            owner: owned_by(&*job),
            selector: &selector,
        };
        let is_caught_up = self.pods.is_caught_up(key);
        self.pods.wait_for_own_writes(&parent).await?;
        let pods = self.pods.claim(&parent, |_| true).await?;
        let at = now(&cx.env);
        let clocks = self.clocks.read();
        let previous = self
            .backoffs()
            .remove(key)
            .filter(|(uid, _)| *uid == parent.owner.uid);
        let mut backoff = previous.unwrap_or_default().1;
        let mut plan = plan::plan(&job, &pods, &mut backoff, at, clocks.earliest);
        self.backoffs()
            .insert(key.clone(), (parent.owner.uid.clone(), backoff));
        if !is_caught_up && !plan.is_idle(&job) {
            self.pods.catch_up(&parent).await?;
            return Ok(Next::After(Duration::ZERO));
        }

        let planned = plan.create.len();
        let postponed = self.pods.postpone(&cx.env, &parent, &mut plan.create);
        let writes = plan.create.len() + plan.discard.len() + plan.delete.len();
        if plan.status.ready > job.status.as_ref().and_then(|s| s.ready) {
            self.pacing.publish_endpoints(cx, &pods).await;
        }

        // Counted pods are recorded in the status alone, so a stale Job would run them again.
        if writes > 0 {
            let live = self.writer.get_live(&*job).await?;
            if live.is_none_or(|live| !same_state(&live, &job)) {
                return Err(Error::conflict("reconcile", subject(&*job)));
            }
        }
        self.remove_finalizers(key, &plan.discard).await?;
        let reason = if plan.delete.is_empty() {
            "the Job is suspended or has too many pods"
        } else {
            "the Job is finishing"
        };
        let ended = [&plan.discard[..], &plan.delete[..]].concat();
        self.pods.delete(&parent, &ended, reason).await?;
        let requests = plan.create.iter();
        let new = requests
            .map(|p| pods::pod(&job, *p, parent.owner.clone()))
            .collect();
        let (created, create_result) = self.pods.create(&cx.env, &parent, new).await;
        let not_created = i32::try_from(planned - created).unwrap_or(0);
        plan.status.active = plan
            .status
            .active
            .map(|n| n - not_created)
            .filter(|n| *n > 0);
        let deferred = self.report(cx, key, &job, &plan).await?;
        create_result?;

        let due = plan.requeue_at.and_then(|t| until(t, at));
        let deadline = plan.deadline.and_then(|t| clocks.until(t));
        Ok(requeue([due, deadline, deferred, postponed]))
    }

    /// Writes the status and releases the pods that it counts. If that can wait, returns for how
    /// long. Until then the finalizers keep the pods, and each plan counts them again.
    async fn report(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        job: &Job,
        plan: &plan::Plan,
    ) -> Result<Option<Duration>> {
        if job.status.as_ref() != Some(&plan.status) {
            if !progress::is_urgent(job, plan)
                && let Some(wait) = self.pacing.hold(cx, key, MAX_HOLD)
            {
                return Ok(Some(wait));
            }

            let write = |live: &mut Job| {
                let current = same_state(live, job);
                live.status = Some(plan.status.clone());
                current
            };
            let written = self.writer.update_status_if(job, write).await?;
            self.expectations.record_write(key, version_of(&written));
            self.pacing.end_hold(key);
            self.record_events(job, &written);
        }

        self.remove_finalizers(key, &plan.remove_finalizers).await?;
        Ok(None)
    }

    /// Removes the tracking finalizer from pods that have been counted or must not count.
    async fn remove_finalizers(&self, job: &ObjectKey, pods: &[Arc<TrimmedPod>]) -> Result<()> {
        let tracked = pods.iter().filter(|p| is_tracked(p));
        let responses = join_all(tracked.map(|p| {
            self.writer
                .update_returning_version(&**p, "the Job no longer tracks it", release)
        }))
        .await;
        let mut result = Ok(());
        for response in responses {
            match response {
                Ok(version) => self.pods.record_write(job, version),
                Err(e) if e.has_code(404) || e.is_obsolete() => {}
                Err(e) => result = result.and(Err(e)),
            }
        }
        result
    }

    /// Removes the finalizer of a pod whose Job is gone, has finished or has released it.
    async fn sync_orphan_pod(&self, key: &ObjectKey) -> Result<Next> {
        let Some(pod) = self.pods.cache().get(key).filter(|p| is_tracked(p)) else {
            return Ok(Next::Done);
        };
        if let Some(job) = job_of(&pod) {
            let now: Option<Job> = self.writer.get(Some(&job.namespace), &job.name).await?;
            if now.is_some_and(|j| is_tracked_by(&j, &pod)) {
                // Only a cached Job causes an event when it is deleted.
                let cached = self.jobs.get(&job).is_some_and(|j| is_tracked_by(&j, &pod));
                return Ok(if cached {
                    Next::Done
                } else {
                    Next::After(ORPHAN_CHECK_INTERVAL)
                });
            }
        } else if controller_of(&*pod).is_some() {
            return Ok(Next::Done);
        } else if !adopters(&pod, &self.jobs).is_empty() {
            return Ok(Next::After(ORPHAN_CHECK_INTERVAL));
        }
        let unchanged =
            |now: &mut TrimmedPod| controller_of(now) == controller_of(&*pod) && release(now);
        match self
            .writer
            .update_returning_version(&*pod, "no running Job tracks it", unchanged)
            .await
        {
            Err(e) if !e.has_code(404) && !e.is_obsolete() => Err(e),
            _ => Ok(Next::Done),
        }
    }

    /// Records an event for each new condition.
    fn record_events(&self, old: &Job, new: &Job) {
        let conditions = |j: &Job| {
            j.status
                .clone()
                .and_then(|s| s.conditions)
                .unwrap_or_default()
        };
        let before = conditions(old);
        for c in conditions(new).iter().filter(|c| !before.contains(c)) {
            let message = c.message.clone().unwrap_or_default();
            match (c.type_.as_str(), c.status.as_str()) {
                ("Complete", "True") => self.recorder.normal(new, "Completed", "Job completed"),
                ("Failed", "True") => {
                    let reason = c.reason.as_deref().unwrap_or("Failed");
                    self.recorder.warning(new, reason, message);
                }
                ("Suspended", "True") => self.recorder.normal(new, "Suspended", message),
                ("Suspended", _) => self.recorder.normal(new, "Resumed", message),
                _ => {}
            }
        }
    }
}

/// Returns whether a plan computed for one version of a Job is valid for the other.
fn same_state(a: &Job, b: &Job) -> bool {
    a.metadata.generation == b.metadata.generation
        && a.metadata.deletion_timestamp == b.metadata.deletion_timestamp
        && a.status == b.status
}

fn release(pod: &mut TrimmedPod) -> bool {
    pod.finalizers_mut().retain(|f| f != TRACKING_FINALIZER);
    true
}
