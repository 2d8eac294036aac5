//! The former paths of custom resources and OpenAPI documents.

use crate::custom::{self, Held, Names, Version};
use luthier_object::{
    kinds::{Kind, Table},
    status::FieldError,
    tree::Tree,
};
use std::sync::Arc;

/// OpenAPI documents.
#[deprecated(since = "0.1.0", note = "request /openapi/v2 or /openapi/v3")]
#[doc(hidden)]
pub mod openapi {
    use crate::http::openapi::{self, Dialect, Publisher, Remote};
    use luthier_object::{kinds::Table, tree::Tree};
    use serde_json::Value;

    /// The inputs from which documents are rendered.
    #[derive(Debug, Clone, Copy)]
    pub struct Source<'a> {
        /// The kinds that are served.
        pub kinds: &'a Table,
        /// Unused: a custom kind carries its definition.
        pub definitions: &'a [Tree],
    }

    /// Returns the index of all OpenAPI v3 documents.
    #[allow(deprecated)]
    pub fn index(source: Source<'_>) -> Value {
        openapi::index(source.kinds, &Remote::default())
    }

    /// Returns the OpenAPI v2 document.
    #[allow(deprecated)]
    pub fn v2(source: Source<'_>) -> Value {
        document(source.kinds, "", Dialect::V2).unwrap_or_default()
    }

    /// Returns the OpenAPI v3 document at a path of the index.
    #[allow(deprecated)]
    pub fn v3(source: Source<'_>, path: &str) -> Option<Value> {
        document(source.kinds, path, Dialect::V3)
    }

    fn document(kinds: &Table, path: &str, dialect: Dialect) -> Option<Value> {
        let json = Publisher::default().document(kinds, path, dialect, &Remote::default())?;
        serde_json::from_slice(&Vec::from_iter(json).concat()).ok()
    }
}

/// Decides whether a definition gets its names, among `all` definitions (itself included).
#[deprecated(
    since = "0.1.0",
    note = "read the definition's condition NamesAccepted"
)]
#[doc(hidden)]
pub fn custom_accepted<'a>(definition: &Tree, all: impl IntoIterator<Item = &'a Tree>) -> Names {
    let mut held = Held::default();
    all.into_iter().for_each(|other| held.add(other));
    held.decide(definition, &Table::default())
}

/// Validates a custom resource against its schema and rules.
#[deprecated(since = "0.1.0", note = "send the object with dryRun=All")]
#[doc(hidden)]
pub fn custom_validate(
    kind: &Kind,
    subresource: &str,
    old: Option<&Tree>,
    new: &Tree,
) -> Vec<FieldError> {
    let validate =
        |version: &Version| version.validate(kind, subresource == "status", new, old, &mut |_| {});
    Version::of(kind).map(validate).unwrap_or_default()
}

/// Returns the table with the kinds of the established definitions in place of its custom ones.
#[deprecated(since = "0.1.0", note = "create the definitions through the API")]
#[doc(hidden)]
pub fn custom_with_definitions<'a>(
    table: &Table,
    definitions: impl IntoIterator<Item = &'a Tree>,
) -> Table {
    let (mut table, none) = (table.clone(), Table::default());
    table.retain(|kind| !kind.custom);
    for definition in definitions
        .into_iter()
        .filter(|one| custom::is_servable(one, &none))
    {
        for kind in custom::kinds(definition) {
            table.insert(Arc::new(custom::with_accepted_names(
                &kind, definition, &none,
            )));
        }
    }
    table
}
