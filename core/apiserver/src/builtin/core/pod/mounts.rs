//! Validates the mounts and block devices of a container.
//!
//! Source: `ValidateVolumeMounts` in `pkg/apis/core/validation/validation.go`.

use super::volumes::{Volumes, descending_path};
use crate::validation::{Errors, Field, Seen};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

pub(super) fn validate(container: &Field<'_>, volumes: &Volumes<'_>, errors: &mut Errors) {
    let (mounts, devices) = (
        container.get("volumeMounts"),
        container.get("volumeDevices"),
    );
    let mut paths = Seen::new();
    for mount in mounts.items() {
        let (name, path) = (mount.get("name"), mount.get("mountPath"));
        errors.require(&name);
        if !volumes.valid.contains(&name.text()) {
            errors.not_found(&name);
        }
        errors.require(&path);
        if !paths.insert(mount.peek("mountPath").text()) {
            errors.invalid(&path, "must be unique");
        }
        if mount.get("subPath").exists() && mount.get("subPathExpr").exists() {
            errors.invalid(&mount.get("subPathExpr"), "cannot be combined with subPath");
        }
        options(&mount.reported_at(&mounts), container, errors);
    }
    if devices.exists() {
        block_devices(&devices, volumes, errors);
        disjoint((&mounts, "mountPath"), (&devices, "devicePath"), errors);
        disjoint((&devices, "devicePath"), (&mounts, "mountPath"), errors);
    }
}

fn options(mount: &Field<'_>, container: &Field<'_>, errors: &mut Errors) {
    for path in ["subPath", "subPathExpr"]
        .iter()
        .filter_map(|field| mount.get(field).present())
    {
        descending_path(&path, &path.text(), errors);
    }
    let (propagation, recursive) = (
        mount.get("mountPropagation"),
        mount.get("recursiveReadOnly"),
    );
    errors.optional_one_of(&propagation, &["Bidirectional", "HostToContainer", "None"]);
    if propagation.is("Bidirectional") && !container.dig("securityContext.privileged").flag() {
        errors.forbidden(
            &propagation,
            "Bidirectional requires a privileged container",
        );
    }
    errors.optional_one_of(&recursive, &["Disabled", "Enabled", "IfPossible"]);
    if recursive.is_in(&["Enabled", "IfPossible"]) {
        if !mount.get("readOnly").flag() {
            errors.forbidden(&recursive, "requires readOnly");
        }
        if propagation.exists() && !propagation.is("None") {
            errors.forbidden(&recursive, "cannot be combined with mount propagation");
        }
    }
}

fn block_devices(devices: &Field<'_>, volumes: &Volumes<'_>, errors: &mut Errors) {
    let (mut names, mut paths) = (Seen::new(), Seen::new());
    for device in devices.items() {
        let (name, path) = (device.get("name"), device.get("devicePath"));
        if errors.require(&name) && !names.insert(device.peek("name").text()) {
            errors.invalid(&name, "must be unique");
        }
        match volumes
            .declared(&name.text())
            .filter(|_| volumes.valid.contains(&name.text()))
        {
            None => errors.not_found(&name),
            Some(volume)
                if volume.get("persistentVolumeClaim").exists()
                    || volume.get("ephemeral").exists() => {}
            Some(_) => errors.invalid(
                &name,
                "must name a persistentVolumeClaim or an ephemeral volume",
            ),
        }
        errors.require(&path);
        if path.text().split('/').any(|part| part == "..") {
            errors.invalid(&path, "must not contain '..'");
        } else if !paths.insert(device.peek("devicePath").text()) {
            errors.invalid(&path, "must be unique");
        }
    }
}

/// Rejects the items of a list whose volume or path is also in the other list.
fn disjoint(
    (list, field): (&Field<'_>, &str),
    (others, other_field): (&Field<'_>, &str),
    errors: &mut Errors,
) {
    let by_name: BTreeMap<Cow<'_, str>, Cow<'_, str>> = others
        .each()
        .map(|other| (other.peek("name").text(), other.peek(other_field).text()))
        .collect();
    let paths = BTreeSet::from_iter(by_name.values().map(|path| &**path));
    let detail = "cannot be in both volumeMounts and volumeDevices";
    for item in list.items() {
        let (name, path) = (item.get("name"), item.get(field));
        if by_name.contains_key(&*name.text()) {
            errors.invalid(&name, detail);
        }
        if paths.contains(&*path.text()) {
            errors.invalid(&path, detail);
        }
    }
}
