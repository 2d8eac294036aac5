//! PersistentVolume.
//!
//! Sources: `ValidatePersistentVolume` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/persistentvolume/strategy.go`.

pub(crate) mod source;

use super::node;
use crate::{
    builtin::{Rules, gated::select},
    extend::{Context, Resource},
    request::Write,
    tables::{Column, Row},
    validation::{Errors, Field, name, selector},
};
use luthier_object::{kinds::Kind, tree::Tree};
use source::SYSTEMS;
pub(crate) use source::csi_driver;
use std::sync::Arc;

pub(super) const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const OPTIONS_ANNOTATION: &str = "volume.beta.kubernetes.io/mount-options";
pub(super) const VOLUME_MODES: [&str; 2] = ["Block", "Filesystem"];
const ACCESS_MODES: [&str; 4] = [
    "ReadWriteOnce",
    "ReadOnlyMany",
    "ReadWriteMany",
    "ReadWriteOncePod",
];
const WITHOUT_MOUNT_OPTIONS: [&str; 9] = [
    "csi",
    "fc",
    "flexVolume",
    "flocker",
    "hostPath",
    "local",
    "portworxVolume",
    "scaleIO",
    "storageos",
];
const REMOVED_SYSTEMS: [&str; 6] = [
    "cephfs",
    "glusterfs",
    "photonPersistentDisk",
    "rbd",
    "scaleIO",
    "storageos",
];
/// The beta labels of nodes, each with the label that may replace it in a volume's affinity.
const SUCCESSORS: [(&str, &str); 5] = [
    (
        "failure-domain.beta.kubernetes.io/zone",
        "topology.kubernetes.io/zone",
    ),
    (
        "failure-domain.beta.kubernetes.io/region",
        "topology.kubernetes.io/region",
    ),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    (
        "beta.kubernetes.io/instance-type",
        "node.kubernetes.io/instance-type",
    ),
];
/// The maximum length of `NAME:PORTAL`, which names an iSCSI interface.
const MAX_INTERFACE_BYTES: usize = 64;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::new(validate)
        .with_prepare(set_phase_time)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
        .with_status(Rules::UNCONSTRAINED.with_prepare(set_phase_time))
}

pub(super) const PHASE: Column = Column::string("Status", |row| {
    if row.has("metadata.deletionTimestamp") {
        "Terminating".into()
    } else {
        row.text("status.phase")
    }
});
pub(super) const CLASS: Column = Column::string("StorageClass", |row| {
    match row.get("metadata.annotations").key(CLASS_ANNOTATION) {
        annotation if annotation.has("") => annotation.text(""),
        _ => row.text("spec.storageClassName"),
    }
})
.about("The name of the StorageClass.");
pub(super) const ATTRIBUTES_CLASS: Column =
    Column::string("VolumeAttributesClass", |row| {
        match row.get("spec.volumeAttributesClassName") {
            class if class.has("") => class.text(""),
            _ => "<unset>".into(),
        }
    })
    .about("The name of the VolumeAttributesClass.");
pub(super) const MODE: Column =
    Column::string("VolumeMode", |row| row.or("spec.volumeMode", "<unset>")).wide();

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Capacity", |row| row.or("spec.capacity.storage", "0"))
        .like("core.v1.PersistentVolumeSpec.capacity"),
    Column::string("Access Modes", |row| short_modes(row.get("spec")))
        .like("core.v1.PersistentVolumeSpec.accessModes"),
    Column::string("Reclaim Policy", |row| {
        row.text("spec.persistentVolumeReclaimPolicy")
    })
    .like("core.v1.PersistentVolumeSpec.persistentVolumeReclaimPolicy"),
    PHASE.like("core.v1.PersistentVolumeStatus.phase"),
    Column::string("Claim", |row| match row.get("spec.claimRef") {
        claim if claim.has("") => format!("{}/{}", claim.text("namespace"), claim.text("name")),
        _ => String::new(),
    })
    .like("core.v1.PersistentVolumeSpec.claimRef"),
    CLASS,
    ATTRIBUTES_CLASS,
    Column::string("Reason", |row| row.text("status.reason"))
        .like("core.v1.PersistentVolumeStatus.reason"),
    Column::AGE,
    MODE.like("core.v1.PersistentVolumeSpec.volumeMode"),
];

pub(super) fn short_modes(owner: Row<'_>) -> String {
    let modes = owner.each("accessModes", "");
    let all = ACCESS_MODES.into_iter().zip(["RWO", "ROX", "RWX", "RWOP"]);
    let present = all.filter(|(mode, _)| modes.iter().any(|other| other == mode));
    Vec::from_iter(present.map(|(_, short)| short)).join(",")
}

