//! All that is known of keys without their values.

use bytes::Bytes;
use luthier_store::{KeyValue, Keys, Revision};
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound::{Excluded, Included, Unbounded},
};

#[derive(Debug, Default)]
pub(crate) struct Index {
    /// The versions of each key, oldest first. Invariant: there is a first, and it is no tombstone.
    keys: BTreeMap<Box<[u8]>, VecDeque<Version>>,
    /// When a value of which key was replaced or deleted, oldest first: pruning need not search.
    superseded: VecDeque<(Revision, Box<[u8]>)>,
}

#[derive(Debug)]
pub(crate) struct Version {
    modified: Revision,
    created: Revision,
    /// 0 in a tombstone.
    number: u64,
}

impl Version {
    /// With an empty value.
    pub(crate) fn of(&self, key: &[u8]) -> KeyValue {
        KeyValue::new(Bytes::copy_from_slice(key), Bytes::new(), self.modified)
            .with_history(self.created, self.number)
    }

    fn is_live(&self) -> bool {
        self.number > 0
    }
}

impl Index {
    /// Takes changes in the order of their revisions.
    pub(crate) fn insert(&mut self, kv: &KeyValue) {
        let versions = self.keys.entry(kv.key[..].into());
        let versions = versions.or_insert_with(|| VecDeque::with_capacity(1));
        if versions.back().is_some_and(Version::is_live) {
            self.superseded.push_back((kv.modified, kv.key[..].into()));
        }
        versions.push_back(Version {
            modified: kv.modified,
            created: kv.created,
            number: kv.version,
        });
    }

    pub(crate) fn latest(&self, key: &[u8]) -> Option<KeyValue> {
        let version = self.keys.get(key)?.back()?;
        version.is_live().then(|| version.of(key))
    }

    pub(crate) fn range(
        &self,
        keys: &Keys,
        at: Revision,
    ) -> impl Iterator<Item = (&[u8], &Version)> {
        let end = match keys {
            Keys::One(key) => Included(&key[..]),
            Keys::Between(start, end) => Excluded(&end.max(start)[..]),
            Keys::From(_) => Unbounded,
        };
        let found = self
            .keys
            .range::<[u8], _>((Included(&keys.start()[..]), end));
        found.filter_map(move |(key, versions)| {
            let later = versions.partition_point(|v| v.modified <= at);
            let version = &versions[later.checked_sub(1)?];
            version.is_live().then_some((&key[..], version))
        })
    }

    /// Moves the oldest version that cannot be read at `compacted` to `garbage`, with its tombstone; whether there was one.
    pub(crate) fn prune_one(&mut self, compacted: Revision, garbage: &mut Vec<Revision>) -> bool {
        let Some((_, key)) = self.superseded.pop_front_if(|(at, _)| *at <= compacted) else {
            return false;
        };
        let versions = self.keys.get_mut(&key).expect("it has a version to prune");
        let gone = [
            versions.pop_front(),
            versions.pop_front_if(|v| !v.is_live()),
        ];
        garbage.extend(gone.into_iter().flatten().map(|v| v.modified));
        if versions.is_empty() {
            self.keys.remove(&key);
        }
        true
    }
}
