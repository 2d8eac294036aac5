//! Kubernetes' descriptions of its types and fields, for `kubectl explain` and the columns of
//! `kubectl get`.
//!
//! The texts are not cached. They are read from `k8s-openapi` when a document is rendered. Without
//! the feature `descriptions` there are none.

#[cfg(feature = "descriptions")]
mod generated;

#[cfg(feature = "descriptions")]
use generated::schemas;
use serde_json::{Map, Value};

#[cfg(not(feature = "descriptions"))]
fn schemas<'a>(_: impl IntoIterator<Item = (&'a str, &'a str)>) -> Map<String, Value> {
    Map::new()
}

/// The descriptions of the types in some group versions.
#[derive(Debug)]
pub(crate) struct Descriptions(Map<String, Value>);

impl Descriptions {
    /// Loads the descriptions for these group versions and for the types that all kinds share.
    pub(crate) fn new<'a>(versions: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        Self(schemas(versions))
    }

    /// Returns the description of a type, given its OpenAPI name.
    pub(crate) fn of_type(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.get("description")?.as_str()
    }

    /// Returns the description of a field.
    pub(crate) fn of_field(&self, name: &str, field: &str) -> Option<&str> {
        self.0
            .get(name)?
            .get("properties")?
            .get(field)?
            .get("description")?
            .as_str()
    }
}
