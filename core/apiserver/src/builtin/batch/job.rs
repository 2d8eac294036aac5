//! Job.
//!
//! Sources: `pkg/apis/batch/validation/validation.go` and `pkg/registry/batch/job/strategy.go`.

use super::{job_spec, job_status};
use crate::{
    builtin::{Rules, empty::null_if_empty, rules::is_changed, workload},
    extend::{Context, Resource},
    request::{Policy, Write},
    tables::{Column, Row, since},
    validation::{Errors, Field, name, selector},
};
use luthier_object::{kinds::Kind, tree::Tree};
use std::sync::Arc;

const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";
/// The labels that identify a Job's pods, each with the field of the Job that is its value.
const LABELS: [(&str, &str); 4] = [
    ("controller-uid", "metadata.uid"),
    ("job-name", "metadata.name"),
    (UID_LABEL, "metadata.uid"),
    ("batch.kubernetes.io/job-name", "metadata.name"),
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let rules = Rules::new(validate)
        .with_defaults(renumber_spec)
        .with_prepare(prepare)
        .with_warnings(warnings);
    let mut resource = rules.resource(kind, COLUMNS);
    resource.propagation = Some(Policy::Orphan);
    resource.propagation_warning =
        Some("the Job's pods are kept; set propagationPolicy to Background to delete them");
    resource.with_status(Rules::new(job_status::validate))
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Status", state).about("The state of the Job."),
    Column::string("Completions", completions).like("batch.v1.JobStatus.succeeded"),
    Column::string("Duration", duration).about("The time from its start to its completion."),
    Column::AGE,
    Column::CONTAINERS,
    Column::IMAGES,
    Column::string("Selector", |row| row.selector("spec.selector"))
        .like("batch.v1.JobSpec.selector")
        .wide(),
];

fn state(row: Row<'_>) -> String {
    let holds = |state: &&str| match *state {
        "Terminating" => row.has("metadata.deletionTimestamp"),
        condition => row.condition(condition).text("status") == "True",
    };
    let states = [
        "Complete",
        "Failed",
        "Terminating",
        "Suspended",
        "FailureTarget",
        "SuccessCriteriaMet",
    ];
    states.into_iter().find(holds).unwrap_or("Running").into()
}

fn completions(row: Row<'_>) -> String {
    let done = row.number("status.succeeded");
    match (row.some("spec.completions"), row.number("spec.parallelism")) {
        (Some(desired), _) => format!("{done}/{desired}"),
        (None, parallelism @ 2..) => format!("{done}/1 of {parallelism}"),
        (None, _) => format!("{done}/1"),
    }
}

fn duration(row: Row<'_>) -> String {
    let end = row.text("status.completionTime").parse().unwrap_or(row.now);
    row.some("status.startTime")
        .map_or_else(String::new, |start| since(Some(&start), end))
}

/// Recreates a spec that was sent before the metadata, if the labels are about to be defaulted.
/// [`has_default_labels`] recognizes the default by the order of the nodes.
fn renumber_spec(job: &mut Tree) {
    let root = job.root();
    if let Some(spec) = job.get(root, "spec")
        && job.get(root, "metadata") > Some(spec)
        && job.path(&["metadata", "labels"]).is_none()
        && Field::root(job)
            .peek("spec.template.metadata.labels")
            .exists()
    {
        let sent = job.clone();
        job.unlink(root, spec);
        job.graft(root, "spec", &sent, spec);
    }
}

/// Gives a new Job the labels that identify its pods, and a selector for them.
fn prepare(cx: &Context, write: &Write<'_>, new: &mut Tree) {
    workload::prepare(cx, write, new);
    null_if_empty(new, write.old, "spec.podFailurePolicy.rules");
    let job = Field::root(new);
    if write.old.is_some() || job.dig("spec.manualSelector").flag() {
        return;
    }
    // In Kubernetes, labels that default to the template's are the same map.
    let shares_labels = has_default_labels(write, &job);
    let has_labels = job.dig("metadata.labels").exists();
    for (key, value) in LABELS.map(|(key, source)| (key, job.dig(source).string())) {
        let mut add_to = |path: &str| {
            let map = path
                .split('.')
                .fold(new.root(), |at, name| new.object_at(at, name));
            if new.get(map, key).is_none() {
                new.set(map, key, &value);
            }
        };
        add_to("spec.template.metadata.labels");
        // A name that is no label value is reported for the template only.
        if shares_labels || !has_labels && name::label_value(&value).is_empty() {
            add_to("metadata.labels");
        }
        if key == UID_LABEL {
            add_to("spec.selector.matchLabels");
        }
    }
}

