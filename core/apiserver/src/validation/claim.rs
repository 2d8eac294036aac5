//! Validates PersistentVolumes and PersistentVolumeClaims.

use super::{
    field::{Errors, Field},
    internal,
    metadata::{annotations, labels},
    name,
    resources::{amount, amount_of},
    selector::{label_selector, node_selector},
    volume::{csi_driver, fibre_channel, iscsi},
};
use crate::status::{BadValue, FieldError};

const MODES: [&str; 4] = [
    "ReadOnlyMany",
    "ReadWriteMany",
    "ReadWriteOnce",
    "ReadWriteOncePod",
];

fn access_modes(spec: &Field<'_>, detail: &str, errors: &mut Errors) {
    let modes = spec.get("accessModes");
    if modes.is_empty() {
        errors.required(&modes, detail);
    }
    let all = modes.texts();
    for mode in all.iter().filter(|m| !MODES.contains(&&***m)) {
        errors.push(FieldError::not_supported(
            modes.path(),
            mode.clone(),
            &MODES,
        ));
    }
    let single = |m: &std::borrow::Cow<'_, str>| *m == "ReadWriteOncePod";
    let shared = |m: &std::borrow::Cow<'_, str>| !single(m) && MODES.contains(&&**m);
    if all.iter().any(single) && all.iter().any(shared) {
        errors.forbidden(
            &modes,
            "may not use ReadWriteOncePod with other access modes",
        );
    }
}

fn optional_mode(spec: &Field<'_>, errors: &mut Errors) {
    let mode = spec.get("volumeMode");
    if mode.exists() && !["Block", "Filesystem"].contains(&&*mode.text()) {
        errors.not_supported(&mode, &["Block", "Filesystem"]);
    }
}

fn class(spec: &Field<'_>, field: &str, errors: &mut Errors) {
    let class = spec.get(field);
    if !class.is_empty() {
        errors.faults(&class, name::subdomain(&class.text()));
    }
}

pub(super) fn claim_spec(spec: &Field<'_>, errors: &mut Errors) {
    access_modes(spec, "at least 1 access mode is required", errors);
    label_selector(&spec.get("selector"), errors);
    let resources = spec.get("resources");
    let requests = resources.get("requests");
    let path = format!("{}[storage]", resources.path());
    let storage = requests.get("storage").called(&path);
    match amount(&storage) {
        None => errors.required(&storage, ""),
        Some(size) if size.nano() <= 0 => errors.invalid(&storage, "must be greater than zero"),
        Some(_) => amount_of(&storage, "storage", errors),
    }
    class(spec, "storageClassName", errors);
    optional_mode(spec, errors);
    let (source, reference) = (spec.get("dataSource"), spec.get("dataSourceRef"));
    for from in [&source, &reference] {
        if !from.exists() {
            continue;
        }
        for field in ["name", "kind"] {
            let value = from.get(field);
            if value.is_empty() {
                errors.required(&value, "");
            }
        }
        let (group, kind) = (from.get("apiGroup"), from.get("kind"));
        if group.is_empty() && kind.text() != "PersistentVolumeClaim" {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            errors.invalid_as(from, kind.shown(), detail);
        } else if !group.is_empty() {
            errors.faults(&group, name::subdomain(&group.text()));
        }
    }
    if source.exists() && reference.exists() {
        let same = ["apiGroup", "kind", "name"]
            .iter()
            .all(|f| source.get(f).same(&reference.get(f)));
        let detail = match reference.get("namespace").is_empty() {
            false => Some("may not be specified when dataSourceRef.namespace is specified"),
            true if !same => Some("must match dataSourceRef"),
            true => None,
        };
        if let Some(detail) = detail {
            errors.invalid_as(spec, BadValue::plain("{}"), detail);
        }
    }
    class(spec, "volumeAttributesClassName", errors);
}

/// Validates a pod's claim template, whose metadata may have only labels and annotations.
pub(super) fn template(template: &Field<'_>, errors: &mut Errors) {
    let metadata = template.get("metadata");
    annotations(&metadata.get("annotations"), errors);
    labels(&metadata.get("labels"), errors);
    for (field, value) in metadata.entries() {
        if !["annotations", "labels", "creationTimestamp"].contains(&field) && !value.is_empty() {
            errors.forbidden(&metadata.get(field), "cannot be set");
        }
    }
    claim_spec(&template.get("spec"), errors);
}

