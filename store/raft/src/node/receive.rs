//! What comes from other members, checked against this one's state before the raft library sees it.

use super::{Node, Output, entry};
use crate::{entries::CHANGE, letter::PeerMessage, place::SnapshotMetadata};
use raft::eraftpb::{Message, MessageType, Snapshot};
use std::collections::BTreeSet;

impl Node {
    pub(super) fn receive(&mut self, letter: PeerMessage, out: &mut Output) {
        let (from, to) = (letter.from, letter.to);
        if to != self.id() {
            return tracing::debug!(from, to, "a letter for somebody else");
        }
        if let Some(term) = letter.removed {
            out.removed |= term >= self.term();
        }
        if let Some(forward) = letter.forward.filter(|_| self.leads()) {
            for p in forward.proposals {
                let turn = p.turn(from, forward.life);
                if p.kind != CHANGE {
                    self.forwarded.push((turn, entry(p.kind, p.data, turn)));
                } else if let Some(data) = self.review(&p.data) {
                    self.append(vec![entry(CHANGE, data, turn)]);
                }
            }
        }
        let Some(raft) = letter.raft else { return };
        if self.leads() && !self.place.has(from) && self.raft.raft.apply_to_current_term() {
            out.letters.push(PeerMessage {
                removed: Some(self.term()),
                ..PeerMessage::new(to, from)
            });
            return;
        }
        if self.place.has(from) {
            self.heard.insert(from, self.ticks);
        }
        let Some(mut m) = raft.into_message(from, to) else {
            return;
        };
        if m.msg_type == MessageType::MsgReadIndex {
            if !self.leads() {
                return; // late, and the library would pass it on; whoever reads asks again
            }
            for question in m.entries.iter_mut() {
                question.data = self.reads.stamp(&question.data).into();
            }
        }
        if let Err(why) = self.sensible(&m) {
            return tracing::warn!(from, why, "refused a message of another member");
        }
        if let Some(take_over) = self.yield_to(&m) {
            return out.letters.push(PeerMessage::of_raft(take_over));
        }
        if let Err(e) = self.raft.step(m) {
            tracing::debug!(error = %e, from, "raft did not take a message");
        }
    }

    /// Appends each once, or a slow log would fill with copies. What cannot be appended comes again.
    pub(super) fn append_forwarded(&mut self) {
        if self.appended.0 != self.term() {
            self.appended = (self.term(), BTreeSet::new());
        }
        let (mut turns, mut new) = (BTreeSet::new(), vec![]);
        for (turn, entry) in self.forwarded.drain(..) {
            if !self.place.has_passed(turn)
                && !self.appended.1.contains(&turn)
                && turns.insert(turn)
            {
                new.push(entry);
            }
        }
        if !new.is_empty() && self.append(new) {
            self.appended.1.extend(turns);
        }
    }

    /// The raft library panics at a message that contradicts what is committed here. Only a member that lost what it had
    /// acknowledged, or a liar, sends such.
    fn sensible(&self, m: &Message) -> Result<(), &'static str> {
        let raft = &self.raft.raft;
        if m.term < raft.term && m.term != 0 {
            return Ok(()); // it is not looked at
        }
        let log = &raft.raft_log;
        let last = log.last_index();
        match m.msg_type {
            MessageType::MsgHeartbeat if m.commit > last => {
                Err("it says that entries are committed which this member does not have")
            }
            MessageType::MsgAppend if m.index >= log.committed => {
                let (_, committed) = log.commit_info();
                (m.log_term >= committed)
                    .then_some(())
                    .ok_or("its term is older than what is committed")
            }
            MessageType::MsgAppendResponse
                if m.term == raft.term && !m.reject && m.index > last =>
            {
                Err("it has entries that were never sent")
            }
            _ => Ok(()),
        }
    }

    pub(super) fn arrived(&mut self, from: u64, term: u64, place: SnapshotMetadata) {
        let metadata = raft::eraftpb::SnapshotMetadata {
            index: place.index,
            term: place.term,
            conf_state: Some(place.conf()).into(),
            ..raft::eraftpb::SnapshotMetadata::default()
        };
        let m = Message {
            msg_type: MessageType::MsgSnapshot,
            from,
            to: self.id(),
            term,
            snapshot: Some(Snapshot {
                metadata: Some(metadata).into(),
                ..Snapshot::default()
            })
            .into(),
            ..Message::default()
        };
        // to the library, term 0 matches every entry that it does not have
        if place.check().is_ok() && place.term > 0 && place.index > self.place.index {
            self.tell(m);
            if self.raft.snap().is_some() {
                self.place = place;
            }
        }
    }
}
