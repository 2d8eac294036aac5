//! The encodings of changes that watchers share.

use super::{Encoder, object::Item};
use crate::{
    extend::Resource,
    response::{Media, Shape},
    storage::Object,
};
use bytes::Bytes;
use luthier_env::{MonotonicTime, lock};
use luthier_object::status::Result;
use std::{
    collections::BTreeMap,
    slice,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::OnceCell;

/// Encodings are kept for the latest changes, up to this size of the stored objects. A watcher that
/// lags further encodes for itself.
const MAX_SHARED_BYTES: usize = 4 << 20;
/// Without a limit on age, the heartbeats of an idle cluster would fill that size over hours.
const MAX_AGE: Duration = Duration::from_secs(30);
/// Charged for each entry besides its object.
const ENTRY_BYTES: usize = 256;

/// The encoded objects of the latest changes, in the forms that watchers have asked for.
#[derive(Debug, Default)]
pub(super) struct Encodings {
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
    /// The addresses of the object and its resource. Revisions repeat after a restore.
    addresses: (usize, usize),
    is_protobuf: bool,
    is_metadata: bool,
    is_redacted: bool,
    meta_version: &'static str,
}

#[derive(Debug)]
struct Entry {
    encoded: Arc<OnceCell<Bytes>>,
    bytes: usize,
    created: MonotonicTime,
    /// Keeps the addresses in the key from being used again.
    _owners: (Weak<Object>, Weak<Resource>),
}

impl State {
    fn trim(&mut self, now: MonotonicTime) {
        while let Some(oldest) = self.entries.first_entry()
            && (self.bytes > MAX_SHARED_BYTES || now - oldest.get().created > MAX_AGE)
        {
            self.bytes -= oldest.remove().bytes;
        }
    }
}

impl Encodings {
    pub(super) fn made(&self) -> u64 {
        self.made.load(Ordering::Relaxed)
    }

    /// Returns the object of the change at `revision` in the requested form, which is not a Table.
    /// The first watcher to ask converts and encodes it.
    pub(super) async fn get(
        &self,
        encoder: &Encoder,
        mut object: Arc<Object>,
        revision: u64,
    ) -> Result<Bytes> {
        let cell = self.cell(encoder, &object, revision);
        let encode = || async move {
            self.made.fetch_add(1, Ordering::Relaxed);
            if encoder.converts() {
                encoder
                    .call
                    .convert_all(slice::from_mut(&mut object))
                    .await?;
            }
            encoder
                .object(&Item::Stored(object, revision), false)
                .map(Bytes::from)
        };
        cell.get_or_try_init(encode).await.cloned()
    }

    fn cell(&self, encoder: &Encoder, object: &Arc<Object>, change: u64) -> Arc<OnceCell<Bytes>> {
        let resource = &encoder.call.resource;
        let key = Key {
            change,
            addresses: (Arc::as_ptr(object).addr(), Arc::as_ptr(resource).addr()),
            is_protobuf: encoder.format.media == Media::Protobuf,
            is_metadata: encoder.format.shape == Shape::Metadata,
            is_redacted: encoder.call.is_redacted(),
            meta_version: encoder.meta_version,
        };
        let mut state = lock(&self.state);
        if let Some(entry) = state.entries.get(&key) {
            return entry.encoded.clone();
        }

        let now = encoder.call.cx.env.now();
        let entry = Entry {
            encoded: Arc::default(),
            bytes: object.stored().len() + ENTRY_BYTES,
            created: now,
            _owners: (Arc::downgrade(object), Arc::downgrade(resource)),
        };
        let cell = entry.encoded.clone();
        state.bytes += entry.bytes;
        state.entries.insert(key, entry);
        state.trim(now);
        cell
    }
}
