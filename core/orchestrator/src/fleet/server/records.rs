//! The layout of the store.

use crate::{
    encode,
    fleet::{
        error::{Error, ErrorKind, Result},
        status::Entry,
    },
};
use luthier_store::{Delete, KeyRange, KeyValue, Op, Put};
use serde::de::DeserializeOwned;

/// The prefix of each [`Entry`]. The work's UID is based on the revision that created it.
pub(in crate::fleet) const WORK: &str = "fleet/work/";
/// The prefix of each [`Registration`].
pub(in crate::fleet) const AGENTS: &str = "fleet/agents/";
/// The prefix of the availability of each agent that is not active. It outlasts the agent's lease.
pub(in crate::fleet) const AVAILABILITY: &str = "fleet/availability/";
/// The prefix of the probation of each agent that is suspect or quarantined for its runs.
pub(super) const PROBATIONS: &str = "fleet/health/";
/// The prefix of each live agent's offer, which is under a lease.
pub(super) const HOSTS: &str = "fleet/hosts/";
/// The prefix of a mark for each agent that has renewed no run's lease since it was made.
pub(super) const LAPSES: &str = "fleet/lapses/";
/// The prefix of each invitation to a stream, which is under a lease.
pub(super) const STREAMS: &str = "fleet/streams/";
pub(super) const LEADER: &str = "fleet/leader";
/// The prefix of a mark for each term that has ended before its lease, under which the mark is.
pub(super) const DEPOSED: &str = "fleet/leader-deposed/";
/// The prefix of each server's addresses, unless the store is Raft.
pub(super) const SERVERS: &str = "fleet/servers/";
/// The key for which servers compete to compact the store, unless it is Raft.
pub(super) const COMPACTED: &str = "fleet/compacted";
/// The prefix of the keys of a client's store.
pub(super) const USER: &str = "fleet/user/";
/// The revision up to which a client has compacted that store.
pub(super) const USER_COMPACTED: &str = "fleet/user-compacted";
/// The last restore, and whether it is confirmed.
pub(super) const RESTORE: &str = "fleet/restore";
/// The record of starts and restores, which the membership writes.
pub(super) const TIMELINES: &str = "fleet/timelines";
/// The index of work by the agents that have a run of it.
pub(super) const BY_AGENT: &str = "agent";
/// The index of the work that waits for its agent to be heard or to end a drain, under that agent
/// and under the empty value.
pub(super) const UNHEARD: &str = "unheard";
/// The index of the work with a leased run, under its agent and under the empty value.
pub(super) const LEASED: &str = "leased";
/// The index of a gang's members by their last binding. Those that end it also have the empty value.
pub(super) const SEATED: &str = "seated";
/// The index of the work that waits for an agent, whose only value is empty.
pub(super) const BACKLOG: &str = "backlog";
/// The index of the work on which the loop of policies may have to act, whose only value is empty.
pub(super) const WITH_STEPS: &str = "steps";

/// An agent's claim to its name. Only the roster reads its content.
pub(super) type Registration = serde::de::IgnoredAny;

pub(in crate::fleet) fn decode<T: DeserializeOwned>(kv: &KeyValue) -> Result<T> {
    let key = || String::from_utf8_lossy(&kv.key);
    let decoded = serde_json::from_slice(&kv.value);
    decoded.map_err(|e| Error::new(ErrorKind::Failed, "decode", key(), e))
}

/// Returns the key of `kv` without `prefix`.
pub(super) fn name_of(prefix: &str, kv: &KeyValue) -> String {
    String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned()
}

/// Returns the operation that stores `entry`, or deletes it once it is gone.
pub(super) fn write_entry<W>(name: &str, entry: &Entry<W>) -> luthier_store::Result<Op> {
    let key = format!("{WORK}{name}");
    if entry.status.is_gone() {
        return Ok(Delete::new(KeyRange::one(key)).into());
    }
    let value = encode(&key, entry)?;
    Ok(Put::new(key, value).into())
}
