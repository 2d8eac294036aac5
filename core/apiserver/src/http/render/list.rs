//! Lists and Tables, encoded in chunks as the connection takes them.

use super::{
    Encoder, gzip,
    messages::Messages,
    object::{Item, open},
};
use crate::{
    offload::{self, Share},
    registry::List,
    response::{ApiResponse, Body, Media, Shape},
    storage::Object,
    tables::Row,
};
use bytes::Bytes;
use futures::stream;
use http_body_util::BodyExt;
use luthier_object::{
    status::{Result, Status},
    tree::Tree,
    wire::protobuf::{self, field},
};
use std::{mem, sync::Arc, vec};

/// The size at which a chunk ends. Small chunks cost HTTP/2 most of its throughput.
const CHUNK_BYTES: usize = 64 << 10;
/// Room for the item that fills a chunk.
const SPARE_BYTES: usize = 32 << 10;
/// The part of a list in protobuf that is encoded before the response begins.
const PROTOBUF_HEAD_BYTES: usize = 1 << 20;
/// The number of objects that are measured before other tasks get a turn.
const OBJECTS_PER_TURN: usize = 128;
/// The number of the field `items` in every list, and of `raw` in the envelope.
const CONTENT: u32 = 2;

/// The rest of a list.
struct Chunks {
    encoder: Encoder,
    /// The beginning of the next chunk.
    head: Vec<u8>,
    items: vec::IntoIter<Item>,
    /// The bytes after the last item, until they are sent.
    tail: Option<&'static [u8]>,
    /// `None` for JSON.
    protobuf: Option<Arc<Messages>>,
}

/// Returns a body that encodes each chunk of `body` in a job.
pub(crate) fn in_jobs(threads: Arc<Share>, body: Body, weight: usize) -> Body {
    let chunks = stream::unfold((body, weight), |(mut body, mut weight)| async move {
        offload::stage_of(weight).await;
        // Pacing ends when a body first waits. From then on only the turns let other requests run.
        if offload::is_on_thread() {
            weight = usize::MAX;
        }
        let Ok(frame) = body.frame().await?;
        Some((frame.into_data().unwrap_or_default(), (body, weight)))
    });
    Body::stream(threads.stream(chunks))
}

