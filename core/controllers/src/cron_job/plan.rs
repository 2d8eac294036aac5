//! What a CronJob's turn comes to: no clock, no client.

use super::schedule::{MAX_MISSED, latest, upcoming};
use crate::{
    conditions,
    job::is_finished,
    time::{plus, stamp},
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
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// What to do.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Active Jobs that give way to the next one.
    pub(crate) replace: Vec<Arc<Job>>,
    /// Finished Jobs beyond the history's limits.
    pub(crate) trim: Vec<Arc<Job>>,
    /// The Job whose time has come, and that time.
    pub(crate) create: Option<(Job, Timestamp)>,
    pub(crate) status: CronJobStatus,
    /// What to say: whether it is a warning, reason, note.
    pub(crate) notes: Vec<(bool, &'static str, String)>,
    /// When the next Job is due.
    pub(crate) again: Option<Timestamp>,
}

/// Decides for a CronJob. `jobs` are those that it controls or lists as active.
pub(crate) fn plan(
    cron: &CronJob,
    jobs: &[Arc<Job>],
    owner: OwnerReference,
    at: Timestamp,
) -> Plan {
    let spec = &cron.spec;
    let mut out = Plan::default();
    observe(cron, jobs, &mut out);
    if cron.metadata.deletion_timestamp.is_some() {
        return out;
    }
    trim(cron, jobs, &mut out.trim);
    let zone_name = spec.time_zone.as_deref().unwrap_or("");
    let zone = match time_zone(zone_name) {
        Ok(zone) => zone,
        Err(e) => {
            let note = format!("invalid timeZone: {zone_name:?}: {e}");
            out.notes.push((true, "UnknownTimeZone", note));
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
        out.notes.push((true, "UnsupportedSchedule", note));
    }
    let schedule = match spec.schedule.parse::<Schedule>() {
        Ok(s) => s,
        Err(e) => {
            let note = format!("unparseable schedule: {:?} : {e}", spec.schedule);
            out.notes.push((true, "UnparseableSchedule", note));
            return out;
        }
    };
    let last = out.status.last_schedule_time.as_ref();
    let last = last
        .or(cron.metadata.creation_timestamp.as_ref())
        .map_or(at, |t| t.0);
    out.again = upcoming(&schedule, &zone, last, at);
    let oldest = spec
        .starting_deadline_seconds
        .map_or(last, |s| plus(at, -s).max(last));
    let Some((due, missed)) = latest(&schedule, &zone, last, oldest, at) else {
        return out;
    };
    if missed > MAX_MISSED {
        let note = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        out.notes.push((true, "TooManyMissedTimes", note.into()));
    }
    let new = job(cron, due, &zone, owner);
    // Names have a resolution of one minute, so a shorter `@every` finds its name taken.
    if jobs.iter().any(|j| j.metadata.name == new.metadata.name) {
        return out;
    }
    // Jobs made by hand from the template are owned too, but are not active.
    let active: Vec<_> = jobs
        .iter()
        .filter(|j| is_listed(&out.status, j))
        .cloned()
        .collect();
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if !active.is_empty() => {
            let note = "Not starting job because prior execution is running and concurrency policy is Forbid";
            out.notes.push((false, "JobAlreadyActive", note.into()));
            return out;
        }
        Some("Replace") => out.replace = active,
        _ => {}
    }
    out.create = Some((new, due));
    out
}

/// Brings the status up to date with the Jobs.
fn observe(cron: &CronJob, jobs: &[Arc<Job>], out: &mut Plan) {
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
            out.notes.push((false, reason, note));
            false
        });
    }
    for job in jobs {
        if let Some(due) = scheduled_for(cron, job).filter(|due| Some(*due) > recorded) {
            // It was created, but the response or the status update after it was lost.
            note(&mut status, job, due);
        } else if !is_finished(job)
            && !is_listed(&status, job)
            && job.metadata.deletion_timestamp.is_none()
        {
            let note = format!(
                "Saw a job that the controller did not create or forgot: {}",
                job.name_any()
            );
            out.notes.push((true, "UnexpectedJob", note));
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
    let due = job.annotations().get(SCHEDULED)?.parse().ok()?;
    (job.name_any() == job_name(cron, due)).then_some(due)
}

fn job_name(cron: &CronJob, due: Timestamp) -> String {
    format!("{}-{}", cron.name_any(), due.as_second().div_euclid(60))
}

/// How a status names a Job that runs.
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
    let known = job
        .status
        .as_ref()
        .and_then(|s| s.conditions.as_deref())
        .unwrap_or(&[]);
    conditions::is_true(known, "Complete")
}

