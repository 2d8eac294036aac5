//! Checkpoint files: snapshots of the state on disk, which allow the WAL to be truncated.

use crate::{
    data_dir::DataDir,
    header::{Header, SECTOR_BYTES, SYNC_INTERVAL_BYTES, TEMP_SUFFIX, io_error, u32_at},
    metadata::SnapshotMetadata,
};
use bytes::Bytes;
use futures::TryStreamExt;
use luthier_env::{Disk, DiskFile, Env};
use luthier_store::{Error, ErrorKind, Loader, Result, State};
use prost::Message;
use std::{io, sync::Arc};

const MAGIC: [u8; 8] = *b"LUTHSTAT";
/// Size of the length and checksum that precede each chunk. The last chunk is empty, and has the
/// number of chunks instead of a checksum.
const CHUNK_HEADER_BYTES: usize = 8;
/// Bytes written between syncs when no commit of this member competes for the disk.
const BULK_SYNC_INTERVAL_BYTES: usize = 512 << 10;
/// Bytes written between syncs for an incoming snapshot. Smaller, because serving members may share
/// the disk.
pub(crate) const SNAPSHOT_SYNC_INTERVAL_BYTES: usize = 128 << 10;

/// Returns a checkpoint's file name, which holds its log index and the first WAL segment after it.
///
/// Entries in older segments are superseded, so a snapshot from another member replaces the state
/// and the log in one atomic rename.
pub(crate) fn name(index: u64, segment: u64) -> String {
    format!("state-{index:016x}-{segment:016x}")
}

/// Returns the segment number in a file [`name`].
pub(crate) fn segment_of(name: &str) -> u64 {
    let segment = name.strip_prefix("state-").and_then(|n| n.split_once('-'));
    segment.map_or(0, |(_, s)| u64::from_str_radix(s, 16).unwrap_or(0))
}

/// Lists the complete checkpoints, oldest first.
pub(crate) fn list(disk: &dyn Disk) -> io::Result<Vec<String>> {
    let mut names = disk.list()?;
    names.retain(|n| n.starts_with("state-") && !n.ends_with(TEMP_SUFFIX));
    Ok(names)
}

/// Writes a checkpoint of `state`. The file gets its final name only when it is complete.
pub(crate) fn write(
    disk: &Arc<dyn Disk>,
    cluster: u64,
    metadata: &SnapshotMetadata,
    segment: u64,
    state: &State,
) -> io::Result<()> {
    let mut writer = Writer::of_own_state(
        disk.clone(),
        cluster,
        metadata,
        segment,
        BULK_SYNC_INTERVAL_BYTES,
    )?;
    state.save().try_for_each(|chunk| writer.add(&chunk))?;
    writer.finish()?.publish(segment)
}

/// Writes a checkpoint like [`write()`], but one chunk at a time while commits continue.
pub(crate) async fn write_in_background(
    env: Env,
    files: DataDir,
    metadata: SnapshotMetadata,
    segment: u64,
    state: State,
) -> io::Result<()> {
    let writer = Writer::of_own_state(
        files.disk.clone(),
        files.cluster,
        &metadata,
        segment,
        SYNC_INTERVAL_BYTES,
    )?;
    // Keep the directory lock with the file, because a background job may outlive this task.
    let mut locked = (writer, files);
    let mut chunks = state.stream(&env);
    drop(state);
    while let Some(chunk) = chunks.try_next().await.map_err(io::Error::other)? {
        locked.1.check_cancelled()?;
        let add = move || locked.0.add(&chunk).map(|()| locked);
        locked = env.background(add).await.map_err(io::Error::other)??;
    }
    locked.0.finish()?.publish(segment)
}

/// An incremental writer of a checkpoint file.
#[derive(Debug)]
pub(crate) struct Writer {
    file: Box<dyn DiskFile>,
    pending: PendingCheckpoint,
    buffer: Vec<u8>,
    /// Bytes written between syncs.
    sync_interval: usize,
    at: u64,
    count: u32,
}

/// A checkpoint that still has its temporary name. Dropping it deletes the file.
#[derive(Debug)]
pub(crate) struct PendingCheckpoint {
    disk: Arc<dyn Disk>,
    name: String,
    cluster: u64,
    pub(crate) metadata: SnapshotMetadata,
    published: bool,
}

