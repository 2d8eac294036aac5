//! Jobs: pods that run to their end, as often as it takes.

mod backoff;
mod indexes;
mod manage;
mod plan;
mod pods;
mod policy;
#[cfg(test)]
mod tests;

use crate::{
    claims,
    error::{Error, Result},
    own_writes::OwnWrites,
    pod_control::{Parent, PodControl},
    time::{now, until},
    writer::{Writer, subject},
};
use async_trait::async_trait;
use backoff::Backoff;
use futures::{StreamExt, future::join_all};
use k8s_openapi::api::{batch::v1::Job, core::v1::Pod};
use kube::{ResourceExt, core::Selector};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::HashMap;
use luthier_kube::{ObjectKey, Objects, Recorder, controller_of, key_of, owned_by, version_of};
pub(crate) use plan::is_finished;
use pods::{TRACKING, is_tracked};
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// How often a pod is checked while a Job is expected to adopt it, or to reach the cache.
const STRAY_CHECK: Duration = Duration::from_secs(1);

/// What is looked at.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Job(ObjectKey),
    /// A pod with the tracking finalizer that no Job may be left to count.
    Stray(ObjectKey),
}

/// Runs Jobs.
#[derive(Debug)]
pub(crate) struct Jobs {
    jobs: Objects<Job>,
    pods: PodControl,
    writer: Writer,
    recorder: Recorder,
    own: OwnWrites<ObjectKey>,
    /// With the uid of the Job that each belongs to.
    backoffs: Mutex<HashMap<ObjectKey, (String, Backoff)>>,
}

impl Jobs {
    pub(crate) fn new(
        jobs: Objects<Job>,
        pods: Objects<Pod>,
        writer: Writer,
        recorder: Recorder,
    ) -> Self {
        Self {
            jobs,
            pods: PodControl::new(pods, writer.clone(), recorder.clone()).with_finalizer(TRACKING),
            writer,
            recorder,
            own: OwnWrites::new(),
            backoffs: Mutex::default(),
        }
    }

    fn backoffs(&self) -> MutexGuard<'_, HashMap<ObjectKey, (String, Backoff)>> {
        self.backoffs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The Job that controls a pod.
fn job_of(pod: &Pod) -> Option<ObjectKey> {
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

/// Whether `job` controls `pod`, and its controller will still count or release it.
fn counts(job: &Job, pod: &Pod) -> bool {
    // A Job that is being deleted releases no pod that left its selector.
    let abandoned = job.metadata.deletion_timestamp.is_some()
        && !selector(job).is_some_and(|s| claims::matches(&s, pod));
    controller_of(pod).map(|c| &c.uid) == job.metadata.uid.as_ref()
        && (!(is_finished(job) || abandoned) || is_managed_elsewhere(job))
}

fn selector(job: &Job) -> Option<Selector> {
    claims::selector(job.spec.as_ref()?.selector.as_ref()?)
}

/// The Jobs that may adopt a pod that has no controller.
fn adopters(pod: &Pod, jobs: &Objects<Job>) -> Vec<ObjectKey> {
    claims::parents(pod, jobs, |job: &Job| {
        let ended = job.metadata.deletion_timestamp.is_some() || is_finished(job);
        selector(job).filter(|_| !ended && !is_managed_elsewhere(job))
    })
}

#[async_trait]
impl ControlLoop for Jobs {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "job-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        s.watch(&*self.jobs, |j: &Job| vec![Key::Job(key_of(j))]);
        let jobs = self.jobs.clone();
        s.watch(&**self.pods.cache(), move |pod: &Pod| {
            let Some(job) = job_of(pod) else {
                let stray = is_tracked(pod) && controller_of(pod).is_none();
                let adopters = adopters(pod, &jobs).into_iter().map(Key::Job);
                return adopters
                    .chain(stray.then(|| Key::Stray(key_of(pod))))
                    .collect();
            };
            let lives = jobs.get(&job).is_some_and(|j| counts(&j, pod));
            let stray = (!lives && is_tracked(pod)).then(|| Key::Stray(key_of(pod)));
            [Key::Job(job)].into_iter().chain(stray).collect()
        });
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
            left.retain(|p| is_tracked(p) && new.as_ref().is_none_or(|job| !counts(job, p)));
            left.iter().map(|p| Key::Stray(key_of(&**p))).collect()
        }));
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::Job(key) => self.job(cx, key).await,
            Key::Stray(key) => self.stray(key).await,
        }
    }
}