/// Finished Jobs beyond the limits, oldest first.
fn trim(cron: &CronJob, jobs: &[Arc<Job>], out: &mut Vec<Arc<Job>>) {
    let spec = &cron.spec;
    let limits = [
        (true, spec.successful_jobs_history_limit),
        (false, spec.failed_jobs_history_limit),
    ];
    for (well, limit) in limits {
        let Some(limit) = limit.and_then(|n| usize::try_from(n).ok()) else {
            continue;
        };
        let ended = jobs
            .iter()
            .filter(|j| is_finished(j) && succeeded(j) == well);
        let owned = |j: &Job| controller_of(j).map(|c| &c.uid) == cron.metadata.uid.as_ref();
        let mut ended: Vec<_> = ended
            .filter(|j| j.metadata.deletion_timestamp.is_none() && owned(j))
            .collect();
        ended.sort_by_cached_key(|j| {
            let started = j.status.as_ref().and_then(|s| s.start_time.clone());
            (started.is_none(), started, j.name_any())
        });
        out.extend(
            ended[..ended.len().saturating_sub(limit)]
                .iter()
                .map(|j| (*j).clone()),
        );
    }
}

/// The Job of this time. Its name holds the time, so that it is made once.
fn job(cron: &CronJob, due: Timestamp, zone: &TimeZone, owner: OwnerReference) -> Job {
    let template = cron.spec.job_template.clone();
    let meta = template.metadata.unwrap_or_default();
    let mut notes = meta.annotations.unwrap_or_default();
    let local = due
        .to_zoned(zone.clone())
        .strftime("%Y-%m-%dT%H:%M:%S%:z")
        .to_string();
    let local = local
        .strip_suffix("+00:00")
        .map(|t| format!("{t}Z"))
        .unwrap_or(local);
    notes.insert(SCHEDULED.into(), local);
    Job {
        metadata: ObjectMeta {
            name: Some(job_name(cron, due)),
            namespace: cron.namespace(),
            labels: meta.labels,
            annotations: Some(notes),
            owner_references: Some(vec![owner]),
            ..Default::default()
        },
        spec: template.spec,
        status: None,
    }
}

/// Notes in the status that a Job was made.
pub(crate) fn note(status: &mut CronJobStatus, job: &Job, due: Timestamp) {
    if !is_finished(job) && !is_listed(status, job) {
        status.active.get_or_insert_default().push(reference(job));
    }
    status.last_schedule_time = status.last_schedule_time.take().max(Some(stamp(due)));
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

    fn ran(name: &str, started: &str, condition: Option<&str>) -> Arc<Job> {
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
    fn a_job_is_made_when_its_time_has_come_and_only_the_last_missed_one() {
        let p = |at| plan(&cron("Allow"), &[], OwnerReference::default(), time(at));
        let early = p("09:59:59");
        assert!(early.create.is_none());
        assert_eq!(early.again, Some(time("10:00:00")));
        let (job, due) = p("13:20:00").create.unwrap();
        assert_eq!(due, time("13:00:00"));
        assert_eq!(job.name_any(), format!("tick-{}", due.as_second() / 60));
        let stamp = &job.annotations()["batch.kubernetes.io/cronjob-scheduled-timestamp"];
        assert_eq!(stamp, "2026-03-01T13:00:00Z");
    }

    #[test]
    fn a_start_too_late_is_no_start() {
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
    fn the_policy_decides_about_a_job_that_still_runs() {
        let running = [ran("a", "09:45:00", None)];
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
    fn old_jobs_go_and_the_last_success_is_noted() {
        let jobs = [
            ran("b", "09:40:00", Some("Complete")),
            ran("a", "09:35:00", Some("Complete")),
            ran("c", "09:36:00", Some("Failed")),
        ];
        let p = plan(
            &cron("Allow"),
            &jobs,
            OwnerReference::default(),
            time("09:50:00"),
        );
        let gone: Vec<_> = p.trim.iter().map(|j| j.name_any()).collect();
        assert_eq!(gone, ["a"]);
        assert_eq!(p.status.last_successful_time, Some(Time(time("09:40:00"))));
        assert_eq!(p.status.active, None);
    }

    #[test]
    fn job_made_by_hand_is_neither_replaced_nor_waited_for() {
        let jobs = [ran("by-hand", "09:45:00", None)];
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
        let lost = Arc::new(job(&cron, due, &TimeZone::UTC, OwnerReference::default()));
        let p = plan(&cron, &[lost], OwnerReference::default(), time("11:00:01"));
        assert!(p.create.is_none());
        assert_eq!(p.status.last_schedule_time, Some(Time(due)));
        assert_eq!(p.status.active.unwrap().len(), 1);
    }
}
