mod membership;

use crate::{
    directory::{self, DataDirReport, New},
    header::io_error,
    letter::PeerMessage,
    member::{Ask, Driver, Member, Parked, Parts, Proposal, STREAK},
    place::SnapshotMetadata,
    transport::{Inbox, Network},
};
use async_trait::async_trait;
use futures::future::BoxFuture;
use luthier_env::{Disk, Env, RealDisk};
use luthier_store::{
    ApplyResult, Backup, Command, Error, ErrorKind, Leases, Limits, LocalStore, MemberStatus,
    Membership, Quota, RangeRequest, RangeResponse, Result, Revision, Sequencer, State,
    StateMachine, Store, StoreStatus, Txn, TxnResponse, WatchRequest, WatchStream,
};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};
use tokio::sync::{Semaphore, mpsc, oneshot};

/// A [`Store`] whose state is in memory and whose commands are on disk before anybody is told of them.
///
/// # Guarantees
/// - What was acknowledged is there after `kill -9` and after a power cut, with its revision.
/// - A data directory has one process at a time; a second one is told so.
/// - Damage to what was acknowledged is noticed at the start, and nothing is opened: the error names the revisions at stake.
///
/// # Assumptions
/// The disk writes 512-byte sectors whole, and an fdatasync that returned has written.
///
/// # Errors
/// When the disk is full, writes are answered [`NoSpace`](ErrorKind::NoSpace) while deletions and compactions go on for a while.
/// After any other failed write the store takes no more of them, since nobody can know what is on the disk; reads go on. Open
/// it again.
#[derive(Debug)]
pub struct RaftStore {
    store: LocalStore<Ordered>,
    cluster: u64,
    member: u64,
    env: Env,
}

/// How to open a [`RaftStore`].
#[derive(Copy, Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// What the store takes at most.
    pub limits: Limits,
    /// The cluster that the directory must belong to; `None`: any. A new directory is given it, or a number of its own.
    pub cluster: Option<u64>,
    /// Bytes of one file of the log. 8 MiB unless changed.
    pub segment: u64,
    /// A checkpoint is written when the log has so many bytes, and as many as the state. 32 MiB unless changed.
    pub log: u64,
    /// Whether the only writer of the only member may commit on its own thread, which about doubles its rate. That blocks the thread
    /// for one fdatasync, and happens only while nearly all commits come within 2 ms of the last. Turn it off for a runtime that must not
    /// stand still when a fast disk suddenly hangs. On unless changed.
    pub commit_in_place: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            cluster: None,
            segment: 8 << 20,
            log: 32 << 20,
            commit_in_place: true,
        }
    }
}

impl Options {
    /// Sets what the store takes at most.
    pub fn with_limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }
    /// Sets [`commit_in_place`](Self::commit_in_place).
    pub fn with_commit_in_place(mut self, allowed: bool) -> Self {
        self.commit_in_place = allowed;
        self
    }
    /// Requires a cluster.
    pub fn with_cluster(mut self, cluster: u64) -> Self {
        self.cluster = Some(cluster);
        self
    }
    /// Sets the size of the log's files, and of the log before a checkpoint, in bytes.
    pub fn with_log(mut self, segment: u64, log: u64) -> Self {
        self.segment = segment;
        self.log = log;
        self
    }
}

impl RaftStore {
    /// Opens the store in `dir`, or makes one there. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// [`InUse`](ErrorKind::InUse) if another process has it, [`Foreign`](ErrorKind::Foreign) if it belongs to another cluster,
    /// [`Corrupt`](ErrorKind::Corrupt) if what was acknowledged is damaged, [`Unsupported`](ErrorKind::Unsupported) if a newer version
    /// wrote it, and those of the file system.
    pub async fn open(env: &Env, dir: impl AsRef<Path>, options: Options) -> Result<Self> {
        let dir = dir.as_ref();
        let disk =
            RealDisk::new(dir).map_err(|e| io_error("open", &dir.display().to_string(), e))?;
        let opened = Self::open_on(env, Arc::new(disk), options).await;
        opened.map_err(|e| {
            let subject = format!("{}: {}", dir.display(), e.subject());
            Error::new(e.kind().clone(), "open")
                .with_subject(subject)
                .with_source(e)
        })
    }

