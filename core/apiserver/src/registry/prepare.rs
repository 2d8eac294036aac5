//! Sets and resets server-owned fields before an object is validated and stored.

use super::{
    Call,
    create::metadata,
    subresource::table::{self, Handler, Writable},
};
use crate::{
    hooks::{self, Operation},
    status::{Result, Status},
    tree::{NodeId, Tree, Value},
};

/// Sets the server-owned fields of a new object.
pub(super) fn create(call: &Call, new: &mut Tree) -> Result<()> {
    let (root, at) = (new.root(), metadata(new));
    if call.kind.behaviour.generation {
        new.set(at, "generation", 1);
    }
    // An object that is created by PUT or apply cannot start out as terminating either.
    for name in [
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "selfLink",
    ] {
        new.remove(at, name);
    }
    let resource = call.resource.as_str();
    reset_new(call, new);
    let phase = match resource {
        "/namespaces" => Some("Active"),
        "/pods" | "/persistentvolumes" | "/persistentvolumeclaims" => Some("Pending"),
        _ => None,
    };
    if let Some(phase) = phase {
        let status = new.object_at(root, "status");
        new.set(status, "phase", phase);
        if resource == "/persistentvolumes" {
            new.set(status, "lastPhaseTransitionTime", &call.server.time());
        }
    }
    if resource == "/namespaces" {
        let spec = new.object_at(root, "spec");
        let all = new.array_at(spec, "finalizers");
        if !new
            .items(all)
            .any(|f| new.str(f).as_deref() == Some("kubernetes"))
        {
            new.push(all, "kubernetes");
        }
    }
    let write = call.write(Operation::Create, "", None);
    hooks::prepare(&call.server, &write, new);
    settle(call, new)
}

/// Clears the fields that clients cannot set on create. Runs before field ownership is recorded.
pub(super) fn reset_new(call: &Call, new: &mut Tree) {
    if call.kind.subresource("status").is_some() && call.resource != "/nodes" {
        new.remove(new.root(), "status");
    }
}

/// Restores the fields that an update of this subresource cannot change. Runs before field
/// ownership is recorded, and again after admission.
pub(super) fn reset(call: &Call, new: &mut Tree, old: &Tree) {
    let (root, at) = (new.root(), metadata(new));
    let Some(before) = old.path(&["metadata"]) else {
        return;
    };
    if let Some(Handler::Update(writable, kept)) = table::handler(&call.kind, call.subresource()) {
        match writable {
            Writable::Status => {
                let names = old.fields(old.root()).chain(new.fields(root));
                let names: Vec<String> = names.map(|(name, _)| name.to_owned()).collect();
                for name in names {
                    if !matches!(&*name, "metadata" | "status" | "apiVersion" | "kind") {
                        keep(new, root, old, old.root(), &name);
                    }
                }
            }
            Writable::Field(section, field) => only(new, old, section, field),
            Writable::Resources => only_resources(new, old),
        }
        for name in kept {
            keep(new, at, old, before, name);
        }
    } else if call.subresource().is_empty() && call.kind.subresource("status").is_some() {
        keep(new, root, old, old.root(), "status");
        // The spec of a signing request is immutable.
        if call.resource == "certificates.k8s.io/certificatesigningrequests" {
            keep(new, root, old, old.root(), "spec");
        }
    }
}

/// Restores the fields that an update of this subresource cannot change, and updates the
/// generation.
pub(super) fn update(call: &Call, new: &mut Tree, old: &Tree) -> Result<()> {
    let at = metadata(new);
    let Some(before) = old.path(&["metadata"]) else {
        return Err(Status::internal("no metadata"));
    };
    for name in ["generation", "creationTimestamp", "deletionTimestamp"] {
        keep(new, at, old, before, name);
    }
    for name in ["uid", "deletionGracePeriodSeconds"] {
        if new.get(at, name).is_none() {
            keep(new, at, old, before, name);
        }
    }
    reset(call, new, old);
    if call.resource == "/persistentvolumes" && call.subresource() == "status" {
        phase_time(call, new, old);
    }
    let write = call.write(Operation::Update, call.name(), Some(old));
    hooks::prepare(&call.server, &write, new);
    settle(call, new)?;
    let counts = !matches!(call.subresource(), "status" | "approval");
    let counted = call.kind.behaviour.generation || call.resource == "storage.k8s.io/csidrivers";
    if counted && counts && is_other_generation(call, new, old) {
        let generation = old.get(before, "generation").and_then(|g| old.i64(g));
        let at = metadata(new);
        new.set(at, "generation", Value::Int(generation.unwrap_or(0) + 1));
    }
    Ok(())
}

/// Normalizes an object that the server changed, and applies the defaults that this makes
/// necessary.
fn settle(call: &Call, new: &mut Tree) -> Result<()> {
    hooks::normalise(&call.server, &call.kind, new)?;
    hooks::set_defaults(&call.server, &call.kind, new);
    Ok(())
}

