//! The prototype against the state in memory, with log and database on one disk that can lose its power.
#![cfg(test)]

use luthier_env::{Disk, MemoryDisk, Rng};
use luthier_example_cold_values::{ColdState, Flusher, Options};
use luthier_store::{
    Command, Compare, Delete, Error, ErrorKind, Keys, Put, RangeRequest, Result, Revision, State,
    Txn,
};
use redb::{BackendError, Database, ReadableDatabase, ReadableTableMetadata, StorageBackend};
use std::{
    io,
    sync::{Arc, mpsc},
    time::Duration,
};

const OPTIONS: Options = Options {
    cache_bytes: 32 << 10,
    segment_bytes: 4000,
};

#[test]
fn it_answers_as_the_state_in_memory() {
    for seed in 0..4 {
        let (mut rng, mut model) = (Rng::new(seed), State::new());
        let (mut state, mut flusher) = open(&disk()).unwrap();
        for round in 0..150 {
            commit_to_both(&mut rng, &mut state, &mut model);
            for _ in 0..5 {
                assert_same(&state, &model, &any_range(&mut rng, &model), seed);
            }
            if round % 2 == 0 {
                flusher = flusher.drain().unwrap();
            }
        }
    }
}

#[test]
fn a_power_cut_during_a_commit_or_a_flush_loses_nothing_acknowledged() {
    let (mut disk, mut possible) = (disk(), vec![State::new()]);
    for seed in 0..60 {
        let (mut state, mut flusher) = open(&disk).unwrap();
        // after a commit that was cut short, the state is that before it or after one of its commands
        let fits = |model: &State| {
            history(model, |r| model.range(r)) == history(model, |r| state.range(r))
        };
        let found = possible.drain(..).find(fits);
        let mut model = found.unwrap_or_else(|| panic!("a wrong state before seed {seed}"));
        let mut rng = Rng::new(seed);
        let cut = cut_power(&disk, rng.below(60), rng.fork("disk"));
        disk = loop {
            possible = commit_to_both(&mut rng, &mut state, &mut model);
            if let Ok(remains) = cut.try_recv() {
                break remains;
            }
            possible = vec![model.clone()];
            flusher = flusher.drain().unwrap();
            if let Ok(remains) = cut.try_recv() {
                break remains;
            }
        };
    }
}

#[test]
fn commits_go_on_without_the_flusher_until_its_queue_is_full() {
    let (mut state, flusher) = open(&disk()).unwrap();
    (0..3).for_each(|_| fill_segment(&mut state).unwrap());
    let (done, fourth) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| done.send(fill_segment(&mut state)));
        assert!(fourth.recv_timeout(Duration::from_millis(100)).is_err());
        let _flusher = flusher.drain().unwrap();
        fourth.recv().unwrap().unwrap();
    });
}

#[test]
fn compacted_rows_and_flushed_segments_leave_the_disk() {
    let (disk, mut rng, mut model) = (disk(), Rng::new(1), State::new());
    let (mut state, mut flusher) = open(&disk).unwrap();
    for _ in 0..60 {
        commit_to_both(&mut rng, &mut state, &mut model);
        flusher = flusher.drain().unwrap();
    }
    state.commit(&[Command::Compact(state.revision())]).unwrap();
    while state.prune(3) {}
    flusher = flusher.drain().unwrap();
    (0..2).for_each(|_| fill_segment(&mut state).unwrap()); // the second seals the first
    drop(state);
    flusher.run().unwrap();

    assert_eq!(
        disk.list().unwrap().len(),
        2,
        "the database and one segment"
    );
    let database = Database::builder().create_with_backend(File(disk)).unwrap();
    let read = database.begin_read().unwrap();
    let rows = |table| read.open_untyped_table(table).unwrap().len().unwrap();
    let rows: Vec<_> = read.list_tables().unwrap().map(rows).collect();
    let live = model.status().keys + 1;
    assert_eq!(rows, [live, 1, live], "keys, position, values");
}

#[test]
fn a_damaged_or_missing_segment_is_refused() {
    let disk = disk();
    let (mut state, flusher) = open(&disk).unwrap();
    (0..2).for_each(|_| fill_segment(&mut state).unwrap());
    drop((state, flusher));
    let first = &disk.list().unwrap()[0];
    disk.damage(first, |bytes| bytes[100] ^= 1).unwrap();
    assert_eq!(kind(open(&disk).unwrap_err()), ErrorKind::Corrupt);
    disk.remove(first).unwrap();
    assert_eq!(kind(open(&disk).unwrap_err()), ErrorKind::Corrupt);
}

#[test]
fn after_the_log_failed_nothing_is_committed() {
    let disk = disk();
    let (mut state, _flusher) = open(&disk).unwrap();
    disk.fail(Some(io::ErrorKind::Other));
    assert_eq!(
        fill_segment(&mut state).map_err(kind),
        Err(ErrorKind::Indeterminate)
    );
    disk.fail(None);
    assert_eq!(
        fill_segment(&mut state).map_err(kind),
        Err(ErrorKind::Unavailable)
    );
    assert_eq!(state.revision(), Revision(1));
}

