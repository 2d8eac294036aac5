//! Names that belong to built-in resources, which no definition can take.
//!
//! Objects are stored under their group and plural, whatever their version, and the server's rules
//! find a kind by the same two names. So every built-in kind counts here, in every version, even
//! one that this server does not serve.

use crate::kinds::{BUILTIN, Kind};
use crate::tree::Tree;

/// A conflict with a built-in resource, which keeps a definition from being served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Collision {
    /// The reason of the condition `NamesAccepted`.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

/// Returns the name that keeps a definition from being served, if it has one.
pub(crate) fn collision(definition: &Tree) -> Option<Collision> {
    let text = |path: &[&str]| definition.text(definition.root(), path);
    let group = text(&["spec", "group"]);
    let [plural, kind, list_kind] =
        ["plural", "kind", "listKind"].map(|field| text(&["spec", "names", field]));
    if !has_own_prefix(definition) && !is_builtin(&group, &plural) {
        return Some(Collision {
            reason: "PluralConflict",
            message: "the name must be PLURAL.GROUP, with a dot in the group".to_owned(),
        });
    }
    let kind_owner = |name: &str| builtins(&group).find(|k| k.kind == name || k.list_kind == name);
    let conflicts = [
        ("PluralConflict", &plural, resource_owner(&group, &plural)),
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
pub(super) fn has_own_prefix(definition: &Tree) -> bool {
    let text = |path: &[&str]| definition.text(definition.root(), path);
    let (group, plural) = (text(&["spec", "group"]), text(&["spec", "names", "plural"]));
    let name = text(&["metadata", "name"]);
    // The core group is stored under "core", which the dot rules out.
    name.split_once('.') == Some((&plural, &group))
        && group.contains('.')
        && !name.contains('/')
        && !is_builtin(&group, &plural)
}

/// Returns the built-in kind of `group` that has `name` as its plural, singular or short name.
pub(super) fn resource_owner(group: &str, name: &str) -> Option<&'static Kind> {
    builtins(group).find(|kind| {
        kind.plural == name || kind.singular == name || kind.short_names.iter().any(|s| s == name)
    })
}

fn is_builtin(group: &str, plural: &str) -> bool {
    BUILTIN.versions(group, plural).next().is_some()
}

fn builtins(group: &str) -> impl Iterator<Item = &'static Kind> {
    let all = BUILTIN.iter().map(|kind| &**kind);
    all.filter(move |kind| kind.group == group)
}
