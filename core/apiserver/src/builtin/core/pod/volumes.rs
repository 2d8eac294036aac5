//! Validates the volumes of a pod.
//!
//! Source: `ValidateVolumes` in `pkg/apis/core/validation/validation.go`.

use super::{container::PULL_POLICIES, environment};
use crate::{
    builtin::core::{claim, volume::source::storage_system},
    validation::{Errors, Field, Seen, metadata, name},
};
use luthier_object::tree::NodeId;
use std::{borrow::Cow, cell::OnceCell, collections::BTreeMap};

/// The kinds of source. Of several in one volume, the first in this order counts.
const SOURCES: &str = "emptyDir hostPath gitRepo gcePersistentDisk awsElasticBlockStore secret nfs \
    iscsi glusterfs flocker persistentVolumeClaim rbd cinder cephfs quobyte downwardAPI fc \
    flexVolume configMap azureFile vsphereVolume photonPersistentDisk portworxVolume azureDisk \
    storageos projected scaleIO csi ephemeral image";
const MIN_TOKEN_SECONDS: i64 = 600;
const MAX_TOKEN_SECONDS: i64 = 1 << 32;
/// The limit on `VOLUME:PORTAL`, which names an iSCSI interface.
const MAX_INTERFACE_BYTES: usize = 64;

/// The volumes of a pod.
pub(super) struct Volumes<'a> {
    /// The names of those without errors.
    pub(super) valid: Seen<Cow<'a, str>>,
    list: Field<'a>,
    /// Few pods need this index.
    by_name: OnceCell<BTreeMap<String, NodeId>>,
}

impl<'a> Volumes<'a> {
    /// Returns the first volume with this name, valid or not.
    pub(super) fn declared(&self, name: &str) -> Option<Field<'a>> {
        let entry = |volume: Field<'_>| Some((volume.get("name").string(), volume.position().1?));
        let at = self
            .by_name
            .get_or_init(|| {
                Vec::from_iter(self.list.each().filter_map(entry))
                    .into_iter()
                    .rev()
                    .collect()
            })
            .get(name)?;
        Some(Field::at(self.list.position().0, *at, ""))
    }
}

/// Validates the volumes of a pod with this `metadata`, or of a template without.
pub(super) fn validate<'a>(
    list: &'a Field<'a>,
    metadata: Option<&Field<'_>>,
    errors: &mut Errors,
) -> Volumes<'a> {
    let mut volumes = Volumes {
        valid: Seen::new(),
        list: *list,
        by_name: OnceCell::new(),
    };
    let pod = metadata.map(|metadata| metadata.peek("name").text());
    for volume in list.items() {
        let count = errors.0.len();
        let name = volume.get("name");
        one_source(&volume, pod.as_deref(), errors);
        errors.required_format(&name, name::label);
        if volumes.valid.contains(&name.text()) {
            errors.duplicate(&name);
        }
        if errors.0.len() == count {
            volumes.valid.insert(volume.peek("name").text());
        }
        let claim = volume.dig("persistentVolumeClaim.claimName");
        let text = claim.text();
        let owner = pod
            .as_deref()
            .and_then(|pod| volumes.declared(text.strip_prefix(pod)?.strip_prefix('-')?));
        if owner.is_some_and(|owner| owner.get("ephemeral").exists()) {
            errors.invalid(&claim, "is the claim of an ephemeral volume of this pod");
        }
    }
    volumes
}

fn one_source(volume: &Field<'_>, pod: Option<&str>, errors: &mut Errors) {
    let kinds = || {
        volume
            .entries()
            .map(|(kind, _)| kind)
            .filter(|kind| *kind != "name")
    };
    let rank = |kind: &str| SOURCES.split(' ').position(|known| known == kind);
    let Some(kind) = kinds().reduce(|a, b| if rank(a) <= rank(b) { a } else { b }) else {
        return errors.required(volume, "needs a source, such as emptyDir");
    };
    source(volume, kind, pod, errors);
    for other in kinds().filter(|other| *other != kind) {
        let alias = match other {
            "cephfs" => "cephFS",
            "downwardAPI" => "downwarAPI",
            other => other,
        };
        errors.forbidden(
            &volume.get(alias),
            format!("cannot be combined with {kind}"),
        );
    }
    let (name, iscsi) = (volume.get("name"), volume.get("iscsi"));
    if iscsi.get("initiatorName").exists()
        && name.text().len() + iscsi.get("targetPortal").text().len() >= MAX_INTERFACE_BYTES
    {
        errors.invalid(&name, format!("with an initiatorName, NAME:TARGETPORTAL must have at most {MAX_INTERFACE_BYTES} bytes"));
    }
}

