mod members;
mod receive;

use crate::{
    entries::{CHANGE, COMMAND, Entries, LogEntry, WalRecord},
    letter::{Forward, PeerMessage},
    place::{Change, Peer, ProposalId, SnapshotMetadata},
    proposals::Proposals,
    reads::Reads,
};
use bytes::Bytes;
use luthier_env::Rng;
use luthier_store::{Error, ErrorKind, Result};
use raft::{
    Config, RawNode, SnapshotStatus, StateRole,
    eraftpb::{Entry, EntryType, Message, MessageType},
};
use std::collections::{BTreeMap, BTreeSet};

/// One member's part in raft as a pure function: inputs in, outputs out. It has no clock, disk or network, and its chance is
/// given; whoever drives it has those, a thread in production and tests.
///
/// # Expected flow
/// Call [`step`](Self::step) with everything that has come in. Then, in this order: send [`letters`](Output::letters) and the
/// state to those who are [`behind`](Output::behind), put the state of [`install`](Output::install) in place, write
/// [`write`](Output::write) so that it lasts, send [`replies`](Output::replies), apply [`committed`](Output::committed), answer
/// the others. If there was something to write or to install, or the output was not [`idle`](Output::idle), step again, with
/// [`Input::Written`].
///
/// # Guarantees
/// - A proposal is applied once or never, on every member, whoever leads meanwhile, and its ticket comes back with it.
/// - Nothing that another member sends makes it panic.
#[expect(
    missing_debug_implementations,
    reason = "the raft library's node has none"
)]
pub struct Node {
    raft: RawNode<Entries>,
    chance: Rng,
    /// The election timeout of a role in a term. The library draws its own from a source that no seed decides.
    timeout: (u64, StateRole, usize),
    /// Where the state stands.
    place: SnapshotMetadata,
    proposals: Proposals,
    /// Proposals of other members for this one, who leads.
    forwarded: Vec<(ProposalId, Entry)>,
    /// Those that it has appended in that term, until they are committed. They are told again when that takes long.
    appended: (u64, BTreeSet<ProposalId>),
    reads: Reads,
    /// A state that came in, until it is known to last: the number of its output, and its index.
    installing: Option<(u64, u64)>,
    /// Bytes of entries that are kept for members who are a little behind; others are sent the state.
    kept: usize,
    /// Somebody is being sent the state, and needs the entries after it: more of them are kept.
    pinned: bool,
    ticks: u64,
    /// For how many ticks it has led.
    led: u64,
    /// The tick at which each member was last heard.
    heard: BTreeMap<u64, u64>,
    handovers: Vec<members::Handover>,
}

/// What a node can be told.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Input {
    /// A twentieth of a second has passed.
    Tick,
    /// Stand for election now, without waiting for a leader to be silent.
    Campaign,
    /// Let another member lead, if this one does.
    Resign,
    /// Have this member lead. The ticket, which comes first, is answered in [`Output::changed`].
    MoveLeader(u64, u64),
    /// Have this command ordered. The ticket names it in the output.
    Propose(u64, Bytes),
    /// Have a member added, or what is known of it changed.
    Add(u64, Peer),
    /// Have a learner vote.
    Promote(u64, u64),
    /// Have a member removed.
    Remove(u64, u64),
    /// Say when everything that was committed before is applied here.
    Read(u64),
    /// From another member.
    Letter(Box<PeerMessage>),
    /// What the output of this number had to write or to install lasts.
    Written(u64),
    /// The state that this member was sent has come in, or has not.
    Sent(u64, bool),
    /// A state came from this member, who leads in this term. It may come back in [`Output::install`].
    Arrived(u64, u64, SnapshotMetadata),
}

/// What a node wants done, in the order of [`Node`]'s expected flow.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Output {
    /// To be sent at once.
    pub letters: Vec<PeerMessage>,
    /// These members need the state as it is now, before `committed` is applied, and where it stands.
    pub behind: Vec<(u64, SnapshotMetadata)>,
    /// The state that came in for this place is to take the place of the one there is.
    pub install: Option<SnapshotMetadata>,
    /// To be written, and then reported with [`Input::Written`] and this number.
    pub write: Option<(u64, WalRecord)>,
    /// To be sent once that is written.
    pub replies: Vec<PeerMessage>,
    /// To be applied, in order: commands, with the ticket of those proposed here.
    pub committed: Vec<(Option<u64>, Bytes)>,
    /// Changes of the members that were proposed here and are done, or cannot be.
    pub changed: Vec<(u64, Result<()>)>,
    /// Reads that may go on once `committed` is applied.
    pub readable: Vec<u64>,
    /// Proposals and reads of which nothing came in time. [`ErrorKind::Indeterminate`]: it may still be applied.
    pub failed: Vec<(u64, ErrorKind)>,
    /// This is no member any more.
    pub removed: bool,
    /// There is nothing more to do until something comes in.
    pub idle: bool,
}

