//! A mutation fuzzer for the decoders of the store crates.
//!
//! A target is a function that maps input bytes to a description of the outcome. It fails by
//! panicking, also in a spawned task. A normal test run replays the target's corpus
//! (`corpus/NAME.hex`, one input per line) and tries a fixed sequence of mutations. With
//! `LUTHIER_FUZZ_SECONDS=600`, each target runs for that long from a random seed, and inputs that
//! panic or produce a new outcome are added to the corpus.

use luthier_env::{Rng, first_panic, hex};
use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    hash::{BuildHasher, RandomState},
    io::Write,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    time::Instant,
};

/// Number of mutations in a normal test run.
const MUTATIONS_PER_RUN: usize = 5_000;
/// Pool size above which new inputs are no longer kept for further mutation.
const MAX_POOL_INPUTS: usize = 100;

/// Runs `target` on `seeds`, on its corpus, and on mutations of both.
///
/// # Panics
///
/// If the target rejects a seed or panics on any input.
#[expect(clippy::disallowed_methods, reason = "the duration is real time")]
pub fn fuzz<E: ToString>(
    name: &str,
    seeds: Vec<Vec<u8>>,
    target: impl Fn(&[u8]) -> Result<String, E>,
) {
    let seconds = std::env::var("LUTHIER_FUZZ_SECONDS").ok();
    let seconds = seconds.map(|s| {
        s.parse::<u64>()
            .expect("LUTHIER_FUZZ_SECONDS must be a whole number")
    });
    let file = corpus(name);
    let mut outcomes = BTreeSet::new();
    // Returns whether the outcome is new, or `None` if the target panicked.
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
            "{name} rejected a seed"
        );
    }
    let mut pool = seeds;
    pool.extend(
        fs::read_to_string(&file)
            .expect("failed to read the corpus")
            .lines()
            .map(unhex),
    );
    for input in &pool {
        assert!(is_new(input).is_some(), "{name} panics at {}", hex(input));
    }
    let mut rng = Rng::new(seconds.map_or(1, |_| RandomState::new().hash_one(name)));
    let started = Instant::now();
    let used = cpu_seconds();
    let mut rounds = 0;
    while seconds.map_or(rounds < MUTATIONS_PER_RUN, |s| {
        started.elapsed().as_secs() < s
    }) {
        rounds += 1;
        let input = mutate(&pool, &mut rng);
        let novelty = is_new(&input);
        if novelty.is_some_and(|new| !new || pool.len() >= MAX_POOL_INPUTS) {
            continue;
        }
        if seconds.is_some() {
            let mut corpus_file = OpenOptions::new()
                .append(true)
                .open(&file)
                .expect("failed to open the corpus");
            writeln!(corpus_file, "{}", hex(&input)).expect("failed to write to the corpus");
        }
        assert!(novelty.is_some(), "{name} panics at {}", hex(&input));
        pool.push(input);
    }
    let (used, outcomes) = (cpu_seconds() - used, outcomes.len());
    eprintln!("{name}: {rounds} inputs in {used:.1} s of CPU, {outcomes} outcomes");
}

/// Runs `work` on a new runtime with paused time, so that sleeps complete immediately.
pub fn in_virtual_time<T>(work: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build();
    runtime.expect("failed to build the runtime").block_on(work)
}

/// Packs several messages into one input, each prefixed with a one-byte length.
pub fn join(messages: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let part = |m: &[u8]| {
        [
            &[u8::try_from(m.len()).expect("the message exceeds 255 bytes")],
            m,
        ]
        .concat()
    };
    messages
        .into_iter()
        .flat_map(|m| part(m.as_ref()))
        .collect()
}

/// Splits an input into messages. This is the inverse of [`join`], and accepts any bytes.
pub fn split(mut input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = usize::from(*input.split_off_first()?);
        input.split_off(..length.min(input.len()))
    })
}

/// Returns the CPU time of this thread: `utime` plus `stime` from proc_pid_stat(5), which are in
/// hundredths of a second.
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
    /// `u64::MAX` as a protobuf varint.
    const MAX_VARINT: [u8; 10] = [255, 255, 255, 255, 255, 255, 255, 255, 255, 1];
    let mut below = |n: usize| rng.below(n as u64) as usize;
    let mut input = pool[below(pool.len())].clone();
    for _ in 0..=below(4) {
        let at = below(input.len());
        let Some(byte) = input.get_mut(at) else {
            input.push(below(256) as u8);
            continue;
        };
        // Most mutations preserve the length. Otherwise few inputs would pass the length checks of
        // nested messages.
        match below(12) {
            0..=2 => *byte ^= 1 << below(8),
            3..=6 => *byte = below(8) as u8,
            7 => *byte = below(256) as u8,
            8 => input.truncate(at),
            9 => drop(input.remove(at)),
            10 => {
                input.splice(at..=at, MAX_VARINT);
                // Adjust a nearby byte, which may be the length of the enclosing message.
                let length = &mut input[at.saturating_sub(below(16))];
                *length = length.wrapping_add(MAX_VARINT.len() as u8 - 1);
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

fn unhex(line: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&line[at..at + 2], 16).expect("the corpus has invalid hex");
    (0..line.len()).step_by(2).map(byte).collect()
}
