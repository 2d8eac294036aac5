//! One run for each point at which a process can crash, and the comparison of their end states.

mod diff;
mod end_state;
mod masks;
mod offsets;
mod readiness;
mod revisions;
mod rollouts;
mod variation;

pub(super) use diff::{Change, Difference, below, overlap, shorten};
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub(super) use end_state::LEADER_RECORD;
pub(super) use end_state::{Objects, remove, store_prefix};
pub(super) use masks::{Masks, UNKNOWN_UID};
pub(super) use offsets::{DerivedValues, Offsets, Reference};
pub(super) use revisions::Revisions;
pub(super) use variation::{SecretValues, Variation, may_be_variation};

use super::{
    Builder, Failure, FailureKind, Result, TestCluster,
    process::{Moment, Outcome, Write},
    run::{History, Plan, Transcript, add_history, or_panic, with_replay},
};
use end_state::EndState;
use luthier_env::lock;
use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Debug},
    sync::Arc,
    time::Duration,
};

/// After the scenario, writes are crash points for this long. The state is read after as long
/// again, which lets the last crash end and a Lease of 15 s change hands.
pub(super) const TAIL: Duration = Duration::from_secs(30);
/// The time for which two runs that differ are continued, to see whether one was only slower.
pub(super) const LONG_TAIL: Duration = Duration::from_secs(660);
/// The number of undisturbed runs with other entropy, from which random values are learned.
pub(super) const LEARNING_RUNS: u32 = 3;
/// A process that changes one object more often than this is taken to be in a loop, or to poll.
const MAX_REPEATED_CHANGES: usize = 100;

/// A point just before or just after one write of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CrashPoint {
    process: String,
    pub(super) moment: Moment,
    number: usize,
    write: String,
}

impl CrashPoint {
    /// Returns the name of the process.
    pub fn process(&self) -> &str {
        &self.process
    }

    /// Returns whether the write took effect before the crash.
    pub fn is_after_write(&self) -> bool {
        self.moment == Moment::After
    }

    /// Returns the argument of [`crash_after_write`](super::Process::crash_after_write) or
    /// [`crash_before_write`](super::Process::crash_before_write) that gives this crash.
    pub fn number(&self) -> usize {
        self.number
    }

    /// Returns the write, such as `patch sites/status default/shop`.
    pub fn write(&self) -> &str {
        &self.write
    }

    /// Creates a point whose write is not known yet.
    pub(super) fn at(process: &str, moment: Moment, number: usize) -> Self {
        Self {
            process: process.to_owned(),
            moment,
            number,
            write: String::new(),
        }
    }
}

impl CrashPoint {
    /// Returns the line for [`Explorer::replay`](crate::Explorer::replay).
    pub(crate) fn step(&self) -> String {
        let side = self.side();
        format!("{}: crash {side} write {}", self.process, self.number)
    }

    fn side(&self) -> &'static str {
        if self.is_after_write() {
            "after"
        } else {
            "before"
        }
    }
}

impl fmt::Display for CrashPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let side = self.side();
        write!(
            f,
            "{side} write {} of {:?} ({})",
            self.number, self.process, self.write
        )
    }
}

/// The outcome of one run of the scenario.
pub(super) struct Trial<T> {
    returned: T,
    state: EndState,
    revisions: Revisions,
    /// The values of Secrets that a process has replaced.
    pub(super) replaced: BTreeSet<variation::Place>,
    pub(super) points: Vec<CrashPoint>,
    has_crashed: bool,
    history: History,
    transcript: Transcript,
}

/// Whether a comparison includes the record of earlier specs, such as old ReplicaSets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rollouts {
    Compared,
    Ignored,
}

impl Builder {
    /// Sets the seed of all runs of [`each_crash_point`](Self::each_crash_point) and
    /// [`explore`](Self::explore). The default is 0.
    pub fn with_crash_seed(mut self, seed: u64) -> Self {
        let earlier = self.run.crash_seed.replace(seed);
        self.set_once("with_crash_seed", earlier, seed)
    }

    pub(super) fn crash_seed(&self) -> u64 {
        self.run.crash_seed.unwrap_or(0)
    }

    /// Leaves a field of every object of `kind`, such as a count of attempts, out of the end states
    /// that [`each_crash_point`](Self::each_crash_point) and [`explore`](Self::explore) compare.
    /// [`settle`](TestCluster::settle) does not wait for it either.
    ///
    /// `pointer` is a JSON pointer, such as `/data/password`. An empty one leaves out the whole
    /// kind. Calls add up. An unknown kind or a malformed pointer fails the first run.
    pub fn with_ignored_field(
        mut self,
        kind: impl Into<String>,
        pointer: impl Into<String>,
    ) -> Self {
        self.run.ignored_fields.push((kind.into(), pointer.into()));
        self
    }

