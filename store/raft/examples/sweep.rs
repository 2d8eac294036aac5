//! Runs simulated clusters over a range of seeds, and lists the seeds that violate a guarantee.
//!
//! Usage: `cargo xtask sweep 0..100000 --log FILE`. The log gets one line per seed. Seeds that are
//! already in the log are counted but not run again, so repeating the command resumes a sweep. With
//! a single seed instead of a range, it prints that seed's history.

use luthier_store_raft::testing::{Simulation, check};
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    fmt,
    fs::File,
    io::{self, Write},
    num::NonZero,
    ops::Range,
    process::ExitCode,
    sync::{Mutex, mpsc},
    thread,
};

/// The system allocator would take a fifth of the run time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "usage: sweep FIRST..END [--threads N] [--log FILE]\n       sweep SEED";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let done = match &args[..] {
        [seed] if let Ok(seed) = seed.parse() => replay(seed),
        _ => Sweep::parse(&args).map_or(Err(USAGE.into()), Sweep::run),
    };
    done.inspect_err(|e| eprintln!("{e}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn replay(seed: u64) -> Result<()> {
    let history = Simulation::mixed(seed).run();
    write!(io::stdout(), "{history}")?;
    check(&history)?;
    Ok(())
}

struct Sweep {
    seeds: Range<u64>,
    threads: NonZero<usize>,
    log: Option<String>,
}

impl Sweep {
    fn parse(args: &[String]) -> Option<Self> {
        let (first, end) = args.first()?.split_once("..")?;
        let mut sweep = Self {
            seeds: first.parse().ok()?..end.parse().ok()?,
            threads: thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN),
            log: None,
        };
        for option in args[1..].chunks(2) {
            match option {
                [name, count] if name == "--threads" => sweep.threads = count.parse().ok()?,
                [name, file] if name == "--log" => sweep.log = Some(file.clone()),
                _ => return None,
            }
        }
        (!sweep.seeds.is_empty()).then_some(sweep)
    }

    fn run(self) -> Result<()> {
        let (mut log, mut rows) = self.resume()?;
        let left: Vec<_> = self
            .seeds
            .clone()
            .filter(|s| !rows.contains_key(s))
            .collect();
        let left = Mutex::new(left.into_iter());
        let next = || left.lock().ok()?.next();
        thread::scope(|scope| -> Result<()> {
            let (done, finished) = mpsc::channel();
            for done in vec![done; self.threads.get()] {
                scope.spawn(move || {
                    std::iter::from_fn(next).try_for_each(|seed| done.send(Row::of(seed)))
                });
            }
            for row in finished {
                log.write_all(format!("{row}\n").as_bytes())?;
                rows.insert(row.seed, row);
                if rows.len().is_multiple_of(1000) {
                    let failed = rows.values().filter(|r| r.failed()).count();
                    eprintln!("{} seeds, {failed} failed", rows.len());
                }
            }
            Ok(())
        })?;
        self.report(&rows.into_values().collect::<Vec<_>>())
    }

    /// Opens the log, and returns it with its existing rows for these seeds.
    fn resume(&self) -> Result<(Box<dyn Write>, BTreeMap<u64, Row>)> {
        let Some(path) = &self.log else {
            return Ok((Box::new(io::sink()), BTreeMap::new()));
        };
        let file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(path)?;
        let mut rows = BTreeMap::new();
        for line in io::read_to_string(&file)?.lines() {
            let row = Row::parse(line)
                .ok_or_else(|| format!("{path}: cannot parse the line `{line}`"))?;
            rows.extend(self.seeds.contains(&row.seed).then_some((row.seed, row)));
        }
        Ok((Box::new(file), rows))
    }

    fn report(&self, rows: &[Row]) -> Result<()> {
        let distinct: BTreeSet<_> = rows.iter().map(|r| r.fingerprint).collect();
        println!(
            "seeds {:?}: {} histories, {} distinct",
            self.seeds,
            rows.len(),
            distinct.len()
        );
        println!(
            "{:24}{:>10}{:>10}{:>10}",
            "in a history", "least", "mean", "most"
        );
        print_summary("operations", rows.iter().map(|r| r.operations));
        print_summary("  that succeeded", rows.iter().map(|r| r.succeeded));
        print_summary("faults", rows.iter().map(|r| r.faults));
        print_summary("µs of CPU", rows.iter().map(|r| r.cpu_micros));
        for members in [3, 5] {
            let some = rows
                .iter()
                .filter(|r| Simulation::mixed(r.seed).members() == members);
            print_summary(
                &format!("  with {members} members"),
                some.map(|r| r.cpu_micros),
            );
        }
        let failed: Vec<_> = rows.iter().filter(|r| r.failed()).collect();
        for row in &failed {
            println!("seed {}: {}", row.seed, row.result);
        }
        match failed.len() {
            0 => Ok(()),
            count => Err(format!("{count} seeds failed").into()),
        }
    }
}

fn print_summary(name: &str, values: impl Iterator<Item = u64> + Clone) {
    if let Some((min, max)) = values.clone().min().zip(values.clone().max()) {
        let mean = values.clone().sum::<u64>() / values.count() as u64;
        println!("{name:24}{min:10}{mean:10}{max:10}");
    }
}

/// The result of one seed, which is one line of the log.
struct Row {
    seed: u64,
    fingerprint: u64,
    operations: u64,
    succeeded: u64,
    faults: u64,
    /// The CPU time for running and checking the seed.
    cpu_micros: u64,
    result: String,
}

const PASSED: &str = "passed";

impl Row {
    fn of(seed: u64) -> Self {
        let began = cpu_micros();
        let history = Simulation::mixed(seed).run();
        let result = check(&history).map_or_else(|e| e.to_string(), |_| PASSED.to_owned());
        Self {
            seed,
            fingerprint: history.fingerprint(),
            operations: history.operations.len() as u64,
            succeeded: history
                .operations
                .iter()
                .filter_map(|o| o.revision())
                .count() as u64,
            faults: history.faults.len() as u64,
            cpu_micros: cpu_micros() - began,
            result: result.replace('\n', " "),
        }
    }

    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.splitn(7, ' ');
        let mut number = || fields.next()?.parse().ok();
        Some(Self {
            seed: number()?,
            fingerprint: number()?,
            operations: number()?,
            succeeded: number()?,
            faults: number()?,
            cpu_micros: number()?,
            result: fields.next()?.to_owned(),
        })
    }

    fn failed(&self) -> bool {
        self.result != PASSED
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} ", self.seed, self.fingerprint, self.operations)?;
        write!(f, "{} {} {} ", self.succeeded, self.faults, self.cpu_micros)?;
        f.write_str(&self.result)
    }
}

/// Returns the CPU time that this thread has used.
fn cpu_micros() -> u64 {
    let usage =
        getrusage(UsageWho::RUSAGE_THREAD).expect("getrusage failed for the current thread");
    (usage.user_time() + usage.system_time()).num_microseconds() as u64
}