    /// [`open`](Self::open) on any disk, such as one that fails on purpose.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub async fn open_on(env: &Env, disk: Arc<dyn Disk>, options: Options) -> Result<Self> {
        Self::begin(env, disk, options, None).await
    }

    /// Opens the store as one that has others beside it, or will have: see [`Network`]. It returns when this member knows all that
    /// was written so far, and so not before a majority of the members is there.
    ///
    /// # Errors
    /// As [`open`](Self::open), and [`Removed`](luthier_store::MemberRefusal::Removed): only with an empty directory can it join again.
    pub async fn open_member(
        env: &Env,
        disk: Arc<dyn Disk>,
        options: Options,
        network: Network,
    ) -> Result<Self> {
        Self::begin(env, disk, options, Some(network)).await
    }

    // Boxed, because an `async fn` is compiled again in each crate that awaits it.
    fn begin(
        env: &Env,
        disk: Arc<dyn Disk>,
        options: Options,
        network: Option<Network>,
    ) -> BoxFuture<'_, Result<Self>> {
        Box::pin(Self::start(env, disk, options, network))
    }

    async fn start(
        env: &Env,
        disk: Arc<dyn Disk>,
        options: Options,
        network: Option<Network>,
    ) -> Result<Self> {
        let chance = env.rng("raft");
        let (letters, mut post) = mpsc::channel(POST);
        if let Some(network) = &network {
            network.transport.open(Inbox(letters.downgrade()));
        }
        let joins = network.as_ref().filter(|n| !n.join.is_empty());
        let joined = match joins {
            Some(network) if directory::is_new(&*disk)? => {
                membership::join(env, network, &mut post).await?
            }
            _ => None,
        };
        let new = joined.unwrap_or_else(|| New {
            cluster: options
                .cluster
                .unwrap_or_else(|| new_number(env, "cluster")),
            member: 1,
            place: SnapshotMetadata::first(1),
        });
        let load = move || directory::load(disk, &new, &options, chance);
        let loaded = env.blocking(load).await;
        let (files, node, log, machine) =
            loaded.map_err(|e| Error::new(ErrorKind::Corrupt, "open").with_source(e))??;
        let (cluster, member) = (files.cluster, node.id());
        let alone = Arc::new(AtomicBool::new(node.alone()));
        let (connected, leads) = (network.is_some(), Arc::new(AtomicBool::new(false)));
        let (asks, taken) = mpsc::channel(1024);
        let term = Arc::new(AtomicU64::new(node.term()));
        let (done, ended) = mpsc::unbounded_channel();
        let parts = Parts {
            done,
            term: term.clone(),
            files,
            node,
            log,
            machine: machine.clone(),
            network,
            alone: alone.clone(),
            leads: leads.clone(),
        };
        let driver = Driver::new(taken, post, ended);
        let parked = driver.parked();
        let run = driver.run(Box::new(Member::new(env, options, parts)));
        let running = env.thread("store", run);
        let ordered = Ordered {
            asks,
            parked,
            lone: AtomicU32::new(0),
            room: Arc::new(Semaphore::new(ROOM)),
            machine: machine.clone(),
            alone,
            connected: connected.into(),
            leads,
            term,
            letters,
        };
        // everything in the log is applied, and what the others have beyond it
        while let Err(e) = ordered.read_index().await {
            if ordered.asks.is_closed() {
                let _ = running.await; // and the directory is free
                return Err(source(&e).unwrap_or(e));
            }
            tracing::info!(error = %e, "waiting for the other members of the store");
        }
        running.detach();
        Ok(Self {
            store: LocalStore::with(env, machine, ordered, options.limits),
            cluster,
            member,
            env: env.clone(),
        })
    }

    /// Begins a data directory with a state, such as one that [`State::load`] made of a backup. The cluster is a new one, unless
    /// the options name it. Then [`open`](Self::open) it.
    ///
    /// # Errors
    /// [`InUse`](ErrorKind::InUse) if there is a store already, and those of the file system.
    pub async fn restore(
        env: &Env,
        dir: impl AsRef<Path>,
        options: Options,
        state: State,
    ) -> Result<()> {
        let dir = dir.as_ref().to_owned();
        let cluster = options
            .cluster
            .unwrap_or_else(|| new_number(env, "cluster"));
        let write = move || {
            let failed = |e| io_error("restore", &dir.display().to_string(), e);
            let disk = RealDisk::new(&dir).map_err(failed)?;
            let _lock = disk.lock().map_err(failed)?;
            if !disk.list().map_err(failed)?.is_empty() {
                let what = format!("{}: there are files already", dir.display());
                return Err(Error::new(ErrorKind::InUse, "restore").with_subject(what));
            }
            let disk: Arc<dyn Disk> = Arc::new(disk);
            let new = New {
                cluster,
                member: 1,
                place: SnapshotMetadata::first(1),
            };
            directory::begin(&disk, &new, &state).map_err(failed)
        };
        let written = env.blocking(write).await;
        written.map_err(|e| Error::new(ErrorKind::Corrupt, "restore").with_source(e))?
    }

    /// Reads all that a member has in `dir`, while it does not run, and changes nothing there.
    ///
    /// # Errors
    /// As [`open`](Self::open): what is damaged, and where.
    pub async fn read(env: &Env, dir: impl AsRef<Path>) -> Result<DataDirReport> {
        let dir = dir.as_ref().to_owned();
        let read = env.blocking(move || DataDirReport::read(&dir)).await;
        read.map_err(|e| Error::new(ErrorKind::Corrupt, "read").with_source(e))?
    }

    /// Makes the member in `dir` the only one of its cluster, for when a majority of the members is lost for good. Then
    /// [`open`](Self::open) it, and let others join.
    ///
    /// # Expected flow
    /// [Read](Self::read) what each member that is left has, and take the one whose [`last`](DataDirReport::last) is the greatest.
    ///
    /// # Guarantees
    /// All that this member ever took is there, whether or not a majority had it. The next revision is a billion later, and what was before
    /// cannot be watched: so whoever had seen what is lost lists again. A former member that comes back is told that it is none.
    ///
    /// # Caveats
    /// What the others had acknowledged and this member did not have is lost.
    ///
    /// # Errors
    /// As [`open`](Self::open); then nothing has changed.
    pub async fn recover(env: &Env, dir: impl AsRef<Path>) -> Result<DataDirReport> {
        let dir = dir.as_ref().to_owned();
        let recovered = env.blocking(move || DataDirReport::recover(&dir)).await;
        recovered.map_err(|e| Error::new(ErrorKind::Corrupt, "recover").with_source(e))?
    }

    /// The number of the cluster that the data belongs to.
    pub fn cluster(&self) -> u64 {
        self.cluster
    }

    /// The number of this member.
    pub fn member(&self) -> u64 {
        self.member
    }

    /// Who the members are, as far as this one knows.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) once the store has stopped.
    pub async fn members(&self) -> Result<Vec<MemberStatus>> {
        Ok(self.cluster_status().await?.members)
    }

    /// Writes a checkpoint now, while writes go on, so that the next start has less of the log to read.
    ///
    /// # Errors
    /// Those of the file system; the log then still has everything.
    pub async fn checkpoint(&self) -> Result<()> {
        let (answer, told) = oneshot::channel();
        self.ask(Ask::Checkpoint(answer), "checkpoint").await?;
        told.await.map_err(|_| closed("checkpoint"))?
    }

    async fn ask(&self, ask: Ask, op: &'static str) -> Result<()> {
        let asks = &self.store.sequencer().asks;
        asks.send(ask).await.map_err(|_| closed(op))
    }

    /// Waits until the store takes no more requests, and says why: it was closed, its disk has failed, or the others have
    /// [removed](luthier_store::MemberRefusal::Removed) it.
    pub async fn stopped(&self) -> Error {
        self.store.sequencer().asks.closed().await;
        let told = self.store.machine().watch(WatchRequest::new("")).err();
        let told = told.unwrap_or_else(|| closed("watch"));
        source(&told).unwrap_or(told)
    }

    /// Finishes the writes that have begun and frees the directory; if this member leads, another one does from then on. Later calls get
    /// [`Unavailable`](ErrorKind::Unavailable). A checkpoint that needs more than another second is given up.
    pub async fn close(&self) {
        let (answer, told) = oneshot::channel();
        if self.ask(Ask::Close(answer), "close").await.is_ok() {
            let _ = told.await;
        }
    }
}

