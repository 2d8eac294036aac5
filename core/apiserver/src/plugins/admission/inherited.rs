//! The plugin InheritedVolumes, which Kubernetes lacks. It rejects each write that would make a CSI
//! driver change a disk or a snapshot with the [label](luthier_apimachinery::inherited).
//!
//! | sidecar | acts on |
//! |---|---|
//! | external-provisioner | a released volume with the reclaim policy `Delete` |
//! | external-attacher | the creation and the deletion of a VolumeAttachment |
//! | external-resizer | a new size or class of attributes in a claim |
//! | external-snapshotter | the deletion of a snapshot's content with the deletion policy `Delete` |
//!
//! A driver names a new disk after its claim's UID. So for a claim that was still unbound, it may
//! return the disk that the original has got meanwhile, and that volume takes the claim's label.
//! The same holds for a snapshot that had no content yet.

use super::{forbidden, is_core, is_create, is_to};
use crate::{
    extend::{Admission, Context, Reinvocation, Review},
    request::{Operation, Write},
};
use luthier_apimachinery::inherited::{Hold, LABEL, SNAPSHOT_APIS, SnapshotApi, refusal};
use luthier_macros::async_impl;
use luthier_object::{status::Result, tree::Tree};

const VOLUMES: &str = "persistentvolumes";
const CLAIMS: &str = "persistentvolumeclaims";
/// The fields of a claim's spec whose change reaches its disk.
const DISK_FIELDS: [&[&str]; 2] = [
    &["spec", "resources", "requests", "storage"],
    &["spec", "volumeAttributesClassName"],
];

pub(super) struct InheritedVolumes;

#[async_impl]
impl Admission for InheritedVolumes {
    fn name(&self) -> &str {
        "InheritedVolumes"
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        let resources = [
            is_volume,
            is_snapshot,
            is_snapshot_request,
            is_attachment,
            is_claim,
            deletes_definition,
        ];
        resources.iter().any(|is_concerned| is_concerned(review))
    }

    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&mut Tree>,
        _: &mut Reinvocation,
    ) -> Result<()> {
        let Some(object) = new else {
            return Ok(());
        };
        if is_create(review)
            && let Some(hold) = hold_of_request(cx, review, object)
            && hold_of(object) < Some(hold)
        {
            set_hold(object, hold);
        }

        // A manifest that was saved from the original lacks the label, and confirms nothing.
        if review.request.info.verb == "update"
            && let Some(hold) = review.old.and_then(hold_of)
            && hold_of(object) < Some(hold)
        {
            set_hold(object, hold);
            let why = refusal(&review.kind.plural, review.name);
            review
                .request
                .warn(format!("only a patch removes the label {LABEL}: {why}"));
        }
        Ok(())
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        let why = if let Some(name) = volume_changed_by(review, new)
            && hold_of_volume(cx, &name) == Some(Hold::Everything)
        {
            refusal(VOLUMES, &name)
        } else if let Some((plural, name)) = snapshot_erased_with_definition(cx, review) {
            refusal(plural, &name)
        } else if erases_inherited_data(review, new) {
            refusal(&review.kind.plural, review.name)
        } else {
            return Ok(());
        };
        Err(forbidden(review, new, why))
    }
}

/// Returns the name of the volume that the write attaches, detaches, expands or modifies.
fn volume_changed_by(write: &Write<'_>, new: Option<&Tree>) -> Option<String> {
    if is_attachment(write) && (is_create(write) || write.operation == Operation::Delete) {
        let attachment = write.old.or(new)?;
        return Some(text(
            attachment,
            &["spec", "source", "persistentVolumeName"],
        ));
    }

    let (old, new) = write.old.zip(new).filter(|_| is_claim(write))?;
    let is_changed = |field: &&[&str]| text(old, field) != text(new, field);
    let changes_disk = DISK_FIELDS.iter().any(is_changed);
    changes_disk.then(|| text(old, &["spec", "volumeName"]))
}

