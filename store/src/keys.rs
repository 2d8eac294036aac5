use bytes::Bytes;
use std::fmt;

/// A logical time in the store's MVCC history.
///
/// Each transaction that changes a key increments the revision. 0 precedes all revisions.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

impl Revision {
    /// Returns the following revision.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A key with its value and MVCC metadata, as in etcd's `KeyValue`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyValue {
    /// The key, as arbitrary bytes.
    pub key: Bytes,
    /// The value. Empty in keys-only responses and in delete events.
    pub value: Bytes,
    /// The revision at which the key was last created (etcd's `create_revision`).
    #[doc(alias = "create_revision")]
    pub created: Revision,
    /// The revision of the last write, or of the deletion in a delete event (etcd's
    /// `mod_revision`).
    #[doc(alias = "mod_revision")]
    pub modified: Revision,
    /// The number of writes since the key was created, starting at 1. 0 in a delete event.
    pub version: u64,
    /// The attached lease, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}

impl KeyValue {
    /// Creates the first version of a key, written at `revision`.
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

    /// Sets the create revision and the version.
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

/// A single key or a range of keys, in lexicographic byte order.
///
/// ```
/// use luthier_store::KeyRange;
///
/// let pods = KeyRange::prefix("pods/");
/// assert_eq!(pods, KeyRange::Between("pods/".into(), "pods0".into()));
/// assert!(pods.contains(b"pods/a") && !pods.contains(b"nodes/a"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRange {
    /// A single key.
    One(Bytes),
    /// The half-open range `[start, end)`.
    Between(Bytes, Bytes),
    /// All keys greater than or equal to this one.
    From(Bytes),
}

impl KeyRange {
    /// Returns the range that contains only `key`.
    pub fn one(key: impl Into<Bytes>) -> Self {
        Self::One(key.into())
    }

    /// Returns the range of all keys that start with `prefix`.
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

    /// Returns the range of all keys.
    pub fn all() -> Self {
        Self::From(Bytes::new())
    }

    /// Returns the inclusive lower bound.
    pub fn start(&self) -> &Bytes {
        match self {
            Self::One(k) | Self::Between(k, _) | Self::From(k) => k,
        }
    }

    /// Returns the part of this range that follows `last`, for reading the next page.
    ///
    /// ```
    /// use luthier_store::KeyRange;
    ///
    /// let rest = KeyRange::prefix("pods/").after(b"pods/a");
    /// assert!(!rest.contains(b"pods/a") && rest.contains(b"pods/b"));
    /// ```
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

    /// Returns a prefix that all keys in the range share.
    pub(crate) fn common_prefix(&self) -> Bytes {
        match self {
            Self::One(key) => key.clone(),
            keys if *keys == Self::prefix(keys.start().clone()) => keys.start().clone(),
            Self::Between(from, to) => from.slice(..common_prefix_len(from, to)),
            Self::From(_) => Bytes::new(),
        }
    }

    /// Returns whether the range ends before `key`.
    pub(crate) fn ends_before(&self, key: &[u8]) -> bool {
        match self {
            Self::One(k) => k < key,
            Self::Between(_, to) => to <= key,
            Self::From(_) => false,
        }
    }

    /// Returns whether the range may contain a key in `first..=last`.
    pub(crate) fn overlaps(&self, (first, last): (&[u8], &[u8])) -> bool {
        self.start() <= last && !self.ends_before(first)
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(k) => k == key,
            Self::Between(from, to) => from <= key && to > key,
            Self::From(from) => from <= key,
        }
    }
}

/// Returns the length of the common prefix of `a` and `b`.
pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl<T: Into<Bytes>> From<T> for KeyRange {
    /// Returns the range that contains only `key`.
    fn from(key: T) -> Self {
        Self::One(key.into())
    }
}

/// The ID of a lease.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

impl LeaseId {
    /// The ID that stands for "no lease".
    pub const NONE: Self = Self(0);
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_contains_exactly_the_later_keys() {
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
    fn prefix_range_contains_only_keys_with_the_prefix() {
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
