//! Snapshot transfer to a lagging member.
//!
//! Chunks are sent one at a time, each after the previous one is acknowledged, while both members
//! keep running.

use crate::{
    checkpoint::{PendingCheckpoint, SNAPSHOT_SYNC_INTERVAL_BYTES, Writer},
    data_dir::DataDir,
    header::TEMP_SUFFIX,
    message::{PeerMessage, SnapshotAck, SnapshotChunk},
    metadata::{Peer, SnapshotMetadata},
    transport::Network,
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use luthier_env::Env;
use luthier_store::{BackupStream, Result, State};
use std::{io, time::Duration};
use tokio::sync::mpsc;

/// The handle of a snapshot that is being sent.
#[derive(Debug)]
pub(crate) struct OutgoingSnapshot {
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) acks: mpsc::Sender<SnapshotAck>,
}

/// The sending side of a snapshot transfer.
#[derive(Debug)]
pub(crate) struct SnapshotTransfer {
    pub(crate) network: Network,
    pub(crate) cluster: u64,
    pub(crate) from: u64,
    pub(crate) to: Peer,
    pub(crate) term: u64,
    pub(crate) metadata: SnapshotMetadata,
}

/// Time after which an unacknowledged chunk is resent.
const CHUNK_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of attempts per chunk. Together they take longer than loading a large snapshot
/// from disk.
const MAX_CHUNK_ATTEMPTS: u32 = 120;

impl SnapshotTransfer {
    /// Sends all chunks, and returns whether the recipient installed the snapshot.
    pub(crate) async fn send(
        self,
        env: Env,
        state: BackupStream,
        mut acks: mpsc::Receiver<SnapshotAck>,
    ) -> bool {
        let chunks = state.chain(stream::iter([Ok(Bytes::new())]));
        let mut chunks = stream::iter(0..).zip(chunks);
        while let Some((number, Ok(data))) = chunks.next().await {
            let chunk = SnapshotChunk {
                term: self.term,
                metadata: Some(self.metadata.clone()),
                number,
                data,
            };
            let message = PeerMessage {
                cluster: self.cluster,
                chunk: Some(chunk.into()),
                ..PeerMessage::new(self.from, self.to.id)
            };
            match self.deliver(&env, message, number, &mut acks).await {
                Some(true) => return true,
                Some(false) => {}
                None => return false,
            }
        }
        false
    }

    /// Sends one chunk until it is acknowledged. Returns whether the snapshot is installed, or
    /// `None` if the recipient has aborted or is unreachable.
    async fn deliver(
        &self,
        env: &Env,
        message: PeerMessage,
        number: u64,
        acks: &mut mpsc::Receiver<SnapshotAck>,
    ) -> Option<bool> {
        for _ in 0..MAX_CHUNK_ATTEMPTS {
            self.network.transport.send(&self.to, message.clone());
            let reply = async {
                loop {
                    match acks.recv().await? {
                        a if a.done => return Some(true),
                        // It may be further ahead if an earlier transfer sent the same chunks.
                        a if a.next > number => return Some(false),
                        a if a.next == 0 && number > 0 => return None,
                        _ => {} // a stale acknowledgement
                    }
                }
            };
            if let Ok(reply) = env.timeout(CHUNK_RETRY_INTERVAL, reply).await {
                return reply;
            }
        }
        None
    }
}

/// The receiving side of a snapshot transfer.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    pub(crate) from: u64,
    pub(crate) term: u64,
    index: u64,
    next: u64,
    /// `None` once all chunks have arrived and the snapshot is being loaded.
    writer: Option<Writer>,
}

/// The action to take after receiving a chunk.
#[derive(Debug)]
pub(crate) enum ChunkAction {
    Ack(SnapshotAck),
    /// Load the snapshot, because the last chunk has arrived.
    Finish(Box<Writer>),
    Wait,
}

impl IncomingSnapshot {
    /// Handles a chunk of the current transfer, or starts a new transfer that replaces it.
    pub(crate) fn take(
        this: &mut Option<Self>,
        files: &DataDir,
        from: u64,
        chunk: SnapshotChunk,
    ) -> io::Result<ChunkAction> {
        let metadata = chunk.metadata.unwrap_or_default();
        let reply = |next| {
            ChunkAction::Ack(SnapshotAck {
                term: chunk.term,
                index: metadata.index,
                next,
                done: false,
            })
        };
        let same = |i: &Self| (i.from, i.term, i.index) == (from, chunk.term, metadata.index);
        if !this.as_ref().is_some_and(same) {
            if this.as_ref().is_some_and(|i| i.writer.is_none()) {
                return Ok(ChunkAction::Wait); // the previous snapshot is still loading
            }
            if chunk.number > 0 {
                return Ok(reply(0)); // earlier chunks are lost: restart
            }
            let name = format!("arriving-{from:016x}-{:016x}{TEMP_SUFFIX}", metadata.index);
            *this = None;
            let writer = Writer::new(
                files.disk.clone(),
                name,
                files.cluster,
                &metadata,
                SNAPSHOT_SYNC_INTERVAL_BYTES,
            )?;
            *this = Some(Self {
                from,
                term: chunk.term,
                index: metadata.index,
                next: 0,
                writer: Some(writer),
            });
        }
        let Some((i, writer)) = this.as_mut().and_then(|i| i.writer.take().map(|w| (i, w))) else {
            return Ok(ChunkAction::Wait);
        };
        if chunk.number == i.next && chunk.data.is_empty() {
            return Ok(ChunkAction::Finish(Box::new(writer)));
        }
        let writer = i.writer.insert(writer);
        if chunk.number == i.next {
            writer.add(&chunk.data)?;
            i.next += 1;
        }
        Ok(reply(i.next))
    }
}

/// Syncs a complete snapshot to disk and loads it.
pub(crate) async fn finish(
    env: &Env,
    files: &DataDir,
    writer: Writer,
) -> Result<(PendingCheckpoint, State)> {
    let pending = writer
        .finish()
        .map_err(|e| crate::header::io_error("write", "a received snapshot", e))?;
    let state = pending.read(env, files).await?;
    Ok((pending, state))
}
