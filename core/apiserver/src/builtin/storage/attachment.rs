//! VolumeAttachment.
//!
//! Sources: `pkg/apis/storage/validation/validation.go` and
//! `pkg/registry/storage/volumeattachment/strategy.go`.

use super::validate_map_size;
use crate::{
    builtin::{Rules, core::volume},
    extend::{FieldMask, Resource},
    tables::Column,
    validation::{Errors, Field, name},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

const MAX_MESSAGE_BYTES: usize = 1024;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let mask = FieldMask::STATUS.without_metadata();
    Rules::of_spec(validate).resource(kind, COLUMNS).with_part(
        "status",
        mask,
        Rules::new(validate_status),
    )
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::name("Attacher", |row| row.text("spec.attacher"))
        .like("storage.v1.VolumeAttachmentSpec.attacher"),
    Column::string("PV", |row| row.text("spec.source.persistentVolumeName"))
        .like("storage.v1.VolumeAttachmentSource.persistentVolumeName"),
    Column::string("Node", |row| row.text("spec.nodeName"))
        .like("storage.v1.VolumeAttachmentSpec.nodeName"),
    Column::boolean("Attached", |row| row.flag("status.attached"))
        .like("storage.v1.VolumeAttachmentStatus.attached"),
    Column::AGE,
];

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    volume::csi_driver(&spec.get("attacher"), errors);
    errors.format(&spec.get("nodeName"), name::subdomain);
    let source = spec.get("source");
    let inline = source.get("inlineVolumeSpec");
    let volume = source.get("persistentVolumeName");
    let detail = "must have either `inlineVolumeSpec` or `persistentVolumeName`";
    match (inline.exists(), volume.exists()) {
        (false, false) => errors.required(&source, detail),
        (true, true) => errors.forbidden(&source, detail),
        (false, true) => _ = errors.require(&volume),
        (true, false) => volume::validate_inline(&inline, errors),
    }
    errors.optional_format(&volume, name::subdomain);
    if let Some(old) = old {
        errors.unchanged(spec, old);
    }
}

fn validate_status(new: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    validate_map_size(&new.dig("status.attachmentMetadata"), errors);
    for failure in [new.dig("status.attachError"), new.dig("status.detachError")] {
        errors.max_bytes(&failure.get("message"), MAX_MESSAGE_BYTES);
        errors.not_negative(&failure.get("errorCode"));
    }
}
