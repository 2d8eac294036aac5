//! The CronJob controller: creates Jobs on a schedule.
//!
//! Source: `pkg/controller/cronjob/cronjob_controllerv2.go`.

mod plan;
mod schedule;

use crate::{
    controller_ref,
    error::{Error, Result},
    expectations::Expectations,
    server_clocks::ServerClocks,
    time::{now, requeue, until},
    writer::{DeleteOptions, Writer, subject},
};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use kube::{ResourceExt, api::PropagationPolicy};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{
    KubeSources, ObjectKey, Objects, Recorder, controller_of, owned_by, version_of,
};
use luthier_macros::async_impl;
use std::sync::Arc;

/// The controller that creates each CronJob's Jobs when they are due and trims its history.
#[derive(Debug)]
pub(crate) struct CronJobController {
    pub(crate) crons: Objects<CronJob>,
    pub(crate) jobs: Objects<Job>,
    pub(crate) writer: Writer,
    pub(crate) recorder: Recorder,
    /// This controller's writes to Jobs, and to CronJobs.
    pub(crate) expectations: (Expectations<ObjectKey>, Expectations<ObjectKey>),
    pub(crate) clocks: ServerClocks,
}

#[async_impl]
impl ControlLoop for CronJobController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "cronjob-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.crons).owned::<CronJob, _>(&self.jobs);
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.jobs.observed(self.expectations.0.last(key).0).await;
        self.crons.observed(self.expectations.1.last(key).0).await;
        let Some(cron) = self.crons.get(key) else {
            self.expectations.0.forget(key);
            self.expectations.1.forget(key);
            return Ok(Next::Done);
        };
        let jobs = self.jobs_of(key, &cron).await?;
        let at = now(&cx.env);
        let mut plan = plan::plan(&cron, &jobs, owned_by(&*cron), at);
        if plan.create.is_some() || !plan.trim.is_empty() {
            // A stale status may lack an earlier leader's run, whose Job is active or already gone.
            let live = self.writer.get_live(&*cron).await?;
            if live.is_none_or(|live| !same_state(&live, &cron)) {
                return Err(Error::conflict("reconcile", subject(&*cron)));
            }
        }
        let started = match &plan.create {
            Some((job, due)) => {
                self.start(key, &cron, job, *due, &plan.replace, &mut plan.status)
                    .await
            }
            None => Ok(()),
        };
        plan.status.active.take_if(|active| active.is_empty());
        if cron.status.as_ref() != Some(&plan.status) {
            let write = |live: &mut CronJob| {
                let current = live.status == cron.status;
                live.status = Some(plan.status.clone());
                current
            };
            let written = self.writer.update_status_if(&*cron, write).await?;
            self.expectations.1.record_write(key, version_of(&written));
        }
        for (warning, reason, note) in plan.events {
            self.recorder.about(&*cron, "", warning, reason, note);
        }
        // Trim only after the status update: until the status records a run, only its Job prevents
        // a second run.
        for job in &plan.trim {
            self.delete(key, &cron, job, "it exceeds the history limit")
                .await?;
        }
        started?;

        let Some(due) = plan.requeue_at else {
            return Ok(Next::Done);
        };
        // If this server's clock is behind another, it may be set forward during the wait.
        Ok(requeue([until(due, at), self.clocks.read().until(due)]))
    }
}

impl CronJobController {
    /// Returns the Jobs that `cron` controls or lists as active.
    async fn jobs_of(&self, key: &ObjectKey, cron: &CronJob) -> Result<Vec<Arc<Job>>> {
        let mut jobs = controller_ref::dependents(&self.jobs, cron);
        jobs.retain(|j| is_controlled(j, cron));
        self.expectations
            .0
            .remove_deleted(key, &mut jobs, |j| j.metadata.uid.as_deref().unwrap_or(""));
        for listed in cron.status.iter().flat_map(|s| s.active.iter().flatten()) {
            let name = listed.name.as_deref().unwrap_or("");
            if !name.is_empty() && jobs.iter().all(|j| j.metadata.uid != listed.uid) {
                let live: Option<Job> = self.writer.get(Some(&key.namespace), name).await?;
                jobs.extend(live.filter(|j| j.metadata.uid == listed.uid).map(Arc::new));
            }
        }
        Ok(jobs)
    }

    /// Deletes the Jobs of `replace`, creates `job`, and records both in `status`.
    async fn start(
        &self,
        key: &ObjectKey,
        cron: &CronJob,
        job: &Job,
        due: Timestamp,
        replace: &[Arc<Job>],
        status: &mut CronJobStatus,
    ) -> Result<()> {
        for old in replace {
            self.delete(key, cron, old, "concurrencyPolicy is Replace")
                .await?;
            if let Some(active) = &mut status.active {
                active.retain(|a| a.uid != old.metadata.uid);
            }
        }
        let created = match self.writer.create(job, "a scheduled run is due").await {
            Ok(created) => {
                let note = format!("Created job {}", created.name_any());
                self.recorder.normal(cron, "SuccessfulCreate", note);
                Some(created)
            }
            // An earlier attempt created it, unless an unrelated Job has the name.
            Err(e) if e.has_code(409) => {
                let live = self
                    .writer
                    .get::<Job>(Some(&key.namespace), &job.name_any())
                    .await?;
                Some(live.ok_or(e)?).filter(|j| is_controlled(j, cron))
            }
            Err(e) if e.is_namespace_terminating() => None,
            Err(e) => {
                let note = format!("Error creating job: {}", e.message());
                self.recorder.warning(cron, "FailedCreate", note);
                return Err(e);
            }
        };
        if let Some(job) = created {
            self.expectations.0.record_write(key, version_of(&job));
            plan::record_job(status, &job, due);
        }
        Ok(())
    }

    async fn delete(&self, key: &ObjectKey, cron: &CronJob, job: &Job, reason: &str) -> Result<()> {
        let options = DeleteOptions {
            propagation_policy: Some(PropagationPolicy::Background),
            ..DeleteOptions::because(reason)
        };
        let version = self.writer.delete(job, options).await.inspect_err(|e| {
            self.recorder.warning(
                cron,
                "FailedDelete",
                format!("Error deleting job: {}", e.message()),
            );
        })?;
        self.expectations.0.record_write(key, version);
        self.expectations
            .0
            .deleted(key, job.metadata.uid.as_deref().unwrap_or(""));
        self.recorder.normal(
            cron,
            "SuccessfulDelete",
            format!("Deleted job {}", job.name_any()),
        );
        Ok(())
    }
}

/// Returns whether a plan computed for one version of a CronJob is valid for the other.
fn same_state(a: &CronJob, b: &CronJob) -> bool {
    a.metadata.generation == b.metadata.generation
        && a.metadata.deletion_timestamp == b.metadata.deletion_timestamp
        && a.status == b.status
}

fn is_controlled(job: &Job, cron: &CronJob) -> bool {
    controller_of(job).is_some_and(|c| Some(&c.uid) == cron.metadata.uid.as_ref())
}
