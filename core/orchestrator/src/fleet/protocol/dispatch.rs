//! The messages by which an agent learns of its runs, and reports on them.

use crate::fleet::{
    detail::Detail,
    error::ErrorKind,
    run::GangMember,
    spec::Json,
    work::{State, bounded_message},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// With the conditions of a permit, a batch stays below etcd's 128 operations for a transaction.
pub(in crate::fleet) const MAX_BATCH_REPORTS: usize = 120;
const MAX_ADDRESSES: usize = 16;

/// The runs that an agent should report on.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::fleet) struct Assignments {
    /// An opaque name for the resulting set, which the agent sends with its next heartbeat.
    pub(in crate::fleet) digest: Vec<u8>,
    /// Whether each run is wanted, by ID. It comes from a cache, so it is only a hint.
    pub(in crate::fleet) runs: BTreeMap<String, bool>,
    #[serde(default)]
    pub(in crate::fleet) extent: Extent,
    /// The runs that a delta takes out of the set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(in crate::fleet) removed: Vec<String>,
    /// The runs of a complete set that are stored as running their first spec. Reports on them are
    /// not urgent, and all at once would overload a server that has just started.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(in crate::fleet) settled: BTreeSet<String>,
    /// The clients that wait for a stream.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(in crate::fleet) invitations: Vec<Invitation>,
    /// The revision of the store's last restore, or 0.
    #[serde(default)]
    pub(in crate::fleet) restored: u64,
}

/// The part of an agent's runs that [`Assignments`] name.
#[derive(Copy, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::fleet) enum Extent {
    /// All, from a server of a release without sessions.
    #[default]
    Sessionless,
    /// All, at the start of a session. The agent reports on each, since the store may have lost some.
    Complete,
    /// Those that have changed since the heartbeat's digest. The agent reports on each.
    Delta,
}

/// A server's call for an agent to connect, because a client waits there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::fleet) struct Invitation {
    pub(in crate::fleet) ticket: u64,
    pub(in crate::fleet) server: String,
}

/// An agent's report on one run.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::fleet) struct Report {
    pub(in crate::fleet) sequence: u64,
    pub(in crate::fleet) run: String,
    pub(in crate::fleet) observation: Observation,
    /// It is no part of the observation, so that a server of an earlier release ignores it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::fleet) exit_message: Option<String>,
    /// It is present if the run is listed as running or exited, except from earlier agents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::fleet) detail: Option<Detail>,
    /// Whether the agent knows the verdicts for updates and deadlines.
    #[serde(default)]
    pub(in crate::fleet) takes_updates: bool,
    /// Whether the agent knows the verdicts for fences, kept places, leases and gangs.
    #[serde(default)]
    pub(in crate::fleet) takes_terms: bool,
    /// Whether it was made after the run's deadline. An earlier one may have been delayed past an exit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::fleet) is_past_deadline: bool,
    /// Whether the driver blames the exit on the machine, or the failed start has timed out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::fleet) blames_machine: bool,
    /// The version of the latest update that the driver may have applied to the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::fleet) updated_to: Option<u64>,
}

/// A fact about one run that its agent reports.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::fleet) enum Observation {
    /// The state in the driver's list, which is pending if the run is not listed.
    Listed(State),
    StartFailed(String),
    /// A server of an earlier release rejects this.
    StopFailed(String),
    Stopped,
    /// The result of the driver's update to this version.
    Updated(u64, Result<bool, String>),
    /// The deadline that the agent knows has passed. This asks for a later one, and gets the
    /// verdict to stop if no exit of the run would be recorded.
    Overdue,
    /// The driver's start has yet to return. A server of an earlier release rejects this and the next.
    StartIsSlow,
    StopIsSlow,
    /// The run's lease has ended, so the agent stops it, and no exit of it is its own.
    Lapsed,
    /// The result of the driver's release of the place of this number.
    Released(u64, Result<(), String>),
}

/// The action that an agent must take on a run.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::fleet) enum Verdict<W> {
    Start(W),
    Keep,
    Stop,
    /// Apply this version of the spec. An agent of an earlier release never gets this, nor the next.
    Update(u64, W),
    /// Set or clear the time until the run's deadline, and take the action.
    Timed(Option<Duration>, Box<Self>),
    /// Start the run on these terms. Only an agent that takes terms gets this, and the next.
    StartWith(Box<Terms>, W),
    /// Release the work's place of this number.
    Release(u64),
}

/// All that a driver learns of a run, apart from its ID and its spec.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::fleet) struct Terms {
    pub(in crate::fleet) fence: u64,
    /// The number of its kept place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::fleet) place: Option<u64>,
    /// The length of its lease, which counts from the sending of the report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::fleet) lease: Option<Duration>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(in crate::fleet) peers: Vec<GangMember>,
}

impl<W> Verdict<W> {
    pub(in crate::fleet) fn terms_mut(&mut self) -> Option<&mut Terms> {
        match self {
            Self::StartWith(terms, _) => Some(terms),
            Self::Timed(_, verdict) => verdict.terms_mut(),
            _ => None,
        }
    }
}

/// The result of one report of a batch.
pub(in crate::fleet) type Outcome = Result<Verdict<Json>, (ErrorKind, String)>;

impl Observation {
    /// Drops what exceeds the bounds.
    pub(in crate::fleet) fn bounded(mut self) -> Self {
        match &mut self {
            Self::Listed(State::Running(addresses)) => addresses.truncate(MAX_ADDRESSES),
            Self::StartFailed(text)
            | Self::StopFailed(text)
            | Self::Updated(_, Err(text))
            | Self::Released(_, Err(text)) => *text = bounded_message(text),
            _ => {}
        }
        self
    }
}
