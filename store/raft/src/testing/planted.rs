use super::simulation::options;
use crate::{checkpoint, directory, entries::WalRecord, log::Log, place::SnapshotMetadata};
use futures::{StreamExt, stream};
use luthier_env::{Disk, DiskFile, DiskLock, MemoryDisk, Rng};
use luthier_store::{Command, RangeRequest, Revision, Store, WatchStream};
use prost::Message;
use std::{io, sync::Arc};

/// A fault in the store itself, to see whether the checkers notice. None of them is in the store's own code: what a member finds on
/// its disk is forged, or what it says is changed on its way to the client.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum InjectedBug {
    /// The log is written and never synced.
    SkippedSync,
    /// Ranges are answered from what a member has at hand.
    StaleReads,
    /// A watch loses a change when history is compacted.
    LostChange,
    /// After a power cut, a member applies commands again that are in its state already.
    AppliedTwice,
    /// After a power cut, a member does not know for whom it voted.
    ForgottenVote,
}

impl InjectedBug {
    /// All of them.
    pub const ALL: [Self; 5] = [
        Self::SkippedSync,
        Self::StaleReads,
        Self::LostChange,
        Self::AppliedTwice,
        Self::ForgottenVote,
    ];

    /// What a member takes for its disk.
    pub(super) fn disk(self, disk: &MemoryDisk) -> Arc<dyn Disk> {
        match self {
            Self::SkippedSync => Arc::new(Careless(disk.clone())),
            _ => Arc::new(disk.clone()),
        }
    }

    /// Forges what a power cut has left.
    pub(super) fn after_crash(self, disk: &MemoryDisk) {
        if directory::is_new(disk).unwrap_or(true) {
            return; // a forgery there would be caught as damage, and not as this fault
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

/// The state has what the log says, and does not say so.
fn apply_twice(disk: &Arc<dyn Disk>) -> Option<()> {
    let newest = checkpoint::list(&**disk).ok()?.pop()?;
    let (place, _) = checkpoint::read(&**disk, options().cluster?, &newest).ok()?;
    let new = directory::New {
        cluster: 0,
        member: 1,
        place: SnapshotMetadata::first(1),
    };
    let opened = directory::load(disk.clone(), &new, &options(), Rng::new(0));
    let (files, mut node, _, machine) = opened.ok()?;
    for (_, command) in node.step([]).committed {
        let _ = machine.apply(&Command::decode(command).ok()?);
    }
    let (segment, state) = (checkpoint::segment_of(&newest), machine.state());
    checkpoint::write(disk, files.cluster, &place, segment, &state).ok()
}

/// The last record of the log says for whom a member voted.
fn forget_vote(disk: &Arc<dyn Disk>) -> Option<()> {
    let mut last = WalRecord::default();
    let options = options();
    let log = Log::open(disk.clone(), options.cluster?, options.segment, |_, r| {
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

/// Says that the log lasts, and has done nothing for it.
#[derive(Debug)]
struct Careless(MemoryDisk);

#[derive(Debug)]
struct CarelessFile(Box<dyn DiskFile>);

impl Careless {
    fn file(name: &str, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        match name.starts_with("log-") {
            true => Box::new(CarelessFile(file)),
            false => file,
        }
    }
}

impl Disk for Careless {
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

impl DiskFile for CarelessFile {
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
