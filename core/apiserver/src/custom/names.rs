//! Name conflict detection between CustomResourceDefinitions.

use std::collections::BTreeSet;

use super::approval::Approval;
use super::reserved;
use crate::kinds::Kind;
use crate::schema::Name;
use crate::tree::{NodeId, Tree, Value};

/// The names that a definition requests, and the conflict that denies it any of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Names {
    /// Empty if there is no conflict.
    conflict: String,
    reason: &'static str,
    /// Whether the conflict stops an established definition from being served.
    revokes: bool,
}

/// Decides whether a definition gets its names, among `all` definitions (itself included). A name
/// belongs to the definition whose status has it, or to a built-in resource in the same group.
pub fn accepted<'a>(definition: &Tree, all: impl IntoIterator<Item = &'a Tree>) -> Names {
    if let Some(collision) = reserved::collision(definition) {
        return Names {
            conflict: collision.message,
            reason: collision.reason,
            revokes: true,
        };
    }
    let group = definition.text(definition.root(), &["spec", "group"]);
    let held = |tree: &Tree| {
        let names = names(tree, &["status", "acceptedNames"]).into_iter();
        names.map(|(field, name)| (is_kind(field), name))
    };
    let in_group = |other: &&Tree| other.text(other.root(), &["spec", "group"]) == group;
    let taken: BTreeSet<_> = all.into_iter().filter(in_group).flat_map(held).collect();
    let own: BTreeSet<_> = held(definition).collect();
    let conflict = names(definition, &["spec", "names"])
        .into_iter()
        .find(|(field, name)| {
            let key = (is_kind(field), name.clone());
            taken.contains(&key) && !own.contains(&key)
        });
    Names {
        reason: match conflict {
            None => "NoConflicts",
            Some(("plural", _)) => "PluralConflict",
            Some(("singular", _)) => "SingularConflict",
            Some(("shortNames", _)) => "ShortNamesConflict",
            Some(("kind", _)) => "KindConflict",
            Some(_) => "ListKindConflict",
        },
        conflict: conflict.map_or_else(String::new, |(_, name)| {
            format!("{name:?} is already in use")
        }),
        revokes: false,
    }
}

fn is_kind(field: &str) -> bool {
    matches!(field, "kind" | "listKind")
}

/// Returns a kind under the names that its definition was given, without the aliases of built-in
/// resources. The spec of an established definition may ask for names that another one holds.
pub(super) fn with_accepted_names(kind: &Kind, definition: &Tree) -> Kind {
    let mut kind = kind.clone();
    let accepted = names(definition, &["status", "acceptedNames"]);
    if !accepted.is_empty() {
        kind.short_names.clear();
    }
    for (field, name) in accepted {
        match field {
            "singular" => kind.singular = name.into(),
            "listKind" => kind.list_kind = name.into(),
            "shortNames" => kind.short_names.push(name.into()),
            _ => {}
        }
    }
    let is_free = |name: &Name| reserved::resource_owner(&kind.group, name).is_none();
    kind.short_names.retain(is_free);
    if !is_free(&kind.singular) {
        kind.singular = kind.plural.clone();
    }
    kind
}

/// Returns a definition's names by category. Plural, singular and short names share one namespace;
/// kinds and list kinds share another.
fn names(definition: &Tree, path: &[&str]) -> Vec<(&'static str, String)> {
    let Some(at) = definition.path(path) else {
        return Vec::new();
    };
    let text = |at: NodeId| {
        definition
            .str(at)
            .map(|text| text.into_owned())
            .filter(|text| !text.is_empty())
    };
    let single = ["plural", "singular", "kind", "listKind"].into_iter();
    let single = single.filter_map(|name| Some((name, text(definition.get(at, name)?)?)));
    let short = definition
        .get(at, "shortNames")
        .into_iter()
        .flat_map(|at| definition.items(at));
    single
        .chain(short.filter_map(|at| Some(("shortNames", text(at)?))))
        .collect()
}

impl Names {
    /// Returns whether there is no conflict.
    pub fn is_accepted(&self) -> bool {
        self.conflict.is_empty()
    }

    /// Writes the outcome and the state of its API approval into the definition's status. Returns
    /// whether that changed something.
    pub fn write(&self, definition: &mut Tree, now: &str) -> bool {
        let before = definition.clone();
        let root = definition.root();
        let status = definition.object_at(root, "status");
        if self.is_accepted()
            && let Some(names) = before.path(&["spec", "names"])
        {
            definition.graft(status, "acceptedNames", &before, names);
        }
        let accepted = self.is_accepted();
        let message = if accepted {
            "no conflicts found"
        } else {
            &self.conflict
        };
        condition(
            definition,
            status,
            "NamesAccepted",
            accepted,
            self.reason,
            message,
            now,
        );
        let established = is_established(&before);
        if accepted && !established {
            let message = "the initial names have been accepted";
            condition(
                definition,
                status,
                "Established",
                true,
                "InitialNamesAccepted",
                message,
                now,
            );
        } else if !accepted && (!established || self.revokes) {
            let message = "not all names are accepted";
            condition(
                definition,
                status,
                "Established",
                false,
                "NotAccepted",
                message,
                now,
            );
        }
        if let Some((approval, message)) = Approval::of(&before) {
            let kind = "KubernetesAPIApprovalPolicyConformant";
            let (holds, reason) = (approval == Approval::Approved, approval.reason());
            condition(definition, status, kind, holds, reason, &message, now);
        }
        !definition.equal(root, &before, before.root())
    }
}

/// Returns whether the definition is established, so that its objects can be created.
pub(super) fn is_established(definition: &Tree) -> bool {
    let conditions = definition.path(&["status", "conditions"]).into_iter();
    conditions.flat_map(|at| definition.items(at)).any(|at| {
        let is = |name, value| definition.field_str(at, name).as_deref() == Some(value);
        is("type", "Established") && is("status", "True")
    })
}

fn condition(
    tree: &mut Tree,
    status: NodeId,
    kind: &str,
    holds: bool,
    reason: &str,
    message: &str,
    now: &str,
) {
    let conditions = tree.array_at(status, "conditions");
    let found = tree
        .items(conditions)
        .find(|at| tree.field_str(*at, "type").as_deref() == Some(kind));
    let holds = if holds { "True" } else { "False" };
    let at = found.unwrap_or_else(|| tree.push(conditions, Value::Object));
    if tree.field_str(at, "status").as_deref() != Some(holds) {
        tree.set(at, "lastTransitionTime", now);
    }
    for (name, value) in [
        ("type", kind),
        ("status", holds),
        ("reason", reason),
        ("message", message),
    ] {
        tree.set(at, name, value);
    }
}
