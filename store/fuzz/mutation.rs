//! A mutation loop for the decoders of the store's crates.
//!
//! A target is a function from bytes to an outcome in words. It fails by panicking, in a task too. A test run replays the target's corpus,
//! `corpus/NAME.hex` with one input a line, and tries a fixed sequence of mutations. With `LUTHIER_FUZZ_SECONDS=600` each target
//! runs that long from a new seed, and inputs that panic or have a new outcome are added to the corpus.

use luthier_env::{Rng, first_panic};
use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    hash::{BuildHasher, RandomState},
    io::Write,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    time::Instant,
};

/// Mutations in a test run.
const ROUNDS: usize = 5_000;
/// Inputs that are mutated further, at most.
const POOL: usize = 100;

/// Runs `target` on `seeds`, which it must accept, on its corpus, and on mutations of both.
#[expect(clippy::disallowed_methods, reason = "the duration is real time")]
pub fn fuzz<E: ToString>(
    name: &str,
    seeds: Vec<Vec<u8>>,
    target: impl Fn(&[u8]) -> Result<String, E>,
) {
    let seconds = std::env::var("LUTHIER_FUZZ_SECONDS").ok();
    let seconds = seconds.map(|s| {
        s.parse::<u64>()
            .expect("LUTHIER_FUZZ_SECONDS is a whole number")
    });
    let file = corpus(name);
    let mut outcomes = BTreeSet::new();
    // `None`: it panicked
    let mut is_new = |input: &[u8]| {
        let (outcome, panic) = first_panic(|| catch_unwind(AssertUnwindSafe(|| target(input))));
        let outcome = outcome.ok().filter(|_| panic.is_none())?;
        let outcome = outcome.unwrap_or_else(|e| e.to_string());
        Some(outcomes.insert(outcome.replace(|c: char| c.is_ascii_digit(), "")))
    };
    for seed in &seeds {
        assert_eq!(
            target(seed).err().map(|e| e.to_string()),
            None,
            "a seed of {name}"
        );
    }
    let mut pool = seeds;
    pool.extend(
        fs::read_to_string(&file)
            .expect("a corpus")
            .lines()
            .map(unhex),
    );
    for input in &pool {
        assert!(is_new(input).is_some(), "{name} panics at {}", hex(input));
    }
    let mut rng = Rng::new(seconds.map_or(1, |_| RandomState::new().hash_one(name)));
    let (began, used, mut rounds) = (Instant::now(), cpu_seconds(), 0);
    while seconds.map_or(rounds < ROUNDS, |s| began.elapsed().as_secs() < s) {
        rounds += 1;
        let input = mutate(&pool, &mut rng);
        let verdict = is_new(&input);
        if verdict.is_some_and(|new| !new || pool.len() >= POOL) {
            continue;
        }
        if seconds.is_some() {
            let mut kept = OpenOptions::new()
                .append(true)
                .open(&file)
                .expect("a corpus");
            writeln!(kept, "{}", hex(&input)).expect("the corpus can be written");
        }
        assert!(verdict.is_some(), "{name} panics at {}", hex(&input));
        pool.push(input);
    }
    let (used, outcomes) = (cpu_seconds() - used, outcomes.len());
    eprintln!("{name}: {rounds} inputs in {used:.1} s of CPU, {outcomes} outcomes");
}

/// Runs the work of one input in a runtime of its own, where waiting costs nothing.
pub fn in_virtual_time<T>(work: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(work)
}

/// Several messages as one input, each after a byte with its length.
pub fn join(messages: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let part = |m: &[u8]| [&[u8::try_from(m.len()).expect("a short message")], m].concat();
    messages
        .into_iter()
        .flat_map(|m| part(m.as_ref()))
        .collect()
}

/// The reverse of [`join`], for any bytes.
pub fn split(mut input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = usize::from(*input.split_off_first()?);
        input.split_off(..length.min(input.len()))
    })
}

/// What this thread has used: `utime` and `stime` of proc_pid_stat(5), which count hundredths.
fn cpu_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/thread-self/stat").unwrap_or_default();
    let fields = stat.rsplit(") ").take(1).flat_map(|rest| rest.split(' '));
    fields
        .skip(11)
        .take(2)
        .flat_map(str::parse::<f64>)
        .sum::<f64>()
        / 100.0
}

fn mutate(pool: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
    /// `u64::MAX` as a varint of protocol buffers.
    const LARGEST: [u8; 10] = [255, 255, 255, 255, 255, 255, 255, 255, 255, 1];
    let mut below = |n: usize| rng.below(n as u64) as usize;
    let mut input = pool[below(pool.len())].clone();
    for _ in 0..=below(4) {
        let at = below(input.len());
        let Some(byte) = input.get_mut(at) else {
            input.push(below(256) as u8);
            continue;
        };
        // most keep the length, or little would get past the lengths of nested messages
        match below(12) {
            0..=2 => *byte ^= 1 << below(8),
            3..=6 => *byte = below(8) as u8,
            7 => *byte = below(256) as u8,
            8 => input.truncate(at),
            9 => drop(input.remove(at)),
            10 => {
                input.splice(at..=at, LARGEST);
                // with luck, the length of the message that it is in
                let length = &mut input[at.saturating_sub(below(16))];
                *length = length.wrapping_add(LARGEST.len() as u8 - 1);
            }
            _ => {
                let other = &pool[below(pool.len())];
                let part = other.iter().skip(below(other.len())).take(below(64));
                input.splice(at..at, part.copied());
            }
        }
    }
    input
}

fn corpus(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    folder.join(name).with_extension("hex")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn unhex(line: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&line[at..at + 2], 16).expect("hexadecimal");
    (0..line.len()).step_by(2).map(byte).collect()
}