pub(super) fn claim_update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    claim_spec(&new.get("spec"), errors);
    let (now, before) = (new.get("spec"), old.get("spec"));
    let bound = new.get("status").get("phase").text() == "Bound";
    // The annotation takes precedence over the field, and may only be moved into it.
    let (noted, was_noted) = (class_annotation(new), class_annotation(old));
    let class = now.get("storageClassName");
    let gets_class = class.exists()
        && !before.get("storageClassName").exists()
        && was_noted
            .as_ref()
            .is_none_or(|was| class.text() == was.as_str());
    let is_moved = gets_class && noted.is_none();
    let noted = noted.unwrap_or_default();
    if !is_moved && noted != was_noted.unwrap_or_default() {
        let path = format!("metadata.annotations.{CLASS_ANNOTATION}");
        errors.push(FieldError::invalid(path, &noted, "field is immutable"));
    }
    let changed = now.entries().chain(before.entries()).any(|(field, _)| {
        let (n, b) = (now.get(field), before.get(field));
        match field {
            "volumeName" if b.is_empty() => false,
            "storageClassName" if gets_class => false,
            "volumeAttributesClassName" if bound => false,
            "resources" if bound => !n.get("limits").same(&b.get("limits")),
            _ => !n.same(&b),
        }
    });
    if changed {
        let model = |spec| internal::value(spec, "core.PersistentVolumeClaimSpec");
        let (mut was, mut is) = (model(&before), model(&now));
        if before.get("volumeName").is_empty() {
            was.copy("VolumeName", &mut is);
        }
        if gets_class {
            is.copy("StorageClassName", &mut was);
        }
        let difference = internal::difference(&was, &is);
        errors.forbidden(
            &now,
            format!(
                "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims\n{difference}"
            ),
        );
    }
    let size = |spec: &Field<'_>| {
        let resources = spec.get("resources");
        let requests = resources.get("requests");
        amount(&requests.get("storage")).map_or(0, |a| a.nano())
    };
    let status = old.get("status");
    let capacity = status.get("capacity");
    let capacity = amount(&capacity.get("storage")).map_or(0, |a| a.nano());
    if size(&now) < size(&before) && size(&now) <= capacity {
        let path = "spec.resources.requests.storage";
        errors.push(FieldError::forbidden(
            path,
            "field can not be less than status.capacity",
        ));
    }
    errors.unchanged(
        &now.get("volumeMode").called("volumeMode"),
        &before.get("volumeMode"),
    );
}

const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

fn class_annotation(claim: &Field<'_>) -> Option<String> {
    let metadata = claim.get("metadata");
    let annotations = metadata.get("annotations");
    let class = annotations.get(CLASS_ANNOTATION);
    class.exists().then(|| class.text().into_owned())
}

/// The sources of a persistent volume in validation order, each with its name in the error for
/// multiple sources and its required fields.
const SOURCES: [(&str, &str, &[&str]); 22] = [
    ("hostPath", "", &["path"]),
    ("gcePersistentDisk", "", &["pdName"]),
    ("awsElasticBlockStore", "", &["volumeID"]),
    ("glusterfs", "", &["endpoints", "path"]),
    ("flocker", "", &[]),
    ("nfs", "", &["server", "path"]),
    ("rbd", "", &["monitors", "image"]),
    ("quobyte", "", &["registry", "volume"]),
    ("cephfs", "cephFS", &["monitors"]),
    ("iscsi", "", &["targetPortal", "iqn"]),
    ("cinder", "", &["volumeID"]),
    ("fc", "", &[]),
    ("flexVolume", "", &["driver"]),
    ("azureFile", "", &["secretName", "shareName"]),
    ("vsphereVolume", "", &["volumePath"]),
    ("photonPersistentDisk", "", &["pdID"]),
    ("portworxVolume", "", &["volumeID"]),
    ("azureDisk", "", &["diskName", "diskURI"]),
    ("scaleIO", "", &["gateway", "system", "volumeName"]),
    ("local", "", &["path"]),
    ("storageos", "", &["volumeName"]),
    ("csi", "", &["volumeHandle"]),
];

