//! Pods, and the rules of their spec, which also hold in templates.
//!
//! Source: `pkg/registry/core/pod/strategy.go`.

mod annotations;
mod container;
mod environment;
pub(crate) mod host_programs;
mod mounts;
mod network_view;
mod placement;
mod prepare;
mod probe;
mod profile;
mod requirements;
mod resize;
mod security;
mod spec;
mod status;
mod summary;
pub(crate) mod template;
mod update;
mod volumes;
mod warnings;
mod windows;

use crate::{
    builtin::Rules,
    extend::{Claims, Context, DeleteOptions, Deletion, FieldMask, Resource, Strategy, Write},
    tables::{Column, Printer},
    validation::{Errors, Field},
};
pub(crate) use container::PROTOCOLS;
use luthier_object::{
    kinds::Kind,
    status::{FieldError, Result},
    tree::Tree,
};
pub(crate) use placement::{TAINT_EFFECTS, tolerations};
pub(crate) use probe::port_or_name;
pub(crate) use requirements::overhead;
use std::sync::Arc;

const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];
/// The path of an error that concerns no single field.
const WHOLE_OBJECT: &str = "[]";

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Ready", |row| summary::summary(row.object, row.now).ready)
        .about("The number of containers that are ready, and of all."),
    Column::string("Status", |row| summary::summary(row.object, row.now).status)
        .about("The phase, or the reason why a container is not running."),
    Column::string("Restarts", |row| {
        summary::summary(row.object, row.now).restarts
    })
    .about("The number of container restarts, and the time since the last."),
    Column::AGE,
    Column::string("IP", |row| row.or("status.podIP", "<none>"))
        .like("core.v1.PodStatus.podIP")
        .wide(),
    Column::string("Node", |row| row.or("spec.nodeName", "<none>"))
        .like("core.v1.PodSpec.nodeName")
        .wide(),
    Column::string("Nominated Node", |row| {
        row.or("status.nominatedNodeName", "<none>")
    })
    .like("core.v1.PodStatus.nominatedNodeName")
    .wide(),
    Column::string("Readiness Gates", |row| summary::gates(row.object))
        .like("core.v1.PodSpec.readinessGates")
        .wide(),
];

const RULES: Rules = Rules::new(validate).with_warnings(warnings::of_pod);

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let status = FieldMask::STATUS.with_fixed_metadata(&["ownerReferences", "deletionTimestamp"]);
    let of_spec = |mut mask: FieldMask| {
        mask.owns_dropped = true;
        mask.without_metadata()
    };
    let ephemeral = of_spec(FieldMask::only(&["spec", "ephemeralContainers"]));
    let mut resource = Resource::stored(kind, Pods)
        .with_part("status", status, status::RULES)
        .with_part(
            "ephemeralcontainers",
            ephemeral,
            Rules::new(update::ephemeral_containers),
        )
        .with_part(
            "resize",
            of_spec(FieldMask::custom(resize::mask)),
            Rules::new(resize::validate),
        );
    resource.printer = Printer::new(COLUMNS).with_conditions(summary::conditions);
    resource.redaction = Some(&network_view::REDACTION);
    resource.decoded = Some(Arc::default());
    resource
}

struct Pods;

impl Strategy for Pods {
    fn set_defaults(&self, _: &Kind, pod: &mut Tree) {
        let grace = pod.path(&["spec", "terminationGracePeriodSeconds"]);
        if let Some(grace) = grace.filter(|at| pod.i64(*at).is_some_and(i64::is_negative)) {
            pod.replace(grace, 1);
        }
        status::pair_addresses(pod);
    }

    fn prepare(
        &self,
        cx: &Context,
        write: &Write<'_>,
        new: &mut Tree,
        _: &mut Claims,
    ) -> Result<()> {
        template::drop_disabled(new, write.old, &[]);
        // Admission has done this, but a later mutation may have set an image or removed the volume.
        host_programs::declare_access(new, write.old);
        if write.old.is_none() {
            prepare::new_pod(cx, write.request, new);
        }
        Ok(())
    }

    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        RULES.validate(write, new)
    }

    fn warnings(&self, write: &Write<'_>, new: &Tree) -> Vec<String> {
        RULES.warnings(write, new)
    }

    fn deletion(&self, old: &Tree, options: &DeleteOptions) -> Deletion {
        let pod = Field::root(old);
        let has_nothing_to_stop = pod.peek("spec.nodeName").is_empty()
            || pod.peek("status.phase").is_in(&["Failed", "Succeeded"]);
        let grace = options
            .grace
            .unwrap_or(pod.peek("spec.terminationGracePeriodSeconds").int());
        Deletion::Graceful(if has_nothing_to_stop { 0 } else { grace })
    }
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    validate_content(new, old, errors);
    if let Some(old) = old {
        annotations::validate_update(new, old, errors);
        return update::spec(&new.get("spec"), &old.get("spec"), errors);
    }
    let spec = new.get("spec");
    errors.forbid(
        &spec.get("ephemeralContainers"),
        "can only be added later, through the subresource ephemeralcontainers",
    );
    if !spec.get("schedulingGates").is_empty() {
        errors.forbid(
            &spec.get("nodeName"),
            "a pod with schedulingGates cannot have a node",
        );
    }
    profile::annotations_match(new, errors);
}

/// Validates the annotations and the spec, as far as they are new.
fn validate_content(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    annotations::validate(new, old, "metadata.annotations", errors);
    if old.is_none_or(|old| !new.get("spec").same(&old.get("spec"))) {
        let check = |pod: &Field<'_>, errors: &mut Errors| {
            spec::validate(&pod.get("spec"), Some(&pod.get("metadata")), old, errors);
        };
        errors.ratchet(new, old, &check);
    }
}

/// Calls `visit` with each container of a spec, of all three lists.
fn each_container(spec: &Field<'_>, visit: &mut dyn FnMut(&Field<'_>)) {
    for list in CONTAINER_LISTS {
        for container in spec.get(list).items() {
            visit(&container);
        }
    }
}
