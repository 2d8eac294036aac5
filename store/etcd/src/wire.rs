//! Conversion of keys, values and events between protobuf and store types.

use crate::proto::{self, event::EventType};
use bytes::Bytes;
use luthier_store::{Event, EventKind, KeyRange, KeyValue, LeaseId, Revision};

/// Converts a store's number to the protocol's signed type. Real values never saturate.
pub(crate) fn signed(n: u64) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

pub(crate) fn unsigned(n: i64) -> u64 {
    u64::try_from(n).unwrap_or(0)
}

/// The `range_end` that selects all keys from `key` on.
const OPEN_END: &[u8] = &[0];
/// An arbitrary key, used as both start and end to encode an empty range.
const EMPTY_RANGE_KEY: &[u8] = b"-";

/// Converts the protocol's `key` and `range_end` to a key range.
pub(crate) fn keys(key: Bytes, end: Bytes) -> KeyRange {
    match &end[..] {
        [] => KeyRange::One(key),
        // The protocol has no empty key, so the zero byte starts the whole keyspace.
        OPEN_END if key == OPEN_END => KeyRange::all(),
        OPEN_END => KeyRange::From(key),
        _ => KeyRange::Between(key, end),
    }
}

/// Returns whether the range from `key` to `end` is empty.
pub(crate) fn is_empty(key: &[u8], end: &[u8]) -> bool {
    !matches!(end, [] | OPEN_END) && end <= key
}

/// Converts a key range to the protocol's `key` and `range_end`.
pub(crate) fn range_of(keys: KeyRange) -> (Bytes, Bytes) {
    let named = |key: Bytes| if key.is_empty() { OPEN_END.into() } else { key };
    match keys {
        KeyRange::One(key) => (key, Bytes::new()),
        // An empty `range_end` would select one key, and a zero byte all keys.
        KeyRange::Between(key, end) if end <= key => {
            (EMPTY_RANGE_KEY.into(), EMPTY_RANGE_KEY.into())
        }
        KeyRange::Between(key, end) => (named(key), end),
        KeyRange::From(key) => (named(key), OPEN_END.into()),
    }
}

impl From<KeyValue> for proto::KeyValue {
    fn from(kv: KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value,
            create_revision: signed(kv.created.0),
            mod_revision: signed(kv.modified.0),
            version: signed(kv.version),
            lease: kv.lease.0,
        }
    }
}

impl From<proto::KeyValue> for KeyValue {
    fn from(kv: proto::KeyValue) -> Self {
        Self::new(kv.key, kv.value, Revision(unsigned(kv.mod_revision)))
            .with_history(Revision(unsigned(kv.create_revision)), unsigned(kv.version))
            .with_lease(LeaseId(kv.lease))
    }
}

impl From<Event> for proto::Event {
    fn from(event: Event) -> Self {
        let kind = match event.kind {
            EventKind::Put => EventType::Put,
            EventKind::Delete => EventType::Delete,
        };
        Self {
            r#type: kind.into(),
            kv: Some(event.kv.into()),
            prev_kv: event.prev.map(Into::into),
        }
    }
}

impl From<proto::Event> for Event {
    fn from(event: proto::Event) -> Self {
        let deleted = event.r#type() == EventType::Delete;
        let prev = event.prev_kv.map(Into::into);
        let kv: KeyValue = event.kv.unwrap_or_default().into();
        if deleted {
            Self::delete(kv.key, kv.modified, prev)
        } else {
            Self::put(kv, prev)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_ranges_round_trip_through_the_protocol() {
        for k in [
            KeyRange::one("a"),
            KeyRange::prefix("a"),
            KeyRange::From("a".into()),
            KeyRange::all(),
        ] {
            let (key, end) = range_of(k.clone());
            assert_eq!(keys(key, end), k);
        }
        for (from, to) in [("a", ""), ("", ""), ("b", "a")] {
            let (key, end) = range_of(KeyRange::Between(from.into(), to.into()));
            let none = keys(key, end);
            assert!(
                [&b"-"[..], b"a", b"b"].iter().all(|k| !none.contains(k)),
                "{none:?}"
            );
        }
    }
}
