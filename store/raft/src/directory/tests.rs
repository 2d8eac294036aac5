use super::*;
use crate::{
    LogEntry, Peer,
    entries::{CHANGE, COMMAND},
    place::Change,
};
use luthier_env::MemoryDisk;
use luthier_fuzz::fuzz;
use luthier_store::{Put, Txn};

fn record() -> Vec<u8> {
    let put = Command::Txn(Txn::new().then(Put::new("k", "v"))).encode();
    let peer = Peer {
        id: 2,
        ..Peer::default()
    };
    let changes = [Change::add(peer), Change::promote(2), Change::remove(2)];
    let changes = changes.map(|c| (CHANGE, c.encode_to_vec().into()));
    let entry = |(index, (kind, data))| LogEntry {
        index,
        term: 2,
        kind,
        data,
        ..LogEntry::default()
    };
    let entries = (2..)
        .zip(changes.into_iter().chain([(COMMAND, put)]))
        .map(entry)
        .collect();
    WalRecord {
        entries,
        term: 2,
        vote: 1,
        commit: 3,
        life: 1,
    }
    .encode_to_vec()
}

/// A directory whose log has this record, with checksums that are right.
fn directory(record: &[u8]) -> MemoryDisk {
    let memory = MemoryDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(memory.clone());
    let new = New {
        cluster: 7,
        member: 1,
        place: SnapshotMetadata::first(1),
    };
    begin(&disk, &new, &State::new()).expect("space");
    let mut log = Log::open(disk, 7, Log::needs(record.len()), |_, _| Ok(None)).expect("new");
    log.append(Revision(1), record, None).expect("space");
    memory
}

fn replay(disk: MemoryDisk) -> Result<State> {
    Ok(DataDirReport::find(Arc::new(disk))?.0.state)
}

#[test]
fn fuzz_records() {
    fuzz("record", vec![record()], |bytes| {
        replay(directory(bytes)).map(|_| "read".to_owned())
    });
}

/// The first byte chooses the file that the others replace.
#[test]
fn fuzz_files() {
    let whole = directory(&record());
    let names = whole.list().expect("lists");
    let seed = |(n, name): (u8, &String)| {
        let mut seed = vec![n];
        whole
            .damage(name, |data| seed.extend(&*data))
            .expect("there");
        seed
    };
    fuzz("files", (0..).zip(&names).map(seed).collect(), |bytes| {
        let disk = whole.after_crash(&mut Rng::new(1));
        if let [n, content @ ..] = bytes {
            let name = &names[usize::from(*n) % names.len()];
            disk.damage(name, |data| *data = content.to_vec())
                .expect("there");
        }
        replay(disk).map(|_| "read".to_owned())
    });
}