/// Records the time at which a volume entered its phase, unless the client has.
fn set_phase_time(cx: &Context, write: &Write<'_>, new: &mut Tree) {
    const TIME: &str = "lastPhaseTransitionTime";
    let read = |tree: &Tree| {
        ["phase", TIME].map(|field| tree.text(tree.root(), &["status", field]).into_owned())
    };
    let [phase, given] = read(new);
    let time = match write.old.map(read) {
        Some([_, previous]) if !given.is_empty() && given != previous => return,
        Some([before, previous]) if before == phase => previous,
        _ => cx.time(),
    };
    if !time.is_empty() {
        let status = new.object_at(new.root(), "status");
        new.set(status, TIME, &time);
    }
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    errors.ratchet(new, old, &validate_spec);
    if let Some(old) = old {
        // Kubernetes reports the faults of an updated spec twice.
        errors.repeat_from(0);
        validate_change(&new.get("spec"), &old.get("spec"), errors);
    }
    errors.ratchet(new, old, &|volume, errors| {
        let takes_options = |system| {
            !WITHOUT_MOUNT_OPTIONS.contains(&system) && volume.get("spec").get(system).exists()
        };
        let annotations = volume.dig("metadata.annotations");
        let options = annotations.get(OPTIONS_ANNOTATION);
        if options.exists() && !SYSTEMS.iter().any(|(system, _)| takes_options(*system)) {
            errors.forbidden(&options, "does not apply to this type of volume");
        }
    });
}

fn validate_spec(volume: &Field<'_>, errors: &mut Errors) {
    let spec = volume.get("spec");
    validate_access(&spec, &volume.dig("metadata.name").text(), errors);
    let capacity = spec.get("capacity");
    errors.require(&capacity);
    if !capacity.get("storage").exists() || capacity.len() > 1 {
        errors.not_supported(&capacity, &["storage"]);
    }
    for (_, amount) in capacity.entries() {
        for (least, detail) in [(0, "must not be negative"), (1, "must be positive")] {
            if amount.nano() < Some(least) {
                errors.invalid(&amount, detail);
            }
        }
    }
    let reclaim = spec.get("persistentVolumeReclaimPolicy");
    errors.optional_one_of(&reclaim, &["Delete", "Recycle", "Retain"]);
    let path = spec.dig("hostPath.path").text();
    if reclaim.is("Recycle")
        && path.starts_with('/')
        && path.split('/').all(|part| matches!(part, "" | "." | ".."))
    {
        errors.forbidden(&reclaim, "recycling would erase the node's root directory");
    }
    let nodes = spec.dig("nodeAffinity.required");
    if nodes.exists() {
        selector::node_selector(&nodes, errors);
    } else if spec.get("nodeAffinity").exists() {
        errors.required(&nodes, "");
    }
    errors.optional_format(&spec.get("storageClassName"), name::subdomain);
    errors.optional_one_of(&spec.get("volumeMode"), &VOLUME_MODES);
    if let Some(class) = spec.get("volumeAttributesClassName").present() {
        errors.required_format(&class, name::subdomain);
        errors.require(&spec.get("csi"));
    }
}

/// Validates the spec of a volume inside a VolumeAttachment.
pub(crate) fn validate_inline(spec: &Field<'_>, errors: &mut Errors) {
    validate_access(spec, "", errors);
    errors.require(&spec.get("csi"));
    for field in ["claimRef", "capacity", "nodeAffinity", "storageClassName"] {
        if let Some(field) = spec.get(field).present() {
            errors.forbidden(&field, "must be absent in an inline volume");
        }
    }
    for (field, only) in [
        ("persistentVolumeReclaimPolicy", "Retain"),
        ("volumeMode", "Filesystem"),
    ] {
        if let Some(field) = spec.get(field).present().filter(|field| !field.is(only)) {
            errors.forbidden(&field, format!("must be {only} in an inline volume"));
        }
    }
}

