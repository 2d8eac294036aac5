//! The task that owns a server's connection, and the queues through which requests reach it.

use crate::{
    checkpoint,
    connection::Connection,
    journal::{self, TARGET_BATCH_BYTES},
    lease_clock::LeaseClock,
    options::Target,
    replica::{Batch, Replica, Reply},
    schema,
};
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use luthier_env::{Backoff, Check, Env, Impact, MonotonicTime, Rng, Task, error_chain, lock};
use luthier_store::{ApplyResult, Command, Error, ErrorKind, Result, Sequencer, StateMachine};
use std::{
    convert::Infallible,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering, fence},
    },
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// The pause after which an idle server looks for the entries of others.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_QUEUED_REQUESTS: usize = 1024;
const RECONNECTION: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
/// The number of times that a server asks whether a checkpoint is due, in each of their intervals.
const CHECKPOINT_CHECKS: u64 = 4;

/// A [`Sequencer`] whose order is that of the journal in the database.
#[derive(Debug)]
pub(crate) struct SharedJournal {
    env: Env,
    target: Arc<Target>,
    machine: StateMachine,
    writes: mpsc::Sender<Write>,
    reads: mpsc::Sender<oneshot::Sender<()>>,
    contact: Arc<Mutex<Contact>>,
    _driver: OwnedTask,
}

/// A task that is aborted when dropped.
#[derive(Debug)]
struct OwnedTask(Task<()>);

impl Drop for OwnedTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Debug)]
struct Write {
    command: Bytes,
    reply: Reply,
    /// Set before the driver looks whether the caller still waits.
    is_taken: Arc<AtomicBool>,
}

/// The recent experience with the database.
#[derive(Debug)]
struct Contact {
    lease_clock: LeaseClock,
    /// The fault since the last success, if any.
    fault: Option<Error>,
}

impl SharedJournal {
    pub(crate) fn start(env: &Env, connection: Connection, replica: Replica, ids: Rng) -> Self {
        let (writes, queued_writes) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let (reads, queued_reads) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let target = connection.target.clone();
        let machine = replica.machine.clone();
        let contact = Arc::new(Mutex::new(Contact {
            lease_clock: LeaseClock::new(env.now()),
            fault: None,
        }));

        let checkpoint_check = env.check("postgres-checkpoint", &target.name, Impact::Advisory);
        let driver = Driver {
            env: env.clone(),
            target: target.clone(),
            replica,
            ids,
            writes: queued_writes,
            reads: queued_reads,
            waiting_reads: Vec::new(),
            contact: contact.clone(),
            backoff: RECONNECTION,
            check: env.check("postgres-connection", &target.name, Impact::Unhealthy),
            checkpoint_check: Arc::new(checkpoint_check),
            checkpoint: None,
        };
        Self {
            _driver: OwnedTask(env.spawn("postgres store", driver.run(connection))),
            env: env.clone(),
            target,
            machine,
            writes,
            reads,
            contact,
        }
    }

    fn error(&self, kind: ErrorKind, op: &'static str) -> Error {
        match lock(&self.contact).fault.clone() {
            Some(fault) => Error::new(kind, op).with_source(fault),
            None => self
                .target
                .error(kind, op, "the database has not responded"),
        }
    }
}

#[async_trait]
impl Sequencer for SharedJournal {
    async fn submit(&self, command: Command) -> Result<ApplyResult> {
        if matches!(&command, Command::Txn(txn) if !txn.writes()) {
            self.barrier().await?;
            return self.machine.apply(&command);
        }

        let (reply, mut result) = oneshot::channel();
        let is_taken = Arc::new(AtomicBool::new(false));
        let write = Write {
            command: command.encode(),
            reply,
            is_taken: is_taken.clone(),
        };
        let request = async {
            self.writes.send(write).await.ok()?;
            (&mut result).await.ok()
        };
        if let Ok(Some(result)) = self.env.timeout(REQUEST_TIMEOUT, request).await {
            return result;
        }

        // From here on the driver leaves the command out, unless it has taken it already.
        result.close();
        fence(Ordering::SeqCst);
        if is_taken.load(Ordering::SeqCst) {
            return Err(self.error(ErrorKind::Indeterminate, "write"));
        }
        Err(self.error(ErrorKind::Unavailable, "write"))
    }

    async fn barrier(&self) -> Result<()> {
        let (reply, done) = oneshot::channel();
        let request = async {
            self.reads.send(reply).await.ok()?;
            done.await.ok()
        };
        let outcome = self.env.timeout(REQUEST_TIMEOUT, request).await;
        let done = outcome.ok().flatten();
        done.ok_or_else(|| self.error(ErrorKind::Unavailable, "read"))
    }

    async fn failed(&self) -> Error {
        self.writes.closed().await;
        self.error(ErrorKind::Unavailable, "use the store")
    }

    fn is_durable(&self) -> bool {
        true
    }

    /// Every server expires leases. None is early, because each counts from when it saw the last
    /// renewal, and an expiry names that renewal.
    fn leads(&self) -> Option<bool> {
        Some(true)
    }

    fn lease_time(&self, now: MonotonicTime) -> MonotonicTime {
        lock(&self.contact).lease_clock.read(now).min(now)
    }
}

