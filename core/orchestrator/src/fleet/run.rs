//! A run as its driver receives it.

use super::lease::RunLease;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// One execution of a work, as [`Driver::start_run`](super::Driver::start_run) receives it.
#[derive(Clone, Debug)]
pub struct Run {
    pub(super) id: String,
    pub(super) fence: u64,
    pub(super) place: Option<String>,
    pub(super) lease: Option<RunLease>,
    pub(super) peers: Vec<GangMember>,
}

/// A member of a run's [gang](super::Policy::with_gang).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GangMember {
    /// The name of its work.
    pub name: String,
    /// The agent that it is bound to, or on which it has succeeded.
    pub agent: String,
    /// The [address](super::Agent::with_address) of that agent, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
}

impl Run {
    /// Creates a run that has only an ID, and the fence 0.
    pub fn new(id: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            fence: 0,
            place: None,
            lease: None,
            peers: vec![],
        }
    }

    /// Returns the ID by which the driver lists and stops it.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns its [fence](super::Work::fence), which is 0 from a server of a release without fences.
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// Returns the ID of its [kept place](super::Policy::with_kept_place), if it has one.
    ///
    /// All runs at one place get the same ID, and no other place or run has it, even after a restore.
    /// Like a run's ID it has only lowercase letters, digits and hyphens, so it can name a directory or a volume.
    pub fn place(&self) -> Option<&str> {
        self.place.as_deref()
    }

    /// Returns its [lease](super::Policy::with_lease), if it has one.
    pub fn lease(&self) -> Option<&RunLease> {
        self.lease.as_ref()
    }

    /// Returns all members of its gang in the order of their names, or none without a gang.
    pub fn peers(&self) -> &[GangMember] {
        &self.peers
    }

    /// Returns the position of its own work among the [peers](Self::peers).
    pub fn rank(&self) -> Option<usize> {
        let own = super::names::RunId::parse(&self.id)?.name;
        self.peers.iter().position(|peer| peer.name == own)
    }
}
