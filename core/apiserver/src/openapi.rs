//! OpenAPI documents, for `kubectl explain`, client-side validation and generated clients.
//!
//! They are rendered on request, and only the built-in part of the v2 document is kept. The
//! hashes in the v3 index and the ETag of v2 are computed from the inputs, without rendering.

mod custom;
mod operations;
mod protobuf;
mod rendered;
mod response;
mod schemas;
mod v2;

pub(crate) use rendered::RenderedV2;
pub(crate) use response::answer;
pub use v2::v2;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::kinds::{Kind, Table};
use crate::tree::Tree;

use schemas::Schemas;

/// The inputs from which documents are rendered.
#[derive(Debug, Clone, Copy)]
pub struct Source<'a> {
    /// The kinds that are served.
    pub kinds: &'a Table,
    /// Custom resource definitions, for the schemas of their kinds.
    pub definitions: &'a [Tree],
}

/// Documents that belong to no group version, by their paths in the index.
const OTHERS: [&str; 5] = [
    ".well-known/openid-configuration",
    "api",
    "apis",
    "openid/v1/jwks",
    "version",
];

/// Returns the index of all OpenAPI v3 documents, `/openapi/v3`.
pub fn index(source: Source<'_>) -> Value {
    let mut paths: BTreeSet<String> = OTHERS.into_iter().map(str::to_owned).collect();
    let mut hashes: BTreeMap<String, String> = BTreeMap::new();
    for kind in source.kinds.iter() {
        let path = path_of(&kind.group, &kind.version);
        if !kind.group.is_empty() && !kind.custom {
            paths.insert(format!("apis/{}", kind.group));
        }
        if kind.custom {
            // Custom schemas change while the server runs.
            let definition = source
                .definition(kind)
                .map(|definition| definition.to_string());
            *hashes.entry(path.clone()).or_default() += &definition.unwrap_or_default();
        }
        paths.insert(path);
    }
    let entry = |path: String| {
        let input = hashes
            .get(&path)
            .map_or(env!("CARGO_PKG_VERSION"), String::as_str);
        let hash = hash(&format!("{path} {input}"));
        (
            path.clone(),
            json!({"serverRelativeURL": format!("/openapi/v3/{path}?hash={hash}")}),
        )
    };
    json!({"paths": paths.into_iter().map(entry).collect::<serde_json::Map<_, _>>()})
}

/// Returns the OpenAPI v3 document at a path of the index; `None` if there is none.
pub fn v3(source: Source<'_>, path: &str) -> Option<Value> {
    let mut schemas = Schemas::new(source);
    let paths = match path.split('/').collect::<Vec<_>>()[..] {
        ["api", version] => group_version(source, &mut schemas, "", version)?,
        ["apis", group, version] => group_version(source, &mut schemas, group, version)?,
        ["apis", group]
            if source
                .kinds
                .iter()
                .any(|kind| kind.group == group && !kind.custom) =>
        {
            let name = operations::camel(group, "");
            operations::lone(
                &mut schemas,
                &format!("/apis/{group}/"),
                &format!("get{name}APIGroup"),
                "APIGroup",
            )
        }
        ["api"] => operations::lone(&mut schemas, "/api/", "getCoreAPIVersions", "APIVersions"),
        ["apis"] => operations::lone(&mut schemas, "/apis/", "getAPIVersions", "APIGroupList"),
        ["version"] => operations::lone(&mut schemas, "/version/", "getCodeVersion", "Info"),
        _ if OTHERS.contains(&path) => operations::lone(
            &mut schemas,
            &format!("/{path}/"),
            "getServiceAccountIssuer",
            "",
        ),
        _ => return None,
    };
    Some(json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": "unversioned"},
        "paths": paths,
        "components": {
            "schemas": schemas.finish(),
            "securitySchemes": {"BearerToken": {"type": "apiKey", "name": "authorization", "in": "header"}},
        },
    }))
}

fn group_version(
    source: Source<'_>,
    schemas: &mut Schemas<'_>,
    group: &str,
    version: &str,
) -> Option<Value> {
    let kinds = source.kinds.iter();
    let kinds: Vec<_> = kinds
        .filter(|kind| kind.group == group && kind.version == version)
        .collect();
    if kinds.is_empty() {
        return None;
    }
    let custom = kinds.iter().all(|kind| kind.custom);
    schemas.describe(group, version);
    let mut paths = serde_json::Map::new();
    if !custom {
        let root = format!("/{}/", path_of(group, version));
        let name = format!("get{}APIResources", operations::camel(group, version));
        paths.extend(
            operations::lone(schemas, &root, &name, "APIResourceList")
                .as_object()
                .cloned()
                .unwrap_or_default(),
        );
    }
    for kind in kinds {
        operations::of_kind(schemas, kind, &mut paths);
    }
    Some(Value::Object(paths))
}

impl<'a> Source<'a> {
    /// Returns the definition that a custom kind is from.
    fn definition(self, kind: &Kind) -> Option<&'a Tree> {
        let name = format!("{}.{}", kind.plural, kind.group);
        let named = |tree: &&Tree| {
            tree.path(&["metadata", "name"])
                .and_then(|at| tree.str(at))
                .is_some_and(|found| found == name)
        };
        self.definitions.iter().find(named)
    }
}

/// Returns the path of a group version, such as `api/v1` or `apis/apps/v1`.
fn path_of(group: &str, version: &str) -> String {
    if group.is_empty() {
        format!("api/{version}")
    } else {
        format!("apis/{group}/{version}")
    }
}

fn hash(text: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA512, text.as_bytes());
    digest
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02X}"))
        .collect()
}

#[cfg(test)]
mod tests;
