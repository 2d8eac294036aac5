//! Names that belong to built-in resources or to an embedder's, which no definition can take.
//!
//! Objects are stored under their group and plural, whatever their version, and the server's rules
//! find a kind by the same two names. So every built-in kind counts here, in every version, even
//! one that this server does not serve.

use crate::extend::Catalog;
use luthier_object::{
    kinds::{BUILTIN, Kind, Table},
    tree::Tree,
};
use std::sync::{Arc, OnceLock, Weak};

/// The kinds that a server has before any definition adds to them.
#[derive(Default)]
pub(super) struct Reserved {
    catalog: Weak<Catalog>,
    kinds: OnceLock<Arc<Table>>,
}

impl Reserved {
    pub(super) fn new(catalog: &Arc<Catalog>) -> Self {
        Self {
            catalog: Arc::downgrade(catalog),
            kinds: OnceLock::new(),
        }
    }

    /// The first call fixes the result. It precedes the serving of the first definition.
    pub(super) fn kinds(&self) -> &Table {
        self.kinds.get_or_init(|| {
            self.catalog
                .upgrade()
                .map(|catalog| catalog.kinds())
                .unwrap_or_default()
        })
    }
}

/// A conflict with a built-in resource, which keeps a definition from being served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Collision {
    /// The reason of the condition `NamesAccepted`.
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// Returns the name that keeps a definition from being served, if it has one.
pub(super) fn collision(definition: &Tree, reserved: &Table) -> Option<Collision> {
    let text = |path: &[&str]| definition.text(definition.root(), path);
    let group = text(&["spec", "group"]);
    let [plural, kind, list_kind] =
        ["plural", "kind", "listKind"].map(|field| text(&["spec", "names", field]));
    if !has_own_prefix(definition, reserved) && !is_builtin(&group, &plural, reserved) {
        return Some(Collision {
            reason: "PluralConflict",
            message: "the name must be PLURAL.GROUP, with a dot in the group".to_owned(),
        });
    }
    let kind_owner =
        |name: &str| builtins(&group, reserved).find(|k| k.kind == name || k.list_kind == name);
    let conflicts = [
        (
            "PluralConflict",
            &plural,
            resource_owner(&group, &plural, reserved),
        ),
        ("KindConflict", &kind, kind_owner(&kind)),
        ("ListKindConflict", &list_kind, kind_owner(&list_kind)),
    ];
    conflicts.into_iter().find_map(|(reason, name, owner)| {
        let owner = owner?.qualified();
        let message = format!("{name:?} is already in use by the built-in resource {owner}");
        Some(Collision { reason, message })
    })
}

/// Returns whether the objects under a definition's group and plural are its own, and not those of
/// a built-in resource or of another definition.
pub(super) fn has_own_prefix(definition: &Tree, reserved: &Table) -> bool {
    let text = |path: &[&str]| definition.text(definition.root(), path);
    let group = text(&["spec", "group"]);
    let plural = text(&["spec", "names", "plural"]);
    let name = text(&["metadata", "name"]);
    // The core group is stored under "core", which the dot rules out.
    name.split_once('.') == Some((&plural, &group))
        && group.contains('.')
        && !name.contains('/')
        && !is_builtin(&group, &plural, reserved)
}

/// Returns the built-in kind of `group` that has `name` as its plural, singular or short name.
pub(super) fn resource_owner<'a>(group: &str, name: &str, reserved: &'a Table) -> Option<&'a Kind> {
    builtins(group, reserved).find(|kind| {
        kind.plural == name || kind.singular == name || kind.short_names.iter().any(|s| s == name)
    })
}

fn is_builtin(group: &str, plural: &str, reserved: &Table) -> bool {
    builtins(group, reserved).any(|kind| kind.plural == plural)
}

fn builtins<'a>(group: &str, reserved: &'a Table) -> impl Iterator<Item = &'a Kind> {
    let all = BUILTIN.iter().chain(reserved.iter()).map(|kind| &**kind);
    all.filter(move |kind| kind.group == group)
}
