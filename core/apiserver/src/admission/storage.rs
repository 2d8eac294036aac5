//! Admission that sets default classes, and the finalizers that protect volumes in use.

use super::{forbidden, is_core, is_create};
use crate::{hooks::Write, schema::quantity, server::Server, status::Result, tree::Tree};

/// Returns the default among classes: the newest, then the first by name.
fn default_class(server: &Server, group: &str, plural: &str, marks: &[&str]) -> Option<String> {
    let view = server.view();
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

const BETA: &str = "volume.beta.kubernetes.io/storage-class";

pub(super) fn fill(server: &Server, write: &Write<'_>, new: &mut Tree) -> Result<()> {
    if !is_create(write) || !write.subresource.is_empty() {
        return Ok(());
    }
    let root = new.root();
    let protection = match (&*write.kind.group, &*write.kind.plural) {
        ("", "persistentvolumes") => "kubernetes.io/pv-protection",
        ("", "persistentvolumeclaims") => "kubernetes.io/pvc-protection",
        ("storage.k8s.io", "volumeattributesclasses") => "kubernetes.io/vac-protection",
        ("networking.k8s.io", "ingresses") => {
            let named = new.path(&["spec", "ingressClassName"]).is_some()
                || new
                    .path(&["metadata", "annotations", "kubernetes.io/ingress.class"])
                    .is_some();
            let marks = ["ingressclass.kubernetes.io/is-default-class"];
            let class = default_class(server, "networking.k8s.io", "ingressclasses", &marks);
            if let Some(class) = class.filter(|_| !named) {
                let spec = new.object_at(root, "spec");
                new.set(spec, "ingressClassName", class.as_str());
            }
            return Ok(());
        }
        _ => return Ok(()),
    };
    let metadata = new.object_at(root, "metadata");
    let finalizers = new.array_at(metadata, "finalizers");
    if !new
        .items(finalizers)
        .any(|f| new.str(f).as_deref() == Some(protection))
    {
        new.push(finalizers, protection);
    }
    if is_core(write, "persistentvolumeclaims") {
        let named = new.path(&["spec", "storageClassName"]).is_some()
            || new.path(&["metadata", "annotations", BETA]).is_some();
        let marks = [
            "storageclass.kubernetes.io/is-default-class",
            "storageclass.beta.kubernetes.io/is-default-class",
        ];
        let class = default_class(server, "storage.k8s.io", "storageclasses", &marks);
        if let Some(class) = class.filter(|_| !named) {
            let spec = new.object_at(root, "spec");
            new.set(spec, "storageClassName", class.as_str());
        }
    }
    Ok(())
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
pub(super) fn check(server: &Server, write: &Write<'_>, new: &Tree) -> Result<()> {
    let Some(old) = write
        .old
        .filter(|_| is_core(write, "persistentvolumeclaims"))
    else {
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
    let view = server.view();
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
