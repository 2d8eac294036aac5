//! `cargo xtask bench cold-values [KEYS [CGROUP]]`: the prototype beside the state in memory, over the same kind of log.
//!
//! Each stage is a process, so that its memory is its own. Those of the prototype join the cgroup in the directory `CGROUP`. Data
//! goes to `TMPDIR`, which must be on a disk.

use luthier_env::{Env, RealDisk, Rng};
use luthier_example_cold_values::{ColdState, Log, Options};
use luthier_store::{
    Command, Compare, Figure, Is, Keys, Put, RangeRequest, RangeResponse, Revision, State, Txn,
};
use nix::fcntl::{PosixFadviseAdvice as Advice, posix_fadvise};
use redb::backends::FileBackend;
use std::{
    env,
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::Path,
    process,
    sync::Arc,
    time::Duration,
};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const OPTIONS: Options = Options {
    cache_bytes: 16 << 20,
    segment_bytes: 4 << 20,
};
const GROUP: u64 = 64;
const SERIAL_UPDATES: u64 = 8000;
const GROUPS_OF_UPDATES: u64 = 500;
const STAGE: &str = "LUTHIER_BENCH_STAGE";

enum Subject {
    /// It writes no checkpoints, which favours it.
    Memory(Box<State>, Log),
    Cold(Box<ColdState>, File),
}

fn main() -> Outcome {
    let Ok(stage) = env::var(STAGE) else {
        return run_stages();
    };
    let keys = env::args()
        .nth(1)
        .map_or(Ok(512_000), |n| n.parse::<u64>())?;
    let keys = keys.max(1000).next_multiple_of(GROUP);
    match &stage[..] {
        "in memory" => {
            let log = Log::create(&RealDisk::new("memory")?, 1)?;
            let mut subject = Subject::Memory(Box::default(), log);
            writes(&mut subject, keys)?;
            reads(&subject, keys)?;
            subject.crash()
        }
        "prototype" => {
            let mut subject = Subject::open_cold()?;
            writes(&mut subject, keys)?;
            subject.crash()
        }
        _ => {
            let subject = Subject::open_cold()?;
            reads(&subject, keys)?;
            subject.crash()
        }
    }
}

fn run_stages() -> Outcome {
    let directory = tempfile::tempdir()?;
    for stage in ["in memory", "prototype", "prototype, after a crash"] {
        println!("\n{stage:32}  per second    p50 µs    p99 µs    max µs  KiB read each");
        let mut child = process::Command::new(env::current_exe()?);
        child.args(env::args().skip(1)).env(STAGE, stage);
        let status = child.current_dir(&directory).status()?;
        if !status.success() {
            return Err(format!("{stage}: {status}").into());
        }
    }
    Ok(())
}

fn writes(subject: &mut Subject, keys: u64) -> Outcome {
    let (env, mut rng) = (Env::real(), Rng::new(1));
    measure("commit of 64 creates", keys / GROUP, |n| {
        let group: Vec<_> = (0..GROUP).map(|i| put(n * GROUP + i, Is::Equal)).collect();
        Ok(time(&env, || subject.commit(&group))?.0)
    })?;
    println!("resident: {} MiB", figure("status", "VmRSS:")? >> 10);
    let mut update = |subject: &mut Subject, size| {
        let group: Vec<_> = (0..size)
            .map(|_| put(rng.below(keys), Is::Greater))
            .collect();
        Ok(time(&env, || subject.commit(&group))?.0)
    };
    measure("commit of 1 update", SERIAL_UPDATES, |_| update(subject, 1))?;
    measure("commit of 64 updates", GROUPS_OF_UPDATES, |_| {
        update(subject, GROUP)
    })?;
    subject.commit(&[Command::Compact(compacted(keys))])?;
    measure("the same, pruning 64", GROUPS_OF_UPDATES, |_| {
        update(subject, GROUP)
    })
}

fn reads(subject: &Subject, keys: u64) -> Outcome {
    let (env, mut rng) = (Env::real(), Rng::new(2));
    let newest = Revision(compacted(keys).0 + GROUPS_OF_UPDATES * GROUP);
    let read = |request: RangeRequest| {
        let (took, found) = time(&env, || subject.range(&request))?;
        assert_eq!((found.revision, found.kvs.len()), (newest, request.limit));
        assert!(found.kvs.iter().all(|kv| kv.value.starts_with(&kv.key)));
        Ok(took)
    };
    let get = |n| read(RangeRequest::new(key(n)).with_limit(1));
    let page = |n| {
        let from = Keys::From(format!("/registry/pods/{n:02x}").into());
        read(
            RangeRequest::new(from)
                .with_limit(500)
                .with_revision(compacted(keys)),
        )
    };
    // first, while redb's own cache has hardly a value
    measure("get, cold", 1000, |_| {
        subject.evict().and_then(|()| get(rng.below(keys)))
    })?;
    measure("page of 500, cold", 30, |n| {
        subject.evict().and_then(|()| page(n))
    })?;
    measure("get, any key", 20_000, |_| get(rng.below(keys)))?;
    (0..5000).try_for_each(|n| get(n % 1000).map(drop))?;
    measure("get, hot", 100_000, |_| get(rng.below(1000)))?;
    page(0)?;
    measure("page of 500, hot", 300, |_| page(0))
}