impl Writer {
    /// Creates the file under the temporary `name`, which must end with [`TEMP_SUFFIX`].
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        name: String,
        cluster: u64,
        metadata: &SnapshotMetadata,
        sync_interval: usize,
    ) -> io::Result<Self> {
        let header = Header {
            kind: MAGIC,
            cluster,
            number: metadata.index,
            length: 0,
        };
        let file = disk.create(&name)?;
        let pending = PendingCheckpoint {
            disk,
            name,
            cluster,
            metadata: metadata.clone(),
            published: false,
        };
        let mut writer = Self {
            file,
            pending,
            buffer: header.encode().to_vec(),
            sync_interval,
            at: 0,
            count: 0,
        };
        writer.add(&metadata.encode_to_vec())?;
        Ok(writer)
    }

    fn of_own_state(
        disk: Arc<dyn Disk>,
        cluster: u64,
        metadata: &SnapshotMetadata,
        segment: u64,
        sync_interval: usize,
    ) -> io::Result<Self> {
        Self::new(
            disk,
            format!("{}{TEMP_SUFFIX}", name(metadata.index, segment)),
            cluster,
            metadata,
            sync_interval,
        )
    }

    pub(crate) fn add(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.buffer.extend((chunk.len() as u32).to_le_bytes());
        self.buffer.extend(crc32fast::hash(chunk).to_le_bytes());
        self.buffer.extend(chunk);
        self.count += 1;
        self.flush(self.buffer.len() / self.sync_interval * self.sync_interval)
    }

    /// Writes and syncs the first `length` bytes of the buffer.
    fn flush(&mut self, length: usize) -> io::Result<()> {
        for part in self.buffer[..length].chunks(self.sync_interval) {
            self.file.write(self.at, part)?;
            self.file.sync()?;
            self.at += part.len() as u64;
        }
        self.buffer.drain(..length);
        Ok(())
    }

    /// Writes the trailer. The content is durable when this returns.
    pub(crate) fn finish(mut self) -> io::Result<PendingCheckpoint> {
        self.buffer.extend(0u32.to_le_bytes());
        self.buffer.extend(self.count.to_le_bytes());
        self.flush(self.buffer.len())?;
        Ok(self.pending)
    }
}

impl PendingCheckpoint {
    /// Loads the state in the background, which verifies the whole file.
    pub(crate) async fn read(&self, env: &Env, files: &DataDir) -> Result<State> {
        let (_, mut chunks) = ChunkReader::open(&*self.disk, self.cluster, &self.name)?;
        let mut loader = Loader::default();
        let mut more = true;
        while more {
            files
                .check_cancelled()
                .map_err(|e| io_error("open", &self.name, e))?;
            let load = move || -> Result<_> {
                let added = chunks
                    .next_chunk()?
                    .map(|chunk| loader.add(chunk))
                    .transpose()?;
                Ok((chunks, loader, added.is_some()))
            };
            let loaded = env.background(load).await;
            (chunks, loader, more) = loaded.map_err(|e| corrupt(&self.name).with_source(e))??;
        }
        loader.finish()
    }

    /// Renames the file to its final name. From then on, the WAL starts at `segment`.
    pub(crate) fn publish(mut self, segment: u64) -> io::Result<()> {
        self.disk
            .rename(&self.name, &name(self.metadata.index, segment))?;
        self.published = true;
        self.disk.sync()
    }
}

impl Drop for PendingCheckpoint {
    fn drop(&mut self) {
        if !self.published {
            let _ = self.disk.remove(&self.name); // the disk may be full
        }
    }
}

/// Reads the checkpoint file `name`.
pub(crate) fn read(disk: &dyn Disk, cluster: u64, name: &str) -> Result<(SnapshotMetadata, State)> {
    let (metadata, chunks) = ChunkReader::open(disk, cluster, name)?;
    Ok((metadata, State::load(chunks)?))
}

struct ChunkReader {
    name: String,
    file: Box<dyn DiskFile>,
    at: u64,
    count: u32,
}