impl Encoder {
    pub(super) async fn stored_list(
        self,
        mut list: List,
        messages: &Arc<Messages>,
    ) -> Result<ApiResponse> {
        let items = self.items(mem::take(&mut list.objects)).await?;
        offload::stage().await;
        let is_custom = self.call.kind.custom;
        let is_whole = self.format.shape == Shape::Whole;
        if self.format.media == Media::Protobuf && is_whole && !is_custom {
            return Ok(self.protobuf_chunks(&list, items, messages).await.respond());
        }
        let mut metadata = format!(r#"{{"resourceVersion":"{}""#, list.revision);
        // Kubernetes writes the field in every list of custom resources.
        if let Some(token) = list
            .next
            .as_deref()
            .or((is_custom && is_whole).then_some(""))
        {
            metadata += &format!(r#","continue":"{token}""#);
        }
        if let Some(count) = list.remaining {
            metadata += &format!(r#","remainingItemCount":{count}"#);
        }
        metadata.push('}');
        self.list(metadata, items)
    }

    pub(super) fn computed_list(self, trees: Vec<Tree>) -> Result<ApiResponse> {
        let items = trees.into_iter().map(|tree| Item::Tree(tree.into()));
        self.list("{}".into(), items.collect())
    }

    fn list(self, metadata: String, items: Vec<Item>) -> Result<ApiResponse> {
        if (self.format.media, self.format.shape) == (Media::Protobuf, Shape::Metadata) {
            let parse = |json: Vec<u8>| Tree::parse_stored(json.into()).map_err(Status::internal);
            let metadata = parse(metadata.into())?;
            let mut list = protobuf::List::new(&metadata, Some(metadata.root()));
            for item in items {
                let mut partial = Vec::with_capacity(item.size_hint());
                self.write_partial(&item, &mut partial);
                let partial = parse(partial)?;
                list.push_metadata(&partial, partial.root());
            }
            return Ok(self.respond(
                200,
                list.finish(self.meta_version, "PartialObjectMetadataList"),
            ));
        }
        let mut chunks = self.clone().json_chunks(metadata.as_bytes(), items);
        if self.format.media == Media::Json && !self.format.pretty {
            return Ok(chunks.respond());
        }
        Ok(self.respond(200, self.reencode(chunks.fill(usize::MAX))?))
    }

    fn json_chunks(self, metadata: &[u8], mut items: Vec<Item>) -> Chunks {
        if let (Shape::Table, Some(path)) =
            (self.format.shape, self.call.resource.printer.sorted_by)
        {
            items
                .sort_by_cached_key(|item| Row::new(&item.tree(), Default::default()).number(path));
        }
        let kind = &self.call.kind;
        let mut head = Vec::new();
        match self.format.shape {
            Shape::Whole => open(&kind.list_kind, &kind.api_version(), &mut head),
            Shape::Metadata => open("PartialObjectMetadataList", self.meta_version, &mut head),
            Shape::Table => self.open_table(metadata, true, &mut head),
        }
        if self.format.shape != Shape::Table {
            head.extend_from_slice(metadata);
            head.extend_from_slice(br#","items":"#);
        }
        // In these cases Kubernetes encodes a nil slice.
        let is_null = items.is_empty()
            && match self.format.shape {
                Shape::Whole => false,
                Shape::Metadata => true,
                Shape::Table => memchr::memmem::find(&head, br#""Created At""#).is_some(),
            };
        head.extend((!is_null).then_some(b'['));
        Chunks {
            encoder: self,
            head,
            items: items.into_iter(),
            tail: Some(if is_null { b"null}" } else { b"]}" }),
            protobuf: None,
        }
    }

    /// The envelope begins with the size of the list. So objects beyond the head are measured
    /// first, and a response never holds a large list as a whole.
    async fn protobuf_chunks(
        self,
        list: &List,
        items: Vec<Item>,
        messages: &Arc<Messages>,
    ) -> Chunks {
        let (mut content, mut scratch) = (Vec::new(), Vec::new());
        field::bytes(2, list.revision.to_string().as_bytes(), &mut scratch);
        field::bytes(
            3,
            list.next.as_deref().unwrap_or("").as_bytes(),
            &mut scratch,
        );
        if let Some(count) = list.remaining {
            field::integer(4, count as i64, &mut scratch);
        }
        field::bytes(1, &scratch, &mut content);
        let mut items = items.into_iter();
        while content.len() < PROTOBUF_HEAD_BYTES
            && let Some(Item::Stored(object, _)) = items.next()
        {
            self.write_message(&object, messages, &mut content);
        }
        let mut size = content.len();
        for turn in items.as_slice().chunks(OBJECTS_PER_TURN) {
            let objects = turn.iter().filter_map(|item| match item {
                Item::Stored(object, _) => Some(object),
                Item::Tree(_) => None,
            });
            let has_worked = messages.prepare(&self.call.cx.env, &self.call.kind, objects.clone());
            for bytes in objects.filter_map(|object| object.protobuf_bytes.get()) {
                // The tag, the length as a varint, and the message.
                size += (1 + (bytes | 1).ilog2() / 7 + 1 + bytes) as usize;
            }
            if has_worked {
                tokio::task::yield_now().await;
                offload::stage().await;
            }
        }
        let kind = &self.call.kind;
        let mut names = Vec::new();
        let mut head = b"k8s\0".to_vec();
        field::bytes(1, kind.api_version().as_bytes(), &mut names);
        field::bytes(2, kind.list_kind.as_bytes(), &mut names);
        field::bytes(1, &names, &mut head);
        open_content(size, &mut head);
        head.extend_from_slice(&content);
        // The envelope ends with an empty content encoding and content type.
        Chunks {
            encoder: self,
            head,
            items,
            tail: Some(b"\x1a\0\x22\0"),
            protobuf: Some(messages.clone()),
        }
    }

    /// Appends an item in protobuf.
    fn write_message(&self, object: &Arc<Object>, messages: &Messages, out: &mut Vec<u8>) {
        if let Some(message) = messages.get(object) {
            return field::bytes(CONTENT, &message, out);
        }
        let transcode = |out: &mut Vec<u8>| {
            protobuf::transcode(&self.call.kind, object.stored(), object.revision(), out);
        };
        if let Some(&bytes) = object.protobuf_bytes.get() {
            open_content(bytes as usize, out);
            return transcode(out);
        }
        let mut message = Vec::with_capacity(object.stored().len());
        transcode(&mut message);
        field::bytes(CONTENT, &message, out);
        object.protobuf_bytes.get_or_init(|| message.len() as u32);
    }

    fn write_item(&self, item: Item, out: &mut Vec<u8>) {
        match (self.format.shape, item) {
            (Shape::Table, item) => self.write_row(&item, out),
            (Shape::Metadata, item) => self.write_partial(&item, out),
            (Shape::Whole, item) if self.call.kind.custom => item.write(out),
            (Shape::Whole, Item::Stored(object, _)) => object.write_item(out),
            (Shape::Whole, Item::Tree(mut tree)) => {
                let root = tree.root();
                tree.remove(root, "kind");
                tree.remove(root, "apiVersion");
                tree.write(out);
            }
        }
    }
}

/// Appends the tag and length of the field [`CONTENT`].
fn open_content(bytes: usize, out: &mut Vec<u8>) {
    let tag = out.len();
    field::integer(CONTENT, bytes as i64, out);
    out[tag] |= 2; // the wire type of a length
}

impl Chunks {
    /// Returns more than `bytes`, or all that is left.
    fn fill(&mut self, bytes: usize) -> Vec<u8> {
        let mut chunk = mem::take(&mut self.head);
        while chunk.len() <= bytes
            && let Some(item) = self.items.next()
        {
            match (item, &self.protobuf) {
                (Item::Stored(object, _), Some(messages)) => {
                    self.encoder.write_message(&object, messages, &mut chunk);
                }
                (item, _) => {
                    self.encoder.write_item(item, &mut chunk);
                    chunk.extend((self.items.len() > 0).then_some(b','));
                }
            }
        }
        if self.items.len() == 0 {
            chunk.extend_from_slice(self.tail.take().unwrap_or_default());
        }
        chunk
    }

    fn respond(mut self) -> ApiResponse {
        // Most lists fit the first chunk, and then have a known length.
        let first = self.fill(gzip::MIN_BYTES);
        if self.tail.is_none() {
            return self.encoder.respond(200, first);
        }
        let media = self.encoder.format.media.name();
        let is_compressed = gzip::is_accepted(&self.encoder.call.request.headers);
        let mut chunks = std::iter::once(first).chain(self);
        if is_compressed {
            gzip::response(200, media, gzip::stream(chunks))
        } else {
            ApiResponse::new(
                200,
                media,
                Body::pieces(move || chunks.next().map(Bytes::from)),
            )
        }
    }
}

impl Iterator for Chunks {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        self.tail?;
        self.head.reserve(CHUNK_BYTES + SPARE_BYTES);
        Some(self.fill(CHUNK_BYTES))
    }
}
