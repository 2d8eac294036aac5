//! The rule that chooses a primary. It has no I/O.
//!
//! A commit is on two of the three disks, and an election hears two of the three members. So one
//! voter has every commit, as in Patroni's quorum mode. Positions compare like the last entries of
//! Raft's logs: by term first, because a deposed primary may have a longer, unconfirmed WAL.

#[cfg(test)]
mod tests;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

const QUORUM: usize = 2;
/// A primary that exits starts again on its disk. After this many exits, its term ends.
const MAX_RESTARTS: u32 = 2;

/// A period with one primary, or an election. A new database begins with the election of term 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Term {
    pub(crate) number: u64,
    /// It is absent during an election.
    pub(crate) primary: Option<Primary>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Primary {
    pub(crate) index: usize,
    pub(crate) address: IpAddr,
    /// The end of its WAL when it was elected. All later WAL is of its own term.
    pub(crate) start: Position,
}

/// The end of a member's WAL, and the term in which that was written.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub(crate) struct Position {
    pub(crate) term: u64,
    pub(crate) lsn: u64,
}

/// The state that a run reports. It becomes its work's detail.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The highest term that the member has been in. It never goes back to a lower one.
    pub(crate) term: u64,
    /// In an election, the final position of a member that has data.
    pub(crate) vote: Option<Position>,
    pub(crate) ready: bool,
}

/// The fleet's view of one member.
#[derive(Clone, Copy, Default)]
pub(crate) struct Observed {
    /// The address of its agent, unless that is lost or draining.
    pub(crate) address: Option<IpAddr>,
    /// The number of its exits in the current term.
    pub(crate) restarts: u32,
    pub(crate) fence: u64,
    pub(crate) report: Report,
}

impl Term {
    /// Returns the term that follows this one, if it is over.
    pub(crate) fn next(&self, members: &[Observed]) -> Option<Self> {
        // A restore takes the stored term back, but not the fences. So no number is used twice.
        let seen = members.iter().map(|it| it.fence.max(it.report.term));
        let number = seen.fold(self.number, u64::max) + 1;

        let is_outdated = members.iter().any(|it| it.report.term > self.number);
        let primary = match self.primary {
            _ if is_outdated => None,
            Some(primary) if primary.has_failed(&members[primary.index]) => None,
            Some(_) => return None,
            None => Some(self.winner(members)?),
        };
        Some(Self { number, primary })
    }

    /// Returns the position of a WAL that ends at `lsn`, and that has last followed this term.
    pub(crate) fn position(&self, lsn: u64) -> Position {
        let term = match self.primary {
            Some(Primary { start, .. }) if lsn <= start.lsn => start.term,
            _ => self.number,
        };
        Position { term, lsn }
    }

    /// Returns the voter with the highest position, once a quorum has voted in this election.
    fn winner(&self, members: &[Observed]) -> Option<Primary> {
        let mut voters = vec![];
        for (index, member) in members.iter().enumerate() {
            if member.report.term == self.number
                && let Some(start) = member.report.vote
                && let Some(address) = member.address
            {
                voters.push(Primary {
                    index,
                    address,
                    start,
                });
            }
        }
        if voters.len() < QUORUM {
            return None;
        }
        voters.into_iter().max_by_key(|voter| voter.start)
    }
}

impl Primary {
    /// Returns whether its WAL continues one that ends at `lsn`, and that has last followed `term`.
    pub(crate) fn continues(&self, term: &Term, lsn: u64) -> bool {
        // Each member starts with an unrelated database of its own, which has followed no primary.
        term.primary.is_some() && term.number == self.start.term && lsn <= self.start.lsn
    }

    fn has_failed(&self, member: &Observed) -> bool {
        member.address != Some(self.address) || member.restarts >= MAX_RESTARTS
    }
}
