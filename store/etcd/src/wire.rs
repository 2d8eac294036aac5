//! Keys, values and events, as the protocol has them and as a store has them.

use crate::proto::{self, event::EventType};
use bytes::Bytes;
use luthier_store::{Event, EventKind, KeyValue, Keys, LeaseId, Revision};

/// The protocol's numbers are signed, a store's are not; none of them comes near the difference.
pub(crate) fn signed(n: u64) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

pub(crate) fn unsigned(n: i64) -> u64 {
    u64::try_from(n).unwrap_or(0)
}

/// The end of all keys, where an end is given.
const END: &[u8] = &[0];
/// From here to here there is nothing.
const NOWHERE: &[u8] = b"-";

/// The keys from `key` to `end`.
pub(crate) fn keys(key: Bytes, end: Bytes) -> Keys {
    match &end[..] {
        [] => Keys::One(key),
        // the smallest key that the protocol can name begins them all
        END if key == END => Keys::all(),
        END => Keys::From(key),
        _ => Keys::Between(key, end),
    }
}

/// Whether no key can lie from `key` to `end`.
pub(crate) fn is_empty(key: &[u8], end: &[u8]) -> bool {
    !matches!(end, [] | END) && end <= key
}

/// `key` and `range_end`.
pub(crate) fn range_of(keys: Keys) -> (Bytes, Bytes) {
    let named = |key: Bytes| if key.is_empty() { END.into() } else { key };
    match keys {
        Keys::One(key) => (key, Bytes::new()),
        // no key at all: an empty end would mean one, and a zero byte all
        Keys::Between(key, end) if end <= key => (NOWHERE.into(), NOWHERE.into()),
        Keys::Between(key, end) => (named(key), end),
        Keys::From(key) => (named(key), END.into()),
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
    fn keys_mean_the_same_at_both_ends() {
        for k in [
            Keys::one("a"),
            Keys::prefix("a"),
            Keys::From("a".into()),
            Keys::all(),
        ] {
            let (key, end) = range_of(k.clone());
            assert_eq!(keys(key, end), k);
        }
        for (from, to) in [("a", ""), ("", ""), ("b", "a")] {
            let (key, end) = range_of(Keys::Between(from.into(), to.into()));
            let none = keys(key, end);
            assert!(
                [&b"-"[..], b"a", b"b"].iter().all(|k| !none.contains(k)),
                "{none:?}"
            );
        }
    }
}