/// Ticks without a leader before an election, at least; twice that at most.
const ELECTION: usize = 10;
/// Ticks after which whoever waits is told that nothing came.
const PATIENCE: u64 = 200;
/// So many proposals are appended at once, however many others are not yet committed.
const WORTH_A_SYNC: usize = 64;
/// So many times more bytes of entries are kept while a member is being sent the state.
const PINNED: usize = 16;

impl Node {
    /// Member `id`, with the log that it has on disk, after the state at `place`. It keeps so many bytes of entries for others.
    pub(crate) fn new(
        id: u64,
        place: SnapshotMetadata,
        entries: Entries,
        kept: usize,
        chance: Rng,
    ) -> Result<Self> {
        if entries.hard.commit > entries.last() {
            let what = format!(
                "entries {} to {} are missing",
                entries.last() + 1,
                entries.hard.commit
            );
            return Err(Error::new(ErrorKind::Corrupt, "open").with_subject(what));
        }
        let config = Config {
            id,
            election_tick: ELECTION,
            heartbeat_tick: 2,
            applied: place.index,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 256,
            max_uncommitted_size: 64 << 20,
            check_quorum: true,
            pre_vote: true,
            ..Config::default()
        };
        let life = entries.life;
        let logger = slog::Logger::root(Tracing, slog::o!());
        let raft = RawNode::new(&config, entries, &logger)
            .map_err(|e| Error::new(ErrorKind::Corrupt, "open").with_source(e))?;
        Ok(Self {
            raft,
            chance,
            timeout: (0, StateRole::Follower, ELECTION),
            place,
            proposals: Proposals::new(id, life),
            forwarded: vec![],
            appended: Default::default(),
            reads: Reads::new(id, life),
            installing: None,
            kept,
            pinned: false,
            ticks: 0,
            led: 0,
            heard: BTreeMap::new(),
            handovers: vec![],
        })
    }

    /// Its number.
    pub fn id(&self) -> u64 {
        self.raft.raft.id
    }

    /// Whether this member decides alone: there is no other.
    pub fn alone(&self) -> bool {
        self.place.voters == [self.id()] && self.place.learners.is_empty()
    }

