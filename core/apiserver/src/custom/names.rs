//! Name conflicts between CustomResourceDefinitions, and the status that reports them.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/controller/status/naming_controller.go`.

use super::{
    approval::Approval,
    conditions::{self, ESTABLISHED, NAMES_ACCEPTED, is_established},
    conversion,
    json::Json,
    reserved,
};
use luthier_object::{
    kinds::{Kind, Table},
    schema::Name,
    status::aggregate,
    tree::Tree,
};
use std::collections::BTreeMap;

pub(super) const ACCEPTED: &str = "status.acceptedNames";
const REQUESTED: &str = "spec.names";
/// The fields that can conflict, each with the reason of the condition.
const FIELDS: [(&str, &str); 5] = [
    ("plural", "PluralConflict"),
    ("singular", "SingularConflict"),
    ("shortNames", "ShortNamesConflict"),
    ("kind", "KindConflict"),
    ("listKind", "ListKindConflict"),
];

/// A group, whether the name is that of a kind or of a resource, and the name.
type Key = (String, bool, String);

/// The number of times that each name appears in the status of a definition.
#[derive(Debug, Default)]
pub(crate) struct Held(BTreeMap<Key, usize>);

/// The conflicts that deny a definition any of the names that it requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Names {
    denied: Vec<&'static str>,
    reason: &'static str,
    message: String,
    /// Whether the conflict stops an established definition from being served.
    revokes: bool,
}

impl Held {
    pub(crate) fn add(&mut self, definition: &Tree) {
        for key in accepted_keys(definition) {
            *self.0.entry(key).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, definition: &Tree) {
        for key in accepted_keys(definition) {
            if let Some(count @ 2..) = self.0.remove(&key) {
                self.0.insert(key, count - 1);
            }
        }
    }

    /// Decides which names a definition gets. `reserved` has the kinds that the embedder serves.
    pub(crate) fn decide(&self, definition: &Tree, reserved: &Table) -> Names {
        if let Some(collision) = reserved::collision(definition, reserved) {
            let denied = FIELDS.map(|(field, _)| field).into();
            return Names {
                denied,
                reason: collision.reason,
                message: collision.message,
                revokes: true,
            };
        }
        let mut names = Names {
            denied: Vec::new(),
            reason: "NoConflicts",
            message: "no conflicts found".into(),
            revokes: false,
        };
        let mut own = Self::default();
        own.add(definition);
        for (field, reason) in FIELDS {
            let mut taken = keys(definition, REQUESTED, field);
            taken.retain(|key| self.0.contains_key(key) && !own.0.contains_key(key));
            if !taken.is_empty() {
                names.denied.push(field);
                names.reason = reason;
                names.message = aggregate(
                    taken
                        .iter()
                        .map(|(.., name)| format!("{name:?} is already in use")),
                );
            }
        }
        names
    }
}

impl Names {
    /// Returns whether there is no conflict.
    pub fn is_accepted(&self) -> bool {
        self.denied.is_empty()
    }

    /// Writes the outcome and the state of its API approval into the definition's status. Returns
    /// whether that changed something.
    pub fn write(&self, definition: &mut Tree, now: &str) -> bool {
        let before = definition.clone();
        let root = Json::root(&before);
        // Once the names are settled, a client may replace the conditions.
        if self.revokes
            || !root.is_same(REQUESTED, root, ACCEPTED)
            || conditions::holds(&before, NAMES_ACCEPTED) == Some(false)
        {
            self.accept(definition, root);
            conditions::set(
                definition,
                NAMES_ACCEPTED,
                self.is_accepted(),
                (self.reason, &self.message),
                now,
            );
        }
        if let Some(is_accepted) = conditions::holds(definition, NAMES_ACCEPTED)
            && (self.revokes || !is_established(&before))
        {
            let (holds, cause) = match (is_accepted, conversion::bundle_fault(&before)) {
                (false, _) => (false, ("NotAccepted", "not all names are accepted")),
                (true, Some(_)) => (
                    false,
                    (
                        "InvalidCABundle",
                        "The conversion webhook CABundle is invalid",
                    ),
                ),
                (true, None) => (
                    true,
                    (
                        "InitialNamesAccepted",
                        "the initial names have been accepted",
                    ),
                ),
            };
            conditions::set(definition, ESTABLISHED, holds, cause, now);
        }
        if let Some((approval, message)) = Approval::of(&before) {
            let kind = "KubernetesAPIApprovalPolicyConformant";
            conditions::set(
                definition,
                kind,
                approval == Approval::Approved,
                (approval.reason(), &message),
                now,
            );
        }
        !root.is_same("status", Json::root(definition), "status")
    }

    fn accept(&self, definition: &mut Tree, before: Json<'_>) {
        let status = definition.object_at(definition.root(), "status");
        let accepted = definition.object_at(status, "acceptedNames");
        let fields = FIELDS.iter().map(|(field, _)| *field).chain(["categories"]);
        for field in fields.filter(|field| !self.denied.contains(field)) {
            match before.get(REQUESTED).and_then(|names| names.get(field)) {
                Some(name) => Some(definition.graft(accepted, field, name.tree, name.at)),
                None => definition.remove(accepted, field),
            };
        }
    }
}

/// Returns whether a definition is established, and collides with no kind of the server itself.
pub(crate) fn is_servable(definition: &Tree, reserved: &Table) -> bool {
    is_established(definition) && reserved::collision(definition, reserved).is_none()
}

/// Returns a kind under the names that its definition was given, without the aliases of built-in
/// resources. The spec of an established definition may ask for names that another one holds.
pub(crate) fn with_accepted_names(kind: &Kind, definition: &Tree, reserved: &Table) -> Kind {
    let mut kind = kind.clone();
    let accepted = Json::root(definition).get(ACCEPTED);
    if let Some(names) = accepted.filter(|names| !names.text("listKind").is_empty()) {
        kind.singular = names.text("singular").into_owned().into();
        kind.list_kind = names.text("listKind").into_owned().into();
        kind.short_names = names
            .texts("shortNames")
            .into_iter()
            .map(Name::Owned)
            .collect();
    }
    let is_free = |name: &Name| reserved::resource_owner(&kind.group, name, reserved).is_none();
    kind.short_names.retain(is_free);
    if !is_free(&kind.singular) {
        kind.singular = kind.plural.clone();
    }
    kind
}

fn accepted_keys(definition: &Tree) -> impl Iterator<Item = Key> {
    FIELDS
        .into_iter()
        .flat_map(|(field, _)| keys(definition, ACCEPTED, field))
}

fn keys(definition: &Tree, names: &str, field: &str) -> Vec<Key> {
    let root = Json::root(definition);
    let path = format!("{names}.{field}");
    let all = root
        .texts(&path)
        .into_iter()
        .chain([root.text(&path).into_owned()]);
    let key = |name| {
        (
            root.text("spec.group").into_owned(),
            matches!(field, "kind" | "listKind"),
            name,
        )
    };
    all.filter(|name| !name.is_empty()).map(key).collect()
}
