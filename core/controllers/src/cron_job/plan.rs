//! The decisions of a CronJob reconcile, as pure functions.
//!
//! Source: `syncCronJob` in `pkg/controller/cronjob/cronjob_controllerv2.go`.

use super::schedule::{MAX_MISSED, latest, upcoming};
use crate::{
    conditions,
    job::is_finished,
    time::{add_seconds, api_time},
};
use jiff::{Timestamp, tz::TimeZone};
use k8s_openapi::{
    api::{
        batch::v1::{CronJob, CronJobStatus, Job},
        core::v1::ObjectReference,
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use kube::ResourceExt;
use luthier_apimachinery::cron::{Schedule, time_zone};
use luthier_kube::controller_of;
use std::sync::Arc;

/// The annotation that holds the time for which a Job was created.
const SCHEDULED_TIMESTAMP: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// The actions of one reconcile.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Active Jobs to delete under the `Replace` concurrency policy.
    pub(crate) replace: Vec<Arc<Job>>,
    /// Finished Jobs that exceed the history limits.
    pub(crate) trim: Vec<Arc<Job>>,
    /// The Job that is due, and its scheduled time.
    pub(crate) create: Option<(Job, Timestamp)>,
    pub(crate) status: CronJobStatus,
    /// The events to record: whether it is a warning, reason and message.
    pub(crate) events: Vec<(bool, &'static str, String)>,
    /// The time at which the next Job is due.
    pub(crate) requeue_at: Option<Timestamp>,
}

/// Computes the plan for a CronJob. `jobs` are the Jobs that it controls or lists as active.
pub(crate) fn plan(
    cron: &CronJob,
    jobs: &[Arc<Job>],
    owner: OwnerReference,
    at: Timestamp,
) -> Plan {
    let spec = &cron.spec;
    let mut out = Plan::default();
    update_status_from_jobs(cron, jobs, &mut out);
    if cron.metadata.deletion_timestamp.is_some() {
        return out;
    }
    trim(cron, jobs, &mut out.trim);
    let zone_name = spec.time_zone.as_deref().unwrap_or("");
    let zone = match time_zone(zone_name) {
        Ok(zone) => zone,
        Err(e) => {
            let note = format!("invalid timeZone: {zone_name:?}: {e}");
            out.events.push((true, "UnknownTimeZone", note));
            return out;
        }
    };
    if spec.suspend == Some(true) {
        return out;
    }
    if spec.schedule.contains("TZ") {
        let note = format!(
            "CRON_TZ or TZ used in schedule {:?} is not officially supported",
            spec.schedule
        );
        out.events.push((true, "UnsupportedSchedule", note));
    }
    let schedule = match spec.schedule.parse::<Schedule>() {
        Ok(s) => s,
        Err(e) => {
            let note = format!("unparseable schedule: {:?} : {e}", spec.schedule);
            out.events.push((true, "UnparseableSchedule", note));
            return out;
        }
    };
    let last = out.status.last_schedule_time.as_ref();
    let last = last
        .or(cron.metadata.creation_timestamp.as_ref())
        .map_or(at, |t| t.0);
    out.requeue_at = upcoming(&schedule, &zone, last, at);
    let oldest = spec
        .starting_deadline_seconds
        .map_or(last, |s| add_seconds(at, -s).max(last));
    let Some((due, missed)) = latest(&schedule, &zone, last, oldest, at) else {
        return out;
    };
    if missed > MAX_MISSED {
        let note = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        out.events.push((true, "TooManyMissedTimes", note.into()));
    }
    let new = build_job(cron, due, &zone, owner);
    // Names have a resolution of one minute, so a shorter `@every` finds its name taken.
    if jobs.iter().any(|j| j.metadata.name == new.metadata.name) {
        return out;
    }
    // Jobs created manually from the template are owned too, but are not active.
    let active: Vec<_> = jobs
        .iter()
        .filter(|j| is_listed(&out.status, j))
        .cloned()
        .collect();
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if !active.is_empty() => {
            let note = "Not starting job because prior execution is running and concurrency policy is Forbid";
            out.events.push((false, "JobAlreadyActive", note.into()));
            return out;
        }
        Some("Replace") => out.replace = active,
        _ => {}
    }
    out.create = Some((new, due));
    out
}

/// Updates the status from the observed Jobs.
fn update_status_from_jobs(cron: &CronJob, jobs: &[Arc<Job>], out: &mut Plan) {
    let mut status = cron.status.clone().unwrap_or_default();
    let recorded = status.last_schedule_time.as_ref().map(|t| t.0);
    if let Some(active) = &mut status.active {
        active.retain(|listed| {
            let name = listed.name.as_deref().unwrap_or("");
            let (reason, note) = match jobs.iter().find(|j| j.metadata.uid == listed.uid) {
                Some(job) if !is_finished(job) => return true,
                Some(job) => {
                    let end = if succeeded(job) { "Complete" } else { "Failed" };
                    (
                        "SawCompletedJob",
                        format!("Saw completed job: {name}, condition: {end}"),
                    )
                }
                None => ("MissingJob", format!("Active job went missing: {name}")),
            };
            out.events.push((false, reason, note));
            false
        });
    }
    for job in jobs {
        if let Some(due) = scheduled_for(cron, job).filter(|due| Some(*due) > recorded) {
            // It was created, but the response or the status update after it was lost.
            record_job(&mut status, job, due);
        } else if !is_finished(job)
            && !is_listed(&status, job)
            && job.metadata.deletion_timestamp.is_none()
        {
            let note = format!(
                "Saw a job that the controller did not create or forgot: {}",
                job.name_any()
            );
            out.events.push((true, "UnexpectedJob", note));
        }
        if succeeded(job) {
            let end = job.status.as_ref().and_then(|s| s.completion_time.clone());
            status.last_successful_time = status.last_successful_time.max(end);
        }
    }
    out.status = status;
}

fn is_listed(status: &CronJobStatus, job: &Job) -> bool {
    status
        .active
        .iter()
        .flatten()
        .any(|a| a.uid == job.metadata.uid)
}

/// Returns the time for which this controller created `job`, if it did.
fn scheduled_for(cron: &CronJob, job: &Job) -> Option<Timestamp> {
    let due = job.annotations().get(SCHEDULED_TIMESTAMP)?.parse().ok()?;
    (job.name_any() == job_name(cron, due)).then_some(due)
}

fn job_name(cron: &CronJob, due: Timestamp) -> String {
    format!("{}-{}", cron.name_any(), due.as_second().div_euclid(60))
}

/// Returns the entry of `status.active` for a Job.
fn reference(job: &Job) -> ObjectReference {
    ObjectReference {
        api_version: Some("batch/v1".into()),
        kind: Some("Job".into()),
        name: job.metadata.name.clone(),
        namespace: job.metadata.namespace.clone(),
        uid: job.metadata.uid.clone(),
        resource_version: None,
        field_path: None,
    }
}

fn succeeded(job: &Job) -> bool {
    let job_conditions = job
        .status
        .as_ref()
        .and_then(|s| s.conditions.as_deref())
        .unwrap_or(&[]);
    conditions::is_true(job_conditions, "Complete")
}

/// Appends the finished Jobs that exceed the history limits to `out`, oldest first.
fn trim(cron: &CronJob, jobs: &[Arc<Job>], out: &mut Vec<Arc<Job>>) {
    let spec = &cron.spec;
    let limits = [
        (true, spec.successful_jobs_history_limit),
        (false, spec.failed_jobs_history_limit),
    ];
    for (successful, limit) in limits {
        let Some(limit) = limit.and_then(|n| usize::try_from(n).ok()) else {
            continue;
        };
        let finished = jobs
            .iter()
            .filter(|j| is_finished(j) && succeeded(j) == successful);
        let owned = |j: &Job| controller_of(j).map(|c| &c.uid) == cron.metadata.uid.as_ref();
        let mut finished: Vec<_> = finished
            .filter(|j| j.metadata.deletion_timestamp.is_none() && owned(j))
            .collect();
        finished.sort_by_cached_key(|j| {
            let started = j.status.as_ref().and_then(|s| s.start_time.clone());
            (started.is_none(), started, j.name_any())
        });
        out.extend(
            finished[..finished.len().saturating_sub(limit)]
                .iter()
                .map(|j| (*j).clone()),
        );
    }
}

/// Builds the Job scheduled for `due`. Its name contains that time, so creation is idempotent.
fn build_job(cron: &CronJob, due: Timestamp, zone: &TimeZone, owner: OwnerReference) -> Job {
    let template = cron.spec.job_template.clone();
    let meta = template.metadata.unwrap_or_default();
    let mut annotations = meta.annotations.unwrap_or_default();
    let local = due
        .to_zoned(zone.clone())
        .strftime("%Y-%m-%dT%H:%M:%S%:z")
        .to_string();
    let local = local
        .strip_suffix("+00:00")
        .map(|t| format!("{t}Z"))
        .unwrap_or(local);
    annotations.insert(SCHEDULED_TIMESTAMP.into(), local);
    Job {
        metadata: ObjectMeta {
            name: Some(job_name(cron, due)),
            namespace: cron.namespace(),
            labels: meta.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![owner]),
            ..Default::default()
        },
        spec: template.spec,
        status: None,
    }
}

