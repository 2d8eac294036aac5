//! OpenAPI documents, for `kubectl explain`, client-side validation and generated clients.
//!
//! A document is joined from parts: one for its built-in kinds, one for each custom kind, and one
//! for each aggregated API. A part is rendered at its first request and kept compressed, so a
//! changed definition costs only its own. Hashes and ETags come from the inputs, without rendering.

mod custom;
mod operations;
mod part;
mod protobuf;
mod publisher;
mod response;
mod schemas;
mod v2;

pub(crate) use part::Dialect;
pub(crate) use publisher::Publisher;

use crate::custom::Version;
use bytes::Bytes;
use luthier_object::kinds::{BUILTIN, Kind, Table};
use ring::digest::{Context, SHA512};
use serde_json::{Map, Value, json};
use std::{collections::BTreeMap, sync::Arc};

/// The contributions of aggregated API servers.
#[derive(Debug, Default)]
pub(crate) struct Remote {
    /// Entries of the v3 index: a path such as `apis/GROUP/VERSION`, and its `serverRelativeURL`.
    pub(crate) index: Vec<(String, String)>,
    /// The v2 document of each server, in JSON.
    pub(crate) v2: Vec<Bytes>,
    /// The paths of all aggregated APIs. Only these are merged, and local kinds there are hidden.
    pub(crate) paths: Vec<String>,
}

/// The v3 documents that belong to no group: path, operation, and the schema of the response.
const OTHERS: [(&str, &str, &str); 5] = [
    (
        ".well-known/openid-configuration",
        "getServiceAccountIssuerOpenIDConfiguration",
        "",
    ),
    ("api", "getCoreAPIVersions", "APIVersions"),
    ("apis", "getAPIVersions", "APIGroupList"),
    ("openid/v1/jwks", "getServiceAccountIssuerOpenIDKeyset", ""),
    ("version", "getCodeVersion", "Info"),
];

/// Returns the index of all OpenAPI v3 documents, `/openapi/v3`.
pub(crate) fn index(kinds: &Table, remote: &Remote) -> Value {
    let mut documents = BTreeMap::from(OTHERS.map(|(path, ..)| (path.to_owned(), Vec::new())));
    for kind in kinds_at(kinds, "", remote) {
        if !kind.group.is_empty() && !kind.custom {
            documents.entry(format!("apis/{}", kind.group)).or_default();
        }
        documents
            .entry(path_of(&kind.group, &kind.version))
            .or_default()
            .push(kind);
    }
    let local = documents
        .iter()
        .map(|(path, kinds)| (path.clone(), url_of(path, &hash(path, kinds, &[]))));
    let entries = local.chain(remote.index.iter().cloned());
    json!({"paths": Map::from_iter(entries.map(|(path, url)| (path, json!({"serverRelativeURL": url}))))})
}

/// Returns the index of an aggregated server, which has only the embedder's kinds. kube-apiserver
/// merges every entry into its own index, where those of built-in kinds would compete with its own.
pub(super) fn index_for_host(kinds: &Table) -> Value {
    let is_own = |path: &str| match Vec::from_iter(path.split('/'))[..] {
        ["apis", group, _] => BUILTIN.iter().all(|kind| kind.group != group),
        _ => false,
    };

    let mut index = index(kinds, &Remote::default());
    if let Some(paths) = index["paths"].as_object_mut() {
        paths.retain(|path, _| is_own(path));
    }
    index
}

/// Returns the kinds in the document at `path`. The empty path is that of the v2 document.
fn kinds_at<'a>(kinds: &'a Table, path: &str, remote: &Remote) -> Vec<&'a Arc<Kind>> {
    let is_in = |own: String| (path.is_empty() || own == path) && !remote.paths.contains(&own);
    kinds
        .iter()
        .filter(|kind| is_in(path_of(&kind.group, &kind.version)))
        .collect()
}

/// Returns the path of a group version, such as `api/v1` or `apis/apps/v1`.
fn path_of(group: &str, version: &str) -> String {
    match group {
        "" => format!("api/{version}"),
        _ => format!("apis/{group}/{version}"),
    }
}

fn url_of(path: &str, hash: &str) -> String {
    format!("/openapi/v3/{path}?hash={hash}")
}

/// Returns a hash of the inputs of a document.
fn hash(path: &str, kinds: &[&Arc<Kind>], remote: &[Bytes]) -> String {
    let mut hash = Context::new(&SHA512);
    hash.update(format!("{path} {}", env!("CARGO_PKG_VERSION")).as_bytes());
    for kind in kinds {
        let names = [
            &kind.group,
            &kind.version,
            &kind.plural,
            &kind.kind,
            &kind.list_kind,
        ];
        let selectable = kind.definition.as_ref().map(|own| &own.selectable);
        hash.update(
            format!(
                "{:?}",
                (
                    names,
                    kind.namespaced,
                    kind.verbs,
                    &kind.subresources,
                    selectable
                )
            )
            .as_bytes(),
        );
        hash.update(Version::of(kind).map_or(&[], Version::fingerprint));
    }
    remote.iter().for_each(|document| hash.update(document));
    luthier_env::hex(hash.finish()).to_ascii_uppercase()
}

#[cfg(test)]
mod tests;