    /// Checks that `scenario` ends in the same state wherever a [`Process`](super::Process)
    /// crashes, and returns the points that it tested.
    ///
    /// # Expected flow
    /// 1. The scenario runs once, as in [`run`](Self::run), and the writes of its processes are
    ///    recorded.
    /// 2. It runs twice more for each write. The process is killed just before it sends the write,
    ///    or after the write took effect and before the response. It restarts a second later. A
    ///    write that is rejected or changes nothing is tested only the first time that it occurs.
    /// 3. A virtual minute after the scenario returns, the cluster's objects are compared with
    ///    those of the first run, and so is the value that it returned.
    ///
    /// The comparison leaves out UIDs, resource versions, generations, managed fields, RFC 3339
    /// timestamps, generated names, PEM blocks, allocated addresses and ports, the placement of
    /// pods, the details of the status of pods and nodes, Events, Leases, the endpoints that the
    /// cluster derives from pods, and a CronJob's status and scheduled Jobs. It also leaves out
    /// values that differ between runs with other random numbers, the same timing and no crash,
    /// such as a generated password, unless a process replaces one in a Secret. The same goes for
    /// values that are derived from resource versions, generations or durations.
    ///
    /// # Assumptions
    /// The scenario creates its mocks itself, so that each run starts afresh. It calls
    /// [`settle`](TestCluster::settle) before it returns their state, since the process may be
    /// down when the last condition is met. If the process requeues unfinished work for over a
    /// minute, it calls [`settle_for`](TestCluster::settle_for) with a longer time.
    ///
    /// Only the end is compared. A scenario that ends by deleting an owner also deletes a duplicate
    /// child, so test creation in a scenario of its own.
    ///
    /// # Panics
    /// Panics if any run fails, if an end state differs, or if no process writes. The report names
    /// the crash point, its write and the differences, and whether a second run repeated them.
    #[track_caller]
    pub fn each_crash_point<T: PartialEq + Debug + Send + 'static>(
        &self,
        scenario: impl AsyncFn(TestCluster) -> Result<T> + Send + Sync + 'static,
    ) -> Vec<CrashPoint> {
        or_panic(self.try_each_crash_point(scenario))
    }

    /// Runs `scenario` as [`each_crash_point`](Self::each_crash_point) does.
    ///
    /// # Errors
    /// Returns the first failure instead of panicking.
    pub fn try_each_crash_point<T: PartialEq + Debug + Send + 'static>(
        &self,
        scenario: impl AsyncFn(TestCluster) -> Result<T> + Send + Sync + 'static,
    ) -> Result<Vec<CrashPoint>, Failure> {
        let seed = self.crash_seed();
        let builder = self.sharing_renderings();
        let scenario = Arc::new(scenario);
        let attempt_in =
            |builder: &Self, crash: Option<&CrashPoint>, rest: Duration, transcript: Transcript| {
                let scenario = scenario.clone();
                let is_clean = crash.is_none();
                let plan = Plan {
                    seed: builder.crash_seed(),
                    crash: crash.cloned(),
                    extra_time: TAIL * 2 + rest + readiness::limit(builder.run.pace) * 2,
                    transcript,
                };
                builder.execute(plan, async move |c: TestCluster| {
                    let returned = scenario(c.clone()).await?;
                    conclude(&c, returned, is_clean, c.pace().shorten(rest)).await
                })
            };
        let attempt = |crash: Option<&CrashPoint>, rest, transcript| {
            attempt_in(&builder, crash, rest, transcript)
        };

        let clean = with_replay(|transcript| attempt(None, TAIL, transcript))?;
        let learned = OnceCell::new();
        let learn = || {
            // The scenario itself may be at fault, as with a mock that outlives its run.
            let again = clean.repeat(|transcript| attempt(None, TAIL, transcript))?;
            let mut variation = Variation::default();
            clean.check_equal(&again, &variation, seed, "Create mocks inside the scenario, and leave random values out with `with_ignored_field`.")?;
            let others = (1..=LEARNING_RUNS).map(|index| builder.with_other_entropy(index));
            let others = others.flat_map(|it| attempt_in(&it, None, TAIL, Transcript::default()));
            let others = Vec::from_iter(others);
            for other in &others {
                variation.learn(&clean, other);
            }
            if builder.run.pace.is_real() {
                let ends = std::iter::once(&clean).chain(&others);
                variation.forget_repeating(&Vec::from_iter(ends.map(|end| vec![end])));
            }
            Ok::<_, Failure>(variation)
        };

        let derived = DerivedValues::default();
        let variation_for = |trial: &Trial<T>| {
            let variation = learned.get_or_init(learn).clone()?;
            if !may_be_variation(&clean.differences(trial, Rollouts::Compared, &variation)) {
                return Ok::<_, Failure>(variation);
            }
            let reference = Reference {
                builder: &builder,
                end: &clean,
                variation: &variation,
                run: &|other| attempt_in(other, None, LONG_TAIL, Transcript::default()).ok(),
            };
            Ok(derived.variation(&reference, [&clean, trial]))
        };

        let mut tested = vec![];
        for point in &clean.points {
            let checked = with_replay(|transcript| {
                let trial = attempt(Some(point), TAIL, transcript)?;
                if clean.compare(&trial, &Variation::default()).is_some() {
                    clean.check_crash(&trial, &variation_for(&trial)?, point, seed)?;
                }
                Ok(trial.has_crashed)
            });
            let failure = match checked {
                Ok(has_crashed) => {
                    // A process that reads the system clock may write less often than at first.
                    tested.extend(has_crashed.then(|| point.clone()));
                    continue;
                }
                Err(failure) => failure,
            };

            if failure.kind() != FailureKind::EndStateDiffers {
                return Err(failure);
            }
            let variation = learned.get_or_init(learn).clone()?;

            // Still a failure: a duplicate that expires would also leave no trace in the end.
            let later = |crash| attempt(crash, LONG_TAIL, Transcript::default());
            let continued =
                later(None).and_then(|clean| Ok(clean.compare(&later(Some(point))?, &variation)));
            return Err(match continued {
                Ok(Some(_)) => failure,
                Ok(None) => failure.with_note(&format!(
                    "The difference is gone {LONG_TAIL:?} later. If a run only waited for a \
                     requeue, end the scenario with `settle_for` and a longer time."
                )),
                Err(other) => failure.with_note(&format!(
                    "A run that was continued for {LONG_TAIL:?} also failed: {}",
                    other.message()
                )),
            });
        }
        if tested.is_empty() {
            let message = "there is no crash point, because no process wrote anything. Start the \
                operator with `TestCluster::process`, and give it something to do";
            return Err(clean.failure(seed, FailureKind::Untested, message.to_owned()));
        }
        Ok(tested)
    }
}