/// Returns whether the labels of a new Job were copied from its template.
fn has_default_labels(write: &Write<'_>, job: &Field<'_>) -> bool {
    let labels = job.dig("metadata.labels");
    if !labels.exists() || !labels.same(&job.dig("spec.template.metadata.labels")) {
        return false;
    }
    if write.request.is_apply() {
        let is_owner = |entry: Field<'_>| {
            // A tree keeps `fieldsV1` as unparsed text.
            Tree::parse(entry.get("fieldsV1").json().into())
                .is_ok_and(|set| set.path(&["f:metadata", "f:labels"]).is_some())
        };
        return !job.dig("metadata.managedFields").each().any(is_owner);
    }
    // Nodes are numbered in order of creation, so a default comes after all that the client sent.
    [job.get("metadata"), job.get("spec"), labels].is_sorted_by_key(|field| field.position().1)
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    if !is_changed(new, old, "spec") {
        return;
    }
    let spec = new.get("spec");
    let before = old.map(|old| old.get("spec"));
    if spec.get("selector").exists() && !spec.get("manualSelector").flag() {
        validate_generated_selector(new, old, errors);
    }
    validate_spec(&spec, before.as_ref(), errors);
    let job = new.dig("metadata.name");
    let completions = spec.get("completions").int();
    let host = format!("{}-{}", job.text(), completions - 1);
    if job_spec::is_indexed(&spec) && completions > 0 && !name::is_label(&host) {
        errors.invalid(
            &job,
            format!("gives a pod the host name {host}, which is not a DNS label"),
        );
    }
    if let Some(old) = old {
        // Kubernetes reports the faults of an updated spec twice.
        validate_spec(&spec, before.as_ref(), errors);
        validate_change(&spec, old, errors);
    }
}

fn validate_spec(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    job_spec::validate(spec, old, errors);
    let selector = spec.get("selector");
    if !selector.exists() {
        errors.required(&selector, "");
    }
    if workload::is_valid_selector(&selector, errors) {
        workload::selects_template(spec, errors);
    }
}

fn validate_generated_selector(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    const PATH: &str = "spec.template.metadata.labels";
    let has_all = |job: &Field<'_>| {
        LABELS[2..]
            .iter()
            .all(|(key, _)| job.dig(PATH).get(key).exists())
    };
    let required = if old.is_none_or(has_all) {
        &LABELS[..]
    } else {
        &LABELS[..2]
    };
    let labels = new.dig(PATH);
    let mut generated = Tree::object();
    for (key, source) in required {
        let path = format!("{PATH}[{key}]");
        let value = new.dig(source).string();
        let label = labels.get(key).called(&path);
        if !label.exists() {
            errors.required(&label, &format!("must be {value:?}"));
        } else if label.text() != value {
            errors.invalid(&label, format!("must be {value:?}"));
        }
        generated.set(generated.root(), key, &value);
    }
    let selector = new.dig("spec.selector");
    if workload::is_valid_selector(&selector, &mut Errors::default())
        && !selector::selects(&selector, &Field::root(&generated))
    {
        errors.invalid(&selector, "is generated, unless `manualSelector` is true");
    }
}

fn validate_change(spec: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    const IMMUTABLE: [&str; 6] = [
        "selector",
        "completionMode",
        "podFailurePolicy",
        "backoffLimitPerIndex",
        "managedBy",
        "successPolicy",
    ];
    let (before, status) = (old.get("spec"), old.get("status"));
    errors.immutable(spec, Some(&before), &IMMUTABLE);
    let (completions, previous) = (spec.get("completions"), before.get("completions"));
    if !job_spec::is_indexed(spec) {
        errors.unchanged(&completions, &previous);
    } else if completions.exists()
        && !completions.same(&previous)
        && !completions.same(&spec.get("parallelism"))
    {
        errors.invalid(
            &completions,
            "can only change to the value of `parallelism`",
        );
    }
    let is_stopped = before.get("suspend").flag()
        && status.get("active").int() == 0
        && (!status.get("startTime").exists() || job_status::has(&status, "Suspended", "True"));
    let pod = spec.dig("template.spec");
    if !is_stopped {
        errors.immutable(spec, Some(&before), &["template"]);
    } else if !is_same_but_for_scheduling(&pod, &before.dig("template.spec")) {
        errors.invalid(&pod, "field is immutable");
    }
}

/// Compares pod specs without their choice of nodes and the resources of their containers.
fn is_same_but_for_scheduling(new: &Field<'_>, old: &Field<'_>) -> bool {
    let are_same = |list| {
        let (new, old) = (new.get(list), old.get(list));
        new.len() == old.len()
            && new
                .items()
                .zip(old.items())
                .all(|(new, old)| new.same_except(&old, &["resources"]))
    };
    let apart = [
        "nodeSelector",
        "tolerations",
        "schedulingGates",
        "affinity",
        "containers",
        "initContainers",
    ];
    new.same_except(old, &apart)
        && new
            .get("affinity")
            .same_except(&old.get("affinity"), &["nodeAffinity"])
        && are_same("containers")
        && are_same("initContainers")
}

fn warnings(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    job_spec::warnings(new, old, "spec", warnings);
}
