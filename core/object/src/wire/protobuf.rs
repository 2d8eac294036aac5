//! The protobuf form of built-in kinds, which Kubernetes' own components prefer.
//!
//! Field numbers are in the table of kinds, so one walk over the schema serves every kind. A
//! message is wrapped in an envelope: `k8s`, a zero byte, and a `runtime.Unknown` that names its
//! kind.
//!
//! Source: `k8s.io/apimachinery/pkg/runtime/serializer/protobuf/protobuf.go`.

#[doc(hidden)]
pub mod document;
#[doc(hidden)]
pub mod field;
mod read;
mod transcode;
mod write;

pub use read::decode;
pub use transcode::transcode;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use crate::kinds::{self, BUILTIN, Kind};
use crate::schema::{Field, Schema, TypeId};
use crate::status::Status;
use crate::tree::{NodeId, Tree};
use field::bytes;

const MAGIC: &[u8] = b"k8s\0";

/// The built-in types, indexed for the encoder.
struct Types {
    schema: Arc<Schema>,
    /// By `GROUP/VERSION/KIND`.
    kinds: BTreeMap<&'static str, TypeId>,
    object_meta: TypeId,
    list_meta: TypeId,
    json_schema: TypeId,
}

static TYPES: LazyLock<Types> = LazyLock::new(|| {
    let any = BUILTIN.iter().next().expect("there are built-in kinds");
    let schema = any.schema.clone();
    let names: BTreeMap<&str, TypeId> = schema.types().map(|(id, of)| (&*of.name, id)).collect();
    let kinds = kinds::published_kinds().map(|(kind, name)| (kind, names[&*name]));
    Types {
        kinds: kinds.collect(),
        object_meta: names["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"],
        list_meta: names["io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta"],
        json_schema: names[&*format!("{EXTENSIONS}JSONSchemaProps")],
        schema: any.schema.clone(),
    }
});

const EXTENSIONS: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.";

/// A type of a CustomResourceDefinition that is one of two JSON forms, and a message with a
/// field for each.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Union {
    /// `items`: a schema (1) or an array of schemas (2).
    Array,
    /// `additionalProperties`: a boolean (1) or a schema (2).
    Bool,
    /// `dependencies`: a schema (1) or an array of strings (2).
    Strings,
}

impl Union {
    fn of(schema: &Schema, id: TypeId) -> Option<Self> {
        match schema.get(id).name.strip_prefix(EXTENSIONS)? {
            "JSONSchemaPropsOrArray" => Some(Self::Array),
            "JSONSchemaPropsOrBool" => Some(Self::Bool),
            "JSONSchemaPropsOrStringArray" => Some(Self::Strings),
            _ => None,
        }
    }
}

/// Returns whether a type is the message without fields, `{}` in JSON. The table of kinds does not
/// distinguish it from embedded JSON.
fn is_empty_message(schema: &Schema, id: TypeId) -> bool {
    schema.get(id).name.strip_prefix(EXTENSIONS) == Some("CustomResourceSubresourceStatus")
}

/// Returns whether a list is a message of its own, with the items in field 1.
fn is_wrapped(field: &Field) -> bool {
    field.go.as_deref() == Some("v1.Verbs")
}

/// Returns the number of the message directly below nesting level `depth` that holds the field; 0
/// if the field is at that level itself.
fn nested_in(field: &Field, depth: usize) -> u32 {
    let path = field.within.to_le_bytes();
    path.get(depth).copied().map_or(0, u32::from)
}

/// Returns whether a body starts with the protobuf envelope, regardless of its Content-Type.
pub fn is_protobuf(body: &[u8]) -> bool {
    body.starts_with(MAGIC)
}

/// Encodes a response: an object of `kind`, a list of them, or an object that all kinds share,
/// such as a Status.
///
/// # Errors
/// 406 for custom resources and Tables, which have no protobuf form.
pub fn any(kind: &Kind, tree: &Tree) -> Result<Vec<u8>, Status> {
    let root = tree.root();
    let (version, name) = (tree.text(root, &["apiVersion"]), tree.text(root, &["kind"]));
    match (&*version, &*name) {
        ("meta.k8s.io/v1", "PartialObjectMetadata") => {
            return Ok(envelope(&version, &name, &partial(tree, root)));
        }
        ("meta.k8s.io/v1", "PartialObjectMetadataList") => {
            let mut list = List::new(tree, tree.get(root, "metadata"));
            let items = tree.get(root, "items").into_iter();
            for item in items.flat_map(|at| tree.items(at)) {
                list.push_metadata(tree, item);
            }
            return Ok(list.finish(&version, &name));
        }
        _ => {}
    }
    let version = if version.contains('/') {
        &*version
    } else {
        "/v1"
    };
    let of = TYPES.kinds.get(&*format!("{version}/{name}"));
    match of.filter(|_| !kind.custom || matches!(&*name, "Status" | "Scale")) {
        Some(of) => Ok(encode(&TYPES.schema, *of, tree, root)),
        None => {
            let message =
                "only the following media types are accepted: application/json, application/yaml";
            Err(Status::new(406, "NotAcceptable", message))
        }
    }
}

