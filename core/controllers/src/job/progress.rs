//! The choice of the status changes of a Job that are written at once. Kubernetes delays all that
//! follow from a pod by a second (`SyncJobBatchPeriod` in `pkg/controller/job/job_controller.go`).

use super::plan::Plan;
use crate::pod_control::BURST_REPLICAS;
use k8s_openapi::api::batch::v1::{Job, JobStatus};

/// Returns whether the status of `plan` must replace the stored one at once.
pub(super) fn is_urgent(job: &Job, plan: &Plan) -> bool {
    let Some(old) = &job.status else {
        return true;
    };
    let new = &plan.status;

    let is_running = new.active.is_some() && job.metadata.deletion_timestamp.is_none();
    if !is_running
        || !plan.discard.is_empty()
        || old.conditions != new.conditions
        || old.start_time != new.start_time
        // A status lists a limited number of uncounted pods.
        || plan.remove_finalizers.len() >= BURST_REPLICAS / 2
    {
        return true;
    }

    // While pods finish and are replaced, all the counts keep changing.
    let with_old_counts = JobStatus {
        active: old.active,
        ready: old.ready,
        terminating: old.terminating,
        ..new.clone()
    };
    with_old_counts == *old && (old.active != new.active || new.ready == new.active)
}
