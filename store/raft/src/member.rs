mod catch_up;
mod driver;
mod joining;
mod storage;

use crate::{
    Input, Node, Options, Output,
    checkpoint::Half,
    header::io_error,
    letter::PeerMessage,
    log::Log,
    place::Peer,
    transfer::{Incoming, Sending},
    transport::Network,
};
use bytes::Bytes;
pub(crate) use driver::{Driver, Parked, STREAK};
use driver::{Pace, TICK};
use luthier_env::{Cancel, Check, Disk, DiskFile, DiskLock, Env, Impact, Mono, Task};
use luthier_store::{
    ApplyResult, ClusterStatus, Command, Error, ErrorKind, MemberRefusal, Result, State,
    StateMachine,
};
use prost::Message;
use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

/// What the store asks of the member that runs on a thread of its own.
#[derive(Debug)]
pub(crate) enum Ask {
    /// Order, keep and apply a command.
    Submit(Proposal),
    /// Say when all that was committed is applied.
    Barrier(oneshot::Sender<Result<()>>),
    /// Change who the members are.
    Change(Change, oneshot::Sender<Result<()>>),
    /// Use a network from now on. Answered when the state has this member's address.
    Connect(Box<Network>, oneshot::Sender<Result<()>>),
    /// Say who the members are, and who leads.
    Status(oneshot::Sender<ClusterStatus>),
    /// Write a checkpoint.
    Checkpoint(oneshot::Sender<Result<()>>),
    /// Finish what has begun, and stop. Answered when the directory is free again.
    Close(oneshot::Sender<()>),
}

/// A change of the members.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Add(Peer),
    Update(u64, String),
    MoveLeader(u64),
    Promote(u64),
    Remove(u64),
}

#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) command: Command,
    pub(crate) encoded: Bytes,
    pub(crate) answer: oneshot::Sender<Result<ApplyResult>>,
    /// Its part of what may wait, given back with the answer.
    pub(crate) room: OwnedSemaphorePermit,
}

/// Drives a [`Node`]: writes what it has to write, applies what it commits.
///
/// While one batch is being written the next one gathers in the queue, so that one fdatasync serves all who came meanwhile.
/// New segments and checkpoints are made beside, by threads that take what time is left.
pub(crate) struct Member {
    env: Env,
    options: Options,
    files: Files,
    node: Node,
    log: Log,
    machine: StateMachine,
    network: Option<Network>,
    /// Whether this member decides alone, for those who read: see [`Node::alone`].
    alone: Arc<AtomicBool>,
    /// Whether this member leads, for those who end leases.
    leads: Arc<AtomicBool>,
    term: Arc<AtomicU64>,
    /// The last term in which a leader was known.
    led_term: u64,
    /// Fails while no leader is known.
    quorum: Check,
    /// What is counted since the start; the rest is filled in for whoever asks.
    counted: ClusterStatus,
    next_ticket: u64,
    waiting: BTreeMap<u64, Proposal>,
    reads: BTreeMap<u64, oneshot::Sender<Result<()>>>,
    changes: BTreeMap<u64, oneshot::Sender<Result<()>>>,
    /// The next segment.
    ahead: Option<Beside<Box<dyn DiskFile>>>,
    /// The checkpoint that is being written.
    checkpoint: Option<Task<()>>,
    /// Those who wait for the next one.
    want_checkpoint: Vec<oneshot::Sender<Result<()>>>,
    /// Where the last one stood: another makes sense only after it.
    checkpointed: u64,
    /// The last one failed: when to try again, and the bytes that the state had.
    setback: Option<(Mono, u64)>,
    /// The disk had no room for the next segment.
    disk_full: bool,
    /// The member stands still until the next segment is made.
    awaits_segment: Arc<AtomicBool>,
    /// The removal of what a checkpoint made superfluous.
    sweep: Option<Beside<()>>,
    /// Members that are being sent the state.
    sending: BTreeMap<u64, Sending>,
    /// A state that comes in.
    incoming: Option<Incoming>,
    /// Reads that state back.
    arrival: Option<Task<()>>,
    /// A state that is whole, until the node says whether it is wanted.
    arrived: Option<(Half, State)>,
    /// Members that the state does not know yet.
    strangers: BTreeMap<u64, Peer>,
    /// Members that gave another address for themselves than the state had: that one, and theirs. The change may be committed
    /// without this member knowing, which learns it only if it answers there.
    claims: BTreeMap<u64, (String, Peer)>,
    /// What ended beside.
    done: mpsc::UnboundedSender<Done>,
    pace: Pace,
    /// Of a commit in place, until the thread learns of it.
    failure: Option<Error>,
    /// Those who wait for the directory to be free.
    closing: Vec<oneshot::Sender<()>>,
    next_tick: Mono,
    /// When to introduce itself again.
    next_word: Mono,
    /// Until then, another member may take over before this one stops.
    leaving: Option<Mono>,
}