/// Lets the cluster come to rest after the scenario, and reads its state.
pub(super) async fn conclude<T>(
    cluster: &TestCluster,
    returned: T,
    is_clean: bool,
    rest: Duration,
) -> Result<Trial<T>> {
    let ledgers = || cluster.faults().traffic().lock().processes.clone();
    cluster.env().sleep(cluster.pace().shorten(TAIL)).await;
    let traffic = cluster.faults().traffic();
    // As for `settle`, a process may then record up to two polls a second.
    let may_poll = traffic.interceptor().is_some() || !traffic.lock().ignored_fields.is_empty();
    let polls = if may_poll {
        2 * cluster.env().now().0.as_secs() as usize
    } else {
        0
    };

    let mut points = vec![];
    for (process, ledger) in ledgers().iter().filter(|_| is_clean) {
        let ledger = lock(ledger);
        let sent = ledger.sent;
        let kept = ledger.writes.len();
        if sent > kept {
            return Err(
                format!("{process:?} made {sent} writes; at most {kept} can be tested").into(),
            );
        }
        points.extend(crash_points(process, ledger.writes.iter(), polls)?);
    }
    readiness::rest_once_ready(cluster, rest).await?;
    Ok(Trial {
        points,
        ..Trial::read(cluster, returned).await?
    })
}

impl<T> Trial<T> {
    /// Reads the present state of a run, without its crash points.
    pub(super) async fn read(cluster: &TestCluster, returned: T) -> Result<Self> {
        let traffic = cluster.faults().traffic();
        let ignored = traffic.lock().ignored_fields.clone();
        let state = EndState::read(cluster, &ignored).await?;
        let ledgers = traffic.lock().processes.clone();
        let replaced = traffic.lock().secret_values.replaced.clone();
        let revisions = traffic.lock().revisions.clone();
        Ok(Self {
            returned,
            state,
            replaced,
            revisions,
            points: vec![],
            has_crashed: !ledgers
                .values()
                .any(|ledger| lock(ledger).has_planned_crash()),
            history: History::of(cluster),
            transcript: Transcript::of(cluster),
        })
    }
}