fn source(volume: &Field<'_>, kind: &str, pod: Option<&str>, errors: &mut Errors) {
    let source = volume.get(kind);
    mode(&source.get("defaultMode"), errors);
    match kind {
        "emptyDir" => {
            if source
                .get("sizeLimit")
                .nano()
                .is_some_and(i128::is_negative)
            {
                errors.forbidden(&source.get("sizeLimit"), "must not be negative");
            }
        }
        "gitRepo" => {
            errors.require(&source.get("repository"));
            descending_path(
                &source.get("directory"),
                &source.get("directory").text(),
                errors,
            );
        }
        "secret" => keys(&source, "secretName", errors),
        "configMap" => keys(&source, "name", errors),
        "persistentVolumeClaim" => {
            errors.require(&source.get("claimName"));
        }
        "downwardAPI" => downward_files(&source, errors),
        "projected" => projected(&source, errors),
        "ephemeral" => ephemeral(volume, pod.unwrap_or_default(), errors),
        "image" => {
            if pod.is_some() {
                errors.require(&source.get("reference"));
            }
            errors.one_of(&source.get("pullPolicy"), &PULL_POLICIES);
        }
        "gcePersistentDisk" => {
            storage_system(kind, &volume.get_as(kind, "persistentDisk"), false, errors);
        }
        _ => storage_system(kind, &source, false, errors),
    }
}

/// Validates the reference to a ConfigMap or Secret, and the files for its keys.
fn keys(source: &Field<'_>, name_field: &str, errors: &mut Errors) {
    errors.require(&source.get(name_field));
    for item in source.get("items").items() {
        errors.require(&item.get("key"));
        file(&item, errors);
    }
}

fn downward_files(source: &Field<'_>, errors: &mut Errors) {
    for item in source.get("items").reported_at(source).each() {
        file(&item, errors);
        let (field, resource) = (item.get("fieldRef"), item.get("resourceFieldRef"));
        match (field.exists(), resource.exists()) {
            (true, _) => environment::field_reference(&field, environment::FILE_FIELDS, errors),
            (false, true) => environment::resource_reference(&resource, true, errors),
            (false, false) => {
                errors.required(&item, "each item needs fieldRef or resourceFieldRef");
            }
        }
        if field.exists() && resource.exists() {
            errors.invalid(&item, "cannot have both fieldRef and resourceFieldRef");
        }
    }
}

fn projected(volume: &Field<'_>, errors: &mut Errors) {
    let sources = volume.get("sources");
    let mut paths = Seen::new();
    for source in sources.items() {
        for (kind, _) in source.entries() {
            let part = source.get(kind);
            match kind {
                "configMap" | "secret" => keys(&part, "name", errors),
                "downwardAPI" => downward_files(&part, errors),
                "serviceAccountToken" => {
                    errors.between(
                        &part.get("expirationSeconds"),
                        MIN_TOKEN_SECONDS,
                        MAX_TOKEN_SECONDS,
                    );
                    file(&part.reported_at(volume), errors);
                }
                // Only an object that already had such a source keeps it.
                _ => errors.forbidden(&part, "this source is not supported"),
            }
        }
        for list in ["secret.items", "configMap.items", "downwardAPI.items"] {
            for path in source.peek(list).each().map(|item| item.peek("path")) {
                if !path.is_empty() && !paths.insert(path.text()) {
                    errors.invalid_as(volume, path.text(), "two files have this path");
                }
            }
        }
        if source.len() > 1 {
            errors.forbidden(&source, "each item can have only one source");
        }
    }
}

fn ephemeral(volume: &Field<'_>, pod: &str, errors: &mut Errors) {
    let name = volume.get("name");
    let template = volume.dig("ephemeral.volumeClaimTemplate");
    let metadata = template.get("metadata");
    for (key, _) in metadata.entries() {
        let field = metadata.get_as(key, if key == "uid" { "uID" } else { key });
        match key {
            "labels" => metadata::labels(&field, errors),
            "annotations" => metadata::annotations(&field, errors),
            _ => errors.forbid(&field, "a template has only labels and annotations"),
        }
    }
    if template.exists() {
        claim::validate_spec(&template.get("spec"), errors);
    } else {
        errors.required(&template, "");
    }
    if !pod.is_empty() && !name.is_empty() {
        for fault in name::subdomain(&format!("{pod}-{}", name.text())) {
            errors.invalid(
                &name,
                format!("the volume's claim is named POD-VOLUME: {fault}"),
            );
        }
    }
}

/// Validates the path and mode of a file. Names that start with `..` belong to the kubelet.
fn file(item: &Field<'_>, errors: &mut Errors) {
    let path = item.get("path");
    let text = path.text();
    errors.require(&path);
    descending_path(&path, &text, errors);
    if text.starts_with("..") && !text.starts_with("../") {
        errors.invalid(&path, "must not start with '..'");
    }
    mode(&item.get("mode"), errors);
}

/// Rejects a path that can lead out of its directory.
pub(super) fn descending_path(field: &Field<'_>, path: &str, errors: &mut Errors) {
    if path.starts_with('/') {
        errors.invalid(field, "must be a relative path");
    }
    if path.split('/').any(|part| part == "..") {
        errors.invalid(field, "must not contain '..'");
    }
}

fn mode(mode: &Field<'_>, errors: &mut Errors) {
    if !(0..=0o777).contains(&mode.int()) {
        errors.invalid(
            mode,
            "must be between 0 and octal 0777, which is decimal 511",
        );
    }
}
