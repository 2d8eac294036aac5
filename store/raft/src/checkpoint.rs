use crate::{
    header::{BURST, HALF, Header, SECTOR, io_error, u32_at},
    member::Files,
    place::SnapshotMetadata,
};
use bytes::Bytes;
use futures::TryStreamExt;
use luthier_env::{Disk, DiskFile, Env};
use luthier_store::{Error, ErrorKind, Loader, Result, State};
use prost::Message;
use std::{io, sync::Arc};

const KIND: [u8; 8] = *b"LUTHSTAT";
/// Length and checksum before each piece. The last piece is empty, and has the number of pieces in place of the checksum.
const HEAD: usize = 8;
/// Bytes between two syncs where no commit of this member waits for the disk.
const BULK: usize = 512 << 10;
/// The same for a state that arrives: the members that serve meanwhile may share the disk.
pub(crate) const ARRIVING: usize = 128 << 10;

/// The name says where the state stands, and with which segment the log after it begins. What older segments say of entries is
/// superseded: so a state that came from another member replaces state and log in one step.
pub(crate) fn name(index: u64, segment: u64) -> String {
    format!("state-{index:016x}-{segment:016x}")
}

/// The segment that [`name`] says.
pub(crate) fn segment_of(name: &str) -> u64 {
    let segment = name.strip_prefix("state-").and_then(|n| n.split_once('-'));
    segment.map_or(0, |(_, s)| u64::from_str_radix(s, 16).unwrap_or(0))
}

/// The checkpoints there are, oldest first.
pub(crate) fn list(disk: &dyn Disk) -> io::Result<Vec<String>> {
    let mut names = disk.list()?;
    names.retain(|n| n.starts_with("state-") && !n.ends_with(HALF));
    Ok(names)
}

/// Writes `state`; it is there under its name when it is whole.
pub(crate) fn write(
    disk: &Arc<dyn Disk>,
    cluster: u64,
    place: &SnapshotMetadata,
    segment: u64,
    state: &State,
) -> io::Result<()> {
    let mut writer = Writer::of_own_state(disk.clone(), cluster, place, segment, BULK)?;
    state.save().try_for_each(|piece| writer.add(&piece))?;
    writer.finish()?.publish(segment)
}

/// [`write()`] beside running commits, a piece at a time.
pub(crate) async fn write_in_background(
    env: Env,
    files: Files,
    place: SnapshotMetadata,
    segment: u64,
    state: State,
) -> io::Result<()> {
    let writer = Writer::of_own_state(files.disk.clone(), files.cluster, &place, segment, BURST)?;
    // the lock goes where the file goes: a slice may outlive this task
    let mut locked = (writer, files);
    let mut pieces = state.stream(&env);
    drop(state);
    while let Some(piece) = pieces.try_next().await.map_err(io::Error::other)? {
        locked.1.still_wanted()?;
        let add = move || locked.0.add(&piece).map(|()| locked);
        locked = env.background(add).await.map_err(io::Error::other)??;
    }
    locked.0.finish()?.publish(segment)
}

/// A checkpoint that is being written, piece by piece.
#[derive(Debug)]
pub(crate) struct Writer {
    file: Box<dyn DiskFile>,
    half: Half,
    buffer: Vec<u8>,
    /// Bytes between two syncs.
    burst: usize,
    at: u64,
    count: u32,
}

/// A checkpoint that does not have its name yet. Dropped, it is removed.
#[derive(Debug)]
pub(crate) struct Half {
    disk: Arc<dyn Disk>,
    name: String,
    cluster: u64,
    pub(crate) place: SnapshotMetadata,
    published: bool,
}

impl Writer {
    /// `name` is what the file is called until it is whole, and ends with [`HALF`].
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        name: String,
        cluster: u64,
        place: &SnapshotMetadata,
        burst: usize,
    ) -> io::Result<Self> {
        let header = Header {
            kind: KIND,
            cluster,
            number: place.index,
            length: 0,
        };
        let file = disk.create(&name)?;
        let half = Half {
            disk,
            name,
            cluster,
            place: place.clone(),
            published: false,
        };
        let mut writer = Self {
            file,
            half,
            buffer: header.encode().to_vec(),
            burst,
            at: 0,
            count: 0,
        };
        writer.add(&place.encode_to_vec())?;
        Ok(writer)
    }

    fn of_own_state(
        disk: Arc<dyn Disk>,
        cluster: u64,
        place: &SnapshotMetadata,
        segment: u64,
        burst: usize,
    ) -> io::Result<Self> {
        Self::new(
            disk,
            format!("{}{HALF}", name(place.index, segment)),
            cluster,
            place,
            burst,
        )
    }

    pub(crate) fn add(&mut self, piece: &[u8]) -> io::Result<()> {
        self.buffer.extend((piece.len() as u32).to_le_bytes());
        self.buffer.extend(crc32fast::hash(piece).to_le_bytes());
        self.buffer.extend(piece);
        self.count += 1;
        self.flush(self.buffer.len() / self.burst * self.burst)
    }

    /// Makes the first so many bytes of the buffer last.
    fn flush(&mut self, length: usize) -> io::Result<()> {
        for burst in self.buffer[..length].chunks(self.burst) {
            self.file.write(self.at, burst)?;
            self.file.sync()?;
            self.at += burst.len() as u64;
        }
        self.buffer.drain(..length);
        Ok(())
    }

    /// That was all; it lasts when this returns.
    pub(crate) fn finish(mut self) -> io::Result<Half> {
        self.buffer.extend(0u32.to_le_bytes());
        self.buffer.extend(self.count.to_le_bytes());
        self.flush(self.buffer.len())?;
        Ok(self.half)
    }
}