/// Returns whether the write makes a driver delete the data of a labelled volume or snapshot.
fn erases_inherited_data(write: &Write<'_>, new: Option<&Tree>) -> bool {
    let Some(old) = write.old else {
        return false;
    };
    let object = new.unwrap_or(old);
    if hold_of(object).is_none() {
        return false;
    }

    if is_snapshot(write) {
        let is_deleted = old.path(&["metadata", "deletionTimestamp"]).is_some();
        return match write.operation {
            Operation::Delete => is_erased_at_deletion(old),
            _ => is_deleted && is_erased_at_deletion(object) && !is_erased_at_deletion(old),
        };
    }
    let erases = |volume: &Tree| {
        text(volume, &["status", "phase"]) == "Released"
            && text(volume, &["spec", "persistentVolumeReclaimPolicy"]) == "Delete"
    };
    is_volume(write) && erases(object) && !erases(old)
}

/// Returns the plural and the name of a labelled snapshot that the deletion of its definition would
/// erase. The objects of a definition are deleted without admission.
fn snapshot_erased_with_definition(
    cx: &Context,
    write: &Write<'_>,
) -> Option<(&'static str, String)> {
    let (plural, group) = write
        .name
        .split_once('.')
        .filter(|_| deletes_definition(write))?;
    let mut apis = SNAPSHOT_APIS.into_iter();
    let api = apis.find(|api| api.group == group && api.contents == plural)?;

    let view = cx.view();
    let erased = view.resource(group, plural).iter().find(|content| {
        let content = content.tree();
        hold_of(&content).is_some() && is_erased_at_deletion(&content)
    });
    erased.map(|content| (api.contents, content.name().to_owned()))
}

fn is_erased_at_deletion(content: &Tree) -> bool {
    text(content, &["spec", "deletionPolicy"]) == "Delete"
}

/// Returns the hold on the claim of a CSI volume, or on the snapshot of a content.
fn hold_of_request(cx: &Context, write: &Write<'_>, object: &Tree) -> Option<Hold> {
    let (group, plural, field) = match snapshot_api(write) {
        Some(api) => (api.group, api.requests, api.request_field),
        None if is_volume(write) && object.path(&["spec", "csi"]).is_some() => {
            ("", CLAIMS, "claimRef")
        }
        None => return None,
    };

    let namespace = text(object, &["spec", field, "namespace"]);
    let name = text(object, &["spec", field, "name"]);
    let view = cx.view();
    let request = view.get(group, plural, &namespace, &name)?;
    hold_of(&request.tree())
}

fn hold_of_volume(cx: &Context, name: &str) -> Option<Hold> {
    let view = cx.view();
    let volume = view.get("", VOLUMES, "", name);
    hold_of(&volume?.tree())
}

fn hold_of(object: &Tree) -> Option<Hold> {
    let value = object.path(&["metadata", "labels", LABEL])?;
    Some(Hold::of(&object.str(value)?))
}

fn set_hold(object: &mut Tree, hold: Hold) {
    let metadata = object.object_at(object.root(), "metadata");
    let labels = object.object_at(metadata, "labels");
    object.set(labels, LABEL, hold.value());
}

fn text(object: &Tree, path: &[&str]) -> String {
    object.text(object.root(), path).into_owned()
}

fn is_volume(write: &Write<'_>) -> bool {
    is_core(write, VOLUMES) || is_to(write, "", VOLUMES, "status")
}

fn is_claim(write: &Write<'_>) -> bool {
    is_core(write, CLAIMS)
}

fn is_attachment(write: &Write<'_>) -> bool {
    is_to(write, "storage.k8s.io", "volumeattachments", "")
}

fn is_snapshot(write: &Write<'_>) -> bool {
    snapshot_api(write).is_some()
}

fn is_snapshot_request(write: &Write<'_>) -> bool {
    let mut apis = SNAPSHOT_APIS.iter();
    apis.any(|api| is_to(write, api.group, api.requests, ""))
}

fn snapshot_api(write: &Write<'_>) -> Option<SnapshotApi> {
    let mut apis = SNAPSHOT_APIS.into_iter();
    apis.find(|api| is_to(write, api.group, api.contents, ""))
}

fn deletes_definition(write: &Write<'_>) -> bool {
    write.operation == Operation::Delete
        && is_to(
            write,
            "apiextensions.k8s.io",
            "customresourcedefinitions",
            "",
        )
}
