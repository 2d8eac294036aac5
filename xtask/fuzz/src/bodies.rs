//! Request bodies. The first byte of an input selects the kind.

use bytes::Bytes;
use k8s_openapi::{
    api::core::v1::{Pod, Secret, Service},
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use luthier_object::{
    body::{self, Validation},
    kinds::{Kind, Table},
    patch::{Patch, patched},
    tree::Tree,
    wire,
};
use serde::de::DeserializeOwned;
use std::sync::LazyLock;

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// A resource's group and plural, and the decoder that our controllers read it with.
type Resource = (
    &'static str,
    &'static str,
    fn(&[u8]) -> serde_json::Result<()>,
);

const RESOURCES: [Resource; 4] = [
    ("", "pods", decode::<Pod>),
    ("", "secrets", decode::<Secret>),
    ("", "services", decode::<Service>),
    (
        "apiextensions.k8s.io",
        "customresourcedefinitions",
        decode::<CustomResourceDefinition>,
    ),
];

static KINDS: LazyLock<Table> = LazyLock::new(Table::builtin);

fn decode<K: DeserializeOwned>(json: &[u8]) -> serde_json::Result<()> {
    serde_json::from_slice::<K>(json).map(drop)
}

/// Reads a JSON body. Checks that accepted JSON is unchanged by a second round trip.
pub fn json(input: &[u8]) -> bool {
    let text = Bytes::copy_from_slice(input.get(1..).unwrap_or_default());
    if let Ok(tree) = Tree::parse(text) {
        let again = Tree::parse(tree.bytes().into()).expect("written JSON parses");
        assert_eq!(again.bytes(), tree.bytes(), "writing is idempotent");
    }
    read(input, "application/json")
}

/// Reads a YAML body.
pub fn yaml(input: &[u8]) -> bool {
    read(input, "application/yaml")
}

/// Reads a protobuf body.
pub fn protobuf(input: &[u8]) -> bool {
    read(input, PROTOBUF)
}

/// Applies a patch of each type. The input is a JSON object, a zero byte and the patch.
pub fn patch(input: &[u8]) -> bool {
    let Some((resource, rest)) = select(input) else {
        return false;
    };
    let mut parts = rest.splitn(2, |byte| *byte == 0);
    let (Some(object), Some(patch)) = (parts.next(), parts.next()) else {
        return false;
    };
    let Some(old) = read_as(resource, "application/json", object) else {
        return false;
    };
    let (kind, patch) = (kind_of(resource), Bytes::copy_from_slice(patch));
    let mut accepted = false;
    for patch_type in [Patch::Json, Patch::Merge, Patch::Strategic] {
        if let Ok(new) = patched(kind, &old, patch_type, &patch, Validation::Warn, &mut drop) {
            assert_readable(resource, &new);
            accepted = true;
        }
    }
    accepted
}

fn read(input: &[u8], content_type: &str) -> bool {
    let Some((resource, body)) = select(input) else {
        return false;
    };
    let tree = read_as(resource, content_type, body);
    tree.inspect(|tree| assert_readable(resource, tree))
        .is_some()
}

fn select(input: &[u8]) -> Option<(Resource, &[u8])> {
    let (first, rest) = input.split_first()?;
    Some((RESOURCES[usize::from(*first) % RESOURCES.len()], rest))
}

fn kind_of((group, plural, _): Resource) -> &'static Kind {
    let kind = KINDS.resource(group, "v1", plural);
    kind.expect("the resource is built in")
}

fn read_as(resource: Resource, content_type: &str, body: &[u8]) -> Option<Tree> {
    let (kind, body) = (kind_of(resource), Bytes::copy_from_slice(body));
    body::read(kind, Some(content_type), body, Validation::Warn, &mut drop).ok()
}

/// Checks that an accepted object reaches our typed readers, and can be sent in every encoding.
fn assert_readable(resource: Resource, tree: &Tree) {
    // Deeper objects are rejected later, when they are encoded for the store.
    if !tree.is_shallow() {
        return;
    }
    let (kind, (.., decode)) = (kind_of(resource), resource);
    if let Err(error) = decode(&tree.bytes()) {
        panic!("k8s-openapi cannot decode an accepted object: {error}: {tree}");
    }
    let message = wire::to_protobuf(&kind.schema, kind.root, tree, tree.root());
    if let Err(error) = wire::from_protobuf(&kind.schema, kind.root, &message) {
        panic!("our protobuf does not decode: {error}: {tree}");
    }
    let stored = tree.bytes();
    let again = Tree::parse_canonical(&stored).expect("a stored object parses");
    assert_eq!(again.bytes(), stored, "a stored object is canonical");
    wire::protobuf::transcode(kind, &stored, 1, &mut Vec::new());
    wire::to_yaml(tree, tree.root());
}