/// What a task of the member came to.
pub(crate) enum Done {
    /// With the index at which it stands, and the bytes of its state.
    Checkpoint(Result<u64>, u64),
    /// See [`Member::failure`].
    Failed,
    Sent(u64, bool),
    Arrived(Result<Box<(Half, State)>>),
}

/// The directory, and the right to write there. Whatever runs beside has a clone, so that nobody else comes in before it ends.
#[derive(Clone, Debug)]
pub(crate) struct Files {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) cluster: u64,
    pub(crate) _lock: Arc<DiskLock>,
    /// The member stops, and waits for the directory to be free.
    pub(crate) abandoned: Cancel,
}

impl Files {
    /// Long work asks between two of its slices.
    pub(crate) fn still_wanted(&self) -> io::Result<()> {
        match self.abandoned.is_cancelled() {
            true => Err(io::Error::other("the store was closed")),
            false => Ok(()),
        }
    }
}

type Beside<T> = Task<io::Result<T>>;

/// Why a member stops that is none any more.
pub(crate) const REMOVED: ErrorKind = ErrorKind::Member(MemberRefusal::Removed);
/// What a record has beside its commands, for each of them and in all.
const SLACK: usize = 64;
/// How long a leader that is closed waits for another to lead.
const FAREWELL: Duration = Duration::from_secs(2);

/// What a member is made of.
pub(crate) struct Parts {
    pub(crate) files: Files,
    pub(crate) node: Node,
    pub(crate) log: Log,
    pub(crate) machine: StateMachine,
    pub(crate) network: Option<Network>,
    pub(crate) alone: Arc<AtomicBool>,
    pub(crate) leads: Arc<AtomicBool>,
    pub(crate) term: Arc<AtomicU64>,
    pub(crate) done: mpsc::UnboundedSender<Done>,
}

impl Member {
    pub(crate) fn new(env: &Env, options: Options, parts: Parts) -> Self {
        Self {
            env: env.clone(),
            options,
            files: parts.files,
            node: parts.node,
            log: parts.log,
            machine: parts.machine,
            network: parts.network,
            alone: parts.alone,
            leads: parts.leads,
            term: parts.term,
            led_term: 0,
            quorum: env
                .check("store-quorum", "quorum of the store", Impact::Unready)
                .with_grace(driver::ELECTION_GRACE),
            counted: ClusterStatus::default(),
            next_ticket: 0,
            waiting: BTreeMap::new(),
            reads: BTreeMap::new(),
            changes: BTreeMap::new(),
            ahead: None,
            checkpoint: None,
            checkpointed: 0,
            setback: None,
            disk_full: false,
            awaits_segment: Arc::default(),
            sweep: None,
            sending: BTreeMap::new(),
            incoming: None,
            arrived: None,
            arrival: None,
            strangers: BTreeMap::new(),
            claims: BTreeMap::new(),
            done: parts.done,
            pace: Pace::default(),
            failure: None,
            closing: vec![],
            want_checkpoint: vec![],
            next_tick: env.now() + TICK,
            next_word: env.now(),
            leaving: None,
        }
    }

    fn ticket(&mut self) -> u64 {
        self.next_ticket += 1;
        self.next_ticket
    }

    fn propose(&mut self, proposal: Proposal) -> Input {
        let (ticket, encoded) = (self.ticket(), proposal.encoded.clone());
        self.waiting.insert(ticket, proposal);
        Input::Propose(ticket, encoded)
    }

