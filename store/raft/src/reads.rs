use std::collections::VecDeque;

/// Linearizable reads that wait for the leader's ReadIndex response.
///
/// All reads that arrive during one round share the next round.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    member: u64,
    incarnation: u64,
    /// The ticket and arrival tick of each read that is not in a round yet.
    new: Vec<(u64, u64)>,
    /// The round in flight: its number and its reads.
    round: Option<(u64, Vec<(u64, u64)>)>,
    /// The term and leader of the last request, and its tick.
    last_request: ((u64, u64), u64),
    rounds: u64,
    /// The number of requests that were [stamped](Self::stamp).
    stamps: u64,
    /// Confirmed rounds, each with the index that must be applied before its reads proceed.
    confirmed: VecDeque<(u64, Vec<(u64, u64)>)>,
}

/// Delay before a request is repeated. It may have been lost, or the leader may have been unable to
/// serve it.
const RETRY_TICKS: u64 = 3;

/// Length of a round's ID.
const ROUND_ID_BYTES: usize = 24;

impl Reads {
    pub(crate) fn new(member: u64, incarnation: u64) -> Self {
        Self {
            member,
            incarnation,
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, ticket: u64, now: u64) {
        self.new.push((ticket, now));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.new.is_empty() && self.round.is_none() && self.confirmed.is_empty()
    }

    /// Returns the context of the ReadIndex request to send to `leader`, if one is due. It starts
    /// with the round's ID, which is unique across members and incarnations.
    pub(crate) fn next_request(&mut self, term: u64, leader: u64, now: u64) -> Option<Vec<u8>> {
        let again =
            self.last_request.0 != (term, leader) || now >= self.last_request.1 + RETRY_TICKS;
        if self.round.is_none() && !self.new.is_empty() {
            self.rounds += 1;
            self.round = Some((self.rounds, std::mem::take(&mut self.new)));
        } else if !again {
            return None;
        }
        let (round, _) = self.round.as_ref()?;
        self.last_request = ((term, leader), now);
        Some(self.stamp(&self.round_id(*round)))
    }

    /// Makes a request context unique, even for a retry.
    ///
    /// raft-rs treats the confirmation of one request as confirming all earlier ones. A delayed
    /// confirmation of the first copy would otherwise confirm reads that started after it was sent.
    pub(crate) fn stamp(&mut self, context: &[u8]) -> Vec<u8> {
        self.stamps += 1;
        [
            &context[..ROUND_ID_BYTES.min(context.len())],
            &self.stamps.to_le_bytes(),
        ]
        .concat()
    }

    fn round_id(&self, round: u64) -> Vec<u8> {
        [self.member, self.incarnation, round]
            .map(u64::to_le_bytes)
            .concat()
    }

    /// Handles the leader's response to a round, whose reads must see everything up to `index`.
    pub(crate) fn on_response(&mut self, round_id: &[u8], index: u64) {
        let current = self.round.as_ref().map(|(round, _)| self.round_id(*round));
        if current.is_some_and(|current| round_id.starts_with(&current))
            && let Some((_, tickets)) = self.round.take()
        {
            self.confirmed.push_back((index, tickets));
        }
    }

    /// Removes and returns the tickets of the reads that may proceed once `index` is applied.
    pub(crate) fn ready(&mut self, index: u64) -> Vec<u64> {
        let mut ready = vec![];
        self.confirmed.retain_mut(|(needed, tickets)| {
            if *needed > index {
                return true;
            }
            ready.extend(tickets.drain(..).map(|(ticket, _)| ticket));
            false
        });
        ready
    }

    /// Removes and returns the tickets of the reads that arrived before tick `since`.
    pub(crate) fn expire(&mut self, since: u64) -> Vec<u64> {
        let mut expired = vec![];
        let round = self.round.iter_mut().map(|(_, tickets)| tickets);
        let confirmed = self.confirmed.iter_mut().map(|(_, tickets)| tickets);
        for tickets in round.chain(confirmed).chain([&mut self.new]) {
            tickets.retain(|(ticket, added)| {
                let late = *added < since;
                expired.extend(late.then_some(*ticket));
                !late
            });
        }
        expired
    }
}
