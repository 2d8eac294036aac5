use crate::{message::Proposal, metadata::ProposalId};
use bytes::Bytes;
use std::collections::VecDeque;

/// This member's pending proposals, ordered by sequence number.
///
/// Each is sent to the leader, and resent after a change of leader or a timeout. It is applied only
/// once, however often it is delivered; see
/// [`SnapshotMetadata::accept`](crate::SnapshotMetadata::accept). A proposal that a later one
/// overtook gets a new number.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    member: u64,
    incarnation: u64,
    next: u64,
    pending: VecDeque<Pending>,
    /// The number of leading proposals that were sent to `leader` (a term and a member ID), most
    /// recently at tick `sent_at`.
    sent: usize,
    leader: (u64, u64),
    sent_at: u64,
    /// Whether a proposal was settled since then.
    progressed: bool,
    /// The number of resends without progress.
    retries: u32,
}

#[derive(Debug)]
struct Pending {
    number: u64,
    ticket: u64,
    kind: u32,
    data: Bytes,
    since: u64,
    /// Whether the proposal was ever sent, so that it may still be applied.
    tried: bool,
}

/// Initial delay before proposals are resent to a remote leader. It doubles each time, because the
/// leader may only be slow.
const RESEND_TICKS: u64 = 5;
/// Maximum number of times that the resend delay doubles.
const MAX_BACKOFF_DOUBLINGS: u32 = 2;

impl Proposals {
    pub(crate) fn new(member: u64, incarnation: u64) -> Self {
        Self {
            member,
            incarnation,
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, ticket: u64, kind: u32, data: Bytes, now: u64) {
        self.next += 1;
        self.pending.push_back(Pending {
            number: self.next,
            ticket,
            kind,
            data,
            since: now,
            tried: false,
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns the proposals to send now to `leader`, the leader of `term`.
    pub(crate) fn unsent(
        &mut self,
        term: u64,
        leader: u64,
        now: u64,
    ) -> impl Iterator<Item = Proposal> {
        let late = leader != self.member
            && now >= self.sent_at + (RESEND_TICKS << self.retries.min(MAX_BACKOFF_DOUBLINGS));
        if std::mem::take(&mut self.progressed) || self.sent == 0 {
            (self.sent_at, self.retries) = (now, 0);
        } else if late {
            (self.sent, self.sent_at, self.retries) = (0, now, self.retries + 1);
        }
        if self.leader != (term, leader) {
            (self.sent, self.retries, self.leader) = (0, 0, (term, leader));
        }
        self.pending.range(self.sent..).map(|p| Proposal {
            number: p.number,
            kind: p.kind,
            data: p.data.clone(),
        })
    }

    /// Returns the number of proposals that were sent to the leader and are not settled.
    pub(crate) fn in_flight(&self) -> usize {
        self.sent
    }

    /// Marks the next `count` unsent proposals as sent.
    pub(crate) fn mark_sent(&mut self, count: usize) {
        let sent = self.pending.range_mut(self.sent..self.sent + count);
        sent.for_each(|p| p.tried = true);
        self.sent += count;
    }

    /// Handles a committed proposal. Returns its ticket if it was `accepted` and is pending here.
    pub(crate) fn settle(&mut self, proposal_id: ProposalId, accepted: bool) -> Option<u64> {
        if (proposal_id.member, proposal_id.life) != (self.member, self.incarnation) || !accepted {
            return None;
        }
        while self.pending.front()?.number < proposal_id.number {
            let mut lost = self.pending.pop_front()?;
            self.next += 1;
            lost.number = self.next;
            self.sent = self.sent.saturating_sub(1);
            self.pending.push_back(lost);
        }
        if self.pending.front()?.number > proposal_id.number {
            return None;
        }
        self.sent = self.sent.saturating_sub(1);
        self.progressed = true;
        self.pending.pop_front().map(|p| p.ticket)
    }

    /// Removes the proposals up to `proposal_id`, which a received snapshot may or may not include.
    /// Returns their tickets.
    pub(crate) fn unknown(&mut self, proposal_id: ProposalId) -> Vec<(u64, bool)> {
        let incarnation = self.incarnation;
        self.remove(|p| proposal_id.life == incarnation && p.number <= proposal_id.number)
    }

    /// Removes the proposals made before tick `since`. Returns their tickets, and whether each may
    /// still be applied.
    pub(crate) fn expire(&mut self, since: u64) -> Vec<(u64, bool)> {
        self.remove(|p| p.since < since)
    }

    fn remove(&mut self, matches: impl Fn(&Pending) -> bool) -> Vec<(u64, bool)> {
        if !self.pending.iter().any(&matches) {
            return vec![];
        }
        let mut removed = vec![];
        let mut sent = 0;
        let all = std::mem::take(&mut self.pending);
        for (i, p) in all.into_iter().enumerate() {
            if matches(&p) {
                removed.push((p.ticket, p.tried));
            } else {
                sent += usize::from(i < self.sent);
                self.pending.push_back(p);
            }
        }
        self.sent = sent;
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(p: &mut Proposals, term: u64, leader: u64, now: u64) -> Vec<u64> {
        let new: Vec<_> = p.unsent(term, leader, now).map(|p| p.number).collect();
        p.mark_sent(new.len());
        new
    }

    fn proposal_id(number: u64) -> ProposalId {
        ProposalId {
            member: 1,
            life: 3,
            number,
        }
    }

    #[test]
    fn overtaken_proposal_is_resubmitted_under_a_new_number() {
        let mut p = Proposals::new(1, 3);
        for ticket in 10..13 {
            p.add(ticket, 0, Bytes::new(), 0);
        }
        assert_eq!(numbers(&mut p, 1, 2, 0), [1, 2, 3]);
        assert!(numbers(&mut p, 1, 2, 1).is_empty());
        assert_eq!(p.settle(proposal_id(2), true), Some(11));
        assert_eq!(
            p.settle(proposal_id(1), false),
            None,
            "the overtaken proposal was settled"
        );
        assert_eq!(numbers(&mut p, 1, 2, 1), [4]);
        assert_eq!(p.settle(proposal_id(3), true), Some(12));
        assert_eq!(p.settle(proposal_id(4), true), Some(10));
        assert!(p.is_empty());
    }

    #[test]
    fn proposals_are_resent_to_a_new_or_silent_leader() {
        let mut p = Proposals::new(1, 3);
        p.add(10, 0, Bytes::new(), 0);
        assert_eq!(numbers(&mut p, 1, 2, 0), [1]);
        assert_eq!(numbers(&mut p, 2, 3, 1), [1]);
        assert!(numbers(&mut p, 2, 3, 2).is_empty());
        assert_eq!(numbers(&mut p, 2, 3, 1 + RESEND_TICKS), [1]);
        assert!(numbers(&mut p, 2, 3, 3 * RESEND_TICKS).is_empty());
        assert_eq!(numbers(&mut p, 2, 3, 1 + 3 * RESEND_TICKS), [1]);
        assert_eq!(numbers(&mut p, 3, 1, 17), [1], "itself");
        assert!(
            numbers(&mut p, 3, 1, 99).is_empty(),
            "the leader resent to itself"
        );
        assert_eq!(p.expire(1), [(10, true)]);
    }
}