pub(super) fn volume(volume: &Field<'_>, errors: &mut Errors) {
    let spec = volume.get("spec");
    access_modes(&spec, "", errors);
    let capacity = spec.get("capacity");
    if capacity.is_empty() {
        errors.required(&capacity, "");
    }
    if !capacity.get("storage").exists() || capacity.len() > 1 {
        let shown = BadValue::plain(capacity.json());
        let known = ["storage"];
        errors.push(FieldError::not_supported(capacity.path(), shown, &known));
    }
    for (_, size) in capacity.entries() {
        if let Some(n) = amount(&size).map(|a| a.nano()) {
            if n < 0 {
                let whole = BadValue::plain((n / 1_000_000_000).to_string());
                errors.invalid_as(&size, whole, "must be a valid resource quantity");
            }
            if n <= 0 {
                errors.invalid(&size, "must be greater than zero");
            }
        }
    }
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !policy.is_empty() && !["Delete", "Recycle", "Retain"].contains(&&*policy.text()) {
        errors.not_supported(&policy, &["Delete", "Recycle", "Retain"]);
    }
    let affinity = spec.get("nodeAffinity");
    if affinity.exists() {
        let required = affinity.get("required");
        match required.exists() {
            true => node_selector(&required, errors),
            false => errors.required(&required, "must specify required node constraints"),
        }
    }
    source(&spec, errors);
    let root = spec.get("hostPath");
    if root.get("path").text() == "/" && policy.text() == "Recycle" {
        errors.forbidden(&policy, "may not be 'recycle' for a hostPath mount of '/'");
    }
    class(&spec, "storageClassName", errors);
    optional_mode(&spec, errors);
    let class = spec.get("volumeAttributesClassName");
    if class.exists() {
        match class.is_empty() {
            true => errors.required(&class, "an empty string is disallowed"),
            false => errors.faults(&class, name::subdomain(&class.text())),
        }
        if !spec.get("csi").exists() {
            let detail = "has to be specified when using volumeAttributesClassName";
            errors.required(&spec.get("csi"), detail);
        }
    }
}

/// Validates the source of a persistent volume.
pub(super) fn source(spec: &Field<'_>, errors: &mut Errors) {
    let mut found = false;
    for (kind, alias, required) in SOURCES {
        let source = spec.get(kind);
        if !source.exists() {
            continue;
        }
        if found {
            let called = if alias.is_empty() { kind } else { alias };
            let path = format!("{}.{called}", spec.path());
            errors.push(FieldError::forbidden(
                path,
                "may not specify more than 1 volume type",
            ));
            continue;
        }
        found = true;
        match kind {
            "csi" => csi_driver(&source.get("driver"), errors),
            "iscsi" => iscsi(&source, "must be valid format", errors),
            "fc" => fibre_channel(&source, errors),
            _ => {}
        }
        for field in required {
            let value = source.get(field);
            if value.is_empty() {
                errors.required(&value, "");
            }
        }
        let path = source.get("path");
        match kind {
            "hostPath" | "local" if path.text().split('/').any(|p| p == "..") => {
                errors.invalid(&path, "must not contain '..'");
            }
            "nfs" if !path.text().starts_with('/') => {
                errors.invalid(&path, "must be an absolute path");
            }
            _ => {}
        }
        let affinity = spec.get("nodeAffinity");
        if kind == "local" && !affinity.get("required").exists() {
            errors.required(&affinity, "Local volume requires node affinity");
        }
        if kind == "csi" {
            let secrets = [
                "controllerPublishSecretRef",
                "controllerExpandSecretRef",
                "nodePublishSecretRef",
                "nodeExpandSecretRef",
            ];
            for secret in secrets.iter().map(|s| source.get(s)).filter(Field::exists) {
                for (field, form) in [
                    ("name", name::subdomain as fn(&str) -> name::Faults),
                    ("namespace", name::label),
                ] {
                    let value = secret.get(field);
                    match value.is_empty() {
                        true => errors.required(&value, ""),
                        false => errors.faults(&value, form(&value.text())),
                    }
                }
            }
        }
    }
    if !found {
        errors.required(spec, "must specify a volume type");
    }
}

pub(super) fn volume_update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    volume(new, errors);
    let (now, before) = (new.get("spec"), old.get("spec"));
    if SOURCES
        .iter()
        .any(|(kind, ..)| !now.get(kind).same(&before.get(kind)))
    {
        let path = "spec.persistentvolumesource";
        let model = |spec| internal::value(spec, "core.PersistentVolumeSource");
        let difference = internal::difference(&model(&before), &model(&now));
        let detail =
            format!("spec.persistentvolumesource is immutable after creation\n{difference}");
        errors.push(FieldError::forbidden(path, detail));
    }
    errors.unchanged(
        &now.get("volumeMode").called("volumeMode"),
        &before.get("volumeMode"),
    );
    let class = now.get("volumeAttributesClassName");
    if !class.exists() && before.get("volumeAttributesClassName").exists() {
        errors.forbidden(&class, "update from non-nil value to nil is forbidden");
    }
    let affinity = before.get("nodeAffinity");
    if affinity.exists() {
        let now = now.get("nodeAffinity").called("nodeAffinity");
        errors.unchanged_as(&now, &affinity, "core.VolumeNodeAffinity");
    }
}