#[test]
fn a_command_that_needs_a_value_is_refused() {
    let (mut state, _flusher) = open(&disk()).unwrap();
    let put = || Put::new("a", "1");
    for txn in [
        Txn::new().when(Compare::value("a", "")).then(put()),
        Txn::new().then(put().with_prev()),
        Txn::new().then(put().with_ignore_value()),
        Txn::new().then(put()).otherwise(RangeRequest::new("a")),
        Txn::new().then(Delete::new("a").with_prev()),
    ] {
        let answer = state.commit(&[Command::Txn(txn)]);
        assert_eq!(answer.map_err(kind), Err(ErrorKind::Unsupported));
    }
}

/// Commits a few random commands; the model before them and after each.
fn commit_to_both(rng: &mut Rng, state: &mut ColdState, model: &mut State) -> Vec<State> {
    let commands: Vec<_> = (0..=rng.below(5))
        .map(|_| any_command(rng, model))
        .collect();
    let mut passed = vec![model.clone()];
    for (command, revision) in commands.iter().zip(state.commit(&commands).unwrap()) {
        model.apply(command).unwrap();
        assert_eq!(revision, model.status().revision, "{command:?}");
        passed.push(model.clone());
    }
    state.prune(rng.below(6) as usize);
    passed
}

fn any_command(rng: &mut Rng, model: &State) -> Command {
    let (key, length) = (any_key(rng), rng.below(900) as usize);
    let put = Txn::new().then(Put::new(key.clone(), rng.text("xyz", length)));
    Command::Txn(match rng.below(16) {
        0 => {
            return Command::Compact(Revision(
                model.status().revision.0.saturating_sub(rng.below(30)),
            ));
        }
        1..4 => Txn::new().then(Delete::new(key)),
        4..6 => put.when(Compare::modified(key, Revision(0))),
        6..8 => put.when(Compare::version(any_key(rng), rng.below(3))),
        _ => put,
    })
}

fn any_range(rng: &mut Rng, model: &State) -> RangeRequest {
    let mut request = RangeRequest::new(match rng.below(3) {
        0 => Keys::one(any_key(rng)),
        1 => Keys::Between(any_key(rng).into(), any_key(rng).into()),
        _ => Keys::From(any_key(rng).into()),
    });
    let at = (model.status().revision.0 + 1).saturating_sub(rng.below(30));
    request.at = (rng.below(3) > 0).then_some(Revision(at));
    request.limit = rng.below(5) as usize;
    [request.total, request.keys_only, request.count_only] = [2, 5, 8].map(|n| rng.below(n) == 0);
    request
}

fn any_key(rng: &mut Rng) -> String {
    rng.text("abcd", 2)
}

fn assert_same(state: &ColdState, model: &State, request: &RangeRequest, seed: u64) {
    let (found, expected) = (state.range(request), model.range(request));
    assert_eq!(
        found.map_err(kind),
        expected.map_err(kind),
        "seed {seed}: {request:?}"
    );
}

/// All keys at every revision that `model` has, and at the one before.
fn history<T>(
    model: &State,
    range: impl Fn(&RangeRequest) -> Result<T>,
) -> Vec<Result<T, ErrorKind>> {
    let status = model.status();
    let all = |at| RangeRequest::new(Keys::all()).with_revision(Revision(at));
    let revisions = status.compacted.0.saturating_sub(1)..=status.revision.0;
    revisions.map(|at| range(&all(at)).map_err(kind)).collect()
}

fn fill_segment(state: &mut ColdState) -> Result<()> {
    let put = Put::new("large", vec![7; OPTIONS.segment_bytes as usize]);
    state
        .commit(&[Command::Txn(Txn::new().then(put))])
        .map(drop)
}

fn kind(error: Error) -> ErrorKind {
    error.kind().clone()
}

/// Sends what a power cut leaves of `disk` after so many more changes to it.
fn cut_power(disk: &MemoryDisk, after: u64, mut rng: Rng) -> mpsc::Receiver<MemoryDisk> {
    let (send, remains) = mpsc::channel();
    let (mut running, mut changes) = (Some(disk.clone()), 0..);
    disk.observe(move || {
        if let Some(disk) = running.take_if(|_| changes.next() == Some(after)) {
            send.send(disk.after_crash(&mut rng)).unwrap();
        }
    });
    remains
}

fn open(disk: &MemoryDisk) -> Result<(ColdState, Flusher)> {
    ColdState::open(Arc::new(disk.clone()), File(disk.clone()), OPTIONS)
}

fn disk() -> MemoryDisk {
    let disk = MemoryDisk::new();
    let mut file = disk.create(DATABASE).unwrap();
    file.write(CAPACITY, &[0; 8]).unwrap();
    file.sync().and_then(|()| disk.sync()).unwrap();
    disk
}

const DATABASE: &str = "values.redb";
const CAPACITY: u64 = 2 << 20;

/// redb's file. Those of a [`Disk`] cannot shrink, so it has a fixed capacity, and its length is written after that.
#[derive(Debug)]
struct File(MemoryDisk);

impl StorageBackend for File {
    fn len(&self) -> Result<u64, BackendError> {
        let mut length = [0; 8];
        self.read(CAPACITY, &mut length)?;
        Ok(u64::from_le_bytes(length))
    }
    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        assert!(length <= CAPACITY);
        let old = self.len()?;
        self.write(old, &vec![0; length.saturating_sub(old) as usize])?;
        self.write(CAPACITY, &length.to_le_bytes())
    }
    fn read(&self, at: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.open(DATABASE)?.read(at, out)?)
    }
    fn write(&self, at: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.open(DATABASE)?.write(at, data)?)
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.open(DATABASE)?.sync()?)
    }
}