fn new_number(env: &Env, name: &str) -> u64 {
    let mut number = [0; 8];
    env.secret(name, &mut number);
    u64::from_le_bytes(number).max(2)
}

/// Bytes of commands that may wait at a time; whoever brings more waits before it is taken.
const ROOM: usize = 4 << 20;
/// Bytes of a command, whatever the [limits](luthier_store::Limits) say: it has to fit into a letter, with others.
const LARGEST: usize = 32 << 20;
/// Letters that may wait. Beyond, they are lost, and sent again.
const POST: usize = 4096;

/// Has commands ordered by the member.
#[derive(Debug)]
struct Ordered {
    asks: mpsc::Sender<Ask>,
    parked: Parked,
    /// So many commands in a row came while no other was under way.
    lone: AtomicU32,
    room: Arc<Semaphore>,
    machine: StateMachine,
    /// There is no other member: what this one has not applied, nobody was told.
    alone: Arc<AtomicBool>,
    /// It has a network.
    connected: AtomicBool,
    leads: Arc<AtomicBool>,
    term: Arc<AtomicU64>,
    /// As long as it is there, letters are taken.
    letters: mpsc::Sender<Box<PeerMessage>>,
}

impl Ordered {
    /// Whether commands come one after the other, the caller's with its `size` included.
    async fn is_serial(&self, size: u32) -> bool {
        if self.room.available_permits() + size as usize != ROOM
            || !self.alone.load(Ordering::Relaxed)
        {
            self.lone.store(0, Ordering::Relaxed);
            return false;
        }
        if self.lone.fetch_add(1, Ordering::Relaxed) % STREAK == STREAK - 1 {
            tokio::task::yield_now().await; // commits in place would hide the other writers of this thread
        }
        self.lone.load(Ordering::Relaxed) >= STREAK
    }

