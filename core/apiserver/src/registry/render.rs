//! Renders objects in the format that the client negotiated.

use super::Call;
use crate::{
    cache::Object,
    hooks,
    http::{ApiResponse, Body, Media, Shape},
    preparation::TEMPLATE_GENERATION,
    status::{Result, Status},
    tree::{Tree, quote},
    wire::{indented, protobuf},
};
use std::sync::Arc;

const META: &str = "meta.k8s.io/v1";

impl Call {
    /// Responds with one object of the requested kind.
    pub(crate) fn answer(&self, code: u16, object: Tree) -> Result<ApiResponse> {
        if (self.format.media, self.format.shape) == (Media::Protobuf, Shape::Whole) {
            let bytes = protobuf::any(&self.kind, &object)?;
            return Ok(ApiResponse::new(
                code,
                Media::Protobuf.name(),
                Body::full(bytes),
            ));
        }
        let json = match self.format.shape {
            Shape::Whole => object.bytes(),
            Shape::Metadata => self.partial(&object),
            Shape::Table => {
                let version = object.path(&["metadata", "resourceVersion"]);
                let version = version.map_or(b"\"\"".to_vec(), |at| object.bytes_at(at));
                let metadata = [br#"{"resourceVersion":"#, &version[..], b"}"].concat();
                self.table(&metadata, &[object], true)
            }
        };
        self.written(code, json)
    }

    /// Responds with a success Status, which has only one representation.
    pub(super) fn succeeded(&self, status: Status) -> Result<ApiResponse> {
        self.written(status.code, status.to_json().to_string().into_bytes())
    }

    /// Responds to an action such as a binding or an eviction.
    pub(super) fn created(&self) -> Result<ApiResponse> {
        self.succeeded(Status::new(201, "", ""))
    }

    /// Responds with a list. `metadata` is its ListMeta in JSON.
    pub(super) async fn answer_list(
        &self,
        metadata: &[u8],
        objects: &[Arc<Object>],
    ) -> Result<ApiResponse> {
        if self.format.media != Media::Protobuf {
            return self.written(200, self.list_of(metadata, objects).await?);
        }
        let metadata = Tree::parse(metadata.to_vec().into()).map_err(Status::internal)?;
        let mut list = protobuf::List::new(&metadata, Some(metadata.root()));
        let whole = self.format.shape == Shape::Whole;
        for object in objects {
            let mut tree = self.tree(object).await?;
            if whole {
                list.push(&self.kind, &tree);
            } else {
                remove_generation(&mut tree);
                list.push_metadata(&tree, tree.root());
            }
        }
        let bytes = match whole {
            true => list.finish(&self.kind.api_version(), &self.kind.list_kind),
            false => list.finish(META, "PartialObjectMetadataList"),
        };
        Ok(ApiResponse::new(
            200,
            Media::Protobuf.name(),
            Body::full(bytes),
        ))
    }

    /// Responds with JSON, re-encoded in the negotiated format.
    pub(super) fn written(&self, code: u16, json: Vec<u8>) -> Result<ApiResponse> {
        let media = self.format.media;
        let json = match self.format.pretty {
            true => indented(&json).unwrap_or(json),
            false => json,
        };
        let bytes = hooks::encode(&self.server, media, &self.kind, json)?;
        Ok(ApiResponse::new(code, media.name(), Body::full(bytes)))
    }

    /// Returns whether stored bytes can be sent without parsing them.
    pub(super) fn sends_stored(&self) -> bool {
        self.format.is_plain() && Arc::ptr_eq(&self.kind, &self.stored) && !self.is_network_view()
    }

    /// Encodes the object of a watch event in the requested version, shape and media type.
    /// `columns` as in [`table`](Self::table).
    pub(super) async fn shaped(
        &self,
        object: &Object,
        revision: u64,
        columns: bool,
    ) -> Result<Vec<u8>> {
        let mut tree = self.tree(object).await?;
        let at = super::create::metadata(&mut tree);
        tree.set(at, "resourceVersion", &revision.to_string());
        let media = self.format.media;
        let json = match self.format.shape {
            Shape::Whole if media == Media::Protobuf => return protobuf::any(&self.kind, &tree),
            Shape::Whole => tree.bytes(),
            Shape::Metadata => self.partial(&tree),
            Shape::Table => {
                let metadata = format!(r#"{{"resourceVersion":"{revision}"}}"#);
                self.table(metadata.as_bytes(), &[tree], columns)
            }
        };
        hooks::encode(&self.server, media, &self.kind, json)
    }

    /// Returns a whole list from its `metadata` and items.
    async fn list_of(&self, metadata: &[u8], objects: &[Arc<Object>]) -> Result<Vec<u8>> {
        let mut trees = Vec::with_capacity(objects.len());
        for object in objects {
            trees.push(self.tree(object).await?);
        }
        Ok(self.list_of_trees(metadata, trees))
    }

    /// Returns a list of objects that are in the requested version already.
    pub(super) fn list_of_trees(&self, metadata: &[u8], mut trees: Vec<Tree>) -> Vec<u8> {
        let mut out = Vec::with_capacity(1024);
        match self.format.shape {
            Shape::Table => return self.table(metadata, &trees, true),
            Shape::Metadata => open_list(&mut out, "PartialObjectMetadataList", META, metadata),
            Shape::Whole => {
                let version = self.kind.api_version();
                open_list(&mut out, &self.kind.list_kind, &version, metadata);
            }
        }
        if trees.is_empty() {
            let none = match self.format.shape {
                Shape::Metadata => &b"null}"[..],
                _ => b"[]}",
            };
            out.extend_from_slice(none);
            return out;
        }
        for (i, tree) in trees.iter_mut().enumerate() {
            out.push(if i == 0 { b'[' } else { b',' });
            if self.format.shape == Shape::Metadata {
                out.extend_from_slice(&self.partial(tree));
                continue;
            }
            if !self.kind.custom {
                tree.remove(tree.root(), "kind");
                tree.remove(tree.root(), "apiVersion");
            }
            tree.write(&mut out);
        }
        out.extend_from_slice(b"]}");
        out
    }

    /// Returns an object's metadata alone.
    fn partial(&self, object: &Tree) -> Vec<u8> {
        let mut out =
            format!(r#"{{"kind":"PartialObjectMetadata","apiVersion":"{META}","metadata":"#);
        let without;
        let mut object = object;
        let counted = ["metadata", "annotations", TEMPLATE_GENERATION];
        if object.path(&counted).is_some() {
            // Kubernetes stores this number elsewhere, and adds it only to whole objects.
            without = without_generation(object);
            object = &without;
        }
        let metadata = object.path(&["metadata"]);
        let metadata = metadata.map_or(b"{}".to_vec(), |at| object.bytes_at(at));
        out.push_str(&String::from_utf8_lossy(&metadata));
        out.push('}');
        out.into_bytes()
    }

    /// Returns a Table. Without `columns` it continues an earlier Table and has no column
    /// definitions.
    pub(super) fn table(&self, metadata: &[u8], objects: &[Tree], columns: bool) -> Vec<u8> {
        let scale = match self.subresource() {
            "scale" => self.kind_of("scale").ok(),
            _ => None,
        };
        let kind = scale.as_ref().unwrap_or(&self.kind);
        let mut out = format!(r#"{{"kind":"Table","apiVersion":"{META}","metadata":"#).into_bytes();
        out.extend_from_slice(metadata);
        out.extend_from_slice(br#","columnDefinitions":"#);
        match columns {
            true => out.extend_from_slice(&hooks::columns(&self.server, kind)),
            false => out.extend_from_slice(b"null"),
        }
        let plain = |c: &[u8]| c.windows(12).any(|w| w == b"\"Created At\"");
        if objects.is_empty() && plain(&hooks::columns(&self.server, kind)) {
            out.extend_from_slice(br#","rows":null}"#); // as upstream has it where a kind names no columns
            return out;
        }
        out.extend_from_slice(br#","rows":["#);
        for (i, object) in objects.iter().enumerate() {
            if i > 0 {
                out.push(b',');
            }
            out.extend_from_slice(br#"{"cells":"#);
            out.extend_from_slice(&hooks::cells(&self.server, kind, object));
            if self.resource == "/pods"
                && let Some(conditions) = finished(object)
            {
                out.extend_from_slice(conditions.as_bytes());
            }
            match self.request.query.get("includeObject") {
                Some("None") => out.extend_from_slice(br#","object":null"#),
                Some("Object") => {
                    out.extend_from_slice(br#","object":"#);
                    object.write(&mut out);
                }
                _ => {
                    out.extend_from_slice(br#","object":"#);
                    out.extend_from_slice(&self.partial(object));
                }
            }
            out.push(b'}');
        }
        out.extend_from_slice(b"]}");
        out
    }
}

/// Appends the beginning of a list, up to its items.
pub(super) fn open_list(out: &mut Vec<u8>, kind: &str, version: &str, metadata: &[u8]) {
    out.extend_from_slice(br#"{"kind":"#);
    quote(kind, out);
    out.extend_from_slice(br#","apiVersion":"#);
    quote(version, out);
    out.extend_from_slice(br#","metadata":"#);
    out.extend_from_slice(metadata);
    out.extend_from_slice(br#","items":"#);
}

fn without_generation(object: &Tree) -> Tree {
    let mut object = object.clone();
    remove_generation(&mut object);
    object
}

fn remove_generation(object: &mut Tree) {
    if let Some(metadata) = object.path(&["metadata"])
        && let Some(annotations) = object.get(metadata, "annotations")
    {
        object.remove(annotations, TEMPLATE_GENERATION);
        if object.is_empty(annotations) {
            object.remove(metadata, "annotations");
        }
    }
}

/// Returns the `conditions` of a row whose pod has ended.
fn finished(pod: &Tree) -> Option<String> {
    let phase = pod.text(pod.root(), &["status", "phase"]);
    let message = match &*phase {
        "Succeeded" => "The pod has completed successfully.",
        "Failed" => "The pod failed.",
        _ => return None,
    };
    Some(format!(
        r#","conditions":[{{"type":"Completed","status":"True","reason":"{phase}","message":"{message}"}}]"#
    ))
}
