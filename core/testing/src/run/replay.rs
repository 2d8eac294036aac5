//! The second run of a seed that has failed, which shows whether the seed determines the run.

use super::{Failure, FailureKind, failure::Ending};
use crate::{TestCluster, shared::Shared};
use luthier_env::lock;
use serde::{Deserialize, Serialize};
use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{Arc, Mutex},
};

/// Later requests are not compared.
const MAX_STEPS: usize = 100_000;

pub(super) const STALLED: &str = "It was not run again, since its thread may still be running.";
const IN_REAL_TIME: &str = "It was not run again, since no seed determines a run in real time.";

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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Step {
    summary: String,
    body_hash: u64,
}

/// A run that has ended, in a form that another process can send.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Course {
    steps: Vec<Step>,
    /// `None` if it passed.
    ending: Option<Ending>,
}

impl Transcript {
    /// Returns the transcript of the run that `cluster` belongs to.
    pub(crate) fn of(cluster: &TestCluster) -> Self {
        let transcript = cluster.shared().transcript.get();
        transcript.cloned().unwrap_or_default()
    }

    /// Records the requests of `cluster` from now on.
    pub(super) fn follow(self, cluster: &TestCluster) {
        cluster.shared().transcript.get_or_init(|| self);
    }

    /// Returns the course of this run, which has passed or ended with `failure`.
    pub(crate) fn course(&self, failure: Option<&Failure>) -> Course {
        Course {
            steps: lock(&self.0).steps.clone(),
            ending: failure.map(Failure::ending),
        }
    }

    /// Adds to `failure`, the end of this run, whether `other` has repeated it.
    pub(crate) fn compare(&self, failure: Failure, other: &Course) -> Failure {
        let has_same_ending = other.ending == Some(failure.ending());
        if has_same_ending && lock(&self.0).steps == other.steps {
            return failure.with_replay("A second run repeated it exactly.".to_owned());
        }
        let outcome = match &other.ending {
            Some(_) if has_same_ending => "failed likewise, on another path".to_owned(),
            Some(ending) => {
                let cause = ending.message.lines().next().unwrap_or_default();
                format!("failed otherwise or at another time ({cause})")
            }
            None => "passed".to_owned(),
        };
        let explanation = self.explain(other);
        failure.with_replay(format!(
            "The seed does not determine this run: another one {outcome}.\n{explanation}"
        ))
    }

    /// Describes where `other`, a run with the same seed, left this one, and what may be the cause.
    pub(crate) fn explain(&self, other: &Course) -> String {
        let recorded = lock(&self.0);
        let place = divergence(&recorded.steps, &other.steps);
        let place = place.unwrap_or_else(|| "The processes sent the same requests.".to_owned());
        let sources = sources(&recorded).join("\n  ");
        format!("{place}\nThe difference may come from:\n  {sources}")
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

/// Calls `run` with a transcript for its plan. If that fails in virtual time, calls it again, and
/// adds the comparison to the first failure.
pub(crate) fn with_replay<T>(run: impl Fn(Transcript) -> Result<T, Failure>) -> Result<T, Failure> {
    let first = Transcript::default();
    run(first.clone()).map_err(|failure| {
        if failure.kind() == FailureKind::Stall {
            return failure.with_replay(STALLED.to_owned());
        }
        if failure.is_real_time() {
            return failure.with_replay(IN_REAL_TIME.to_owned());
        }
        let second = Transcript::default();
        let again = run(second.clone()).err();
        first.compare(failure, &second.course(again.as_ref()))
    })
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
    let is_interposed = || false;
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    let has_fixed_addresses = || false;

    let candidates = [
        (
            // Without the macro, a program is an executable, which preloads the hooks.
            !is_interposed() && (run.has_inner_process || !run.has_own_main),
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