impl Subject {
    fn open_cold() -> Outcome<Self> {
        if let Some(cgroup) = env::args().nth(2) {
            fs::write(
                Path::new(&cgroup).join("cgroup.procs"),
                process::id().to_string(),
            )?;
        }
        let (env, disk) = (Env::real(), Arc::new(RealDisk::new("cold")?));
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open("cold/values.redb")?;
        posix_fadvise(&file, 0, 0, Advice::POSIX_FADV_RANDOM)?; // no read-ahead
        posix_fadvise(&file, 0, 0, Advice::POSIX_FADV_DONTNEED)?;
        let backend = FileBackend::new(file.try_clone()?);
        let (took, (state, flusher)) = time(&env, || Ok(ColdState::open(disk, backend, OPTIONS)?))?;
        println!("opened at revision {} in {took:.2?}", state.revision());
        let flush = async { flusher.run().inspect_err(|e| eprintln!("{e:?}")) };
        env.thread("flusher", flush).detach();
        Ok(Self::Cold(Box::new(state), file))
    }

    /// Prunes as many values as it writes, if there are any.
    fn commit(&mut self, commands: &[Command]) -> Outcome {
        match self {
            Self::Memory(state, log) => {
                log.append(commands)?;
                commands.iter().try_for_each(|c| state.apply(c).map(drop))?;
                state.prune(commands.len());
            }
            Self::Cold(state, _) => {
                state.commit(commands)?;
                state.prune(commands.len());
            }
        }
        Ok(())
    }

    fn range(&self, request: &RangeRequest) -> Outcome<RangeResponse> {
        Ok(match self {
            Self::Memory(state, _) => state.range(request)?,
            Self::Cold(state, _) => state.range(request)?,
        })
    }

    /// Drops the database from the kernel's page cache.
    fn evict(&self) -> Outcome {
        if let Self::Cold(_, file) = self {
            posix_fadvise(file, 0, 0, Advice::POSIX_FADV_DONTNEED)?;
        }
        Ok(())
    }

    /// Ends the process with nothing closed, wherever the flusher stands.
    fn crash(&self) -> Outcome {
        println!(
            "resident at most: {} MiB",
            figure("status", "VmHWM:")? >> 10
        );
        if let Self::Cold(_, file) = self {
            println!("database: {} MiB", (file.metadata()?.blocks() * 512) >> 20);
        }
        process::exit(0)
    }
}

/// 40 bytes. Neighbours in key order are far apart in revision, which is the worst case for pages.
fn key(n: u64) -> String {
    format!("/registry/pods/{:016x}/{n:08x}", Rng::new(n).next_u64())
}

/// Puts 1 to 3 KiB if the key's revision `is` so to 0.
fn put(n: u64, is: Is) -> Command {
    let mut value = key(n).into_bytes();
    value.resize(1024 + Rng::new(!n).below(2049) as usize, b'v');
    let compare = Compare::new(key(n), is, Figure::Modified(Revision(0)));
    Command::Txn(Txn::new().when(compare).then(Put::new(key(n), value)))
}

/// The revision before the last round of updates.
fn compacted(keys: u64) -> Revision {
    Revision(1 + keys + SERIAL_UPDATES + GROUPS_OF_UPDATES * GROUP)
}

fn time<T>(env: &Env, work: impl FnOnce() -> Outcome<T>) -> Outcome<(Duration, T)> {
    let begun = env.now().0;
    let result = work()?;
    Ok((env.now().0 - begun, result))
}

/// The rate is by the clock, preparations included: the flusher works during those too.
fn measure(name: &str, count: u64, each: impl FnMut(u64) -> Outcome<Duration>) -> Outcome {
    let before = figure("io", "read_bytes:")?;
    let (all, mut times) = time(&Env::real(), || {
        (0..count).map(each).collect::<Outcome<Vec<_>>>()
    })?;
    let read = (figure("io", "read_bytes:")? - before) as f64 / 1024.0 / count as f64;
    times.sort_unstable();
    let rate = count as f64 / all.as_secs_f64();
    let [p50, p99, max] =
        [50, 99, 100].map(|p| times[(times.len() * p).div_ceil(100) - 1].as_secs_f64() * 1e6);
    println!("{name:32}{rate:12.0}{p50:10.1}{p99:10.1}{max:10.0}{read:15.1}");
    Ok(())
}

/// The number after `label` in a file of `/proc/self`.
fn figure(file: &str, label: &str) -> Outcome<u64> {
    let text = fs::read_to_string(Path::new("/proc/self").join(file))?;
    let mut words = text.split_whitespace().skip_while(|word| *word != label);
    Ok(words
        .nth(1)
        .ok_or(format!("no {label} in {file}"))?
        .parse()?)
}