impl Jobs {
    async fn job(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.jobs.observed(self.own.last(key).0).await;
        let job = self.jobs.get(key);
        let job = job.filter(|j| !is_managed_elsewhere(j) && !is_finished(j));
        let Some((selector, job)) = job.and_then(|j| Some((selector(&j)?, j))) else {
            self.pods.forget(key);
            self.own.forget(key);
            self.backoffs().remove(key);
            return Ok(Next::Done);
        };
        let parent = Parent {
            key,
            object: &*job,
            owner: owned_by(&*job),
            selector: &selector,
        };
        self.pods.catch_up(&parent).await?;
        let pods = self.pods.claim(&parent, |_| true).await?;
        let at = now(&cx.env);
        let known = self
            .backoffs()
            .remove(key)
            .filter(|(uid, _)| *uid == parent.owner.uid);
        let mut backoff = known.unwrap_or_default().1;
        let mut plan = plan::plan(&job, &pods, &mut backoff, at);
        self.backoffs()
            .insert(key.clone(), (parent.owner.uid.clone(), backoff));

        // Counted pods are recorded in the status alone, so a stale Job would run them again.
        if !(plan.create.is_empty() && plan.drop.is_empty() && plan.delete.is_empty()) {
            let live = self.writer.fresh(&*job).await?;
            if live.is_none_or(|live| !same_state(&live, &job)) {
                return Err(Error::conflict("reconcile", subject(&*job)));
            }
        }
        self.let_go(key, &plan.drop).await?;
        let ended = [plan.drop, plan.delete].concat();
        self.pods.delete(&parent, &ended).await?;
        let places = plan.create.iter();
        let new = places
            .map(|p| pods::pod(&job, *p, parent.owner.clone()))
            .collect();
        let (created, made) = self.pods.create(&cx.env, &parent, new).await;
        let refused = i32::try_from(plan.create.len() - created).unwrap_or(0);
        plan.status.active = plan.status.active.map(|n| n - refused).filter(|n| *n > 0);
        if job.status.as_ref() != Some(&plan.status) {
            let write = |live: &mut Job| {
                let current = same_state(live, &job);
                live.status = Some(plan.status.clone());
                current
            };
            let written = self.writer.amend_status_if(&*job, write).await?;
            self.own.wrote(key, version_of(&written));
            self.tell(&job, &written);
        }
        self.let_go(key, &plan.let_go).await?;
        made?;
        Ok(match plan.again.and_then(|t| until(t, at)) {
            Some(wait) => Next::After(wait),
            None => Next::Done,
        })
    }

    /// Takes the finalizers of pods that are counted, or are not to count.
    async fn let_go(&self, job: &ObjectKey, pods: &[Arc<Pod>]) -> Result<()> {
        let tracked = pods.iter().filter(|p| is_tracked(p));
        let answers = join_all(tracked.map(|p| self.writer.amend(&**p, release))).await;
        let mut result = Ok(());
        for answer in answers {
            match answer {
                Ok(pod) => self.pods.wrote(job, version_of(&pod)),
                Err(e) if e.has_code(404) || e.is_gone() => {}
                Err(e) => result = result.and(Err(e)),
            }
        }
        result
    }

    /// Removes the finalizer of a pod whose Job is gone, has finished or has released it.
    async fn stray(&self, key: &ObjectKey) -> Result<Next> {
        let Some(pod) = self.pods.cache().get(key).filter(|p| is_tracked(p)) else {
            return Ok(Next::Done);
        };
        if let Some(job) = job_of(&pod) {
            let now: Option<Job> = self.writer.get(Some(&job.namespace), &job.name).await?;
            if now.is_some_and(|j| counts(&j, &pod)) {
                // Only a Job in the cache gives an event when it goes.
                let cached = self.jobs.get(&job).is_some_and(|j| counts(&j, &pod));
                return Ok(if cached {
                    Next::Done
                } else {
                    Next::After(STRAY_CHECK)
                });
            }
        } else if controller_of(&*pod).is_some() {
            return Ok(Next::Done);
        } else if !adopters(&pod, &self.jobs).is_empty() {
            return Ok(Next::After(STRAY_CHECK));
        }
        let unchanged = |now: &mut Pod| controller_of(now) == controller_of(&*pod) && release(now);
        match self.writer.amend(&*pod, unchanged).await {
            Err(e) if !e.has_code(404) && !e.is_gone() => Err(e),
            _ => Ok(Next::Done),
        }
    }

    /// Events for what is new in the conditions.
    fn tell(&self, old: &Job, new: &Job) {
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

/// Whether a plan made for one copy of a Job holds for the other.
fn same_state(a: &Job, b: &Job) -> bool {
    a.metadata.generation == b.metadata.generation
        && a.metadata.deletion_timestamp == b.metadata.deletion_timestamp
        && a.status == b.status
}

fn release(pod: &mut Pod) -> bool {
    pod.finalizers_mut().retain(|f| f != TRACKING);
    true
}