impl Half {
    /// Reads the state back in the background, which checks all of it.
    pub(crate) async fn read(&self, env: &Env, files: &Files) -> Result<State> {
        let (_, mut pieces) = Pieces::open(&*self.disk, self.cluster, &self.name)?;
        let (mut loader, mut more) = (Loader::default(), true);
        while more {
            files
                .still_wanted()
                .map_err(|e| io_error("open", &self.name, e))?;
            let load = move || -> Result<_> {
                let added = pieces.piece()?.map(|piece| loader.add(piece)).transpose()?;
                Ok((pieces, loader, added.is_some()))
            };
            let loaded = env.background(load).await;
            (pieces, loader, more) = loaded.map_err(|e| damaged(&self.name).with_source(e))??;
        }
        loader.finish()
    }

    /// Gives it its name; with it, the log begins with `segment`.
    pub(crate) fn publish(mut self, segment: u64) -> io::Result<()> {
        self.disk
            .rename(&self.name, &name(self.place.index, segment))?;
        self.published = true;
        self.disk.sync()
    }
}

impl Drop for Half {
    fn drop(&mut self) {
        if !self.published {
            let _ = self.disk.remove(&self.name); // it may be space that is missing
        }
    }
}

/// Reads the checkpoint called `name`.
pub(crate) fn read(disk: &dyn Disk, cluster: u64, name: &str) -> Result<(SnapshotMetadata, State)> {
    let (place, pieces) = Pieces::open(disk, cluster, name)?;
    Ok((place, State::load(pieces)?))
}

struct Pieces {
    name: String,
    file: Box<dyn DiskFile>,
    at: u64,
    count: u32,
}

impl Pieces {
    /// Where the state of a checkpoint stands, and its pieces.
    fn open(disk: &dyn Disk, cluster: u64, name: &str) -> Result<(SnapshotMetadata, Self)> {
        let file = disk.open(name).map_err(|e| io_error("open", name, e))?;
        Header::read(&*file, name, KIND, Some(cluster))?;
        let mut pieces = Self {
            name: name.to_owned(),
            file,
            at: SECTOR as u64,
            count: 0,
        };
        let place = pieces.next().unwrap_or_else(|| Err(damaged(name)))?;
        let place = SnapshotMetadata::decode(place).map_err(|e| damaged(name).with_source(e))?;
        place.check()?;
        Ok((place, pieces))
    }

    fn piece(&mut self) -> Result<Option<Bytes>> {
        let failed = |e| io_error("open", &self.name, e);
        let mut head = [0; HEAD];
        self.file.read(self.at, &mut head).map_err(failed)?;
        let (length, sum) = (u32_at(&head, 0), u32_at(&head, 4));
        if length == 0 && sum == self.count {
            return Ok(None);
        }
        let start = self.at + HEAD as u64;
        if length == 0 || start + u64::from(length) > self.file.len().map_err(failed)? {
            return Err(damaged(&self.name));
        }
        let mut piece = vec![0; length as usize];
        self.file.read(start, &mut piece).map_err(failed)?;
        if crc32fast::hash(&piece) != sum {
            return Err(damaged(&self.name));
        }
        self.at = start + u64::from(length);
        self.count += 1;
        Ok(Some(piece.into()))
    }
}

impl Iterator for Pieces {
    type Item = Result<Bytes>;
    fn next(&mut self) -> Option<Self::Item> {
        self.piece().transpose()
    }
}

fn damaged(name: &str) -> Error {
    let what = format!("{name}: it was written whole and has changed");
    Error::new(ErrorKind::Corrupt, "open").with_subject(what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::{MemoryDisk, Rng};
    use luthier_store::{Command, Put, Txn};

    #[tokio::test(start_paused = true)]
    async fn a_checkpoint_that_is_given_up_leaves_neither_file_nor_lock() {
        let (disk, abandoned) = (MemoryDisk::new(), luthier_env::Cancel::new());
        let files = Files {
            disk: Arc::new(disk.clone()),
            cluster: 5,
            _lock: Arc::new(disk.lock().unwrap()),
            abandoned: abandoned.clone(),
        };
        disk.observe(move || abandoned.cancel());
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
    fn a_state_is_read_back_or_refused() {
        let (memory, mut state) = (MemoryDisk::new(), State::new());
        let disk: Arc<dyn Disk> = Arc::new(memory.clone());
        for i in 0..3000 {
            let put = Put::new(format!("k{i}"), vec![7; 1000]);
            state
                .apply(&Command::Txn(Txn::new().then(put)))
                .expect("good");
        }
        let place = SnapshotMetadata {
            index: 9,
            term: 2,
            voters: vec![1],
            ..SnapshotMetadata::default()
        };
        write(&disk, 5, &place, 3, &state).expect("space");
        let name = name(9, 3);
        assert_eq!(list(&*disk).expect("lists"), std::slice::from_ref(&name));
        assert_eq!(segment_of(&name), 3);
        let (found, read_back) = read(&*disk, 5, &name).expect("its own");
        assert_eq!((found, read_back.status()), (place, state.status()));
        for seed in 0..60 {
            let mut chance = Rng::new(seed);
            let disk = memory.after_crash(&mut chance);
            let change = |data: &mut Vec<u8>| {
                let at = chance.below(data.len() as u64) as usize;
                match seed % 3 {
                    0 => data.truncate(at),
                    _ => data[at] ^= 1 << chance.below(8),
                }
            };
            disk.damage(&name, change).expect("there");
            let e = read(&disk, 5, &name).expect_err("changed");
            assert!(
                matches!(e.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported),
                "{e}"
            );
        }
    }
}