/// Records in the status that a Job was created.
pub(crate) fn record_job(status: &mut CronJobStatus, job: &Job, due: Timestamp) {
    if !is_finished(job) && !is_listed(status, job) {
        status.active.get_or_insert_default().push(reference(job));
    }
    status.last_schedule_time = status.last_schedule_time.take().max(Some(api_time(due)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::{
        api::batch::v1::{CronJobSpec, JobCondition, JobStatus},
        apimachinery::pkg::apis::meta::v1::Time,
    };

    fn time(text: &str) -> Timestamp {
        format!("2026-03-01T{text}Z").parse().unwrap()
    }

    fn cron(policy: &str) -> CronJob {
        let mut c = CronJob {
            spec: CronJobSpec {
                schedule: "0 * * * *".into(),
                concurrency_policy: Some(policy.into()),
                successful_jobs_history_limit: Some(1),
                ..Default::default()
            },
            ..Default::default()
        };
        c.metadata.name = Some("tick".into());
        c.metadata.creation_timestamp = Some(Time(time("09:30:00")));
        c
    }

    fn job_started_at(name: &str, started: &str, condition: Option<&str>) -> Arc<Job> {
        let mut j = Job {
            status: Some(JobStatus {
                start_time: Some(Time(time(started))),
                completion_time: condition.map(|_| Time(time(started))),
                conditions: condition.map(|c| {
                    vec![JobCondition {
                        type_: c.into(),
                        status: "True".into(),
                        ..Default::default()
                    }]
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        j.metadata.name = Some(name.into());
        j.metadata.uid = Some(name.into());
        Arc::new(j)
    }

    #[test]
    fn job_is_created_when_due_and_only_for_the_latest_missed_time() {
        let p = |at| plan(&cron("Allow"), &[], OwnerReference::default(), time(at));
        let early = p("09:59:59");
        assert!(early.create.is_none());
        assert_eq!(early.requeue_at, Some(time("10:00:00")));
        let (job, due) = p("13:20:00").create.unwrap();
        assert_eq!(due, time("13:00:00"));
        assert_eq!(job.name_any(), format!("tick-{}", due.as_second() / 60));
        let stamp = &job.annotations()["batch.kubernetes.io/cronjob-scheduled-timestamp"];
        assert_eq!(stamp, "2026-03-01T13:00:00Z");
    }

    #[test]
    fn job_is_not_created_after_the_starting_deadline() {
        let mut c = cron("Allow");
        c.spec.starting_deadline_seconds = Some(60);
        assert!(
            plan(&c, &[], OwnerReference::default(), time("10:00:30"))
                .create
                .is_some()
        );
        assert!(
            plan(&c, &[], OwnerReference::default(), time("10:02:00"))
                .create
                .is_none()
        );
    }

    #[test]
    fn job_is_created_under_the_largest_starting_deadline() {
        let mut c = cron("Allow");
        c.spec.starting_deadline_seconds = Some(i64::MAX);
        let created = plan(&c, &[], OwnerReference::default(), time("10:02:00")).create;
        assert_eq!(created.unwrap().1, time("10:00:00"));
    }

    #[test]
    fn concurrency_policy_allows_forbids_or_replaces_an_active_job() {
        let running = [job_started_at("a", "09:45:00", None)];
        let p = |policy| {
            let mut cron = cron(policy);
            cron.status.get_or_insert_default().active = Some(vec![reference(&running[0])]);
            plan(&cron, &running, OwnerReference::default(), time("10:00:01"))
        };
        assert!(p("Allow").create.is_some() && p("Allow").replace.is_empty());
        assert!(p("Forbid").create.is_none());
        assert!(p("Replace").create.is_some() && p("Replace").replace.len() == 1);
    }

    #[test]
    fn history_is_trimmed_and_the_last_success_is_recorded() {
        let jobs = [
            job_started_at("b", "09:40:00", Some("Complete")),
            job_started_at("a", "09:35:00", Some("Complete")),
            job_started_at("c", "09:36:00", Some("Failed")),
        ];
        let p = plan(
            &cron("Allow"),
            &jobs,
            OwnerReference::default(),
            time("09:50:00"),
        );
        let trimmed: Vec<_> = p.trim.iter().map(|j| j.name_any()).collect();
        assert_eq!(trimmed, ["a"]);
        assert_eq!(p.status.last_successful_time, Some(Time(time("09:40:00"))));
        assert_eq!(p.status.active, None);
    }

    #[test]
    fn manual_job_is_neither_replaced_nor_waited_for() {
        let jobs = [job_started_at("by-hand", "09:45:00", None)];
        for policy in ["Forbid", "Replace"] {
            let p = plan(
                &cron(policy),
                &jobs,
                OwnerReference::default(),
                time("10:00:01"),
            );
            assert!(p.create.is_some() && p.replace.is_empty(), "{policy}");
            assert_eq!(p.status.active, None);
        }
    }

    #[test]
    fn job_whose_status_update_was_lost_becomes_active() {
        let (cron, due) = (cron("Forbid"), time("10:00:00"));
        let lost = Arc::new(build_job(
            &cron,
            due,
            &TimeZone::UTC,
            OwnerReference::default(),
        ));
        let p = plan(&cron, &[lost], OwnerReference::default(), time("11:00:01"));
        assert!(p.create.is_none());
        assert_eq!(p.status.last_schedule_time, Some(Time(due)));
        assert_eq!(p.status.active.unwrap().len(), 1);
    }
}