    async fn read_index(&self) -> Result<()> {
        let (answer, told) = oneshot::channel();
        self.asks
            .send(Ask::Barrier(answer))
            .await
            .map_err(|_| closed("read"))?;
        told.await.unwrap_or_else(|_| Err(closed("read")))
    }
}

/// What has ended the store, if that is why something failed.
fn source(e: &Error) -> Option<Error> {
    std::error::Error::source(e)?.downcast_ref().cloned()
}

fn closed(op: &'static str) -> Error {
    Error::new(ErrorKind::Unavailable, op).with_subject("the store has stopped")
}

#[async_trait]
impl Sequencer for Ordered {
    async fn submit(&self, command: Command) -> Result<ApplyResult> {
        if let Command::Txn(txn) = &command
            && !txn.writes()
        {
            if !txn.may_be_stale() {
                self.barrier().await?;
            }
            return self.machine.apply(&command); // nothing to keep
        }
        let encoded = command.encode();
        if encoded.len() > LARGEST {
            let subject = format!("of more than {LARGEST} bytes, which members cannot pass on");
            return Err(Error::new(ErrorKind::TooLarge, "write").with_subject(subject));
        }
        let size = encoded.len().clamp(1, ROOM) as u32;
        let room = self.room.clone().acquire_many_owned(size).await;
        let serial = self.is_serial(size).await;
        let queue = self.asks.reserve().await.map_err(|_| closed("write"))?;
        let (answer, told) = oneshot::channel();
        let proposal = Proposal {
            command,
            encoded,
            answer,
            room: room.map_err(|_| closed("write"))?,
        };
        let left = if serial {
            self.parked.commit(proposal)
        } else {
            Some(proposal)
        };
        match left {
            Some(proposal) => queue.send(Ask::Submit(proposal)),
            None => drop(queue),
        }
        told.await
            .unwrap_or_else(|_| Err(Error::new(ErrorKind::Indeterminate, "write")))
    }

    async fn barrier(&self) -> Result<()> {
        if self.alone.load(Ordering::Acquire) {
            return Ok(());
        }
        self.read_index().await
    }

    fn leads(&self) -> Option<bool> {
        let connected = self.connected.load(Ordering::Acquire);
        connected.then(|| self.leads.load(Ordering::Acquire))
    }

    fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }
}

#[async_trait]
impl Store for RaftStore {
    // the frequent ones without a second box around the future
    fn range<'s: 'f, 'f>(&'s self, request: RangeRequest) -> BoxFuture<'f, Result<RangeResponse>>
    where
        Self: 'f,
    {
        self.store.range(request)
    }
    fn txn<'s: 'f, 'f>(&'s self, txn: Txn) -> BoxFuture<'f, Result<TxnResponse>>
    where
        Self: 'f,
    {
        self.store.txn(txn)
    }
    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        self.store.watch(request).await
    }
    async fn compact(&self, revision: Revision) -> Result<()> {
        self.store.compact(revision).await
    }
    async fn status(&self) -> Result<StoreStatus> {
        self.store.status().await
    }
    async fn progress(&self) -> Result<()> {
        self.store.progress().await
    }
    fn leases(&self) -> Option<&dyn Leases> {
        self.store.leases()
    }
    fn quota(&self) -> Option<&dyn Quota> {
        self.store.quota()
    }
    fn membership(&self) -> Option<&dyn Membership> {
        Some(self)
    }
    fn backup(&self) -> Option<&dyn Backup> {
        self.store.backup()
    }
}
