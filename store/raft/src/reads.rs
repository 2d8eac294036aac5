use std::collections::VecDeque;

/// Reads that wait for the leader's word that nothing newer is committed than what they will see.
///
/// All that come while one round is under way share the next.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    member: u64,
    life: u64,
    /// Not asked for yet, each with the tick at which it came.
    new: Vec<(u64, u64)>,
    /// The round under way.
    round: Option<(u64, Vec<(u64, u64)>)>,
    /// The leader that was asked last, with its term, and the tick.
    asked: ((u64, u64), u64),
    rounds: u64,
    /// Questions that were [stamped](Self::stamp).
    stamps: u64,
    /// Allowed once the state has come to that index.
    allowed: VecDeque<(u64, Vec<(u64, u64)>)>,
}

/// Ticks after which the leader is asked again: it may have lost the question, or not have been able to answer.
const AGAIN: u64 = 3;

/// Bytes of the name of a round.
const NAME: usize = 24;

impl Reads {
    pub(crate) fn new(member: u64, life: u64) -> Self {
        Self {
            member,
            life,
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, ticket: u64, now: u64) {
        self.new.push((ticket, now));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.new.is_empty() && self.round.is_none() && self.allowed.is_empty()
    }

    /// What to ask the leader of that term, if something is to be asked: the name of a round, which nobody else and no other life
    /// ever uses.
    pub(crate) fn ask(&mut self, term: u64, leader: u64, now: u64) -> Option<Vec<u8>> {
        let again = self.asked.0 != (term, leader) || now >= self.asked.1 + AGAIN;
        if self.round.is_none() && !self.new.is_empty() {
            self.rounds += 1;
            self.round = Some((self.rounds, std::mem::take(&mut self.new)));
        } else if !again {
            return None;
        }
        let (round, _) = self.round.as_ref()?;
        self.asked = ((term, leader), now);
        Some(self.stamp(&self.name(*round)))
    }

    /// Makes a question unlike all before, even if it is a repetition. The raft library takes the confirmation of one for that of
    /// all that came earlier: a late confirmation of the first copy would vouch for reads that began after it was given.
    pub(crate) fn stamp(&mut self, question: &[u8]) -> Vec<u8> {
        self.stamps += 1;
        [
            &question[..NAME.min(question.len())],
            &self.stamps.to_le_bytes(),
        ]
        .concat()
    }

    fn name(&self, round: u64) -> Vec<u8> {
        [self.member, self.life, round]
            .map(u64::to_le_bytes)
            .concat()
    }

    /// The leader answers a round: what is committed up to `index` has to be seen.
    pub(crate) fn answered(&mut self, name: &[u8], index: u64) {
        let current = self.round.as_ref().map(|(round, _)| self.name(*round));
        if current.is_some_and(|current| name.starts_with(&current))
            && let Some((_, tickets)) = self.round.take()
        {
            self.allowed.push_back((index, tickets));
        }
    }

    /// The tickets of the reads that may go on with a state that stands at `index`.
    pub(crate) fn ready(&mut self, index: u64) -> Vec<u64> {
        let mut ready = vec![];
        self.allowed.retain_mut(|(needed, tickets)| {
            if *needed > index {
                return true;
            }
            ready.extend(tickets.drain(..).map(|(ticket, _)| ticket));
            false
        });
        ready
    }

    /// Takes out those that wait since before the tick `since`.
    pub(crate) fn expire(&mut self, since: u64) -> Vec<u64> {
        let mut gone = vec![];
        let round = self.round.iter_mut().map(|(_, tickets)| tickets);
        let allowed = self.allowed.iter_mut().map(|(_, tickets)| tickets);
        for tickets in round.chain(allowed).chain([&mut self.new]) {
            tickets.retain(|(ticket, came)| {
                let late = *came < since;
                gone.extend(late.then_some(*ticket));
                !late
            });
        }
        gone
    }
}
