//! Jobs that say how long they may stay once they have ended.

use crate::{
    error::{Error, Result},
    time::{now, plus, until},
    writer::{Delete, Writer},
};
use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use kube::api::PropagationPolicy;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects};

/// Deletes them when their time is over.
#[derive(Debug)]
pub(crate) struct FinishedJobs {
    pub(crate) jobs: Objects<Job>,
    pub(crate) writer: Writer,
}

/// When a Job may go, if it ended and says so.
fn expires(job: &Job) -> Option<Timestamp> {
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let known = job.status.as_ref()?.conditions.as_ref()?;
    let end = known
        .iter()
        .find(|c| matches!(c.type_.as_str(), "Complete" | "Failed") && c.status == "True")?;
    Some(plus(end.last_transition_time.as_ref()?.0, ttl.into()))
}

#[async_trait]
impl ControlLoop for FinishedJobs {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "ttl-after-finished-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.jobs);
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let job = self
            .jobs
            .get(key)
            .filter(|j| j.metadata.deletion_timestamp.is_none());
        let Some((job, when)) = job.and_then(|j| expires(&j).map(|t| (j, t))) else {
            return Ok(Next::Done);
        };
        if let Some(wait) = until(when, now(&cx.env)) {
            return Ok(Next::After(wait));
        }
        // The time may have been changed a moment ago.
        if let Some(job) = self
            .writer
            .fresh(&*job)
            .await?
            .filter(|j| expires(j) == Some(when))
        {
            let how = Delete {
                dependents: Some(PropagationPolicy::Foreground),
                ..Default::default()
            };
            self.writer.delete_unchanged(&job, how).await?;
        }
        Ok(Next::Done)
    }
}
