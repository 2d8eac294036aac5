use crate::{KeyValue, LeaseId, Revision};
use bytes::Bytes;
use triomphe::ThinArc;

/// One version of a key, in a single allocation behind a thin pointer. Clones share it.
///
/// The layout is the key's length, the key, the fields of [`Meta`] in order, the [`Links`], and the
/// value. Integers are encoded as LEB128.
#[derive(Clone, Debug)]
pub(crate) struct Record(ThinArc<(), u8>);

/// The MVCC metadata of a record. See [`KeyValue`].
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) modified: Revision,
    pub(crate) created: Revision,
    pub(crate) version: u64,
    pub(crate) lease: LeaseId,
}

/// A skip list over the earlier versions of a key.
///
/// Link `n` is the history position of the change that replaced the last version whose number is a
/// multiple of 16ⁿ. Positions differ between members. 0 means no link.
pub(crate) type Links = [u64; SKIP_LEVELS];
pub(crate) const SKIP_LEVELS: usize = 6;

/// Returns the number of links of a version: none for the first, one from the 2nd, two from the
/// 17th, and so on.
fn levels(version: u64) -> usize {
    let earlier = version.saturating_sub(1).checked_ilog2();
    earlier.map_or(0, |bits| SKIP_LEVELS.min(bits as usize / 4 + 1))
}

/// Bytes charged for each key in addition to its name and value, and for each change in the
/// history.
pub(crate) const OVERHEAD_BYTES: u64 = 64;
/// Keys up to this length are copied for readers. Longer keys are shared.
const MAX_COPIED_KEY_BYTES: usize = 512;

impl Record {
    /// Creates a record. Copies the key and value, because a slice of a request would keep the
    /// whole network buffer alive.
    pub(crate) fn new(key: &[u8], value: &[u8], meta: Meta, links: Links) -> Self {
        let mut bytes = Vec::with_capacity(key.len() + value.len() + 48);
        put_varint(&mut bytes, key.len() as u64);
        bytes.extend_from_slice(key);
        let lease = meta.lease.0.cast_unsigned();
        let fields = [meta.modified.0, meta.created.0, meta.version, lease];
        for number in fields.iter().chain(&links[..levels(meta.version)]) {
            put_varint(&mut bytes, *number);
        }
        bytes.extend_from_slice(value);
        Self(ThinArc::from_header_and_slice((), &bytes))
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.split_key().0
    }

    pub(crate) fn modified(&self) -> Revision {
        Revision(take_varint(&mut self.split_key().1))
    }

    pub(crate) fn meta(&self) -> Meta {
        take_meta(&mut self.split_key().1)
    }

    pub(crate) fn links(&self) -> Links {
        let (mut rest, mut links) = (self.split_key().1, Links::default());
        links[..levels(take_meta(&mut rest).version)].fill_with(|| take_varint(&mut rest));
        links
    }

    /// Returns the links of the next version, which the change at `position` writes.
    pub(crate) fn links_of_next(&self, position: u64) -> Links {
        let mut links = self.links();
        let reached = self.meta().version.trailing_zeros() as usize / 4 + 1;
        links[..reached.min(SKIP_LEVELS)].fill(position);
        links
    }

    pub(crate) fn value(&self) -> &[u8] {
        self.parts().2
    }

    /// Returns the number of bytes charged for this record.
    pub(crate) fn size(&self) -> u64 {
        let (key, _, value) = self.parts();
        (key.len() + value.len()) as u64 + OVERHEAD_BYTES
    }

    /// Converts to a [`KeyValue`] that shares the value.
    pub(crate) fn to_kv(&self) -> KeyValue {
        KeyValue {
            value: Bytes::from_owner(Value(self.clone())),
            ..self.without_value()
        }
    }

    pub(crate) fn without_value(&self) -> KeyValue {
        self.meta().to_kv(self.key_bytes())
    }

    /// Returns a copy of the key, so that holding the key does not keep the value alive. Long keys
    /// are shared instead, because a small transaction can read the same key [many
    /// times](crate::Txn::MAX_KEYS_READ).
    pub(crate) fn key_bytes(&self) -> Bytes {
        match self.key() {
            key if key.len() <= MAX_COPIED_KEY_BYTES => Bytes::copy_from_slice(key),
            _ => Bytes::from_owner(Key(self.clone())),
        }
    }

    fn split_key(&self) -> (&[u8], &[u8]) {
        let mut bytes = &self.0.slice;
        let length = take_varint(&mut bytes);
        bytes.split_at(length as usize)
    }

    fn parts(&self) -> (&[u8], Meta, &[u8]) {
        let (key, mut rest) = self.split_key();
        let meta = take_meta(&mut rest);
        for _ in 0..levels(meta.version) {
            take_varint(&mut rest);
        }
        (key, meta, rest)
    }
}

impl Meta {
    /// Converts to a [`KeyValue`] with an empty value.
    pub(crate) fn to_kv(self, key: Bytes) -> KeyValue {
        KeyValue::new(key, Bytes::new(), self.modified)
            .with_history(self.created, self.version)
            .with_lease(self.lease)
    }
}

struct Key(Record);

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        self.0.key()
    }
}

struct Value(Record);

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        self.0.value()
    }
}

fn put_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn take_meta(bytes: &mut &[u8]) -> Meta {
    Meta {
        modified: Revision(take_varint(bytes)),
        created: Revision(take_varint(bytes)),
        version: take_varint(bytes),
        lease: LeaseId(take_varint(bytes).cast_signed()),
    }
}

fn take_varint(bytes: &mut &[u8]) -> u64 {
    let (mut number, mut shift) = (0, 0);
    while let [byte, rest @ ..] = *bytes {
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            break;
        }
        shift += 7;
    }
    number
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_round_trips_key_value_metadata_and_links() {
        let meta = Meta {
            modified: Revision(u64::MAX),
            created: Revision(128),
            version: 127,
            lease: LeaseId(-1),
        };
        for (key, value) in [(&[][..], &[][..]), (&[0x80; 300], &[0xff; 3])] {
            let record = Record::new(key, value, meta, [300, 200, 0, 0, 0, 0]);
            assert_eq!(record.links(), [300, 200, 0, 0, 0, 0]);
            assert_eq!(record.parts(), (key, meta, value));
            assert_eq!(record.to_kv().value, value);
        }
    }
}
