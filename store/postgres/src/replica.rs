//! One server's copy of the state, which follows the journal.

use crate::{
    checkpoint,
    connection::Connection,
    journal::{self, Cursor, Entry, Following, ROW_OVERHEAD_BYTES},
    schema::{self, StoreId},
};
use bytes::Bytes;
use luthier_env::{Env, error_chain};
use luthier_store::{ApplyResult, Error, ErrorKind, Result, StateMachine};
use tokio::sync::oneshot;

pub(crate) type Reply = oneshot::Sender<Result<ApplyResult>>;

/// An entry of this server that has not been found in the journal yet.
pub(crate) struct Batch {
    pub(crate) id: i64,
    pub(crate) commands: Bytes,
    /// One for each command.
    pub(crate) replies: Vec<Reply>,
}

/// The state after an entry of the journal.
///
/// Its methods fail with `Unavailable` if another connection may succeed. Any other error is final.
pub(crate) struct Replica {
    env: Env,
    pub(crate) store: StoreId,
    pub(crate) machine: StateMachine,
    pub(crate) last: Cursor,
    /// The size of the entries that were applied since the owner last set it to 0.
    pub(crate) applied_bytes: u64,
    pub(crate) batch: Option<Batch>,
}

impl Replica {
    /// Loads the checkpoint and the journal.
    pub(crate) async fn load(
        env: &Env,
        connection: &mut Connection,
        store: StoreId,
    ) -> Result<Self> {
        let (last, state) = checkpoint::load(connection).await?;
        let mut replica = Self {
            env: env.clone(),
            store,
            machine: StateMachine::new(state),
            last,
            applied_bytes: 0,
            batch: None,
        };
        replica.catch_up(connection).await?;
        Ok(replica)
    }

    /// Appends the batch if there is one, and applies every entry that was committed before this
    /// call. The batch is then settled.
    pub(crate) async fn advance(&mut self, connection: &mut Connection) -> Result<()> {
        let Some(batch) = &self.batch else {
            return self.catch_up(connection).await;
        };
        match journal::append(connection, self.last, batch.id, &batch.commands).await? {
            Some(entry) if entry.at.position == self.last.position + 1 => self.apply(entry),
            Some(entry) => self.follow(connection, Some(entry.at)).await,
            None => self.catch_up(connection).await,
        }
    }

    /// Applies every entry that was committed before this call.
    pub(crate) async fn catch_up(&mut self, connection: &mut Connection) -> Result<()> {
        self.follow(connection, None).await
    }

    /// Applies the entries up to `own`, which this server has just appended, or else all.
    async fn follow(&mut self, connection: &mut Connection, own: Option<Cursor>) -> Result<()> {
        let mut end = own.map(|own| own.position);
        while end.is_none_or(|end| self.last.position < end) {
            match journal::read(connection, self.last).await? {
                Following::Entries {
                    mut entries,
                    newest,
                    has_standbys,
                } => {
                    // Stopping there bounds the work while others keep writing.
                    let end = *end.insert(end.unwrap_or(newest).min(newest));
                    entries.retain(|entry| entry.at.position <= end);

                    // The commit of its own entry has waited for the standbys already.
                    let unconfirmed = entries.last().filter(|last| Some(last.at) != own);
                    if let Some(last) = unconfirmed.filter(|_| has_standbys) {
                        journal::confirm(connection, last.at).await?;
                    }
                    for entry in entries {
                        self.check_next(connection, &entry)?;
                        self.apply(entry)?;
                    }
                }
                Following::Trimmed => self.reload(connection).await?,
                Following::Lost => return Err(self.report_loss(connection).await),
            }
        }
        Ok(())
    }

    fn check_next(&self, connection: &Connection, entry: &Entry) -> Result<()> {
        let expected = self.last.position + 1;
        if entry.at.position == expected {
            return Ok(());
        }
        let cause = format!("entry {expected} of its journal is missing: restore a backup");
        Err(connection.target.error(ErrorKind::Corrupt, "read", cause))
    }

    fn apply(&mut self, entry: Entry) -> Result<()> {
        self.applied_bytes += entry.commands.len() as u64 + ROW_OVERHEAD_BYTES;
        let commands = journal::decode(entry.commands)?;
        if let Some(time) = entry.skipped_at {
            let random = entry.at.id.cast_unsigned();
            self.machine.skip_as_precaution(time, random);
        }

        let own = self.batch.take_if(|batch| batch.id == entry.at.id);
        let mut replies = own.into_iter().flat_map(|batch| batch.replies);
        for command in commands {
            // An error is the command's result, and the same on every server.
            let result = self.machine.apply(&command);
            if let Some(reply) = replies.next() {
                let _ = reply.send(result); // the caller may be gone
            }
        }
        self.last = entry.at;
        Ok(())
    }

    /// Replaces the state with the checkpoint, because the entries up to that are gone.
    async fn reload(&mut self, connection: &mut Connection) -> Result<()> {
        schema::check(connection, self.store).await?;
        let (last, state) = checkpoint::load(connection).await?;
        let seen = self.machine.status().revision;
        let skipped = state.skipped_revisions();
        if skipped.distance(seen, state.status().revision).is_none() {
            return Err(self.report_loss(connection).await);
        }
        tracing::info!(revision = %seen, "this server is behind the journal; loading the checkpoint");

        // The batch may be among the deleted entries. Its callers get `Indeterminate`.
        self.batch = None;
        self.last = last;
        let former = self.machine.replace(state);
        let _ = self.env.background(move || drop(former)).await; // on failure it is freed here
        Ok(())
    }

    async fn report_loss(&self, connection: &mut Connection) -> Error {
        if let Err(error) = journal::end_incarnation(connection).await {
            tracing::warn!("cannot record the loss: {}", error_chain(&error));
        }
        let cause = format!(
            "the database went back in time: it lacks writes that this server has seen, up to \
             revision {}. Bring back the newer data, or start the server again to go on with the \
             older",
            self.machine.status().revision
        );
        connection.target.error(ErrorKind::Corrupt, "use", cause)
    }
}