    /// Whether this member leads.
    pub fn leads(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    /// Who leads, as far as this member knows.
    pub fn leader(&self) -> Option<u64> {
        let leader = self.raft.raft.leader_id;
        (leader != raft::INVALID_ID).then_some(leader)
    }

    /// The term it is in.
    pub fn term(&self) -> u64 {
        self.raft.raft.term
    }

    /// The index of the last entry that it knows to be committed.
    pub fn committed(&self) -> u64 {
        self.raft.raft.raft_log.committed
    }

    /// Where the state stands once everything that was given out is applied.
    pub fn place(&self) -> &SnapshotMetadata {
        &self.place
    }

    /// Whether somebody waits for proposals or reads.
    pub fn busy(&self) -> bool {
        !self.proposals.is_empty() || !self.reads.is_empty()
    }

    /// Whether somebody is being sent the state: until it is there, more entries after it are kept.
    pub fn pin(&mut self, pinned: bool) {
        self.pinned = pinned;
    }

    /// What each record of the log says beside its entries.
    pub(crate) fn hard(&self) -> WalRecord {
        let store = self.raft.store();
        WalRecord {
            entries: vec![],
            term: store.hard.term,
            vote: store.hard.vote,
            commit: store.hard.commit,
            life: store.life,
        }
    }

    /// Takes everything that has come in, and says what is to be done.
    pub fn step(&mut self, inputs: impl IntoIterator<Item = Input>) -> Output {
        let mut out = Output::default();
        for input in inputs {
            self.take(input, &mut out);
            self.own_timeout();
        }
        self.propose(&mut out);
        self.ask_reads();
        self.settle_handovers(&mut out);
        if self.raft.has_ready() {
            self.ready(&mut out);
        } else {
            out.idle = true;
        }
        out.readable.extend(self.reads.ready(self.place.index));
        out
    }

    fn take(&mut self, input: Input, out: &mut Output) {
        let now = self.ticks;
        match input {
            Input::Tick => self.tick(out),
            Input::Campaign => self.tell(Message {
                msg_type: MessageType::MsgHup,
                ..Message::default()
            }),
            Input::Resign => self.resign(),
            Input::MoveLeader(ticket, id) => self.move_leader(ticket, id, out),
            Input::Propose(ticket, data) => self.proposals.add(ticket, COMMAND, data, now),
            Input::Add(ticket, peer) => self.change(ticket, &Change::add(peer)),
            Input::Promote(ticket, id) => self.change(ticket, &Change::promote(id)),
            Input::Remove(ticket, id) => self.change(ticket, &Change::remove(id)),
            Input::Read(ticket) => self.reads.add(ticket, now),
            Input::Letter(letter) => self.receive(*letter, out),
            Input::Written(number) => self.written(number),
            Input::Sent(to, whole) => self.raft.report_snapshot(
                to,
                if whole {
                    SnapshotStatus::Finish
                } else {
                    SnapshotStatus::Failure
                },
            ),
            Input::Arrived(from, term, place) => self.arrived(from, term, place),
        }
    }

    fn tick(&mut self, out: &mut Output) {
        self.ticks += 1;
        self.raft.tick();
        let since = self.ticks.saturating_sub(PATIENCE);
        let late = |tried| match tried {
            true => ErrorKind::Indeterminate,
            false => ErrorKind::Unavailable,
        };
        let proposals = self.proposals.expire(since).into_iter();
        out.failed
            .extend(proposals.map(|(t, tried)| (t, late(tried))));
        let reads = self.reads.expire(since).into_iter();
        out.failed
            .extend(reads.map(|t| (t, ErrorKind::Unavailable)));
        if self.leads() {
            self.led += 1;
            self.promote();
        } else {
            self.led = 0;
        }
    }

    /// Stale and senseless messages are part of a network's life; the library says why it drops them.
    fn tell(&mut self, m: Message) {
        if let Err(e) = self.raft.raft.step(m) {
            tracing::debug!(error = %e, "raft did not take a message");
        }
    }

    fn written(&mut self, number: u64) {
        self.raft.on_persist_ready(number);
        if let Some((_, index)) = self.installing.take_if(|(n, _)| *n <= number) {
            self.raft.advance_apply_to(index);
        }
    }

    fn own_timeout(&mut self) {
        let raft = &mut self.raft.raft;
        if (self.timeout.0, self.timeout.1) != (raft.term, raft.state) {
            let drawn = ELECTION + self.chance.below(ELECTION as u64) as usize;
            self.timeout = (raft.term, raft.state, drawn);
        }
        raft.set_randomized_election_timeout(self.timeout.2);
    }

    /// Tells the leader of the proposals made here; it may be this member.
    fn propose(&mut self, out: &mut Output) {
        self.append_forwarded();
        let (id, term) = (self.id(), self.term());
        let Some(leader) = self.leader().filter(|_| !self.proposals.is_empty()) else {
            return;
        };
        let life = self.proposals.life();
        let proposals: Vec<_> = self.proposals.untold(term, leader, self.ticks).collect();
        if proposals.is_empty() {
            return;
        }
        if leader != id {
            self.proposals.told(proposals.len());
            out.letters.push(PeerMessage {
                forward: Some(Forward { life, proposals }),
                ..PeerMessage::new(id, leader)
            });
            return;
        }
        if proposals.len() < self.proposals.in_flight().min(WORTH_A_SYNC) {
            return; // they wait for those, or for more: each batch costs every member a sync
        }
        let mut new = Vec::with_capacity(proposals.len());
        for p in proposals {
            let turn = p.turn(id, life);
            if p.kind == CHANGE {
                if new.is_empty() {
                    new.extend(self.review(&p.data).map(|data| entry(CHANGE, data, turn)));
                }
                break; // a change goes alone, and the order of the numbers is kept
            }
            new.push(entry(p.kind, p.data, turn));
        }
        let count = new.len();
        if count > 0 && self.append(new) {
            self.proposals.told(count);
        }
    }

    /// Adds entries as the leader; whether they were taken.
    fn append(&mut self, entries: Vec<Entry>) -> bool {
        if !self.leads() {
            return false; // not any more: the library would pass them on
        }
        if self.must_yield() {
            return false;
        }
        let m = Message {
            msg_type: MessageType::MsgPropose,
            from: self.id(),
            entries: entries.into(),
            ..Message::default()
        };
        self.raft.raft.step(m).is_ok()
    }

    /// A leader can only vouch for reads once it has committed something in its term, and drops them before without a word.
    fn ask_reads(&mut self) {
        let raft = &self.raft.raft;
        if raft.leader_id == raft::INVALID_ID || self.leads() && !raft.commit_to_current_term() {
            return;
        }
        if let Some(round) = self.reads.ask(raft.term, raft.leader_id, self.ticks) {
            self.raft.read_index(round);
        }
    }

    fn ready(&mut self, out: &mut Output) {
        let mut ready = self.raft.ready();
        for m in ready.take_messages() {
            if m.msg_type == MessageType::MsgSnapshot {
                out.behind.push((m.to, self.place.clone()));
            } else {
                out.letters.push(PeerMessage::of_raft(m));
            }
        }
        // one that has just ceased to lead has no state to send any more
        let replies = ready.take_persisted_messages().into_iter();
        let replies = replies.filter(|m| m.msg_type != MessageType::MsgSnapshot);
        out.replies.extend(replies.map(PeerMessage::of_raft));
        for read in ready.take_read_states() {
            self.reads.answered(&read.request_ctx, read.index);
        }
        let committed = ready.take_committed_entries();
        let (entries, number, sync) = (ready.take_entries(), ready.number(), ready.must_sync());
        // That a change of the members is committed must last before anybody learns it: a removed member leaves, and one that forgot
        // would wait for its vote for ever.
        let changed = ready.hs().is_some() && committed.iter().any(is_change);
        if changed {
            out.replies.append(&mut out.letters);
        }
        let store = self.raft.mut_store();
        if !ready.snapshot().is_empty() {
            store.reset(&self.place);
            self.installing = Some((number, self.place.index));
            out.install = Some(self.place.clone());
        }
        if let Some(hard) = ready.hs() {
            store.hard = hard.clone();
        }
        store.append(&entries);
        if sync || changed || !entries.is_empty() {
            let entries = entries.into_iter().map(LogEntry::from).collect();
            let batch = WalRecord {
                entries,
                ..self.hard()
            };
            out.write = Some((number, batch));
        }
        self.raft.advance_append_async(ready);
        if out.write.is_none() {
            self.raft.on_persist_ready(number);
        }
        if out.install.is_some() {
            self.installed(out);
        }
        if let Some(last) = committed.last().map(|e| e.index) {
            for e in committed {
                self.commit(e, out);
            }
            self.raft.mut_store().applied = (self.place.index, self.place.term);
            self.raft.advance_apply_to(last);
            self.forget();
        }
    }

    /// What became of proposals that the new state may have in it, only their answers would tell.
    fn installed(&mut self, out: &mut Output) {
        let id = self.id();
        if let Some(turn) = self.place.turns.iter().find(|t| t.member == id) {
            let unknown = self.proposals.unknown(*turn).into_iter();
            out.failed
                .extend(unknown.map(|(t, _)| (t, ErrorKind::Indeterminate)));
        }
    }

    fn commit(&mut self, entry: Entry, out: &mut Output) {
        (self.place.index, self.place.term) = (entry.index, entry.term);
        let turn = ProposalId::decode(&entry.context).unwrap_or_default();
        let taken = self.place.take(turn);
        self.appended.1.remove(&turn);
        let ticket = self.proposals.settle(turn, taken);
        if is_change(&entry) {
            if taken {
                let member = self.place.has(self.id());
                let done = self.commit_change(&entry.data);
                out.removed |= member && !self.place.has(self.id());
                out.changed.extend(ticket.map(|t| (t, done)));
            }
        } else if taken && !entry.data.is_empty() {
            out.committed.push((ticket, entry.data));
        }
    }

    /// Entries that nobody will ask for go.
    fn forget(&mut self) {
        let limit = match (self.alone(), self.pinned) {
            (true, _) => 0,
            (_, true) => self.kept * PINNED,
            _ => self.kept,
        };
        let applied = self.place.index;
        self.raft.mut_store().forget(applied, limit);
    }
}

fn is_change(entry: &Entry) -> bool {
    entry.entry_type != EntryType::EntryNormal
}

fn entry(kind: u32, data: Bytes, turn: ProposalId) -> Entry {
    Entry {
        entry_type: match kind {
            CHANGE => EntryType::EntryConfChangeV2,
            _ => EntryType::EntryNormal,
        },
        data,
        context: turn.encode().into(),
        ..Entry::default()
    }
}

/// The raft library's log lines, as ours.
struct Tracing;

impl slog::Drain for Tracing {
    type Ok = ();
    type Err = slog::Never;
    fn log(
        &self,
        record: &slog::Record<'_>,
        _: &slog::OwnedKVList,
    ) -> std::result::Result<(), slog::Never> {
        match record.level() {
            slog::Level::Critical | slog::Level::Error => tracing::error!("{}", record.msg()),
            slog::Level::Warning => tracing::warn!("{}", record.msg()),
            _ => tracing::trace!("{}", record.msg()),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
