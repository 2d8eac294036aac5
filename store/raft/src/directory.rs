use crate::{
    Input, MemberStatus, Node, Options, checkpoint,
    entries::{Entries, WalRecord},
    header::{Header, io_error, publish},
    log::{self, Log},
    member::Files,
    place::SnapshotMetadata,
    untouched::Untouched,
};
use luthier_env::{Cancel, Disk, RealDisk, Rng};
use luthier_store::{Command, Error, ErrorKind, Result, Revision, State, StateMachine};
use prost::Message;
use std::{io, path::Path, sync::Arc};

/// What a new directory begins with.
#[derive(Debug)]
pub(crate) struct New {
    pub(crate) cluster: u64,
    pub(crate) member: u64,
    pub(crate) place: SnapshotMetadata,
}

const IDENTITY: &str = "identity";
const KIND: [u8; 8] = *b"LUTHMEMB";

fn failed(e: io::Error) -> Error {
    io_error("open", "the data directory", e)
}

fn damaged(what: &str) -> Error {
    Error::new(ErrorKind::Corrupt, "open").with_subject(what)
}

/// Whether no member has begun there.
pub(crate) fn is_new(disk: &dyn Disk) -> Result<bool> {
    let names = disk.list().map_err(failed)?;
    if names.iter().any(|n| n == IDENTITY) {
        return Ok(false);
    }
    match has_log(&names) {
        true => Err(damaged("the file `identity` is missing beside a log")),
        false => Ok(true),
    }
}

fn has_log(names: &[String]) -> bool {
    names.iter().any(|n| n.starts_with("log-"))
}

/// A cluster begins with a state rather than with nothing, so that members who join later begin with one too.
pub(crate) fn begin(disk: &Arc<dyn Disk>, new: &New, state: &State) -> io::Result<()> {
    checkpoint::write(disk, new.cluster, &new.place, 1, state)?;
    let identity = Header {
        kind: KIND,
        cluster: new.cluster,
        number: new.member,
        length: 0,
    };
    publish(&**disk, IDENTITY, |file| file.write(0, &identity.encode()))?; // last: with it, the rest must be there
    Ok(())
}

/// What there is on a disk.
struct Found {
    cluster: u64,
    member: u64,
    place: SnapshotMetadata,
    state: State,
    entries: Entries,
    log: Log,
    /// Where the store stood with the last record.
    revision: Revision,
    /// The segment with which the log after the state begins.
    begins: u64,
}

fn find(disk: &Arc<dyn Disk>, options: &Options) -> Result<Found> {
    let file = disk.open(IDENTITY).map_err(failed)?;
    let identity = Header::read(&*file, IDENTITY, KIND, options.cluster)?;
    let cluster = identity.cluster;
    let newest = checkpoint::list(&**disk).map_err(failed)?.pop();
    let newest = newest.ok_or_else(|| damaged("the state is missing"))?;
    let (place, state) = checkpoint::read(&**disk, cluster, &newest)?;
    // only the state that a directory begins with is written before any segment
    if place.index > 1 && !has_log(&disk.list().map_err(failed)?) {
        let revision = state.status().revision.next();
        return Err(damaged(&format!(
            "the log is missing; revisions from {revision} on are at stake"
        )));
    }
    let begins = checkpoint::segment_of(&newest);
    let mut entries = Entries::after(&place);
    let mut revision = state.status().revision;
    let log = Log::open(disk.clone(), cluster, options.segment, |segment, record| {
        let batch = WalRecord::decode(&record.body[..]);
        let batch = batch.map_err(|e| Error::new(ErrorKind::Corrupt, "open").with_source(e))?;
        let superseded = segment < begins;
        revision = revision.max(record.revision);
        let last = batch.entries.last().map(|e| e.index);
        entries.restore(batch, superseded)?;
        Ok(last.filter(|_| !superseded))
    })?;
    Ok(Found {
        cluster,
        member: identity.number,
        place,
        state,
        entries,
        log,
        revision,
        begins,
    })
}

