//! A checker for Raft's election safety that inspects the messages on the network. A violation
//! rarely loses a write, so client histories alone would miss most.

use crate::PeerMessage;
use raft::eraftpb::MessageType;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Elections {
    /// The chosen candidate, by term and voter.
    votes: BTreeMap<(u64, u64), u64>,
    /// The leader, by term.
    leaders: BTreeMap<u64, u64>,
}

impl Elections {
    /// Checks that each member votes for at most one candidate per term, and that each term has at
    /// most one leader.
    pub(super) fn check(&mut self, message: &PeerMessage) -> Result<(), String> {
        let Some(raft) = &message.raft else {
            return Ok(());
        };
        let term = raft.term;
        let from = message.from;
        match raft.kind() {
            Some(MessageType::MsgRequestVote) => self.vote(term, from, from),
            Some(MessageType::MsgAppend) => match *self.leaders.entry(term).or_insert(from) {
                first if first == from => Ok(()),
                first => Err(format!("{first:x} and {from:x} both led in term {term}")),
            },
            _ if message.is_vote() => self.vote(term, from, message.to),
            _ => Ok(()),
        }
    }

    fn vote(&mut self, term: u64, voter: u64, candidate: u64) -> Result<(), String> {
        match *self.votes.entry((term, voter)).or_insert(candidate) {
            first if first == candidate => Ok(()),
            first => Err(format!(
                "{voter:x} voted for {first:x} and for {candidate:x} in term {term}"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use MessageType::{MsgAppend, MsgRequestVote, MsgRequestVoteResponse};
    use raft::eraftpb::Message;

    #[test]
    fn second_vote_and_second_leader_in_a_term_are_detected() {
        let mut elections = Elections::default();
        for (msg_type, term, from, to, allowed) in [
            (MsgRequestVote, 5, 1, 2, true),
            (MsgRequestVoteResponse, 5, 2, 1, true),
            (MsgRequestVoteResponse, 5, 2, 1, true),
            (MsgRequestVoteResponse, 5, 2, 3, false),
            (MsgRequestVoteResponse, 5, 1, 3, false),
            (MsgRequestVoteResponse, 6, 2, 3, true),
            (MsgAppend, 5, 1, 2, true),
            (MsgAppend, 5, 3, 2, false),
            (MsgAppend, 6, 3, 2, true),
        ] {
            let message = PeerMessage::from_raft(Message {
                msg_type,
                term,
                from,
                to,
                ..Message::default()
            });
            assert_eq!(elections.check(&message).is_ok(), allowed, "{message:?}");
        }
    }
}
