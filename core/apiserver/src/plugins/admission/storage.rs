//! Admission that sets default classes, and the finalizers that protect volumes in use.
//!
//! Sources: `plugin/pkg/admission/storage` and `plugin/pkg/admission/network/defaultingressclass`.

use super::{Plugin, forbidden, is_core, is_create, is_to};
use crate::{extend::Context, request::Write};
use luthier_object::{schema::quantity, status::Result, tree::Tree};

pub(super) const DEFAULT_STORAGE_CLASS: Plugin = Plugin::new("DefaultStorageClass", |write| {
    is_create(write) && is_claim(write)
})
.with_mutation(set_storage_class);
pub(super) const DEFAULT_INGRESS_CLASS: Plugin = Plugin::new("DefaultIngressClass", |write| {
    is_create(write) && is_to(write, "networking.k8s.io", "ingresses", "")
})
.with_mutation(set_ingress_class);
pub(super) const PROTECTION: Plugin = Plugin::new("StorageObjectInUseProtection", |write| {
    is_create(write) && finalizer_of(write).is_some()
})
.with_mutation(protect);
pub(super) const CLAIM_RESIZE: Plugin =
    Plugin::new("PersistentVolumeClaimResize", is_claim).with_check(check_expansion);

const BETA: &str = "volume.beta.kubernetes.io/storage-class";
/// The finalizer of each protected group and plural.
const FINALIZERS: [(&str, &str, &str); 3] = [
    ("", "persistentvolumes", "kubernetes.io/pv-protection"),
    ("", "persistentvolumeclaims", "kubernetes.io/pvc-protection"),
    (
        "storage.k8s.io",
        "volumeattributesclasses",
        "kubernetes.io/vac-protection",
    ),
];

fn is_claim(write: &Write<'_>) -> bool {
    is_core(write, "persistentvolumeclaims")
}

/// Returns the default among classes: the newest, then the first by name.
fn default_class(cx: &Context, group: &str, plural: &str, marks: &[&str]) -> Option<String> {
    let view = cx.view();
    let classes = view
        .resource(group, plural)
        .iter()
        .map(|c| (c.name().to_owned(), c.tree()));
    let mut defaults: Vec<(String, String)> = classes
        .filter(|(_, class)| {
            let mark =
                |m: &&str| class.text(class.root(), &["metadata", "annotations", m]) == "true";
            marks.iter().any(mark)
        })
        .map(|(name, class)| {
            let made = class.text(class.root(), &["metadata", "creationTimestamp"]);
            (made.into_owned(), name)
        })
        .collect();
    defaults.sort_by(|a, b| b.0.cmp(&a.0).then_with(|| a.1.cmp(&b.1)));
    defaults.into_iter().next().map(|(_, name)| name)
}

fn set_storage_class(cx: &Context, _: &Write<'_>, claim: &mut Tree) {
    let marks = [
        "storageclass.kubernetes.io/is-default-class",
        "storageclass.beta.kubernetes.io/is-default-class",
    ];
    let class = || default_class(cx, "storage.k8s.io", "storageclasses", &marks);
    set_class(claim, "storageClassName", BETA, &class);
}

fn set_ingress_class(cx: &Context, _: &Write<'_>, ingress: &mut Tree) {
    let marks = ["ingressclass.kubernetes.io/is-default-class"];
    let class = || default_class(cx, "networking.k8s.io", "ingressclasses", &marks);
    set_class(
        ingress,
        "ingressClassName",
        "kubernetes.io/ingress.class",
        &class,
    );
}

/// Sets a class, unless the field or the annotation that preceded it names one.
fn set_class(new: &mut Tree, field: &str, annotation: &str, class: &dyn Fn() -> Option<String>) {
    if new.path(&["spec", field]).is_none()
        && new.path(&["metadata", "annotations", annotation]).is_none()
        && let Some(class) = class()
    {
        let spec = new.object_at(new.root(), "spec");
        new.set(spec, field, &*class);
    }
}

fn finalizer_of(write: &Write<'_>) -> Option<&'static str> {
    let found = FINALIZERS
        .iter()
        .find(|(group, plural, _)| is_to(write, group, plural, ""));
    found.map(|(.., finalizer)| *finalizer)
}

fn protect(_: &Context, write: &Write<'_>, new: &mut Tree) {
    let metadata = new.object_at(new.root(), "metadata");
    let list = new.array_at(metadata, "finalizers");
    if let Some(finalizer) = finalizer_of(write)
        && !new
            .items(list)
            .any(|at| new.str(at).as_deref() == Some(finalizer))
    {
        new.push(list, finalizer);
    }
}

/// Returns the storage class of a claim. The beta annotation takes precedence over the field.
pub(super) fn class_of(claim: &Tree) -> String {
    let beta = claim.path(&["metadata", "annotations", BETA]);
    let class = beta.or_else(|| claim.path(&["spec", "storageClassName"]));
    class
        .and_then(|at| claim.str(at))
        .unwrap_or_default()
        .into_owned()
}

/// Rejects the expansion of a claim unless it is bound and its class allows expansion.
fn check_expansion(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let Some(old) = write.old else {
        return Ok(());
    };
    let size = |tree: &Tree| {
        let size = tree.text(tree.root(), &["spec", "resources", "requests", "storage"]);
        quantity::parse(&size).map_or(0, |q| q.nano())
    };
    if size(new) <= size(old) {
        return Ok(());
    }
    if old.text(old.root(), &["status", "phase"]) != "Bound" {
        let why = "Only bound persistent volume claims can be expanded";
        return Err(forbidden(write, Some(new), why));
    }
    let name = class_of(new);
    let view = cx.view();
    let found = view.get("storage.k8s.io", "storageclasses", "", &name);
    let grows = found.map(|c| c.tree()).is_some_and(|class| {
        let flag = class.get(class.root(), "allowVolumeExpansion");
        flag.and_then(|f| class.bool(f)).unwrap_or(false)
    });
    if grows && name == class_of(old) {
        return Ok(());
    }
    let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize";
    Err(forbidden(write, Some(new), why))
}
