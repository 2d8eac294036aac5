use crate::{KeyValue, LeaseId, Revision};
use bytes::Bytes;
use triomphe::ThinArc;

/// One version of a key, in one allocation behind one pointer. Clones share it.
///
/// The bytes are the key's length, the key, the fields of [`Meta`] in their order, and the value. Numbers are LEB128.
#[derive(Clone, Debug)]
pub(crate) struct Record(ThinArc<(), u8>);

/// What a record has beside key and value: see [`KeyValue`].
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) modified: Revision,
    pub(crate) created: Revision,
    pub(crate) version: u64,
    pub(crate) lease: LeaseId,
    /// Where the history has the change that replaced an earlier version by this one. It differs between members.
    pub(crate) position: u64,
}

/// Bytes that a key is accounted beside its name and value, and that a change is accounted in the history.
pub(crate) const OVERHEAD: u64 = 64;

impl Record {
    /// Copies key and value: a slice of a request would keep the network's whole buffer alive.
    pub(crate) fn new(key: &[u8], value: &[u8], meta: Meta) -> Self {
        let mut bytes = Vec::with_capacity(key.len() + value.len() + 32);
        put_number(&mut bytes, key.len() as u64);
        bytes.extend_from_slice(key);
        let lease = meta.lease.0.cast_unsigned();
        for number in [
            meta.modified.0,
            meta.created.0,
            meta.version,
            lease,
            meta.position,
        ] {
            put_number(&mut bytes, number);
        }
        bytes.extend_from_slice(value);
        Self(ThinArc::from_header_and_slice((), &bytes))
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.split_key().0
    }

    pub(crate) fn modified(&self) -> Revision {
        Revision(take_number(&mut self.split_key().1))
    }

    pub(crate) fn meta(&self) -> Meta {
        self.parts().1
    }

    pub(crate) fn value(&self) -> &[u8] {
        self.parts().2
    }

    /// Bytes that it is accounted.
    pub(crate) fn size(&self) -> u64 {
        let (key, _, value) = self.parts();
        (key.len() + value.len()) as u64 + OVERHEAD
    }

    /// The value is shared. The key is copied, so that whoever keeps a key does not keep a value with it.
    pub(crate) fn to_kv(&self) -> KeyValue {
        KeyValue {
            value: Bytes::from_owner(Value(self.clone())),
            ..self.without_value()
        }
    }

    pub(crate) fn without_value(&self) -> KeyValue {
        let (key, meta, _) = self.parts();
        KeyValue::new(Bytes::copy_from_slice(key), Bytes::new(), meta.modified)
            .with_history(meta.created, meta.version)
            .with_lease(meta.lease)
    }

    fn split_key(&self) -> (&[u8], &[u8]) {
        let mut bytes = &self.0.slice;
        let length = take_number(&mut bytes);
        bytes.split_at(length as usize)
    }

    fn parts(&self) -> (&[u8], Meta, &[u8]) {
        let (key, mut rest) = self.split_key();
        let mut next = || take_number(&mut rest);
        let meta = Meta {
            modified: Revision(next()),
            created: Revision(next()),
            version: next(),
            lease: LeaseId(next().cast_signed()),
            position: next(),
        };
        (key, meta, rest)
    }
}

struct Value(Record);

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        self.0.value()
    }
}

fn put_number(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn take_number(bytes: &mut &[u8]) -> u64 {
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
    fn a_record_gives_back_what_it_was_made_of() {
        let meta = Meta {
            modified: Revision(u64::MAX),
            created: Revision(128),
            version: 127,
            lease: LeaseId(-1),
            position: 0,
        };
        for (key, value) in [(&[][..], &[][..]), (&[0x80; 300], &[0xff; 3])] {
            let record = Record::new(key, value, meta);
            assert_eq!(record.parts(), (key, meta, value));
            assert_eq!(record.to_kv().value, value);
        }
    }
}
