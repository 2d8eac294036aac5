//! The second run of a seed that has failed, which shows whether the seed determines the run.

use super::{Failure, FailureKind};
use crate::{
    TestCluster,
    shared::{Shared, lock},
};
use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{Arc, Mutex},
};

/// Later requests are not compared.
const MAX_STEPS: usize = 100_000;

/// The requests of the processes of one run, in the order in which they were sent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transcript(Arc<Mutex<Recorded>>);

#[derive(Debug, Default)]
struct Recorded {
    steps: Vec<Step>,
    /// Whether any process ran inside the test, and whether any had its own `main`.
    has_inner_process: bool,
    has_own_main: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct Step {
    summary: String,
    body_hash: u64,
}

impl Transcript {
    /// Records the requests of `cluster` from now on.
    pub(crate) fn follow(self, cluster: &TestCluster) {
        cluster.shared().transcript.get_or_init(|| self);
    }
}

impl Shared {
    /// Records a request of the process `actor`, if the run has a transcript.
    pub(crate) fn transcribe(&self, actor: &str, request: &dyn ToString, body: &[u8]) {
        let Some(transcript) = self.transcript.get() else {
            return;
        };
        let seconds = self.env.now().0.as_secs_f64();
        let mut hasher = DefaultHasher::new();
        body.hash(&mut hasher);
        let steps = &mut lock(&transcript.0).steps;
        if steps.len() < MAX_STEPS {
            steps.push(Step {
                summary: format!("{seconds:.3}s {actor}: {}", request.to_string()),
                body_hash: hasher.finish(),
            });
        }
    }

    /// Records the sort of a process that starts, which decides what its seed determines.
    pub(crate) fn transcribe_start(&self, has_own_main: bool) {
        if let Some(transcript) = self.transcript.get() {
            let mut recorded = lock(&transcript.0);
            recorded.has_own_main |= has_own_main;
            recorded.has_inner_process |= !has_own_main;
        }
    }
}

/// Calls `run`, whose scenario must [`follow`](Transcript::follow) the transcript. If that fails, calls it
/// again, and adds the comparison to the first failure.
pub(crate) fn with_replay<T>(run: impl Fn(Transcript) -> Result<T, Failure>) -> Result<T, Failure> {
    let (first, second) = (Transcript::default(), Transcript::default());
    let failure = match run(first.clone()) {
        Ok(value) => return Ok(value),
        Err(failure) => failure,
    };
    if failure.kind() == FailureKind::Stall {
        let verdict = "It was not run again, since its thread may still be running.";
        return Err(failure.with_replay(verdict.to_owned()));
    }
    let again = run(second.clone()).err();
    let verdict = compare(&failure, again.as_ref(), &lock(&first.0), &lock(&second.0));
    Err(failure.with_replay(verdict))
}

fn compare(
    failure: &Failure,
    again: Option<&Failure>,
    first: &Recorded,
    second: &Recorded,
) -> String {
    let divergence = divergence(&first.steps, &second.steps);
    let ending = match again {
        Some(again) if again.has_ending_of(failure) && divergence.is_none() => {
            return "A second run repeated it exactly.".to_owned();
        }
        Some(again) if again.has_ending_of(failure) => {
            "failed likewise, on another path".to_owned()
        }
        Some(again) => {
            let cause = again.message().lines().next().unwrap_or_default();
            format!("failed otherwise or at another time ({cause})")
        }
        None => "passed".to_owned(),
    };
    let place = divergence.unwrap_or_else(|| "The processes sent the same requests.".to_owned());
    let sources = sources(first).join("\n  ");
    format!(
        "The seed does not determine this run: a second one {ending}.\n{place}\n\
         The difference may come from:\n  {sources}"
    )
}

/// Describes the first request in which two runs differ.
fn divergence(first: &[Step], second: &[Step]) -> Option<String> {
    let index = (0..first.len().max(second.len())).find(|&i| first.get(i) != second.get(i))?;
    let [first, second] =
        [first, second].map(|steps| steps.get(index).map_or("none", |step| &step.summary));
    let number = index + 1;
    Some(if first == second {
        format!("They diverged in the body of request {number}:\n  {first}")
    } else {
        format!("They diverged at request {number}:\n  first:  {first}\n  second: {second}")
    })
}

/// Lists what the seed left open in this run, the most likely first.
fn sources(run: &Recorded) -> Vec<&'static str> {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    use luthier_sim::interposition::{has_fixed_addresses, is_interposed};
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    let (has_fixed_addresses, is_interposed) = (|| false, || false);

    let candidates = [
        (
            !is_interposed(),
            "the system clock, random numbers and the order of hash maps, since this binary \
             lacks `interpose!()`",
        ),
        (
            run.has_inner_process,
            "statics, threads, `select!` and the order of hash maps in a process that runs inside \
             the test, which `process_main` would determine",
        ),
        (
            run.has_own_main && !has_fixed_addresses(),
            "the order of hashbrown's maps, since this system forbids turning off address \
             randomization, as Docker's default seccomp profile does",
        ),
        (
            true,
            "files, process IDs, and whatever the scenario or a mock keeps between runs",
        ),
    ];
    let possible = candidates.into_iter().filter(|(applies, _)| *applies);
    possible.map(|(_, source)| source).collect()
}
