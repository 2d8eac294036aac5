//! Validates the kinds of `storage.k8s.io`.

use super::{
    claim,
    field::{Errors, Field},
    internal, name,
    selector::label_selector,
    volume::csi_driver,
};
use std::collections::BTreeSet;

const MAX_PARAMETERS: usize = 512;
const MAX_PARAMETERS_BYTES: usize = 256 << 10;
const MAX_NODE_ID_BYTES: usize = 256;
const MIN_TOKEN_SECONDS: i64 = 600;

fn provisioner(target: &Field<'_>, errors: &mut Errors) {
    match target.is_empty() {
        true => errors.required(target, ""),
        false => {
            let text = target.text().to_lowercase();
            errors.faults_of(target, &text, name::qualified(&text));
        }
    }
}

fn parameters(map: &Field<'_>, errors: &mut Errors) {
    if map.len() > MAX_PARAMETERS {
        return errors.too_long(map, MAX_PARAMETERS);
    }
    let mut size = 0;
    for (key, value) in map.entries() {
        if key.is_empty() {
            errors.invalid_as(map, "", "field can not be empty.");
        }
        size += key.len() + value.text().len();
    }
    if size > MAX_PARAMETERS_BYTES {
        errors.too_long(map, MAX_PARAMETERS_BYTES);
    }
}

pub(super) fn class(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let reclaim = new.get("reclaimPolicy");
    let mode = new.get("volumeBindingMode");
    if let Some(old) = old {
        for field in [
            "parameters",
            "provisioner",
            "reclaimPolicy",
            "volumeBindingMode",
        ] {
            errors.unchanged(&new.get(field), &old.get(field));
        }
        return;
    }
    provisioner(&new.get("provisioner"), errors);
    parameters(&new.get("parameters"), errors);
    if !reclaim.is_empty() {
        errors.one_of(&reclaim, &["Delete", "Retain"]);
    }
    errors.one_of(&mode, &["Immediate", "WaitForFirstConsumer"]);
    for term in new.get("allowedTopologies").items() {
        let mut keys = BTreeSet::new();
        for one in term.get("matchLabelExpressions").items() {
            let (key, values) = (one.get("key"), one.get("values"));
            if values.is_empty() {
                errors.required(&values, "");
            }
            let mut seen = BTreeSet::new();
            for value in values.items() {
                if !seen.insert(value.text().into_owned()) {
                    errors.duplicate(&value);
                }
            }
            errors.faults(&key, name::qualified(&key.text()));
            if !keys.insert(key.text().into_owned()) {
                errors.duplicate(&key);
            }
        }
    }
}

pub(super) fn attributes_class(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    for field in ["driverName", "parameters"] {
        if old.is_some_and(|old| !old.get(field).same(&new.get(field))) {
            let detail = format!("updates to {field} are forbidden.");
            errors.forbidden(&new.get(field), detail);
        }
    }
    provisioner(&new.get("driverName"), errors);
    let map = new.get("parameters");
    parameters(&map, errors);
    if map.is_empty() {
        errors.required(&map, "must contain at least one key/value pair");
    }
}

pub(super) fn attachment(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let spec = new.get("spec");
    let (source, node) = (spec.get("source"), spec.get("nodeName"));
    csi_driver(&spec.get("attacher"), errors);
    let (inline, volume) = (
        source.get("inlineVolumeSpec"),
        source.get("persistentVolumeName"),
    );
    let rule = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (inline.exists(), volume.exists()) {
        (false, false) => errors.required(&source, rule),
        (true, true) => errors.forbidden(&source, rule),
        (false, true) if volume.is_empty() => {
            errors.required(&volume, "must specify non empty persistentVolumeName");
        }
        (true, false) => claim::source(&inline, errors),
        _ => {}
    }
    errors.faults(&node, name::subdomain(&node.text()));
    if volume.exists() {
        errors.faults(&volume, name::subdomain(&volume.text()));
    }
    if let Some(old) = old {
        errors.unchanged_as(&spec, &old.get("spec"), "storage.VolumeAttachmentSpec");
    }
}