impl ChunkReader {
    /// Opens a checkpoint, and returns its metadata and a reader for its chunks.
    fn open(disk: &dyn Disk, cluster: u64, name: &str) -> Result<(SnapshotMetadata, Self)> {
        let file = disk.open(name).map_err(|e| io_error("open", name, e))?;
        Header::read(&*file, name, MAGIC, Some(cluster))?;
        let mut chunks = Self {
            name: name.to_owned(),
            file,
            at: SECTOR_BYTES as u64,
            count: 0,
        };
        let metadata = chunks.next().unwrap_or_else(|| Err(corrupt(name)))?;
        let metadata =
            SnapshotMetadata::decode(metadata).map_err(|e| corrupt(name).with_source(e))?;
        metadata.check()?;
        Ok((metadata, chunks))
    }

    fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        let failed = |e| io_error("open", &self.name, e);
        let mut head = [0; CHUNK_HEADER_BYTES];
        self.file.read(self.at, &mut head).map_err(failed)?;
        let (length, sum) = (u32_at(&head, 0), u32_at(&head, 4));
        if length == 0 && sum == self.count {
            return Ok(None);
        }
        let start = self.at + CHUNK_HEADER_BYTES as u64;
        if length == 0 || start + u64::from(length) > self.file.len().map_err(failed)? {
            return Err(corrupt(&self.name));
        }
        let mut chunk = vec![0; length as usize];
        self.file.read(start, &mut chunk).map_err(failed)?;
        if crc32fast::hash(&chunk) != sum {
            return Err(corrupt(&self.name));
        }
        self.at = start + u64::from(length);
        self.count += 1;
        Ok(Some(chunk.into()))
    }
}

impl Iterator for ChunkReader {
    type Item = Result<Bytes>;
    fn next(&mut self) -> Option<Self::Item> {
        self.next_chunk().transpose()
    }
}

fn corrupt(name: &str) -> Error {
    let what = format!("{name}: the checkpoint is truncated or corrupt");
    Error::new(ErrorKind::Corrupt, "open").with_subject(what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::{MemoryDisk, Rng};
    use luthier_store::{Command, Put, Txn};

    #[tokio::test(start_paused = true)]
    async fn cancelled_checkpoint_leaves_no_file_and_no_lock() {
        let disk = MemoryDisk::new();
        let shutdown = luthier_env::Cancel::new();
        let files = DataDir {
            disk: Arc::new(disk.clone()),
            cluster: 5,
            _lock: Arc::new(disk.lock().unwrap()),
            shutdown: shutdown.clone(),
        };
        disk.observe(move || shutdown.cancel());
        let write = write_in_background(
            Env::simulated(1),
            files,
            SnapshotMetadata::first(1),
            1,
            State::new(),
        );
        assert_eq!(write.await.unwrap_err().to_string(), "the store was closed");
        assert!(disk.list().unwrap().is_empty() && disk.lock().is_ok());
    }

    #[test]
    fn checkpoint_round_trips_and_corruption_is_rejected() {
        let (memory, mut state) = (MemoryDisk::new(), State::new());
        let disk: Arc<dyn Disk> = Arc::new(memory.clone());
        for i in 0..3000 {
            let put = Put::new(format!("k{i}"), vec![7; 1000]);
            state
                .apply(&Command::Txn(Txn::new().then(put)))
                .expect("the command was rejected");
        }
        let metadata = SnapshotMetadata {
            index: 9,
            term: 2,
            voters: vec![1],
            ..SnapshotMetadata::default()
        };
        write(&disk, 5, &metadata, 3, &state).expect("write failed");
        let name = name(9, 3);
        assert_eq!(
            list(&*disk).expect("list failed"),
            std::slice::from_ref(&name)
        );
        assert_eq!(segment_of(&name), 3);
        let (found, read_back) =
            read(&*disk, 5, &name).expect("failed to read back what was written");
        assert_eq!((found, read_back.status()), (metadata, state.status()));
        for seed in 0..60 {
            let mut rng = Rng::new(seed);
            let disk = memory.after_crash(&mut rng);
            let change = |data: &mut Vec<u8>| {
                let at = rng.below(data.len() as u64) as usize;
                match seed % 3 {
                    0 => data.truncate(at),
                    _ => data[at] ^= 1 << rng.below(8),
                }
            };
            disk.damage(&name, change).expect("the file is missing");
            let e = read(&disk, 5, &name).expect_err("a corrupt checkpoint was accepted");
            assert!(
                matches!(e.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported),
                "{e}"
            );
        }
    }
}
