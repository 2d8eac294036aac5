use super::simulation::options;
use crate::{checkpoint, directory, entries::WalRecord, log::Wal, metadata::SnapshotMetadata};
use futures::{StreamExt, stream};
use luthier_env::{Disk, DiskFile, DiskLock, MemoryDisk, Rng};
use luthier_store::{Command, RangeRequest, Revision, Store, WatchStream};
use prost::Message;
use std::{io, sync::Arc};

/// A simulated bug in the store, for testing that the checkers detect it.
///
/// None of these is in the store's own code. Each either alters what a member finds on its disk, or
/// alters requests and responses between client and member.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum InjectedBug {
    /// The WAL is written but never synced.
    SkippedSync,
    /// Ranges are served from a member's local state.
    StaleReads,
    /// A watch loses a change when history is compacted.
    LostChange,
    /// After a power loss, a member reapplies commands that are already in its checkpoint.
    AppliedTwice,
    /// After a power loss, a member forgets its vote.
    ForgottenVote,
}

impl InjectedBug {
    /// All variants.
    pub const ALL: [Self; 5] = [
        Self::SkippedSync,
        Self::StaleReads,
        Self::LostChange,
        Self::AppliedTwice,
        Self::ForgottenVote,
    ];

    /// Returns the disk that a member uses.
    pub(super) fn disk(self, disk: &MemoryDisk) -> Arc<dyn Disk> {
        match self {
            Self::SkippedSync => Arc::new(NoSyncDisk(disk.clone())),
            _ => Arc::new(disk.clone()),
        }
    }

    /// Alters the disk content after a power loss.
    pub(super) fn after_crash(self, disk: &MemoryDisk) {
        if directory::is_new(disk).unwrap_or(true) {
            return; // a change would be detected as corruption, not as this bug
        }
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        match self {
            Self::AppliedTwice => apply_twice(&disk),
            Self::ForgottenVote => forget_vote(&disk),
            _ => None,
        };
    }

    pub(super) fn range(self, request: RangeRequest) -> RangeRequest {
        match self {
            Self::StaleReads if request.at.is_none() => request.with_stale(),
            _ => request,
        }
    }

    pub(super) fn watch(self, stream: WatchStream, store: Arc<dyn Store>) -> WatchStream {
        if self != Self::LostChange {
            return stream;
        }
        let lossy = stream::unfold(
            (stream, store, None),
            |(mut stream, store, before)| async move {
                let mut item = stream.next().await?;
                let now = store.status().await.map_or(Revision(0), |s| s.compacted);
                if before.is_some_and(|before| before < now) {
                    item = stream.next().await?;
                }
                Some((item, (stream, store, Some(now))))
            },
        );
        Box::pin(lossy)
    }
}

/// Rewrites the checkpoint to include the WAL's commands, without advancing its index.
fn apply_twice(disk: &Arc<dyn Disk>) -> Option<()> {
    let newest = checkpoint::list(&**disk).ok()?.pop()?;
    let (metadata, _) = checkpoint::read(&**disk, options().cluster?, &newest).ok()?;
    let new = directory::NewMember {
        cluster: 0,
        member: 1,
        metadata: SnapshotMetadata::first(1),
    };
    let opened = directory::load(disk.clone(), &new, &options(), Rng::new(0));
    let (files, mut node, _, machine) = opened.ok()?;
    for (_, command) in node.step([]).committed {
        let _ = machine.apply(&Command::decode(command).ok()?);
    }
    let segment = checkpoint::segment_of(&newest);
    let state = machine.state();
    checkpoint::write(disk, files.cluster, &metadata, segment, &state).ok()
}

/// Appends a record that clears the vote, which the last WAL record determines.
fn forget_vote(disk: &Arc<dyn Disk>) -> Option<()> {
    let mut last = WalRecord::default();
    let options = options();
    let log = Wal::open(disk.clone(), options.cluster?, options.segment, |_, r| {
        last = WalRecord::decode(&r.body[..]).unwrap_or_default();
        Ok(last.entries.last().map(|e| e.index))
    });
    let mut log = log.ok()?;
    let forged = WalRecord {
        entries: vec![],
        vote: 0,
        ..last
    };
    let body = forged.encode_to_vec();
    log.fits(body.len())
        .then(|| log.append(Revision(0), &body, None).ok())?
}

/// A disk that ignores syncs of WAL segments.
#[derive(Debug)]
struct NoSyncDisk(MemoryDisk);

#[derive(Debug)]
struct NoSyncFile(Box<dyn DiskFile>);

impl NoSyncDisk {
    fn file(name: &str, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        if name.starts_with("log-") {
            Box::new(NoSyncFile(file))
        } else {
            file
        }
    }
}

impl Disk for NoSyncDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Self::file(name, self.0.open(name)?))
    }
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.0.create(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }
    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
    fn lock(&self) -> io::Result<DiskLock> {
        self.0.lock()
    }
}

impl DiskFile for NoSyncFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn read(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(at, out)
    }
    fn write(&mut self, at: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(at, data)
    }
    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}
