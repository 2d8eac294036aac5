//! The stored formats of an entry.
//!
//! A server of the release without policies reads no version from an entry, and drops the fields that
//! it does not know at each write. But it leaves alone an entry that it cannot decode. So format 2 has
//! the status under another name, and is given to all work that such a server would damage.
//!
//! Format 3 differs from 2 only in its version. It is given to work with a kept place, a lease, a
//! gang or a queue, which a server that knows only format 2 would ignore.

use super::{
    Begun, Course, Entry, Exit, Fate, Kept, Place, Restored, Run, Seat, Stamp, Status, Stray,
    Updates, restore::Gap,
};
use crate::fleet::{
    spec::{Json, Needs},
    unknown::Unknown,
    work::State,
};
use luthier_store::Revision;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

/// An entry of a later format does not decode.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Format {
    #[default]
    V1,
    V2,
    V3,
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

/// A status with its place spread over five fields.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredStatus {
    agent: Option<String>,
    state: State,
    message: String,
    #[serde(default, skip_serializing_if = "Value::is_null")]
    detail: Value,
    runs: u64,
    stamp: Stamp,
    strays: Vec<Stray>,
    is_deleting: bool,
    #[serde(default)]
    failures: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    failed_on: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    excused_exit: Option<Box<Exit>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    exposed_run: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unheard_run: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    course: Option<Box<Course>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    updates: Option<Box<Updates>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    begun: Option<Begun>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kept: Option<Box<Kept>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    seat: Option<Box<Seat>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gap: Option<Box<Gap>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    awaits_confirmation: bool,
    #[serde(flatten)]
    unknown: Unknown,
}

/// A fate. A drain is no [`Doubt`], because earlier servers could not decode another variant.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredFate {
    #[serde(skip_serializing_if = "Option::is_none")]
    doubt: Option<Doubt>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    may_finish: bool,
}

#[derive(Serialize, Deserialize)]
enum Doubt {
    Silent(State),
    CannotStart,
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
        self.format = self.format.max(Format::V2);
    }

    /// Makes servers without the fixed settings refuse it too. None of them may be a member.
    pub(in crate::fleet) fn guard_fixed_settings(&mut self) {
        self.format = Format::V3;
    }

    pub(in crate::fleet) fn guards_fixed_settings(&self) -> bool {
        self.format == Format::V3
    }

    pub(in crate::fleet) fn is_guarded(&self) -> bool {
        self.format != Format::V1
    }

    /// Returns whether an earlier server would decode the entry, and damage it.
    pub(in crate::fleet) fn lacks_guard(&self) -> bool {
        self.status.needs_current_servers() && !self.is_guarded()
    }
}

impl From<StoredStatus> for Status {
    fn from(stored: StoredStatus) -> Self {
        let occupied = |agent, run| Place::Occupied(agent, run, stored.stamp);
        let place = match (stored.state, stored.agent) {
            (State::Exited(code), agent) => Place::Ended {
                code,
                agent,
                detail: stored.detail,
                stamp: stored.stamp,
            },
            (_, None) => Place::Queued,
            (State::Pending, Some(agent)) => Place::Reserved(agent),
            (State::Starting, Some(agent)) => occupied(agent, Run::Starting(stored.failures)),
            (State::Running(addresses), Some(agent)) => {
                occupied(agent, Run::Running(addresses, stored.detail))
            }
        };
        Self {
            place,
            runs: stored.runs,
            strays: stored.strays,
            message: stored.message,
            failed_on: stored.failed_on,
            excused_exit: stored.excused_exit,
            is_deleting: stored.is_deleting,
            course: stored.course,
            updates: stored.updates,
            begun: stored.begun,
            kept: stored.kept,
            seat: stored.seat,
            restored: Restored {
                gap: stored.gap,
                awaits_confirmation: stored.awaits_confirmation,
            },
            exposed_run: stored.exposed_run,
            unheard_run: stored.unheard_run,
            unknown: stored.unknown,
        }
    }
}

impl From<Status> for StoredStatus {
    fn from(status: Status) -> Self {
        Self {
            agent: status.agent().map(str::to_owned),
            state: status.state(),
            stamp: status.stamp(),
            failures: status.failures(),
            detail: status.place.into_detail(),
            message: status.message,
            runs: status.runs,
            strays: status.strays,
            is_deleting: status.is_deleting,
            failed_on: status.failed_on,
            excused_exit: status.excused_exit,
            exposed_run: status.exposed_run,
            unheard_run: status.unheard_run,
            course: status.course,
            updates: status.updates,
            begun: status.begun,
            kept: status.kept,
            seat: status.seat,
            gap: status.restored.gap,
            awaits_confirmation: status.restored.awaits_confirmation,
            unknown: status.unknown,
        }
    }
}

impl From<StoredFate> for Fate {
    fn from(stored: StoredFate) -> Self {
        match stored.doubt {
            Some(Doubt::Silent(state)) => Self::Silent(state),
            Some(Doubt::CannotStart) => Self::CannotStart,
            None if stored.may_finish => Self::Drained,
            None => Self::Condemned,
        }
    }
}

impl From<Fate> for StoredFate {
    fn from(fate: Fate) -> Self {
        Self {
            may_finish: fate == Fate::Drained,
            doubt: match fate {
                Fate::Silent(state) => Some(Doubt::Silent(state)),
                Fate::CannotStart => Some(Doubt::CannotStart),
                Fate::Drained | Fate::Condemned => None,
            },
        }
    }
}