/// Encodes an object, with its envelope.
pub fn encode(schema: &Schema, of: TypeId, tree: &Tree, at: NodeId) -> Vec<u8> {
    let mut raw = Vec::new();
    write::message(schema, of, tree, at, &mut raw);
    envelope(
        &tree.text(at, &["apiVersion"]),
        &tree.text(at, &["kind"]),
        &raw,
    )
}

/// Decodes the body of a DELETE.
#[doc(hidden)]
pub fn delete_options(message: &[u8]) -> Result<Tree, String> {
    decode(&TYPES.schema, TYPES.kinds["/v1/DeleteOptions"], message)
}

/// Returns the message with another `apiVersion` in its envelope, if it has the version `from`.
#[doc(hidden)]
pub fn with_version(message: &[u8], from: &str, to: &str) -> Option<Vec<u8>> {
    let found = read::envelope(message).ok()?;
    (found.version == from).then(|| envelope(to, &found.kind, found.raw))
}

/// Appends a watch event as a frame: a big-endian length of four bytes, then a `WatchEvent`
/// without an envelope. `object` is encoded, with its envelope.
#[doc(hidden)]
pub fn event(kind: &str, object: &[u8], out: &mut Vec<u8>) {
    let mut extension = Vec::with_capacity(object.len() + 8);
    bytes(1, object, &mut extension);
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    bytes(1, kind.as_bytes(), out);
    bytes(2, &extension, out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

/// A list that is encoded item by item. Every list kind has `metadata` in field 1 and `items` in
/// field 2.
#[doc(hidden)]
#[derive(Debug)]
pub struct List {
    raw: Vec<u8>,
    item: Vec<u8>,
}

impl List {
    /// Starts a list with the ListMeta at `metadata`.
    #[doc(hidden)]
    pub fn new(tree: &Tree, metadata: Option<NodeId>) -> Self {
        let mut raw = Vec::new();
        if let Some(at) = metadata {
            write::value(&TYPES.schema, TYPES.list_meta, 1, tree, at, &mut raw);
        }
        let item = Vec::new();
        Self { raw, item }
    }

    /// Appends an object of a built-in kind.
    #[doc(hidden)]
    pub fn push(&mut self, kind: &Kind, object: &Tree) {
        self.item.clear();
        write::message(
            &kind.schema,
            kind.root,
            object,
            object.root(),
            &mut self.item,
        );
        bytes(2, &self.item, &mut self.raw);
    }

    /// Appends the PartialObjectMetadata of the object at `at`.
    #[doc(hidden)]
    pub fn push_metadata(&mut self, tree: &Tree, at: NodeId) {
        bytes(2, &partial(tree, at), &mut self.raw);
    }

    /// Returns the list in its envelope.
    #[doc(hidden)]
    pub fn finish(self, version: &str, kind: &str) -> Vec<u8> {
        envelope(version, kind, &self.raw)
    }
}

fn partial(tree: &Tree, object: NodeId) -> Vec<u8> {
    let mut raw = Vec::new();
    if let Some(at) = tree.get(object, "metadata") {
        write::value(&TYPES.schema, TYPES.object_meta, 1, tree, at, &mut raw);
    }
    raw
}

/// Wraps an encoded message.
#[doc(hidden)]
pub fn envelope(version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
    let mut names = Vec::new();
    bytes(1, version.as_bytes(), &mut names);
    bytes(2, kind.as_bytes(), &mut names);
    let mut out = Vec::with_capacity(raw.len() + names.len() + 20);
    out.extend_from_slice(MAGIC);
    bytes(1, &names, &mut out);
    bytes(2, raw, &mut out);
    bytes(3, b"", &mut out);
    bytes(4, b"", &mut out);
    out
}