/// Reads everything from the disk, or makes a new member there.
pub(crate) fn load(
    disk: Arc<dyn Disk>,
    new: &New,
    options: &Options,
    chance: Rng,
) -> Result<(Files, Node, Log, StateMachine)> {
    let lock = disk.lock().map_err(failed)?;
    log::sweep(&*disk).map_err(failed)?;
    if is_new(&*disk)? {
        begin(&disk, new, &State::new()).map_err(failed)?;
    }
    let mut found = find(&disk, options)?;
    // its proposals and reads are told apart from those of earlier lives
    found.entries.life += 1;
    let kept = (options.log / 2) as usize;
    let node = Node::new(found.member, found.place, found.entries, kept, chance)?;
    let (start, mut log) = (node.hard().encode_to_vec(), found.log);
    // what is written to an earlier segment would count as superseded at the next start
    while log.newest() < found.begins {
        let next = log.next(options.segment, start.len())(&true.into()).map_err(failed)?;
        log.renew(next).map_err(failed)?;
    }
    if !log.fits(start.len()) {
        let next = log.next(options.segment, start.len())(&true.into()).map_err(failed)?;
        log.advance(next).map_err(failed)?;
    }
    log.append(found.revision, &start, None).map_err(failed)?;
    let files = Files {
        disk,
        cluster: found.cluster,
        _lock: Arc::new(lock),
        abandoned: Cancel::new(),
    };
    Ok((files, node, log, StateMachine::new(found.state)))
}

/// What a member has in its directory.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DataDirReport {
    /// The number of its cluster.
    pub cluster: u64,
    /// Its own number.
    pub member: u64,
    /// Who the members are, as far as it knows. Nobody leads.
    pub members: Vec<MemberStatus>,
    /// Term and index of its last entry in raft's log. Of several members, the one that has the greatest has the most.
    pub last: (u64, u64),
    /// So many of its last entries may have been acknowledged or not: it was not told.
    pub uncertain: u64,
    /// The file and the byte at which the log ends in a record that is not all there, as a crash leaves it. A start drops it.
    pub torn: Option<(String, u64)>,
    /// The state with all that is in the log.
    pub state: State,
}

/// Revisions that are left out when others may have had some that are lost: more than can have been made since anybody heard of them.
const SKIPPED: u64 = 1_000_000_000;
/// Terms that are left out, so that whoever comes back is behind.
const TERMS: u64 = 1_000_000;

impl DataDirReport {
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        let (disk, _lock) = existing(dir, |dir| Ok(RealDisk::read_only(dir)))?;
        Ok(Self::find(disk)?.0)
    }

    pub(crate) fn recover(dir: &Path) -> Result<Self> {
        let (disk, _lock) = existing(dir, |dir| RealDisk::new(dir))?;
        let (mut this, mut place, newest) = Self::find(disk.clone())?;
        this.state.skip(SKIPPED);
        place.term += TERMS;
        let others = this.members.iter().filter(|m| m.id != this.member);
        others.for_each(|other| place.expel(other.id));
        place.voters = vec![this.member];
        place.learners.clear();
        place.removed.retain(|id| *id != this.member);
        let written = checkpoint::write(&disk, this.cluster, &place, newest + 1, &this.state);
        written.map_err(|e| io_error("recover", &dir.display().to_string(), e))?;
        this.members = place.members(None);
        Ok(this)
    }

    /// What there is, where it stands, and the newest segment of its log.
    fn find(disk: Arc<dyn Disk>) -> Result<(Self, SnapshotMetadata, u64)> {
        let disk: Arc<dyn Disk> = Arc::new(Untouched::new(disk));
        let mut found = find(&disk, &Options::default())?;
        let newest = found.log.newest().max(found.begins);
        let (known, last) = (found.entries.hard.commit, found.entries.last());
        found.entries.hard.commit = known.max(last);
        let mut node = Node::new(found.member, found.place, found.entries, 0, Rng::new(0))?;
        let mut inputs = vec![];
        loop {
            let out = node.step(inputs.drain(..));
            inputs.extend(out.write.map(|(number, _)| Input::Written(number)));
            for (_, command) in out.committed {
                // what failed when it was first applied fails again
                let _ = found.state.apply(&Command::decode(command)?);
            }
            if out.idle {
                break;
            }
        }
        let place = node.place().clone();
        let this = Self {
            cluster: found.cluster,
            member: found.member,
            members: place.members(None),
            last: (place.term, place.index),
            uncertain: if node.alone() {
                0
            } else {
                last.saturating_sub(known)
            },
            torn: found.log.torn,
            state: found.state,
        };
        Ok((this, place, newest))
    }
}

/// A directory that has a member, and the right to it.
fn existing(
    dir: &Path,
    open: fn(&Path) -> io::Result<RealDisk>,
) -> Result<(Arc<dyn Disk>, luthier_env::DiskLock)> {
    let name = dir.display().to_string();
    let none = || {
        let e = Error::new(ErrorKind::Invalid, "read");
        e.with_subject(format!("{name}: there is no store"))
    };
    if !dir.is_dir() {
        return Err(none());
    }
    let disk = open(dir).map_err(|e| io_error("read", &name, e))?;
    if is_new(&disk)? {
        return Err(none());
    }
    let lock = disk.lock().map_err(|e| io_error("read", &name, e))?;
    Ok((Arc::new(disk), lock))
}

#[cfg(test)]
mod tests;