/// Records the time at which a volume entered its phase.
fn phase_time(call: &Call, new: &mut Tree, old: &Tree) {
    let phase = |t: &Tree| {
        let phase = t.path(&["status", "phase"]).and_then(|at| t.str(at));
        phase.unwrap_or_default().into_owned()
    };
    let changed = phase(new) != phase(old);
    let status = new.object_at(new.root(), "status");
    let field = "lastPhaseTransitionTime";
    let before = old.path(&["status", field]);
    let given = new.get(status, field);
    let same = match (given, before) {
        (Some(a), Some(b)) => new.equal(a, old, b),
        (given, _) => given.is_none(),
    };
    if changed && same {
        new.set(status, field, &call.server.time());
    } else if let (None, Some(before)) = (given, before) {
        new.graft(status, field, old, before);
    }
}

/// Returns whether the desired state changed, by the kind's own definition of it.
fn is_other_generation(call: &Call, new: &Tree, old: &Tree) -> bool {
    let splits = call.kind.subresource("status").is_some();
    let changed = |name: &str| {
        let of = |t: &Tree| t.path(&["metadata", name]);
        match (of(new), of(old)) {
            (Some(a), Some(b)) => !new.equal(a, old, b),
            (a, b) => a.is_some() != b.is_some(),
        }
    };
    match call.resource.as_str() {
        "scheduling.k8s.io/priorityclasses" => false,
        "apps/deployments" => differs(new, old, !splits) || changed("annotations"),
        "discovery.k8s.io/endpointslices" => differs(new, old, !splits) || changed("labels"),
        _ => differs(new, old, !splits),
    }
}

/// Takes one field of a section from `new`, and everything else but metadata from `old`.
fn only(new: &mut Tree, old: &Tree, section: &str, field: &str) {
    let given = new.clone();
    let value = given.path(&[section, field]);
    let root = new.root();
    for name in ["spec", "status"] {
        keep(new, root, old, old.root(), name);
    }
    let section = new.object_at(root, section);
    match value {
        Some(value) => {
            new.graft(section, field, &given, value);
        }
        None => {
            new.remove(section, field);
        }
    }
}

/// Takes the resources and resize policies from `new`, and the rest of the pod from `old`. A list
/// of containers that does not match the old one by name is kept, for validation to reject.
fn only_resources(new: &mut Tree, old: &Tree) {
    let asked = new.clone();
    only(new, old, "spec", "resources");
    let spec = new.object_at(new.root(), "spec");
    let from = asked.path(&["spec"]).unwrap_or(asked.root());
    for list in ["containers", "initContainers"] {
        let items = |pod: &Tree| -> Vec<(NodeId, String)> {
            let items = pod
                .path(&["spec", list])
                .into_iter()
                .flat_map(|l| pod.items(l));
            items
                .map(|c| (c, pod.text(c, &["name"]).into_owned()))
                .collect()
        };
        let (given, kept) = (items(&asked), items(new));
        if !given.iter().map(|c| &c.1).eq(kept.iter().map(|c| &c.1)) {
            keep(new, spec, &asked, from, list);
            continue;
        }
        for ((given, _), (kept, _)) in given.into_iter().zip(kept) {
            for field in ["resources", "resizePolicy"] {
                keep(new, kept, &asked, given, field);
            }
        }
    }
}

/// Returns whether anything but metadata changed. The status is compared only if `status` is true.
fn differs(new: &Tree, old: &Tree, status: bool) -> bool {
    let own = |name: &str| match name {
        "metadata" | "apiVersion" | "kind" => false,
        "status" => status,
        _ => true,
    };
    let changed = new.fields(new.root()).any(|(name, at)| {
        own(name)
            && !old
                .get(old.root(), name)
                .is_some_and(|b| new.equal(at, old, b))
    });
    changed
        || old
            .fields(old.root())
            .any(|(name, _)| own(name) && new.get(new.root(), name).is_none())
}

fn keep(new: &mut Tree, at: NodeId, old: &Tree, before: NodeId, name: &str) {
    match old.get(before, name) {
        Some(value) => {
            new.graft(at, name, old, value);
        }
        None => {
            new.remove(at, name);
        }
    }
}

/// Restores the times in `managedFields` if nothing else changed, so that writing back an unchanged
/// object is a no-op.
pub(super) fn ignore_times(new: &mut Tree, old: &Tree) {
    let at = metadata(new);
    let lists = (
        new.get(at, "managedFields"),
        old.path(&["metadata", "managedFields"]),
    );
    let (Some(ours), Some(theirs)) = lists else {
        return;
    };
    let timeless = |t: &Tree, list: NodeId| {
        let mut t = t.clone();
        let entries: Vec<NodeId> = t.items(list).collect();
        for entry in entries {
            t.remove(entry, "time");
        }
        t
    };
    let (a, b) = (timeless(new, ours), timeless(old, theirs));
    if a.equal(a.root(), &b, b.root()) {
        new.graft(at, "managedFields", old, theirs);
    }
}

/// Returns whether a terminating object has nothing left to wait for.
pub(super) fn is_finished(call: &Call, new: &Tree, old: &Tree) -> bool {
    let empty = |t: &Tree, path: &[&str]| t.path(path).is_none_or(|at| t.is_empty(at));
    let grace = old.path(&["metadata", "deletionGracePeriodSeconds"]);
    old.path(&["metadata", "deletionTimestamp"]).is_some()
        && empty(new, &["metadata", "finalizers"])
        && grace.and_then(|at| old.i64(at)).unwrap_or(0) == 0
        && (call.resource != "/namespaces" || empty(new, &["spec", "finalizers"]))
}
