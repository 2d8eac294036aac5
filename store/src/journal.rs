//! A durable [`Store`](crate::Store) over anything that can append bytes and read them back.

use crate::{
    ApplyResult, Command, Error, ErrorKind, Limits, LocalStore, Result, Sequencer, State,
    StateMachine,
};
use async_trait::async_trait;
use bytes::Bytes;
use luthier_env::Env;
use std::fmt::Debug;
use tokio::sync::{mpsc, oneshot};

/// A list of records on something that lasts: a file, a database, a bucket. [`open`] makes a [`Store`](crate::Store) of it.
///
/// # Guarantees it has to give
/// - What [`append`](Self::append) or [`replace`](Self::replace) returned from is there after a crash.
/// - After a crash during `append`, some first records of the batch may be there, each whole or not at all.
/// - After a crash during `replace`, the old list is there or the new one.
#[async_trait]
pub trait Journal: Debug + Send + 'static {
    /// Gives every record to `each`, in order, and stops at its first error. Called once, before anything else.
    async fn read(&mut self, each: &mut (dyn FnMut(Bytes) -> Result<()> + Send)) -> Result<()>;
    /// Adds records at the end.
    async fn append(&mut self, records: &[Bytes]) -> Result<()>;
    /// Puts these records in place of all there are. The store does so when the list has grown long; writes wait meanwhile.
    async fn replace(&mut self, records: &mut (dyn Iterator<Item = Bytes> + Send)) -> Result<()>;
}

#[async_trait]
impl<J: Journal + ?Sized> Journal for Box<J> {
    async fn read(&mut self, each: &mut (dyn FnMut(Bytes) -> Result<()> + Send)) -> Result<()> {
        (**self).read(each).await
    }
    async fn append(&mut self, records: &[Bytes]) -> Result<()> {
        (**self).append(records).await
    }
    async fn replace(&mut self, records: &mut (dyn Iterator<Item = Bytes> + Send)) -> Result<()> {
        (**self).replace(records).await
    }
}

/// A [`Store`](crate::Store) that keeps its commands in a [`Journal`]. Commands that come together are appended together.
pub type JournalStore = LocalStore<Journaled>;

/// Opens the store that `journal` has, or a new one. Call it inside a tokio runtime: the journal belongs to a task of `env`.
///
/// # Errors
/// [`ErrorKind::Corrupt`] if the records are not those of a store, and those of the journal.
pub async fn open(env: &Env, mut journal: impl Journal, limits: Limits) -> Result<JournalStore> {
    let (state, length) = read(&mut journal).await?;
    let machine = StateMachine::new(state);
    let (queue, waiting) = mpsc::channel(QUEUE);
    let writer = Writer {
        journal,
        machine: machine.clone(),
        length,
    };
    env.spawn("store journal", writer.run(waiting)).detach();
    Ok(LocalStore::with(
        env,
        machine.clone(),
        Journaled { queue, machine },
        limits,
    ))
}

/// Has commands appended to the journal, then applied.
#[derive(Debug)]
pub struct Journaled {
    queue: mpsc::Sender<Waiting>,
    machine: StateMachine,
}

type Waiting = (Command, oneshot::Sender<Result<ApplyResult>>);

/// Commands that wait for the journal; whoever brings more waits too.
const QUEUE: usize = 1024;
/// Records are replaced by the state when they take so many bytes more than it.
const LONG: u64 = 16 << 20;

/// A record's first byte.
const STATE: u8 = 1;
const COMMAND: u8 = 2;

fn record(kind: u8, body: &[u8]) -> Bytes {
    [&[kind], body].concat().into()
}

async fn read(journal: &mut impl Journal) -> Result<(State, u64)> {
    let (mut pieces, mut state, mut length) = (vec![], None, 0);
    let mut each = |mut r: Bytes| {
        let whole = r.clone();
        length += whole.len() as u64;
        let kind = (!r.is_empty()).then(|| r.split_to(1)[0]);
        match kind {
            Some(STATE) if state.is_none() => pieces.push(Ok(r)),
            Some(COMMAND) => {
                if state.is_none() {
                    state = Some(first(&mut pieces)?);
                }
                let command = Command::decode(r)?;
                if let Some(state) = &mut state {
                    let _ = state.apply(&command); // it failed then as it fails now
                    state.prune(16);
                }
            }
            _ => {
                let e = Error::new(ErrorKind::Corrupt, "open");
                return Err(e.with_subject("a record that is none of a store's"));
            }
        }
        Ok(())
    };
    journal.read(&mut each).await?;
    let state = match state {
        Some(state) => state,
        None => first(&mut pieces)?,
    };
    Ok((state, length))
}

fn first(pieces: &mut Vec<Result<Bytes>>) -> Result<State> {
    if pieces.is_empty() {
        return Ok(State::new());
    }
    State::load(pieces.drain(..))
}

#[async_trait]
impl Sequencer for Journaled {
    async fn submit(&self, command: Command) -> Result<ApplyResult> {
        if matches!(&command, Command::Txn(t) if !t.writes()) {
            return self.machine.apply(&command); // nothing to keep
        }
        let (answer, told) = oneshot::channel();
        let closed =
            || Error::new(ErrorKind::Unavailable, "write").with_subject("the journal has failed");
        self.queue
            .send((command, answer))
            .await
            .map_err(|_| closed())?;
        told.await
            .unwrap_or_else(|_| Err(Error::new(ErrorKind::Indeterminate, "write")))
    }
}

#[derive(Debug)]
struct Writer<J> {
    journal: J,
    machine: StateMachine,
    length: u64,
}

impl<J: Journal> Writer<J> {
    async fn run(mut self, mut waiting: mpsc::Receiver<Waiting>) {
        let mut batch = Vec::new();
        while waiting.recv_many(&mut batch, QUEUE).await > 0 {
            let records: Vec<_> = batch
                .iter()
                .map(|(c, _)| record(COMMAND, &c.encode()))
                .collect();
            if let Err(e) = self.journal.append(&records).await {
                return self.fail(batch, e);
            }
            self.length += records.iter().map(|r| r.len() as u64).sum::<u64>();
            for (command, answer) in batch.drain(..) {
                let _ = answer.send(self.machine.apply(&command)); // nobody may wait any more
            }
            if self.length > self.machine.status().bytes + LONG
                && let Err(e) = self.shorten().await
            {
                return self.fail(batch, e);
            }
        }
    }

    async fn shorten(&mut self) -> Result<()> {
        let (state, mut length) = (self.machine.state(), 0);
        let mut records = state.save().map(|piece| {
            length += piece.len() as u64;
            record(STATE, &piece)
        });
        self.journal.replace(&mut records).await?;
        drop(records);
        self.length = length;
        Ok(())
    }

    /// What the journal has now is not known, so nothing may follow it. Opened again, it tells.
    fn fail(self, batch: Vec<Waiting>, why: Error) {
        tracing::error!(error = %why, "the journal failed, the store takes no more writes");
        for (_, answer) in batch {
            let _ = answer.send(Err(
                Error::new(ErrorKind::Indeterminate, "write").with_source(why.clone())
            ));
        }
        self.machine
            .end(Error::new(ErrorKind::Unavailable, "watch").with_source(why));
    }
}

#[cfg(test)]
mod tests;