    async fn take(&mut self, batch: &mut Vec<Ask>) -> Vec<Input> {
        if batch.is_empty() {
            return vec![];
        }
        let sizes = batch.iter().map(|ask| match ask {
            Ask::Submit(p) => p.encoded.len() + SLACK,
            _ => 0,
        });
        let length = sizes.sum::<usize>() + SLACK;
        let room = self.make_room(length).await;
        let mut inputs = Vec::with_capacity(batch.len());
        for ask in batch.drain(..) {
            match ask {
                Ask::Submit(p) => match &room {
                    Err(e) if !storage::may_use_reserve(&p.command) || !self.log.fits(length) => {
                        drop(p.answer.send(Err(e.clone())));
                    }
                    _ => inputs.push(self.propose(p)),
                },
                Ask::Barrier(answer) => {
                    let ticket = self.ticket();
                    inputs.push(Input::Read(ticket));
                    self.reads.insert(ticket, answer);
                }
                Ask::Change(change, answer) => {
                    let ticket = self.ticket();
                    inputs.push(match change {
                        Change::Add(peer) => Input::Add(ticket, peer),
                        Change::Update(id, address) => Input::Add(ticket, self.moved(id, address)),
                        Change::MoveLeader(id) => Input::MoveLeader(ticket, id),
                        Change::Promote(id) => Input::Promote(ticket, id),
                        Change::Remove(id) => Input::Remove(ticket, id),
                    });
                    self.changes.insert(ticket, answer);
                }
                Ask::Connect(network, answer) => inputs.extend(self.connect(*network, answer)),
                Ask::Checkpoint(answer) => self.want_checkpoint.push(answer),
                Ask::Status(answer) => {
                    let _ = answer.send(self.status());
                }
                Ask::Close(answer) => {
                    self.closing.push(answer);
                    if !self.node.alone() {
                        self.leaving = Some(self.env.now() + FAREWELL);
                        inputs.push(Input::Resign);
                    }
                }
            }
        }
        inputs
    }

    fn status(&self) -> ClusterStatus {
        let mut status = self.counted.clone();
        status.member = self.node.id();
        status.members = self.node.place().members(self.node.leader());
        status.store = self.machine.status();
        status.committed = self.node.committed();
        status.applied = self.node.place().index;
        status.proposals_pending = self.waiting.len() as u64;
        status
    }

    fn letter(&self, to: u64) -> PeerMessage {
        PeerMessage {
            cluster: self.files.cluster,
            ..PeerMessage::new(self.node.id(), to)
        }
    }

    fn post(&self, letters: Vec<PeerMessage>) {
        let Some(network) = &self.network else { return };
        for mut letter in letters {
            let known = self.node.place().peer(letter.to);
            letter.cluster = self.files.cluster;
            if let Some((disputed, claim)) = self.claims.get(&letter.to)
                && known.is_some_and(|p| p.address == *disputed)
            {
                network.transport.send(claim, letter.clone());
            }
            match known.or_else(|| self.strangers.get(&letter.to)) {
                Some(peer) => network.transport.send(peer, letter),
                None => tracing::debug!(to = letter.to, "a member without an address"),
            }
        }
    }

    /// Takes what is for the driver of the node, and gives the node the rest.
    async fn read(&mut self, mut letter: Box<PeerMessage>, inputs: &mut Vec<Input>) {
        let from = letter.from;
        if let Some(peer) = letter.join {
            let known = letter.welcome.unwrap_or_default().peers;
            return self.welcome(letter.cluster, *peer, &known, inputs);
        }
        if letter.cluster != self.files.cluster {
            return tracing::warn!(from, "a letter from another cluster");
        }
        if letter.to != self.node.id() {
            return tracing::debug!(from, "a letter for a former member at this address");
        }
        if let Some(welcome) = letter.welcome.take() {
            self.learn_addresses(from, welcome.peers);
            self.dismiss_if_removed(from);
        }
        if let Some(piece) = letter.piece.take() {
            self.piece(from, *piece);
        }
        if let Some(received) = letter.received.take()
            && let Some(sending) = self.sending.get(&from)
            && (sending.term, sending.index) == (received.term, received.index)
        {
            let _ = sending.answers.try_send(received);
        }
        if letter.raft.is_none() && letter.forward.is_none() && letter.removed.is_none() {
            return;
        }
        let proposals = letter.forward.iter().flat_map(|f| &f.proposals);
        let length: usize = proposals.map(|p| p.data.len() + SLACK).sum();
        if length > 0 && self.make_room(length + SLACK).await.is_err() {
            tracing::warn!(from, "no room for the puts of another member");
            if let Some(forward) = &mut letter.forward {
                self.keep_deletions(&mut forward.proposals);
            }
        }
        inputs.push(Input::Letter(letter));
    }

    /// Steps the node until it has nothing more to do.
    async fn turn(&mut self, mut inputs: Vec<Input>) -> Result<()> {
        loop {
            let out = self.node.step(inputs.drain(..));
            let idle = out.idle;
            self.act(out, &mut inputs).await?;
            if idle {
                return Ok(());
            }
        }
    }

