//! Jobs: pods that run to their end, as often as it takes.

mod indexes;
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
    writer::Writer,
};
use async_trait::async_trait;
use futures::{StreamExt, future::join_all};
use k8s_openapi::api::{batch::v1::Job, core::v1::Pod};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_kube::{ObjectKey, Objects, Recorder, controller_of, key_of, owned_by, version_of};
pub(crate) use plan::is_finished;
use pods::{TRACKING, is_tracked};
use std::{sync::Arc, time::Duration};

/// How often an orphan is checked while a Job is expected to adopt it.
const ADOPTION_CHECK: Duration = Duration::from_secs(1);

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
            pods: PodControl::new(pods, writer.clone(), recorder.clone()),
            writer,
            recorder,
            own: OwnWrites::new(),
        }
    }
}

/// The Job that controls a pod.
fn job_of(pod: &Pod) -> Option<(ObjectKey, &str)> {
    let owner =
        controller_of(pod).filter(|o| o.kind == "Job" && o.api_version.starts_with("batch/"))?;
    let key = ObjectKey::new(pod.namespace().unwrap_or_default(), &owner.name);
    Some((key, &owner.uid))
}

fn is_managed_elsewhere(job: &Job) -> bool {
    let manager = job.spec.as_ref().and_then(|s| s.managed_by.as_deref());
    manager.is_some_and(|m| m != "kubernetes.io/job-controller")
}

/// Whether `job` is the one with this uid, and its controller will still count its pods.
fn counts(job: &Job, uid: &str) -> bool {
    job.metadata.uid.as_deref() == Some(uid) && (!is_finished(job) || is_managed_elsewhere(job))
}

/// The Jobs that may adopt a pod that has no controller.
fn adopters(pod: &Pod, jobs: &Objects<Job>) -> Vec<ObjectKey> {
    claims::parents(pod, jobs, |job: &Job| {
        let ended = job.metadata.deletion_timestamp.is_some() || is_finished(job);
        let selector = claims::selector(job.spec.as_ref()?.selector.as_ref()?);
        selector.filter(|_| !ended && !is_managed_elsewhere(job))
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
            let Some((job, uid)) = job_of(pod) else {
                if !is_tracked(pod) || controller_of(pod).is_some() {
                    return vec![];
                }
                let adopters = adopters(pod, &jobs).into_iter().map(Key::Job);
                return adopters.chain([Key::Stray(key_of(pod))]).collect();
            };
            let lives = jobs.get(&job).is_some_and(|j| counts(&j, uid));
            let stray = (!lives && is_tracked(pod)).then(|| Key::Stray(key_of(pod)));
            [Key::Job(job)].into_iter().chain(stray).collect()
        });
        let pods = self.pods.cache().clone();
        s.stream(self.jobs.subscribe().map(move |change| match change {
            Delta::Delete(job) => {
                let left = pods.by_index("owner", job.metadata.uid.as_deref().unwrap_or(""));
                left.iter().map(|p| Key::Stray(key_of(&**p))).collect()
            }
            _ => vec![],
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
        let Some(job) = self.jobs.get(key) else {
            self.pods.forget(key);
            self.own.forget(key);
            return Ok(Next::Done);
        };
        let spec = job.spec.as_ref();
        let foreign = is_managed_elsewhere(&job);
        let selector = spec.and_then(|s| claims::selector(s.selector.as_ref()?));
        let Some(selector) = selector.filter(|_| !foreign && !is_finished(&job)) else {
            return Ok(Next::Done);
        };
        let parent = Parent {
            key,
            object: &*job,
            owner: owned_by(&*job),
            selector: &selector,
        };
        self.pods.settled(&parent).await?;
        let pods = self.pods.claim(&parent, |_| true).await?;
        let at = now(&cx.env);
        let plan = plan::plan(&job, &pods, at);

        self.let_go(key, &plan.drop).await?;
        let ended = [plan.drop, plan.delete].concat();
        self.pods.delete(&parent, &ended).await?;
        let places = plan.create.iter();
        let new = places
            .map(|p| pods::pod(&job, *p, parent.owner.clone()))
            .collect();
        let (_, made) = self.pods.create(&parent, new).await;
        if job.status.as_ref() != Some(&plan.status) {
            let written = self
                .writer
                .amend_status(&*job, |j| j.status = Some(plan.status.clone()))
                .await?;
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
        for answer in answers {
            match answer {
                Ok(pod) => self.pods.wrote(job, version_of(&pod)),
                Err(e) if e.has_code(404) || e.is_gone() => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Removes the finalizer of a pod whose Job is gone, has finished or has released it.
    async fn stray(&self, key: &ObjectKey) -> Result<Next> {
        let Some(pod) = self.pods.cache().get(key).filter(|p| is_tracked(p)) else {
            return Ok(Next::Done);
        };
        if let Some((job, uid)) = job_of(&pod) {
            let now: Option<Job> = self.writer.get(Some(&job.namespace), &job.name).await?;
            if now.is_some_and(|j| counts(&j, uid)) {
                return Ok(Next::Done);
            }
        } else if controller_of(&*pod).is_some() {
            return Ok(Next::Done);
        } else if !adopters(&pod, &self.jobs).is_empty() {
            return Ok(Next::After(ADOPTION_CHECK));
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

fn release(pod: &mut Pod) -> bool {
    pod.finalizers_mut().retain(|f| f != TRACKING);
    true
}
