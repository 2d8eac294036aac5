use crate::{letter::Proposal, place::ProposalId};
use bytes::Bytes;
use std::collections::VecDeque;

/// The proposals of this member that are not settled, in the order of their numbers.
///
/// Each is told to whoever leads, and told again when another does or when nothing comes of it. That applies it once, whatever the
/// network repeats: see [`SnapshotMetadata::take`](crate::place::SnapshotMetadata::take). One that a later one overtook gets a new number.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    member: u64,
    life: u64,
    next: u64,
    open: VecDeque<Open>,
    /// The first so many were told to the leader of that term, the last time at that tick.
    told: usize,
    leader: (u64, u64),
    at: u64,
    /// One was settled since.
    moved: bool,
    /// How often they were told again in vain.
    repeats: u32,
}

#[derive(Debug)]
struct Open {
    number: u64,
    ticket: u64,
    kind: u32,
    data: Bytes,
    since: u64,
    /// Somebody else may know of it.
    tried: bool,
}

/// Ticks after which a leader that is another member is told again. It may be only slow, so the wait doubles,
const AGAIN: u64 = 5;
/// so many times.
const DOUBLINGS: u32 = 2;

impl Proposals {
    pub(crate) fn new(member: u64, life: u64) -> Self {
        Self {
            member,
            life,
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, ticket: u64, kind: u32, data: Bytes, now: u64) {
        self.next += 1;
        self.open.push_back(Open {
            number: self.next,
            ticket,
            kind,
            data,
            since: now,
            tried: false,
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(crate) fn life(&self) -> u64 {
        self.life
    }

    /// What the leader, who leads in `term`, has to be told now.
    pub(crate) fn untold(
        &mut self,
        term: u64,
        leader: u64,
        now: u64,
    ) -> impl Iterator<Item = Proposal> {
        let late = leader != self.member && now >= self.at + (AGAIN << self.repeats.min(DOUBLINGS));
        if std::mem::take(&mut self.moved) || self.told == 0 {
            (self.at, self.repeats) = (now, 0);
        } else if late {
            (self.told, self.at, self.repeats) = (0, now, self.repeats + 1);
        }
        if self.leader != (term, leader) {
            (self.told, self.repeats, self.leader) = (0, 0, (term, leader));
        }
        self.open.range(self.told..).map(|p| Proposal {
            number: p.number,
            kind: p.kind,
            data: p.data.clone(),
        })
    }

    /// How many the leader was told.
    pub(crate) fn in_flight(&self) -> usize {
        self.told
    }

    /// The next `count` of those were told.
    pub(crate) fn told(&mut self, count: usize) {
        let told = self.open.range_mut(self.told..self.told + count);
        told.for_each(|p| p.tried = true);
        self.told += count;
    }

    /// A proposal has its place for ever, and was `taken` or not; the ticket, if it is one of these.
    pub(crate) fn settle(&mut self, turn: ProposalId, taken: bool) -> Option<u64> {
        if (turn.member, turn.life) != (self.member, self.life) || !taken {
            return None;
        }
        while self.open.front()?.number < turn.number {
            let mut lost = self.open.pop_front()?;
            self.next += 1;
            lost.number = self.next;
            self.told = self.told.saturating_sub(1);
            self.open.push_back(lost);
        }
        if self.open.front()?.number > turn.number {
            return None;
        }
        self.told = self.told.saturating_sub(1);
        self.moved = true;
        self.open.pop_front().map(|p| p.ticket)
    }

    /// A state came in that has the proposals up to `turn`, or not: what became of them nobody here can tell. Their tickets.
    pub(crate) fn unknown(&mut self, turn: ProposalId) -> Vec<(u64, bool)> {
        let life = self.life;
        self.remove(|p| turn.life == life && p.number <= turn.number)
    }

    /// Takes out those that wait since before the tick `since`; whether they may still be applied.
    pub(crate) fn expire(&mut self, since: u64) -> Vec<(u64, bool)> {
        self.remove(|p| p.since < since)
    }

    fn remove(&mut self, gone: impl Fn(&Open) -> bool) -> Vec<(u64, bool)> {
        if !self.open.iter().any(&gone) {
            return vec![];
        }
        let (mut removed, mut told) = (vec![], 0);
        let all = std::mem::take(&mut self.open);
        for (i, p) in all.into_iter().enumerate() {
            if gone(&p) {
                removed.push((p.ticket, p.tried));
            } else {
                told += usize::from(i < self.told);
                self.open.push_back(p);
            }
        }
        self.told = told;
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(p: &mut Proposals, term: u64, leader: u64, now: u64) -> Vec<u64> {
        let new: Vec<_> = p.untold(term, leader, now).map(|p| p.number).collect();
        p.told(new.len());
        new
    }

    fn turn(number: u64) -> ProposalId {
        ProposalId {
            member: 1,
            life: 3,
            number,
        }
    }

    #[test]
    fn what_was_overtaken_is_proposed_again_under_a_new_number() {
        let mut p = Proposals::new(1, 3);
        for ticket in 10..13 {
            p.add(ticket, 0, Bytes::new(), 0);
        }
        assert_eq!(numbers(&mut p, 1, 2, 0), [1, 2, 3]);
        assert!(numbers(&mut p, 1, 2, 1).is_empty());
        assert_eq!(p.settle(turn(2), true), Some(11));
        assert_eq!(p.settle(turn(1), false), None, "too late");
        assert_eq!(numbers(&mut p, 1, 2, 1), [4]);
        assert_eq!(p.settle(turn(3), true), Some(12));
        assert_eq!(p.settle(turn(4), true), Some(10));
        assert!(p.is_empty());
    }

    #[test]
    fn a_new_leader_is_told_and_a_silent_one_again() {
        let mut p = Proposals::new(1, 3);
        p.add(10, 0, Bytes::new(), 0);
        assert_eq!(numbers(&mut p, 1, 2, 0), [1]);
        assert_eq!(numbers(&mut p, 2, 3, 1), [1]);
        assert!(numbers(&mut p, 2, 3, 2).is_empty());
        assert_eq!(numbers(&mut p, 2, 3, 1 + AGAIN), [1]);
        assert!(numbers(&mut p, 2, 3, 3 * AGAIN).is_empty());
        assert_eq!(numbers(&mut p, 2, 3, 1 + 3 * AGAIN), [1]);
        assert_eq!(numbers(&mut p, 3, 1, 17), [1], "itself");
        assert!(numbers(&mut p, 3, 1, 99).is_empty(), "it has its own word");
        assert_eq!(p.expire(1), [(10, true)]);
    }
}