/// Validates a CSINode update: a driver's entry is immutable except for its allocatable count.
pub(super) fn node_update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    node(new, errors);
    let (spec, before) = (new.get("spec"), old.get("spec"));
    let (drivers, was) = (spec.get("drivers"), before.get("drivers"));
    let model = |driver: &Field<'_>| {
        let mut value = internal::value(driver, "storage.CSINodeDriver");
        value.clear("Allocatable");
        value
    };
    for old in was.items() {
        let same = |new: &Field<'_>| new.get("name").text() == old.get("name").text();
        for new in drivers.items().filter(same) {
            let value = model(&new);
            if value != model(&old) {
                errors.invalid_as(&drivers, value.shown(), "field is immutable");
            }
        }
    }
}

pub(super) fn node(new: &Field<'_>, errors: &mut Errors) {
    let spec = new.get("spec");
    let mut names = BTreeSet::new();
    for driver in spec.get("drivers").items() {
        let (called, id) = (driver.get("name"), driver.get("nodeID"));
        csi_driver(&called, errors);
        if id.is_empty() {
            errors.required(&id, "");
        }
        if id.text().len() > MAX_NODE_ID_BYTES {
            errors.invalid(
                &id,
                format!("must be {MAX_NODE_ID_BYTES} characters or less"),
            );
        }
        errors.not_negative(&driver.get("allocatable").get("count"));
        if !names.insert(called.text().into_owned()) {
            errors.duplicate(&called);
        }
        let mut keys = BTreeSet::new();
        for key in driver.get("topologyKeys").texts() {
            if key.is_empty() {
                errors.required(&driver, "");
            }
            if !keys.insert(key.clone()) {
                let error = crate::status::FieldError::duplicate(driver.path(), &*key);
                errors.push(error);
            }
            errors.faults_of(&driver, &key, name::qualified(&key));
        }
    }
}

pub(super) fn driver(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let spec = new.get("spec");
    let attached = "spec.attachedRequired";
    for (field, called) in [
        ("attachRequired", attached),
        ("podInfoOnMount", "spec.podInfoOnMount"),
        ("storageCapacity", "spec.storageCapacity"),
        ("seLinuxMount", "spec.seLinuxMount"),
    ] {
        if !spec.get(field).exists() {
            errors.required(&spec.get(field).called(called), "");
        }
    }
    let policy = spec.get("fsGroupPolicy");
    let policies = ["File", "None", "ReadWriteOnceWithFSType"];
    if policy.exists() && !policies.contains(&&*policy.text()) {
        errors.not_supported(&policy, &policies);
    }
    let mut audiences = BTreeSet::new();
    for request in spec.get("tokenRequests").items() {
        let (audience, seconds) = (request.get("audience"), request.get("expirationSeconds"));
        if !audiences.insert(audience.text().into_owned()) {
            errors.duplicate(&audience);
        } else if seconds.number().is_some_and(|s| s < MIN_TOKEN_SECONDS) {
            let detail = "may not specify a duration less than 10 minutes";
            errors.invalid(&seconds, detail);
        } else if seconds.number().is_some_and(|s| s > 1 << 32) {
            let detail = "may not specify a duration larger than 2^32 seconds";
            errors.invalid(&seconds, detail);
        }
    }
    let modes = spec.get("volumeLifecycleModes");
    for mode in modes.items() {
        if !matches!(&*mode.text(), "Persistent" | "Ephemeral") {
            let path = modes.path();
            errors.not_supported(&mode.called(&path), &["Persistent", "Ephemeral"]);
        }
    }
    if let Some(old) = old {
        let before = old.get("spec");
        let attach = spec.get("attachRequired").called(attached);
        errors.unchanged(&attach, &before.get("attachRequired"));
        errors.unchanged(&modes, &before.get("volumeLifecycleModes"));
    }
}

pub(super) fn capacity(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (topology, class) = (new.get("nodeTopology"), new.get("storageClassName"));
    if let Some(old) = old {
        errors.unchanged(&topology, &old.get("nodeTopology"));
        return errors.unchanged(&class, &old.get("storageClassName"));
    }
    label_selector(&topology, errors);
    errors.faults(&class, name::subdomain(&class.text()));
    let amount = new.get("capacity");
    if super::resources::amount(&amount).is_some_and(|a| a.nano() < 0) {
        errors.invalid(&amount, "must be greater than or equal to 0");
    }
}
