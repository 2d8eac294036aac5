//! Watch events on the wire: their framing, and the encodings that watchers share.

use super::Call;
use crate::{
    cache::Object,
    http::{Media, Shape, websocket::Message},
    kinds::Kind,
    status::Result,
    wire::protobuf,
};
use bytes::Bytes;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::sync::OnceCell;

/// Encodings are kept for the latest changes, up to this size of the stored objects. A watcher that
/// lags further encodes for itself.
const MAX_SHARED_BYTES: usize = 4 << 20;
/// Charged for each entry besides its object.
const ENTRY_BYTES: usize = 256;

/// Appends an event whose `object` is encoded in `media`.
pub(super) fn append(media: Media, kind: &str, object: &[u8], out: &mut Vec<u8>) {
    if media == Media::Protobuf {
        return protobuf::event(kind, object, out);
    }
    out.extend_from_slice(br#"{"type":""#);
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(br#"","object":"#);
    out.extend_from_slice(object);
    out.extend_from_slice(b"}\n");
}

/// Splits whole events into WebSocket messages: text for JSON, and binary without the length for
/// protobuf.
pub(super) fn messages(media: Media, events: &Bytes) -> Vec<Message> {
    if media != Media::Protobuf {
        let lines = String::from_utf8_lossy(events);
        return lines.split_inclusive('\n').map(Message::text).collect();
    }
    let (mut all, mut rest) = (Vec::new(), events.clone());
    while let Some(length) = rest.first_chunk() {
        let frame = rest.split_to(4 + u32::from_be_bytes(*length) as usize);
        all.push(Message::Binary(frame.slice(4..)));
    }
    all
}

/// The encoded objects of the latest changes, in the forms that watchers have asked for.
#[derive(Debug, Default)]
pub(crate) struct Encodings {
    state: Mutex<State>,
    made: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<Key, Entry>,
    bytes: usize,
}

/// Everything that an encoding depends on. The oldest change sorts first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    change: u64,
    /// Differs from `change` for the object that a DELETED event carries.
    written: u64,
    object: Arc<str>,
    protobuf: bool,
    metadata: bool,
    network_view: bool,
    defined: u64,
    /// The address of the kind: a changed definition makes new kinds.
    kind: usize,
}

#[derive(Debug)]
struct Entry {
    encoded: Arc<OnceCell<Bytes>>,
    bytes: usize,
    /// Keeps the address in the key from being used again.
    _kind: Arc<Kind>,
}

impl Encodings {
    /// Returns the number of encodings made so far.
    pub(crate) fn made(&self) -> u64 {
        self.made.load(Ordering::Relaxed)
    }

    /// Drops all encodings, because a restored store reuses their revisions.
    pub(crate) fn clear(&self) {
        *self.state.lock().unwrap_or_else(PoisonError::into_inner) = State::default();
    }

    fn cell(&self, key: Key, kind: &Arc<Kind>, bytes: usize) -> Arc<OnceCell<Bytes>> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = state.entries.get(&key) {
            return entry.encoded.clone();
        }
        let entry = Entry {
            encoded: Arc::default(),
            bytes: bytes + ENTRY_BYTES,
            _kind: kind.clone(),
        };
        let cell = entry.encoded.clone();
        state.bytes += entry.bytes;
        state.entries.insert(key, entry);
        while state.bytes > MAX_SHARED_BYTES
            && let Some((_, oldest)) = state.entries.pop_first()
        {
            state.bytes -= oldest.bytes;
        }
        cell
    }
}

impl Call {
    /// Returns the object of the change at `revision` in the requested form, which is not a Table.
    /// The first watcher to ask encodes it.
    pub(super) async fn shared_encoding(&self, object: &Object, revision: u64) -> Result<Bytes> {
        let key = Key {
            change: revision,
            written: object.revision(),
            object: object.key().clone(),
            protobuf: self.format.media == Media::Protobuf,
            metadata: self.format.shape == Shape::Metadata,
            network_view: self.is_network_view(),
            defined: self.defined,
            kind: Arc::as_ptr(&self.kind).addr(),
        };
        let encodings = &self.server.encodings;
        let cell = encodings.cell(key, &self.kind, object.stored().len());
        let encode = || async {
            encodings.made.fetch_add(1, Ordering::Relaxed);
            self.shaped(object, revision, false).await.map(Bytes::from)
        };
        cell.get_or_try_init(encode).await.cloned()
    }
}
