//! The TTL-after-finished controller, for Jobs that set `ttlSecondsAfterFinished`.
//!
//! Source: `pkg/controller/ttlafterfinished/ttlafterfinished_controller.go`.

use crate::{
    error::{Error, Result},
    server_clocks::ServerClocks,
    time::add_seconds,
    writer::{DeleteOptions, Writer},
};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use kube::api::PropagationPolicy;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects};
use luthier_macros::async_impl;

/// The controller that deletes a finished Job when its TTL expires.
#[derive(Debug)]
pub(crate) struct TtlAfterFinishedController {
    pub(crate) jobs: Objects<Job>,
    pub(crate) clocks: ServerClocks,
    pub(crate) writer: Writer,
}

/// Returns when a Job expires, if it has finished and has a TTL.
fn expires(job: &Job) -> Option<Timestamp> {
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    let end = conditions
        .iter()
        .find(|c| matches!(c.type_.as_str(), "Complete" | "Failed") && c.status == "True")?;
    Some(add_seconds(
        end.last_transition_time.as_ref()?.0,
        ttl.into(),
    ))
}

#[async_impl]
impl ControlLoop for TtlAfterFinishedController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "ttl-after-finished-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.jobs);
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        let job = self
            .jobs
            .get(key)
            .filter(|j| j.metadata.deletion_timestamp.is_none());
        let Some((job, expiry)) = job.and_then(|j| expires(&j).map(|t| (j, t))) else {
            return Ok(Next::Done);
        };
        if let Some(wait) = self.clocks.read().until(expiry) {
            return Ok(Next::After(wait));
        }
        // The TTL may have just been changed.
        if let Some(job) = self
            .writer
            .get_live(&*job)
            .await?
            .filter(|j| expires(j) == Some(expiry))
        {
            let options = DeleteOptions {
                propagation_policy: Some(PropagationPolicy::Foreground),
                ..DeleteOptions::because("ttlSecondsAfterFinished has passed")
            };
            self.writer.delete_unchanged(&job, options).await?;
        }
        Ok(Next::Done)
    }
}
