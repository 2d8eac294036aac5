//! One object in each representation: whole, as metadata, and as a row of a Table.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/handlers/response.go`.

use super::Encoder;
use crate::{
    extend::Subresource,
    response::{Media, Shape},
    storage::Object,
    tables::Printer,
};
use jiff::Timestamp;
use luthier_object::{
    kinds::TEMPLATE_GENERATION,
    status::Result,
    tree::{Tree, quote},
    wire::protobuf,
};
use std::{borrow::Cow, sync::Arc};

/// The annotation of the bookmark that follows a watch's initial events.
pub(super) const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";
/// Room for what a response adds to a stored text.
const FRAMING_BYTES: usize = 64;

/// An object in the requested version.
pub(super) enum Item {
    /// A text, and the `resourceVersion` to send with it.
    Stored(Arc<Object>, u64),
    Tree(Box<Tree>),
}

impl Item {
    pub(super) fn stored(object: Arc<Object>) -> Self {
        let revision = object.revision();
        Self::Stored(object, revision)
    }

    /// Estimates the size of the JSON.
    pub(super) fn size_hint(&self) -> usize {
        match self {
            Self::Stored(object, _) => object.stored().len() + FRAMING_BYTES,
            Self::Tree(_) => 0,
        }
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Stored(object, revision) => object.write_at(*revision, out),
            Self::Tree(tree) => tree.write(out),
        }
    }

    pub(super) fn tree(&self) -> Cow<'_, Tree> {
        match self {
            Self::Stored(object, _) => Cow::Owned(object.tree()),
            Self::Tree(tree) => Cow::Borrowed(tree),
        }
    }

    fn resource_version(&self) -> Cow<'_, str> {
        match self {
            Self::Stored(_, revision) => revision.to_string().into(),
            Self::Tree(tree) => tree.text(tree.root(), &["metadata", "resourceVersion"]),
        }
    }
}

impl Encoder {
    /// Encodes one object. A Table without columns continues an earlier one.
    pub(super) fn object(&self, item: &Item, has_columns: bool) -> Result<Vec<u8>> {
        let kind = &self.call.kind;
        let mut out = Vec::with_capacity(item.size_hint());
        match (self.format.shape, self.format.media, item) {
            (Shape::Whole, Media::Protobuf, Item::Tree(tree)) => return protobuf::any(kind, tree),
            (Shape::Whole, Media::Protobuf, Item::Stored(object, revision)) if !kind.custom => {
                protobuf::transcode(kind, object.stored(), *revision, &mut out);
                return Ok(protobuf::envelope(&kind.api_version(), &kind.kind, &out));
            }
            (Shape::Whole, ..) => item.write(&mut out),
            (Shape::Metadata, ..) => self.write_partial(item, &mut out),
            (Shape::Table, ..) => {
                let mut metadata = b"{".to_vec();
                if !item.resource_version().is_empty() {
                    metadata.extend_from_slice(br#""resourceVersion":"#);
                    quote(&item.resource_version(), &mut metadata);
                }
                metadata.push(b'}');
                self.open_table(&metadata, has_columns, &mut out);
                out.push(b'[');
                self.write_row(item, &mut out);
                out.extend_from_slice(b"]}");
            }
        }
        self.reencode(out)
    }

    /// Appends a PartialObjectMetadata.
    pub(super) fn write_partial(&self, item: &Item, out: &mut Vec<u8>) {
        open("PartialObjectMetadata", self.meta_version, out);
        let start = out.len();
        match item {
            Item::Stored(object, revision) => object.write_metadata(*revision, out),
            Item::Tree(tree) => match tree.path(&["metadata"]) {
                Some(metadata) => tree.write_at(metadata, out),
                None => out.extend_from_slice(b"{}"),
            },
        }
        // Kubernetes stores this number elsewhere, and adds it only to whole objects.
        if &*self.call.resource.collection == "apps/daemonsets"
            && let Ok(mut metadata) = Tree::parse_stored(out[start..].to_vec().into())
            && let Some(annotations) = metadata.path(&["annotations"])
        {
            metadata.remove(annotations, TEMPLATE_GENERATION);
            if metadata.is_empty(annotations) {
                metadata.remove(metadata.root(), "annotations");
            }
            out.truncate(start);
            metadata.write(out);
        }
        out.push(b'}');
    }

    /// Appends the beginning of a Table, up to its rows.
    pub(super) fn open_table(&self, metadata: &[u8], has_columns: bool, out: &mut Vec<u8>) {
        open("Table", self.meta_version, out);
        out.extend_from_slice(metadata);
        out.extend_from_slice(br#","columnDefinitions":"#);
        if has_columns {
            out.extend_from_slice(&self.printer().columns());
        } else {
            out.extend_from_slice(b"null");
        }
        out.extend_from_slice(br#","rows":"#);
    }

    pub(super) fn write_row(&self, item: &Item, out: &mut Vec<u8>) {
        let printer = self.printer();
        let tree = item.tree();
        let now = Timestamp::from_nanosecond(self.call.cx.object_clock.wall().0.into());
        out.extend_from_slice(br#"{"cells":"#);
        out.extend_from_slice(&printer.cells(&tree, now.unwrap_or_default()));
        if let Some(conditions) = printer.conditions(&tree) {
            out.extend_from_slice(br#","conditions":"#);
            out.extend_from_slice(conditions.as_bytes());
        }
        out.extend_from_slice(br#","object":"#);
        match self.call.request.query.get("includeObject") {
            Some("Object") => item.write(out),
            Some("None")
                if tree
                    .path(&["metadata", "annotations", INITIAL_EVENTS_END])
                    .is_none() =>
            {
                out.extend_from_slice(b"null");
            }
            _ => self.write_partial(item, out),
        }
        out.push(b'}');
    }

    pub(super) fn printer(&self) -> Cow<'_, Printer> {
        match self.call.resource.subresource(self.call.subresource()) {
            Some(Subresource::Projection(kind, _)) if kind.kind == "Scale" => {
                Cow::Owned(if self.call.kind.custom {
                    crate::custom::scale_printer()
                } else {
                    Printer::scale()
                })
            }
            Some(Subresource::Projection(..) | Subresource::Action(..)) => Cow::default(),
            _ => Cow::Borrowed(&self.call.resource.printer),
        }
    }
}

/// Appends the beginning of an object or a list, up to the value of its metadata.
pub(super) fn open(kind: &str, version: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(br#"{"kind":"#);
    quote(kind, out);
    out.extend_from_slice(br#","apiVersion":"#);
    quote(version, out);
    out.extend_from_slice(br#","metadata":"#);
}
