//! The stored formats of an entry.
//!
//! A server of the release without policies reads no version from an entry, and drops the fields that
//! it does not know at each write. But it leaves alone an entry that it cannot decode. So format 2 has
//! the status under another name, and is given to all work that such a server would damage.

use super::{Entry, Status};
use crate::fleet::{
    spec::{Json, Needs},
    unknown::Unknown,
};
use luthier_store::Revision;
use serde::{Deserialize, Serialize, Serializer};

/// An entry of a later format does not decode.
#[derive(Copy, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Format {
    #[default]
    V1,
    V2,
}

#[derive(Serialize)]
struct Stored<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    format: Option<Format>,
    spec: &'a Json,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<&'a Status>,
    #[serde(skip_serializing_if = "Option::is_none")]
    status_v2: Option<&'a Status>,
    #[serde(skip_serializing_if = "Option::is_none")]
    needs: Option<&'a Needs>,
    #[serde(skip_serializing_if = "Option::is_none")]
    uid_offset: Option<u64>,
    #[serde(flatten)]
    unknown: &'a Unknown,
}

impl<W> Serialize for Entry<W> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_guarded = self.is_guarded();
        let stored = Stored {
            format: is_guarded.then_some(self.format),
            spec: &self.spec,
            status: (!is_guarded).then_some(&self.status),
            status_v2: is_guarded.then_some(&self.status),
            needs: self.needs.as_ref(),
            uid_offset: (self.uid_offset > 0).then_some(self.uid_offset),
            unknown: &self.unknown,
        };
        stored.serialize(serializer)
    }
}

impl<W> Entry<W> {
    /// Returns the UID of the work whose key was `created` at this revision.
    pub(in crate::fleet) fn uid(&self, created: Revision) -> u64 {
        created.0.saturating_add(self.uid_offset)
    }

    /// Makes earlier servers refuse the entry. None of them may be a member.
    pub(in crate::fleet) fn guard(&mut self) {
        self.format = Format::V2;
    }

    pub(in crate::fleet) fn is_guarded(&self) -> bool {
        self.format != Format::V1
    }

    /// Returns whether an earlier server would decode the entry, and damage it.
    pub(in crate::fleet) fn lacks_guard(&self) -> bool {
        self.status.needs_current_servers() && !self.is_guarded()
    }
}
