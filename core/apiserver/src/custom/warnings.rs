//! Warnings for the parts of a definition that are accepted but have no effect.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/registry/customresourcedefinition/strategy.go`.

use std::collections::BTreeSet;

use super::{reserved, schemas::schemas};
use luthier_cel::formats::is_known_format;
use luthier_object::status::go_quote;
use luthier_object::{kinds::Table, tree::Tree};

/// Returns the warnings for a definition. An unknown format is reported when it is first used.
pub(super) fn definition_warnings(new: &Tree, old: Option<&Tree>, reserved: &Table) -> Vec<String> {
    let mut warnings = Vec::new();
    match reserved::collision(new, reserved) {
        Some(collision) => warnings.push(format!(
            "the CustomResourceDefinition is stored but not served: {}",
            collision.message
        )),
        None => warnings.extend(reserved_aliases(new, reserved)),
    }
    let before = old.map(unknown_formats).unwrap_or_default();
    let formats = unknown_formats(new);
    let added = formats.difference(&before);
    warnings.extend(added.map(|name| format!("unrecognized format {}", go_quote(name))));
    warnings
}

fn reserved_aliases(definition: &Tree, reserved: &Table) -> Vec<String> {
    let group = definition.text(definition.root(), &["spec", "group"]);
    let short = definition.path(&["spec", "names", "shortNames"]);
    let aliases = short.into_iter().flat_map(|at| definition.items(at));
    let aliases = aliases.chain(definition.path(&["spec", "names", "singular"]));
    let warning = |at| {
        let name = definition.str(at)?;
        let owner = reserved::resource_owner(&group, &name, reserved)?.qualified();
        Some(format!(
            "the name {name:?} is left out of discovery: it is in use by the built-in resource \
             {owner}"
        ))
    };
    aliases.filter_map(warning).collect()
}

fn unknown_formats(definition: &Tree) -> BTreeSet<String> {
    let unknown = schemas(definition).filter_map(|schema| {
        let [of, format] = ["type", "format"].map(|field| schema.text(field));
        (!format.is_empty() && !is_known_format(&of, &format)).then(|| format.into_owned())
    });
    unknown.collect()
}
