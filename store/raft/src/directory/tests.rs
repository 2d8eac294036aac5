use super::*;
use crate::{
    LogEntry, Peer,
    entries::{COMMAND_ENTRY, CONF_CHANGE_ENTRY},
    metadata::Change,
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
    let changes = changes.map(|c| (CONF_CHANGE_ENTRY, c.encode_to_vec().into()));
    let entry = |(index, (kind, data))| LogEntry {
        index,
        term: 2,
        kind,
        data,
        ..LogEntry::default()
    };
    let entries = (2..)
        .zip(changes.into_iter().chain([(COMMAND_ENTRY, put)]))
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

/// Returns a directory whose WAL holds `record`, with valid checksums.
fn directory(record: &[u8]) -> MemoryDisk {
    let memory = MemoryDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(memory.clone());
    let new = NewMember {
        cluster: 7,
        member: 1,
        metadata: SnapshotMetadata::first(1),
    };
    initialize(&disk, &new, &State::new()).expect("write failed");
    let mut log = Wal::open(disk, 7, Wal::needs(record.len()), |_, _| Ok(None))
        .expect("failed to create the WAL");
    log.append(Revision(1), record, None).expect("write failed");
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

/// The first input byte selects a file, and the rest replaces its content.
#[test]
fn fuzz_files() {
    let whole = directory(&record());
    let names = whole.list().expect("list failed");
    let seed = |(n, name): (u8, &String)| {
        let mut seed = vec![n];
        whole
            .damage(name, |data| seed.extend(&*data))
            .expect("the file is missing");
        seed
    };
    fuzz("files", (0..).zip(&names).map(seed).collect(), |bytes| {
        let disk = whole.after_crash(&mut Rng::new(1));
        if let [n, content @ ..] = bytes {
            let name = &names[usize::from(*n) % names.len()];
            disk.damage(name, |data| *data = content.to_vec())
                .expect("the file is missing");
        }
        replay(disk).map(|_| "read".to_owned())
    });
}
