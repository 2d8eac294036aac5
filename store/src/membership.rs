use crate::{Result, StoreStatus};
use async_trait::async_trait;
use std::{fmt, time::Duration};

/// The part of a replicated store that shows and changes its members.
///
/// # Errors
/// A change fails as a write does, or with [`Member`](crate::ErrorKind::Member); then nothing has changed.
#[async_trait]
pub trait Membership: fmt::Debug + Send + Sync {
    /// The election term that this member is in.
    fn term(&self) -> u64;
    /// What this member knows. It asks nobody: it answers without a majority, and may be behind.
    async fn cluster_status(&self) -> Result<ClusterStatus>;
    /// Announces a member that will start at `address`, and returns its id. It votes once it has started and caught up, or, as a
    /// `learner`, once it is promoted.
    async fn add_member(&self, address: &str, learner: bool) -> Result<u64>;
    /// Removes a member for good. It stops when it hears of it.
    async fn remove_member(&self, id: u64) -> Result<()>;
    /// Changes where the others reach a member.
    async fn update_member(&self, id: u64, address: &str) -> Result<()>;
    /// Lets a learner vote that has caught up.
    async fn promote_member(&self, id: u64) -> Result<()>;
    /// Hands the leadership from this member to another one, and returns when that one leads.
    async fn move_leader(&self, id: u64) -> Result<()>;
}

/// A cluster as one member sees it. Implementations begin with the default and set what they know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The id of the member that answers.
    pub member: u64,
    /// All members.
    pub members: Vec<MemberStatus>,
    /// This member's copy of the state.
    pub store: StoreStatus,
    /// The index of the last entry of the log that is known to be committed.
    pub committed: u64,
    /// The index of the last entry that is applied here.
    pub applied: u64,
    /// Writes taken here that wait for their answer.
    pub proposals_pending: u64,
    /// Writes taken here that no majority answered in time, since the start.
    pub proposals_failed: u64,
    /// Leaders seen since the start.
    pub leader_changes: u64,
    /// How long it took to write and sync records of the log, since the start.
    pub log_syncs: Latencies,
}

impl ClusterStatus {
    /// The member with this id.
    pub fn get(&self, id: u64) -> Option<&MemberStatus> {
        self.members.iter().find(|m| m.id == id)
    }

    /// The id of the leader, if one is known.
    pub fn leader(&self) -> Option<u64> {
        self.members.iter().find(|m| m.leads).map(|m| m.id)
    }
}

/// How one member stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Its number.
    pub id: u64,
    /// Its name; empty if it has none, or has not started yet.
    pub name: String,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
    /// Where the others reach it; empty if it never said.
    pub address: String,
    /// Whether it counts for majorities. One that is new does so once it has caught up.
    pub votes: bool,
    /// Whether it leads.
    pub leads: bool,
}

/// A histogram of durations, with the buckets that etcd has for its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Latencies {
    /// At `i`, how many took at most 2<sup>i</sup> ms and are in no earlier bucket. The last one has all longer ones too.
    pub buckets: [u64; 15],
    /// All of them together.
    pub sum: Duration,
}

impl Latencies {
    /// Counts one.
    pub fn record(&mut self, took: Duration) {
        let last = self.buckets.len() - 1;
        let bucket = (0..last).find(|i| took <= Duration::from_millis(1 << i));
        self.buckets[bucket.unwrap_or(last)] += 1;
        self.sum += took;
    }
}

/// Why a change of the members is refused.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemberRefusal {
    /// No member has this id.
    NotFound,
    /// Another member has this address.
    AddressTaken,
    /// The member to be promoted votes already.
    NotLearner,
    /// The learner does not run, or has not caught up.
    LearnerBehind,
    /// Without this member, the voters that answer would be no majority.
    QuorumAtRisk,
    /// Only the leader can hand over.
    NotLeader,
    /// The member that is to lead is no voter.
    NotVoter,
    /// Why a member stops, or does not start: the others have removed it.
    Removed,
}

impl fmt::Display for MemberRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotFound => "no such member",
            Self::AddressTaken => "another member has this address",
            Self::NotLearner => "it votes already",
            Self::LearnerBehind => "it does not run, or has not caught up",
            Self::QuorumAtRisk => "without it, the voters that answer would be no majority",
            Self::NotLeader => "only the leader can hand over",
            Self::NotVoter => "it is no voter",
            Self::Removed => "the others have removed this member",
        })
    }
}
