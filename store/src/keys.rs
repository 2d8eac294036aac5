use crate::LeaseId;
use bytes::Bytes;
use std::fmt;

/// A point in the store's history. Each write transaction that changes something makes the next one; 0 is before all.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

impl Revision {
    /// The one after this.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A key with its value and history in numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value; empty where only keys were asked for, and in a deletion.
    pub value: Bytes,
    /// When the key was last created.
    pub created: Revision,
    /// When it was last written; in a deletion, when it was deleted.
    pub modified: Revision,
    /// How many writes since its creation, that one included; 0 in a deletion.
    pub version: u64,
    /// The lease it ends with, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}

impl KeyValue {
    /// A key as its first write at `revision` leaves it.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>, revision: Revision) -> Self {
        Self {
            key: key.into(),
            value: value.into(),
            created: revision,
            modified: revision,
            version: 1,
            lease: LeaseId::NONE,
        }
    }

    /// Sets when it was created, and how many writes there were since, that one included.
    pub fn with_history(mut self, created: Revision, version: u64) -> Self {
        self.created = created;
        self.version = version;
        self
    }

    /// Attaches a lease.
    pub fn with_lease(mut self, lease: LeaseId) -> Self {
        self.lease = lease;
        self
    }
}

/// Which keys are meant. Keys are ordered by their bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRange {
    /// One key.
    One(Bytes),
    /// From the first, which is in it, to the second, which is not.
    Between(Bytes, Bytes),
    /// This key and all after it.
    From(Bytes),
}

impl KeyRange {
    /// One key.
    pub fn one(key: impl Into<Bytes>) -> Self {
        Self::One(key.into())
    }

    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let prefix = prefix.into();
        match prefix.iter().rposition(|b| *b != 0xff) {
            None => Self::From(prefix),
            Some(last) => {
                let mut end = prefix[..=last].to_vec();
                end[last] += 1;
                Self::Between(prefix, end.into())
            }
        }
    }

    /// Every key.
    pub fn all() -> Self {
        Self::From(Bytes::new())
    }

    /// The first key that can be in it.
    pub fn start(&self) -> &Bytes {
        match self {
            Self::One(k) | Self::Between(k, _) | Self::From(k) => k,
        }
    }

    /// Those of these keys that come after `last`: where the next page of a range begins.
    pub fn after(&self, last: &[u8]) -> Self {
        if self.start() > last {
            return self.clone();
        }
        let next = Bytes::from([last, &[0]].concat());
        match self {
            Self::One(_) => Self::Between(next.clone(), next),
            Self::Between(_, end) => Self::Between(next, end.clone()),
            Self::From(_) => Self::From(next),
        }
    }

    /// What all of them begin with.
    pub(crate) fn common_prefix(&self) -> Bytes {
        match self {
            Self::One(key) => key.clone(),
            keys if *keys == Self::prefix(keys.start().clone()) => keys.start().clone(),
            Self::Between(from, to) => from.slice(..shared_length(from, to)),
            Self::From(_) => Bytes::new(),
        }
    }

    /// Whether `key` and all after it come too late to be meant.
    pub(crate) fn end_before(&self, key: &[u8]) -> bool {
        match self {
            Self::One(k) => k < key,
            Self::Between(_, to) => to <= key,
            Self::From(_) => false,
        }
    }

    /// Whether a key from the first to the last of these may be meant.
    pub(crate) fn overlap(&self, (first, last): (&[u8], &[u8])) -> bool {
        self.start() <= last && !self.end_before(first)
    }

    /// Whether `key` is meant.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(k) => k == key,
            Self::Between(from, to) => from <= key && to > key,
            Self::From(from) => from <= key,
        }
    }
}

/// How many bytes at their beginning two keys have in common.
pub(crate) fn shared_length(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl<T: Into<Bytes>> From<T> for KeyRange {
    /// One key.
    fn from(key: T) -> Self {
        Self::One(key.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_page_has_exactly_the_later_keys() {
        let samples: [&[u8]; 6] = [b"", b"a", b"b", b"b\0", b"bb", b"c"];
        for keys in [KeyRange::one("b"), KeyRange::prefix("b"), KeyRange::all()] {
            for last in samples {
                let rest = keys.after(last);
                for key in samples {
                    assert_eq!(
                        rest.contains(key),
                        keys.contains(key) && key > last,
                        "{rest:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_prefix_holds_what_begins_with_it_and_nothing_else() {
        for (prefix, inside, outside) in [
            (&b"a/"[..], &b"a/\xff\xff"[..], &b"a0"[..]),
            (b"a\xff", b"a\xff\x00", b"b"),
            (b"\xff", b"\xff\xff", b"\xfe"),
        ] {
            let keys = KeyRange::prefix(prefix);
            assert!(keys.contains(prefix) && keys.contains(inside), "{keys:?}");
            assert!(!keys.contains(outside), "{keys:?}");
        }
        assert!(KeyRange::all().contains(b""));
    }
}
