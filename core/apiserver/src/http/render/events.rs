//! Watch events on the wire, in a streamed body or as WebSocket messages.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/handlers/watch.go`.

use super::{
    Encoder, Link,
    object::{INITIAL_EVENTS_END, Item},
    shared::Encodings,
    weight,
};
use crate::{
    http::flow::Charge,
    offload,
    registry::{Event, Watch},
    response::{
        ApiResponse, Body, Media, Shape,
        websocket::{self, Handshake, Message},
    },
    storage::Object,
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use luthier_env::Cancel;
use luthier_object::{
    body::{self, Validation},
    status::{Result, Status},
    tree::Tree,
    wire::protobuf,
};
use std::{mem, sync::Arc};

/// Room for what an event in JSON adds to a stored text: its type and the `resourceVersion`.
const EVENT_FRAMING_BYTES: usize = 80;

/// The encoded events of a watch.
struct Events {
    encoder: Encoder,
    shared: Arc<Encodings>,
    watch: Box<Watch>,
    closing: Cancel,
    needs_columns: bool,
    has_failed: bool,
    /// Counts the watch among its user's streams.
    _slot: Charge,
}

pub(super) fn respond(
    mut encoder: Encoder,
    shared: Arc<Encodings>,
    watch: Box<Watch>,
    link: Link,
) -> Result<ApiResponse> {
    encoder.format.pretty = false; // an event is one line
    let call = encoder.call.clone();
    let media = encoder.format.media;
    let headers = &call.request.headers;
    let handshake = websocket::is_requested(headers)
        .then(|| Handshake::new(headers, link.upgrade, websocket::protocols(headers).next()))
        .transpose()?;
    // Most watches only copy stored text, and do without jobs.
    let is_copied = encoder.format.is_plain()
        && !call.kind.custom
        && call.resource.is_storage_version()
        && !call.is_redacted();
    let events = Events {
        encoder,
        shared,
        watch,
        closing: link.closing.clone(),
        needs_columns: true,
        has_failed: false,
        _slot: link.account.open_stream()?,
    };
    let chunks = stream::unfold(events, |mut events| async {
        Some((events.next().await?, events))
    });
    let chunks = if is_copied {
        chunks.boxed()
    } else {
        link.account.threads(&call.cx.env).clone().stream(chunks)
    };
    if let Some(handshake) = handshake {
        let messages = link
            .account
            .metered(chunks)
            .flat_map(move |chunk| stream::iter(messages(media, &chunk)));
        return Ok(handshake.send(&call.cx.env, link.closing, messages));
    }
    let media = match media {
        Media::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
        media => media.name(),
    };
    Ok(ApiResponse::new(200, media, Body::stream(chunks)))
}

impl Events {
    /// Returns one or more whole events; `None` at the end.
    async fn next(&mut self) -> Option<Bytes> {
        let mut out = Vec::new();
        while out.is_empty() && !self.has_failed {
            let written = match self.watch.next(&self.encoder.call, &self.closing).await {
                Ok(event) => self.write(event?, &mut out).await,
                Err(status) => Err(status),
            };
            // The watch ends, because its client must not get past an event that it has missed.
            if let Err(status) = written {
                self.has_failed = true;
                match self.encoder.status(&status) {
                    Ok(status) => self.append("ERROR", &status, &mut out),
                    Err(error) => tracing::warn!(%error, "cannot encode the error of a watch"),
                }
            }
        }
        (!out.is_empty()).then(|| out.into())
    }

    async fn write(&mut self, event: Event, out: &mut Vec<u8>) -> Result<()> {
        match event {
            Event::Initial(objects) => {
                let weight = weight::of_list(&self.encoder.call, self.encoder.format, &objects);
                if weight > 0 {
                    offload::stage_of(weight).await;
                }
                self.reserve(objects.iter(), out);
                for item in self.encoder.items(objects).await? {
                    self.write_item("ADDED", &item, out)?;
                }
            }
            Event::Changes(changes) => {
                self.reserve(changes.iter().map(|(_, object, _)| object), out);
                for (kind, object, revision) in changes {
                    let format = self.encoder.format;
                    let weight = weight::of_object(&self.encoder.call, format, &object);
                    if weight > 0 {
                        offload::stage_of(weight).await;
                    }
                    if format.is_plain() && !self.encoder.needs_conversion(&object) {
                        self.write_item(kind, &Item::Stored(object, revision), out)?;
                    } else if format.shape == Shape::Table {
                        // A Table depends on the time and on the watcher's parameters.
                        let mut objects = [object];
                        self.encoder.call.convert_all(&mut objects).await?;
                        let [object] = objects;
                        self.write_item(kind, &Item::Stored(object, revision), out)?;
                    } else {
                        let object = self.shared.get(&self.encoder, object, revision).await?;
                        self.append(kind, &object, out);
                    }
                }
            }
            Event::Bookmark {
                revision,
                ends_initial,
            } => {
                let bookmark = Item::Tree(self.bookmark(revision, ends_initial)?.into());
                self.append(
                    "BOOKMARK",
                    &self.encoder.object(&bookmark, self.needs_columns)?,
                    out,
                );
            }
        }
        Ok(())
    }

    /// Makes room for the events of all objects at once, because a buffer that grows is copied.
    fn reserve<'a>(&self, objects: impl Iterator<Item = &'a Arc<Object>>, out: &mut Vec<u8>) {
        if self.encoder.format.is_plain() {
            let sizes = objects.map(|object| object.stored().len() + EVENT_FRAMING_BYTES);
            out.reserve(sizes.sum());
        }
    }

    fn write_item(&mut self, kind: &str, item: &Item, out: &mut Vec<u8>) -> Result<()> {
        if self.encoder.format.is_plain() {
            append_json(kind, |out| item.write(out), out);
        } else {
            let object = self
                .encoder
                .object(item, mem::take(&mut self.needs_columns))?;
            self.append(kind, &object, out);
        }
        Ok(())
    }

    /// Appends an event whose object is encoded.
    fn append(&self, kind: &str, object: &[u8], out: &mut Vec<u8>) {
        match self.encoder.format.media {
            Media::Protobuf => protobuf::event(kind, object, out),
            _ => append_json(kind, |out| out.extend_from_slice(object), out),
        }
    }

    /// Returns an object of the watched kind that has only a `resourceVersion`.
    fn bookmark(&self, revision: u64, ends_initial: bool) -> Result<Tree> {
        let kind = &self.encoder.call.kind;
        let mut tree = Tree::object();
        let root = tree.root();
        tree.set(root, "kind", &*kind.kind);
        tree.set(root, "apiVersion", &kind.api_version());
        let metadata = tree.object_at(root, "metadata");
        tree.set(metadata, "resourceVersion", &revision.to_string());
        if ends_initial {
            let annotations = tree.object_at(metadata, "annotations");
            tree.set(annotations, INITIAL_EVENTS_END, "true");
        }
        if !kind.custom {
            // Fields that are always written are written here too.
            body::complete(kind, &mut tree, Validation::Ignore, &mut |_| {})
                .map_err(Status::internal)?;
        }
        Ok(tree)
    }
}

fn append_json(kind: &str, object: impl FnOnce(&mut Vec<u8>), out: &mut Vec<u8>) {
    out.extend_from_slice(br#"{"type":""#);
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(br#"","object":"#);
    object(out);
    out.extend_from_slice(b"}\n");
}

/// Splits whole events into WebSocket messages: text for JSON, and binary without the length for
/// protobuf.
fn messages(media: Media, events: &Bytes) -> Vec<Message> {
    if media != Media::Protobuf {
        let lines = String::from_utf8_lossy(events);
        return lines.split_inclusive('\n').map(Message::text).collect();
    }
    let mut all = Vec::new();
    let mut rest = events.clone();
    while let Some(length) = rest.first_chunk() {
        let frame = rest.split_to(4 + u32::from_be_bytes(*length) as usize);
        all.push(Message::Binary(frame.slice(4..)));
    }
    all
}