    async fn act(&mut self, out: Output, inputs: &mut Vec<Input>) -> Result<()> {
        let alone = self.node.alone();
        if !alone {
            // before anybody else can be told of something that is not applied here
            self.alone.store(false, Ordering::Release);
        }
        self.term.store(self.node.term(), Ordering::Relaxed);
        self.leads.store(self.node.leads(), Ordering::Release);
        if self.node.leader().is_some() && self.led_term != self.node.term() {
            self.led_term = self.node.term();
            self.counted.leader_changes += 1;
        }
        self.post(out.letters);
        for (to, place) in out.behind {
            self.send_state(to, place);
        }
        if let Some(place) = &out.install {
            self.install(place).await?;
        }
        self.arrived = None; // it is in use, or nobody wants it
        if let Some((number, batch)) = out.write {
            let body = batch.encode_to_vec();
            let failed = |e| io_error("write", "the log", e);
            if !self.log.fits(body.len()) {
                self.next_segment(body.len()).await.map_err(failed)?;
            }
            let last = batch.entries.last().map(|e| e.index);
            let revision = self.machine.status().revision;
            let began = self.env.now();
            self.log.append(revision, &body, last).map_err(failed)?;
            let now = self.env.now();
            self.counted.log_syncs.record(now - began);
            self.pace.record(now);
            self.look_ahead(0);
            inputs.push(Input::Written(number));
        }
        if let Some(place) = out.install {
            self.sweep(place.index);
        }
        self.post(out.replies);
        for (ticket, command) in out.committed {
            self.apply(ticket, command)?;
        }
        for (ticket, done) in out.changed {
            if let Some(answer) = self.changes.remove(&ticket) {
                let _ = answer.send(done);
            }
        }
        for ticket in out.readable {
            if let Some(answer) = self.reads.remove(&ticket) {
                let _ = answer.send(Ok(()));
            }
        }
        for (ticket, kind) in out.failed {
            self.fail(ticket, kind);
        }
        if alone {
            self.alone.store(true, Ordering::Release);
        }
        if out.removed {
            let id = format!("{:x}", self.node.id());
            return Err(Error::new(REMOVED, "serve as member").with_subject(id));
        }
        Ok(())
    }

    /// Applies a committed command, and answers whoever waits for it here.
    fn apply(&mut self, ticket: Option<u64>, command: Bytes) -> Result<()> {
        if let Some(p) = ticket.and_then(|t| self.waiting.remove(&t)) {
            drop(p.room); // before the writer can come again
            let _ = p.answer.send(self.machine.apply(&p.command));
            return Ok(());
        }
        // what failed when it was first applied fails again
        let _ = self.machine.apply(&Command::decode(command)?);
        Ok(())
    }

    /// Tells whoever waits that nothing came in time.
    fn fail(&mut self, ticket: u64, kind: ErrorKind) {
        let why =
            |op| Error::new(kind.clone(), op).with_subject("no majority of the members answers");
        if let Some(p) = self.waiting.remove(&ticket) {
            self.counted.proposals_failed += 1;
            let _ = p.answer.send(Err(why("write")));
        } else if let Some(answer) = self.reads.remove(&ticket) {
            let _ = answer.send(Err(why("read")));
        } else if let Some(answer) = self.changes.remove(&ticket) {
            let _ = answer.send(Err(why("change members")));
        }
    }

    /// Tells everybody who waits, and frees the directory.
    async fn stop(
        mut self: Box<Self>,
        mut unserved: Vec<Ask>,
        mut asks: mpsc::Receiver<Ask>,
        why: Option<Error>,
    ) {
        let ended = Error::new(ErrorKind::Unavailable, "write");
        let ended = match why {
            None => ended.with_subject("the store was closed"),
            Some(why) => {
                tracing::error!(error = %why, "the store has failed and takes no more writes");
                ended.with_source(why)
            }
        };
        for p in std::mem::take(&mut self.waiting).into_values() {
            let unknown = Error::new(ErrorKind::Indeterminate, "write").with_source(ended.clone());
            let _ = p.answer.send(Err(unknown));
        }
        let reads = std::mem::take(&mut self.reads).into_values();
        for waits in reads.chain(std::mem::take(&mut self.changes).into_values()) {
            let _ = waits.send(Err(ended.clone()));
        }
        self.machine.end(ended.clone());
        asks.close();
        let mut closing = std::mem::take(&mut self.closing);
        while let Some(ask) = asks.recv().await {
            unserved.push(ask);
        }
        for ask in unserved {
            match ask {
                Ask::Submit(p) => drop(p.answer.send(Err(ended.clone()))),
                Ask::Barrier(answer)
                | Ask::Change(_, answer)
                | Ask::Connect(_, answer)
                | Ask::Checkpoint(answer) => {
                    let _ = answer.send(Err(ended.clone()));
                }
                Ask::Status(answer) => drop(answer),
                Ask::Close(answer) => closing.push(answer),
            }
        }
        self.end_work_beside().await;
        (self.incoming, self.arrived) = (None, None); // their files go before the lock does
        drop(self);
        for closed in closing {
            let _ = closed.send(());
        }
    }
}