struct Driver {
    env: Env,
    target: Arc<Target>,
    replica: Replica,
    ids: Rng,
    writes: mpsc::Receiver<Write>,
    reads: mpsc::Receiver<oneshot::Sender<()>>,
    /// The reads that began before the current statement.
    waiting_reads: Vec<oneshot::Sender<()>>,
    contact: Arc<Mutex<Contact>>,
    backoff: Backoff,
    check: Check,
    checkpoint_check: Arc<Check>,
    checkpoint: Option<OwnedTask>,
}

impl Driver {
    /// Serves requests, on one connection after another, until the store has failed.
    async fn run(mut self, first: Connection) {
        let Err(mut error) = self.serve(first).await;
        while *error.kind() == ErrorKind::Unavailable {
            self.check.failed(error_chain(&error));
            lock(&self.contact).fault = Some(error);
            let delay = self.backoff.next_with_jitter(&mut self.ids);
            self.env.sleep(delay).await;
            let Err(next) = self.reconnect().await;
            error = next;
        }

        tracing::error!("the store has stopped: {}", error_chain(&error));
        lock(&self.contact).fault = Some(error.clone());
        let ended = Error::new(ErrorKind::Unavailable, "watch").with_source(error);
        self.replica.machine.end(ended);
    }

    async fn reconnect(&mut self) -> Result<Infallible> {
        let mut connection = Connection::open(&self.env, &self.target).await?;
        schema::check(&mut connection, self.replica.store).await?;

        // This finds a batch whose reply was lost, and serves reads even if all writes fail.
        self.take_reads();
        self.replica.catch_up(&mut connection).await?;
        self.release_reads();

        // A write that nobody waits for any more should not take effect long after.
        let is_abandoned = |batch: &mut Batch| batch.replies.iter().all(Reply::is_closed);
        self.replica.batch.take_if(is_abandoned);
        self.serve(connection).await
    }

    async fn serve(&mut self, mut connection: Connection) -> Result<Infallible> {
        loop {
            if self.replica.batch.is_none() {
                self.await_requests().await;
            }
            self.take_reads();
            let before = self.replica.last;
            self.replica.advance(&mut connection).await?;

            self.note_success(self.replica.last != before);
            self.release_reads();
            self.consider_checkpoint();
        }
    }

    /// Waits for a request or for the next poll, and makes a batch of the writes that are waiting.
    async fn await_requests(&mut self) {
        let mut next = luthier_env::select! {
            Some(write) = self.writes.recv() => Some(write),
            Some(read) = self.reads.recv() => {
                self.waiting_reads.push(read);
                None
            }
            () = self.env.sleep(POLL_INTERVAL) => None,
        };

        let mut commands = Vec::new();
        let mut replies = Vec::new();
        let mut bytes = 0;
        while bytes < TARGET_BATCH_BYTES
            && let Some(write) = next.take().or_else(|| self.writes.try_recv().ok())
        {
            write.is_taken.store(true, Ordering::SeqCst);
            fence(Ordering::SeqCst);
            if !write.reply.is_closed() {
                bytes += write.command.len();
                commands.push(write.command);
                replies.push(write.reply);
            }
        }
        let needs_heartbeat = lock(&self.contact)
            .lease_clock
            .needs_heartbeat(self.env.now());
        if !commands.is_empty() || needs_heartbeat && self.replica.machine.has_leases() {
            self.replica.batch = Some(Batch {
                id: self.ids.next_u64().cast_signed(),
                commands: journal::encode(commands),
                replies,
            });
        }
    }

    fn take_reads(&mut self) {
        self.waiting_reads.retain(|read| !read.is_closed());
        for _ in 0..self.reads.len() {
            self.waiting_reads.extend(self.reads.try_recv());
        }
    }

    fn release_reads(&mut self) {
        for read in self.waiting_reads.drain(..) {
            let _ = read.send(()); // the caller may be gone
        }
    }

    fn note_success(&mut self, has_new_entries: bool) {
        // Without leases there are no heartbeats, and a quiet journal must not count as an outage.
        let has_progressed = has_new_entries || !self.replica.machine.has_leases();
        let mut contact = lock(&self.contact);
        if has_progressed {
            contact.lease_clock.note_progress(self.env.now());
        }
        if contact.fault.take().is_some() {
            self.check.passed();
            self.backoff.reset();
        }
    }

    fn consider_checkpoint(&mut self) {
        let state_bytes = self.replica.machine.status().bytes;
        let due_bytes = checkpoint::interval_bytes(state_bytes) / CHECKPOINT_CHECKS;
        if self.replica.applied_bytes < due_bytes || self.is_writing_checkpoint() {
            return;
        }
        self.replica.applied_bytes = 0;

        let env = self.env.clone();
        let target = self.target.clone();
        let check = self.checkpoint_check.clone();
        let id = self.ids.next_u64().cast_signed();
        let at = self.replica.last;
        let state = self.replica.machine.state();
        let write = async move {
            match checkpoint::write_if_due(&env, &target, id, at, state).await {
                Ok(()) => check.passed(),
                Err(error) => check.failed(error_chain(&error)),
            }
        };
        self.checkpoint = Some(OwnedTask(self.env.spawn("postgres checkpoint", write)));
    }

    fn is_writing_checkpoint(&mut self) -> bool {
        let has_ended = |task: &mut OwnedTask| (&mut task.0).now_or_never().is_some();
        self.checkpoint.take_if(has_ended);
        self.checkpoint.is_some()
    }
}
