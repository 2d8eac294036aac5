//! CronJob.
//!
//! Sources: `pkg/apis/batch/validation/validation.go` and `pkg/registry/batch/cronjob/strategy.go`.

use super::job_spec;
use crate::{
    builtin::{Rules, core::pod::template, empty::null_if_empty, rules::is_changed},
    extend::{Context, Resource},
    request::Write,
    tables::Column,
    validation::{Errors, Field},
};
use luthier_apimachinery::cron::{Schedule, time_zone};
use luthier_object::{kinds::Kind, tree::Tree};
use std::sync::Arc;

/// A Job's name is 11 bytes longer, and must fit a label.
const MAX_NAME_BYTES: usize = 52;
const CONTAINERS: &str = "spec.jobTemplate.spec.template.spec.containers";

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::new(validate)
        .with_prepare(prepare)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
        .with_status(Rules::UNCONSTRAINED)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Schedule", |row| row.text("spec.schedule"))
        .like("batch.v1.CronJobSpec.schedule"),
    Column::string("Timezone", |row| row.or("spec.timeZone", "<none>"))
        .like("batch.v1.CronJobSpec.timeZone"),
    Column::string("Suspend", |row| {
        if row.flag("spec.suspend") {
            "True".into()
        } else {
            "False".into()
        }
    })
    .declared_as("boolean")
    .like("batch.v1.CronJobSpec.suspend"),
    Column::integer("Active", |row| row.count("status.active"))
        .like("batch.v1.CronJobStatus.active"),
    Column::string("Last Schedule", |row| {
        if row.has("status.lastScheduleTime") {
            row.age("status.lastScheduleTime")
        } else {
            "<none>".into()
        }
    })
    .like("batch.v1.CronJobStatus.lastScheduleTime"),
    Column::AGE,
    Column::string("Containers", |row| row.each(CONTAINERS, "name").join(","))
        .about("The names of the containers.")
        .wide(),
    Column::string("Images", |row| row.each(CONTAINERS, "image").join(","))
        .about("The images of the containers.")
        .wide(),
    Column::string("Selector", |row| {
        row.selector("spec.jobTemplate.spec.selector")
    })
    .like("batch.v1.JobSpec.selector")
    .wide(),
];

fn prepare(_: &Context, write: &Write<'_>, new: &mut Tree) {
    template::drop_disabled(new, write.old, &["spec", "jobTemplate", "spec", "template"]);
    null_if_empty(
        new,
        write.old,
        "spec.jobTemplate.spec.podFailurePolicy.rules",
    );
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    if !is_changed(new, old, "spec") {
        return;
    }
    let name = new.dig("metadata.name");
    let spec = new.get("spec");
    if old.is_none() && name.text().len() > MAX_NAME_BYTES {
        errors.invalid(
            &name,
            format!("must have at most {MAX_NAME_BYTES} characters"),
        );
    }
    let (schedule, zone) = (spec.get("schedule"), spec.get("timeZone"));
    if schedule.is_empty() {
        errors.required(&schedule, "");
    } else if let Err(fault) = schedule.text().parse::<Schedule>() {
        errors.invalid(&schedule, fault.to_string());
    }
    if schedule.text().contains("TZ") {
        errors.invalid(&schedule, "must not have TZ or CRON_TZ; set `timeZone`");
    }
    if zone.exists() && is_changed(new, old, "spec.timeZone") {
        validate_zone(&zone, errors);
    }
    for count in [
        "startingDeadlineSeconds",
        "successfulJobsHistoryLimit",
        "failedJobsHistoryLimit",
    ] {
        errors.not_negative(&spec.get(count));
    }
    errors.one_of(
        &spec.get("concurrencyPolicy"),
        &["Allow", "Forbid", "Replace"],
    );
    let job = spec.dig("jobTemplate.spec");
    job_spec::validate(
        &job,
        old.map(|old| old.dig("spec.jobTemplate.spec")).as_ref(),
        errors,
    );
    let (selector, manual) = (job.get("selector"), job.get("manualSelector"));
    if selector.exists() {
        errors.invalid(
            &selector,
            "must be absent, because it is generated for each Job",
        );
    }
    if manual.flag() {
        errors.not_supported(&manual, &["false"]);
    }
}

fn validate_zone(zone: &Field<'_>, errors: &mut Errors) {
    let name = zone.text();
    let is_local = name.eq_ignore_ascii_case("local");
    if is_local {
        errors.invalid(
            zone,
            "must not depend on the server; name an IANA time zone",
        );
    }
    // The lookup ignores case, and Kubernetes does not.
    let is_respelled = |exact: &str| exact != name && exact.eq_ignore_ascii_case(&name);
    let is_known = !name.is_empty()
        && !is_local
        && time_zone(&name).is_ok_and(|found| !found.iana_name().is_some_and(is_respelled));
    if !is_known && name != "Local" {
        errors.invalid(zone, format!("unknown time zone {name}"));
    }
}

fn warnings(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    job_spec::warnings(new, old, "spec.jobTemplate.spec", warnings);
}
