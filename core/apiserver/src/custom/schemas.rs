//! Iteration over the schemas in a definition.

use super::{
    json::Json,
    version::{SCHEMA, versions},
};
use luthier_object::tree::Tree;

/// Returns every schema of a definition, of all versions and at all depths.
pub(super) fn schemas(definition: &Tree) -> impl Iterator<Item = Json<'_>> {
    schemas_below(
        versions(definition)
            .filter_map(|version| version.get(SCHEMA))
            .collect(),
    )
}

/// Returns these schemas and all within them.
pub(super) fn schemas_below(mut pending: Vec<Json<'_>>) -> impl Iterator<Item = Json<'_>> {
    std::iter::from_fn(move || {
        let schema = pending.pop()?;
        for (keyword, at) in schema.tree.fields(schema.at) {
            match keyword {
                "items" | "additionalProperties" | "not" => pending.push(Json { at, ..schema }),
                "allOf" | "anyOf" | "oneOf" | "properties" => {
                    pending.extend(schema.children(keyword));
                }
                _ => {}
            }
        }
        Some(schema)
    })
}