fn crash_points<'a>(
    process: &str,
    writes: impl Iterator<Item = &'a Write>,
    polls: usize,
) -> Result<Vec<CrashPoint>, String> {
    let mut points = vec![];
    let mut idle = BTreeSet::new();
    let mut changes = BTreeMap::new();
    for write in writes {
        let summary = &write.summary;
        if let Outcome::Accepted { changed: true, .. } = write.outcome {
            let count = changes.entry(summary).or_insert(0);
            *count += 1;
            // A name with `*` is generated, and stands for many objects.
            if *count > MAX_REPEATED_CHANGES && !summary.ends_with('*') {
                if *count <= MAX_REPEATED_CHANGES + polls {
                    continue;
                }
                return Err(format!(
                    "the process {process:?} does not settle: it repeats {summary} more than \
                     {MAX_REPEATED_CHANGES} times"
                ));
            }
        } else if !idle.insert(summary) {
            continue;
        }
        let point = |moment, number| CrashPoint {
            process: process.to_owned(),
            moment,
            number,
            write: summary.clone(),
        };
        points.push(point(Moment::Before, write.number));
        if let Outcome::Accepted { number, .. } = write.outcome {
            points.push(point(Moment::After, number));
        }
    }
    Ok(points)
}

impl<T: PartialEq + Debug> Trial<T> {
    pub(super) fn objects(&self) -> &Objects {
        &self.state.objects
    }

    /// Makes a second run with the same seed. Its failure names the request where it diverged.
    pub(super) fn repeat(
        &self,
        run: impl FnOnce(Transcript) -> Result<Self, Failure>,
    ) -> Result<Self, Failure> {
        let second = Transcript::default();
        run(second.clone())
            .map_err(|failure| second.compare(failure, &self.transcript.course(None)))
    }

    /// Checks that `again`, a second run without a crash, has ended as this one.
    pub(super) fn check_equal(
        &self,
        again: &Self,
        variation: &Variation,
        seed: u64,
        remedy: &str,
    ) -> Result<(), Failure> {
        let Some(differences) = self.compare(again, variation) else {
            return Ok(());
        };
        let message =
            format!("two runs without a crash end in different states:\n{differences}\n{remedy}");
        let failure = self.failure(seed, FailureKind::EndStateDiffers, message);
        Err(failure.with_replay(self.transcript.explain(&again.transcript.course(None))))
    }

    /// Checks that `crashed`, a run with a crash at `point`, has ended as this one.
    fn check_crash(
        &self,
        crashed: &Self,
        variation: &Variation,
        point: &CrashPoint,
        seed: u64,
    ) -> Result<(), Failure> {
        let Some(differences) = self.compare(crashed, variation) else {
            return Ok(());
        };
        let message =
            format!("the end state differs (without a crash -> with the crash):\n{differences}");
        let failure = crashed.failure(seed, FailureKind::EndStateDiffers, message);
        Err(failure.with_crash_point(Some(point.clone())))
    }

    /// Creates a failure whose report has the history of this run.
    fn failure(&self, seed: u64, kind: FailureKind, message: String) -> Failure {
        add_history(Failure::new(seed, kind, message), &self.history)
    }

    /// Describes how `other` ended differently, if it did.
    fn compare(&self, other: &Self, variation: &Variation) -> Option<String> {
        let found = self.differences(other, Rollouts::Compared, variation);
        (!found.is_empty()).then(|| shorten(&found))
    }

    /// Returns each way in which `other` ended differently, and which `variation` does not explain.
    pub(super) fn differences(
        &self,
        other: &Self,
        rollouts: Rollouts,
        variation: &Variation,
    ) -> Vec<Difference> {
        let found = self.all_differences(other, rollouts, variation);
        variation.unexplained(&found, &other.replaced)
    }

    fn all_differences(
        &self,
        other: &Self,
        rollouts: Rollouts,
        variation: &Variation,
    ) -> Vec<Difference> {
        let [left, right] = [self, other].map(|trial| variation.rename(trial.objects()));
        let mut found = diff::objects(&left, &right);
        if !found.is_empty() && rollouts == Rollouts::Ignored {
            let blocked = rollouts::blocked(&left);
            let [left, right] = [left, right]
                .map(|all| rollouts::forget(&rollouts::without_progress(&all, &blocked)));
            found = diff::objects(&left, &right);
        }

        if self.returned != other.returned {
            let short = [self, other].map(|trial| format!("{:?}", trial.returned));
            let long = [self, other].map(Self::result);
            // A mock may hold UIDs or generated names.
            if short[0] == short[1] || long[0] != long[1] {
                found.insert(0, Difference::of_results(short, long));
            }
        }
        found
    }

    /// Returns the scenario's result with a line for each value, and without what the cluster chose.
    fn result(&self) -> String {
        self.state.masks.apply(&format!("{:#?}", self.returned))
    }
}
