//! Changes of the members and of the leader.

use super::{ELECTION, Node, Output, PATIENCE, entry, is_change};
use crate::{
    entries::CHANGE,
    place::{Change, ProposalId, refused},
};
use bytes::Bytes;
use luthier_store::{Error, ErrorKind, MemberRefusal, Result};
use prost::Message as _;
use raft::{
    GetEntriesContext,
    eraftpb::{Message, MessageType},
};

/// A learner that lacks no more entries than these may vote.
const CAUGHT_UP: u64 = 1000;
/// Ticks of silence after which a member does not count as running.
const SILENCE: u64 = 2 * ELECTION as u64;

/// Somebody waits for a member to lead.
pub(super) struct Handover {
    ticket: u64,
    to: u64,
    since: u64,
}

impl Node {
    pub(super) fn change(&mut self, ticket: u64, change: &Change) {
        let data = change.encode_to_vec().into();
        self.proposals.add(ticket, CHANGE, data, self.ticks);
    }

    /// What the leader appends for a proposed change; `None`: not now.
    ///
    /// One change at a time, and the first one of a term after something of that term is committed: two leaders could otherwise
    /// count majorities that do not overlap.
    pub(super) fn review(&mut self, change: &[u8]) -> Option<Bytes> {
        let raft = &self.raft.raft;
        if raft.has_pending_conf() || !raft.apply_to_current_term() {
            return None;
        }
        let mut change = Change::read(change).ok()?;
        change.vetoed = change.promotes().is_some_and(|id| !self.caught_up(id))
            || change.removes().is_some_and(|id| !self.can_spare(id));
        if change.vetoed && self.led < SILENCE && !self.alone() {
            return None; // it has not heard everybody yet
        }
        if !change.vetoed && change.removes() == Some(self.id()) {
            self.resign(); // the next leader does it
            return None;
        }
        Some(change.encode_to_vec().into())
    }

    pub(super) fn commit_change(&mut self, data: &Bytes) -> Result<()> {
        let Some(change) = self.place.change(&Change::read(data)?)? else {
            return Ok(());
        };
        let members = self.raft.apply_conf_change(&change).map_err(|e| {
            let kind = ErrorKind::Invalid;
            Error::new(kind, "change members").with_source(e)
        })?;
        (self.place.voters, self.place.learners) =
            (members.voters.clone(), members.learners.clone());
        self.place.voters.sort_unstable();
        self.place.learners.sort_unstable();
        self.heard.retain(|id, _| self.place.has(*id));
        self.raft.mut_store().members = members;
        Ok(())
    }

    /// A learner votes by itself once it has caught up.
    pub(super) fn promote(&mut self) {
        let stays = |id| self.place.peer(id).is_some_and(|p| p.stays_learner);
        let mut learners = self.place.learners.iter().copied();
        if let Some(id) = learners.find(|id| !stays(*id) && self.caught_up(*id))
            && let Some(data) = self.review(&Change::promote(id).encode_to_vec())
        {
            self.append(vec![entry(CHANGE, data, ProposalId::default())]);
        }
    }

    /// Hands over to the voter that knows most.
    pub(super) fn resign(&mut self) {
        let voters = self.place.voters.iter().copied();
        let others = voters.filter(|id| *id != self.id() && self.answers(*id));
        let next = others.max_by_key(|id| (self.matched(*id), self.heard.get(id)));
        if let Some(next) = next.filter(|_| self.leads()) {
            self.raft.transfer_leader(next);
        }
    }

    /// Whether this one of two voters was elected with its own removal in its log. If it committed that and left, the other might never
    /// learn of it, and could not be elected. So it commits nothing, and [hands over](Self::yield_to).
    pub(super) fn must_yield(&self) -> bool {
        let raft = &self.raft.raft;
        if self.place.voters.len() != 2 || !self.leads() || raft.commit_to_current_term() {
            return false;
        }
        let open =
            raft.raft_log
                .entries(self.committed() + 1, None, GetEntriesContext::empty(false));
        let changes = open.iter().flatten().filter(|e| is_change(e));
        changes
            .flat_map(|e| Change::read(&e.data))
            .any(|c| !c.vetoed && c.removes() == Some(self.id()))
    }

    /// What a leader that must yield answers, in place of counting the other's word that it has the whole log.
    pub(super) fn yield_to(&self, m: &Message) -> Option<Message> {
        let has_all = m.msg_type == MessageType::MsgAppendResponse
            && !m.reject
            && (m.term, m.index) == (self.term(), self.raft.raft.raft_log.last_index());
        (has_all && self.place.voters.contains(&m.from) && self.must_yield()).then(|| Message {
            msg_type: MessageType::MsgTimeoutNow,
            from: self.id(),
            to: m.from,
            term: self.term(),
            ..Message::default()
        })
    }

    pub(super) fn move_leader(&mut self, ticket: u64, to: u64, out: &mut Output) {
        let mut refuse = |why| out.changed.push((ticket, Err(refused(to, why))));
        if !self.leads() {
            return refuse(MemberRefusal::NotLeader);
        }
        if !self.place.voters.contains(&to) {
            return refuse(MemberRefusal::NotVoter);
        }
        self.raft.transfer_leader(to);
        let since = self.ticks;
        self.handovers.push(Handover { ticket, to, since });
    }

    pub(super) fn settle_handovers(&mut self, out: &mut Output) {
        for handover in std::mem::take(&mut self.handovers) {
            if self.leader() == Some(handover.to) {
                out.changed.push((handover.ticket, Ok(())));
            } else if self.ticks > handover.since + PATIENCE {
                let late = Error::new(ErrorKind::Indeterminate, "move the leader to");
                let late = late.with_subject(format!("{:x}", handover.to));
                out.changed.push((handover.ticket, Err(late)));
            } else {
                self.handovers.push(handover);
            }
        }
    }

    /// The library's `recent_active` will not do: it is set for a member that was just added, and cleared for all at each check of
    /// the quorum.
    pub(crate) fn answers(&self, id: u64) -> bool {
        id == self.id()
            || self
                .heard
                .get(&id)
                .is_some_and(|at| at + SILENCE > self.ticks)
    }

    fn matched(&self, id: u64) -> u64 {
        self.raft.raft.prs().get(id).map_or(0, |p| p.matched)
    }

    fn caught_up(&self, id: u64) -> bool {
        let started = self.place.peer(id).is_none_or(|p| !p.unstarted);
        let last = self.raft.raft.raft_log.last_index();
        started && self.answers(id) && self.matched(id) > last.saturating_sub(CAUGHT_UP)
    }

    /// Whether a majority of the other voters answers.
    fn can_spare(&self, id: u64) -> bool {
        let others = || self.place.voters.iter().filter(|other| **other != id);
        2 * others().filter(|other| self.answers(**other)).count() > others().count()
    }
}

impl Node {
    /// Returns whether this member leads, or follows a leader.
    pub(crate) fn has_leader(&self) -> bool {
        self.raft.raft.leader_id != raft::INVALID_ID
    }
}
