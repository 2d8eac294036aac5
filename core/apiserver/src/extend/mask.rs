//! The part of an object that a request can change.

use luthier_object::tree::{NodeId, Tree};

/// The part of an object that an update can change. The rest is copied from the old object.
#[derive(Clone, Copy, Debug)]
pub struct FieldMask {
    part: Part,
    fixed_metadata: &'static [&'static str],
    /// Whether the writer also comes to own the changed fields that the mask drops.
    pub(crate) owns_dropped: bool,
}

#[derive(Clone, Copy, Debug)]
enum Part {
    Except(&'static [&'static str]),
    Only(&'static [&'static str]),
    Custom(fn(&mut Tree, &Tree)),
}

impl FieldMask {
    /// The whole object.
    pub const ALL: Self = Self::except(&[]);
    /// The status and the metadata.
    pub const STATUS: Self = Self::only(&["status"]);

    /// Returns the mask of everything but these top-level fields.
    pub const fn except(fields: &'static [&'static str]) -> Self {
        Self::new(Part::Except(fields))
    }

    /// Returns the mask of the metadata and the field at `path`, such as `["spec", "paused"]`.
    pub const fn only(path: &'static [&'static str]) -> Self {
        Self::new(Part::Only(path))
    }

    /// Returns the mask that `reset` applies to the new object, given the old one.
    pub const fn custom(reset: fn(&mut Tree, &Tree)) -> Self {
        Self::new(Part::Custom(reset))
    }

    const fn new(part: Part) -> Self {
        Self {
            part,
            fixed_metadata: &[],
            owns_dropped: false,
        }
    }

    /// Excludes these fields of the metadata.
    #[must_use]
    pub const fn with_fixed_metadata(mut self, fields: &'static [&'static str]) -> Self {
        self.fixed_metadata = fields;
        self
    }

    /// Excludes labels, annotations, owners, finalizers and the time of deletion.
    #[must_use]
    pub const fn without_metadata(self) -> Self {
        self.with_fixed_metadata(&[
            "labels",
            "annotations",
            "ownerReferences",
            "finalizers",
            "deletionTimestamp",
        ])
    }

    /// Restores in `new` what the mask excludes.
    pub fn apply(&self, new: &mut Tree, old: &Tree) {
        let root = new.root();
        match self.part {
            Part::Except(names) => {
                for name in names {
                    restore(new, root, old, old.root(), name);
                }
            }
            Part::Only(path) => restore_beside(new, root, old, Some(old.root()), path),
            Part::Custom(reset) => reset(new, old),
        }
        if let Some(before) = old.path(&["metadata"]) {
            let metadata = new.object_at(root, "metadata");
            for name in self.fixed_metadata {
                restore(new, metadata, old, before, name);
            }
        }
    }
}

/// Restores all fields below `at` that are not on `path`.
fn restore_beside(new: &mut Tree, at: NodeId, old: &Tree, before: Option<NodeId>, path: &[&str]) {
    let Some((first, rest)) = path.split_first() else {
        return;
    };
    let is_root = at == new.root();
    let is_writable = |name: &str| {
        name == *first || is_root && matches!(name, "metadata" | "apiVersion" | "kind")
    };
    let old_field = |name: &str| before.and_then(|before| old.get(before, name));
    let is_added = |name: &&str| !is_writable(name) && old_field(name).is_none();
    let added = new.fields(at).map(|(name, _)| name).filter(is_added);
    for name in Vec::from_iter(added.map(str::to_owned)) {
        new.remove(at, &name);
    }
    if let Some(before) = before {
        for (name, _) in old.fields(before).filter(|(name, _)| !is_writable(name)) {
            restore(new, at, old, before, name);
        }
    }
    if !rest.is_empty() && (old_field(first).is_some() || new.get(at, first).is_some()) {
        let inner = new.object_at(at, first);
        restore_beside(new, inner, old, old_field(first), rest);
    }
}

/// Makes the field `name` of `at` equal to that of `before`, which may lack it.
pub(crate) fn restore(new: &mut Tree, at: NodeId, old: &Tree, before: NodeId, name: &str) {
    match (new.get(at, name), old.get(before, name)) {
        (None, None) => {}
        (Some(is), Some(was)) if new.equal(is, old, was) => {}
        (_, Some(was)) => {
            new.graft(at, name, old, was);
        }
        (Some(_), None) => {
            new.remove(at, name);
        }
    }
}