/// Validates the access modes and the one source.
fn validate_access(spec: &Field<'_>, name: &str, errors: &mut Errors) {
    validate_modes(&spec.get("accessModes"), errors);
    let mut present = SYSTEMS
        .iter()
        .map(|(system, _)| *system)
        .filter(|system| spec.get(system).exists());
    let Some(first) = present.next() else {
        return errors.required(spec, "must have a source, such as `csi` or `hostPath`");
    };
    let source = spec.get_as(
        first,
        if first == "gcePersistentDisk" {
            "persistentDisk"
        } else {
            first
        },
    );
    source::storage_system(first, &source, true, errors);
    if first == "local" && !spec.get("nodeAffinity").exists() {
        errors.required(&spec.get("nodeAffinity"), "a local volume needs it");
    }
    let portal = source.get_as("targetPortal", "targetportal");
    if source.get("initiatorName").exists()
        && name.len() + 1 + portal.text().len() > MAX_INTERFACE_BYTES
    {
        errors.invalid(
            &portal,
            format!(
                "with `initiatorName`, NAME:PORTAL must have at most {MAX_INTERFACE_BYTES} bytes"
            ),
        );
    }
    for other in present {
        let source = spec.get_as(other, if other == "cephfs" { "cephFS" } else { other });
        match other {
            // Kubernetes accepts this one beside an earlier source.
            "flexVolume" => source::storage_system(other, &source, true, errors),
            _ => errors.forbidden(
                &source,
                format!("the volume already has the source `{first}`"),
            ),
        }
    }
}

pub(super) fn validate_modes(modes: &Field<'_>, errors: &mut Errors) {
    errors.require(modes);
    for mode in modes.items() {
        errors.optional_one_of(&mode.reported_at(modes), &ACCESS_MODES);
    }
    let has_any = |wanted| modes.items().any(|mode| mode.is_in(wanted));
    if has_any(&ACCESS_MODES[3..]) && has_any(&ACCESS_MODES[..3]) {
        errors.forbidden(modes, "ReadWriteOncePod must be the only mode");
    }
}

fn validate_change(spec: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    const SECRET: &str = "controllerExpandSecretRef";
    let addable: &[&str] = if old.get("csi").get(SECRET).exists() {
        &[]
    } else {
        &[SECRET]
    };
    let is_kept = |system| {
        spec.get(system).exists() == old.get(system).exists()
            && spec.get(system).same_except(&old.get(system), addable)
    };
    if !SYSTEMS.iter().all(|(system, _)| is_kept(system)) {
        errors.forbidden(
            &spec.get("persistentvolumesource"),
            "the source is immutable after creation",
        );
    }
    errors.unchanged(&spec.peek("volumeMode"), &old.get("volumeMode"));
    let affinity = spec.peek("nodeAffinity");
    let before = old.get("nodeAffinity");
    if before.exists() && !affinity.same(&before) {
        let renamed = with_successors(old.position().0, spec.position().0);
        errors.unchanged(&affinity, &Field::root(&renamed).dig("spec.nodeAffinity"));
    }
    let class = "volumeAttributesClassName";
    if old.get(class).exists() && !spec.get(class).exists() {
        errors.forbidden(&spec.get(class), "cannot be removed");
    }
}

/// Returns `old` with those beta labels replaced in its affinity that `new` replaces.
fn with_successors(old: &Tree, new: &Tree) -> Tree {
    let keys = |tree: &Tree| {
        ["matchExpressions", "matchFields"]
            .map(|list| {
                select(
                    tree,
                    &format!("spec.nodeAffinity.required.nodeSelectorTerms.*.{list}.*.key"),
                )
            })
            .concat()
    };
    let mut renamed = old.clone();
    for (before, at) in keys(old).into_iter().zip(keys(new)) {
        // An empty key is not reported as a change too.
        let row = SUCCESSORS.iter().find(|row| row.0 == old.text(before, &[]));
        if row.map_or("", |row| row.1) == new.text(at, &[]) {
            renamed.replace_with(before, new, at);
        }
    }
    renamed
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    annotation_warning(new, CLASS_ANNOTATION, "storageClassName", warnings);
    annotation_warning(new, OPTIONS_ANNOTATION, "mountOptions", warnings);
    let spec = new.get("spec");
    if spec.get("persistentVolumeReclaimPolicy").is("Recycle") {
        warnings.push("spec.persistentVolumeReclaimPolicy: Recycle is deprecated; provision a new volume for each claim".into());
    }
    for term in spec.dig("nodeAffinity.required.nodeSelectorTerms").items() {
        node::term_warnings(&term, warnings);
    }
    for system in REMOVED_SYSTEMS
        .iter()
        .filter(|system| spec.get(system).exists())
    {
        warnings.push(format!(
            "spec.{system}: this type of volume no longer works"
        ));
    }
}

pub(super) fn annotation_warning(
    object: &Field<'_>,
    key: &str,
    field: &str,
    warnings: &mut Vec<String>,
) {
    if object.dig("metadata.annotations").get(key).exists() {
        warnings.push(format!(
            "metadata.annotations[{key}]: deprecated; set spec.{field}"
        ));
    }
}
