//! The search for bugs of an operator, by runs of one scenario under different disturbances.
//!
//! The kinds of disturbance follow Sieve (OSDI 2022) and Acto (SOSP 2023).

mod acceptance;
mod actors;
mod candidates;
mod disturbance;
mod drifts;
mod examiner;
mod findings;
mod gaps;
mod interceptor;
mod invariants;
mod judge;
mod log;
mod objects;
mod order;
mod pool;
mod progress;
mod rights;
mod runner;
mod schema;
mod search;
mod specs;
mod step;
mod symptom;
mod timeline;
mod timing;
mod tolerance;
mod unready;

pub use disturbance::{Disturbance, DisturbanceSet};
pub use findings::{Coverage, Exploration, Finding};
pub(super) use interceptor::{Interceptor, Wait};
pub use invariants::Snapshot;
pub use progress::{Hint, Progress};
pub use schema::smallest_value;

use super::{Builder, Failure, Result, TestCluster, run::or_panic};
use acceptance::Acceptance;
use futures::FutureExt;
use luthier_env::Cancel;
use progress::Output;
use runner::{Record, Returned, Scenario};
use std::{
    fmt::{self, Debug},
    sync::Arc,
    time::Duration,
};

const DEFAULT_MAX_RUNS: usize = 2000;

/// A search for bugs, returned by [`Builder::explore`].
#[derive(Clone)]
#[must_use = "nothing runs before run()"]
pub struct Explorer {
    builder: Builder,
    scenario: Scenario,
    set: DisturbanceSet,
    /// `None` stands for all kinds of the set.
    disturbances: Option<Vec<Disturbance>>,
    /// Kinds and JSON pointers that no change of a spec touches.
    fixed_fields: Vec<(String, String)>,
    /// The kinds and names of the built-in objects that set up the operator.
    installation: Vec<(String, String)>,
    /// The kind and name of each workload that a process stands for.
    workloads: Vec<(String, String)>,
    /// The number of disturbed runs that start whatever the time budget.
    min_runs: usize,
    threads: usize,
    max_runs: usize,
    max_findings: usize,
    time_budget: Duration,
    stop: Cancel,
    accepted: Acceptance,
    allows_tolerated_refusals: bool,
    output: Output,
    replayed: Option<Vec<String>>,
}

impl Builder {
    /// Prepares a search for bugs in the [processes](TestCluster::process) of `scenario`.
    ///
    /// # Expected flow
    /// 1. The scenario runs undisturbed, with the [crash seed](Self::with_crash_seed). Its
    ///    processes' requests and watch events, and the custom objects that it creates, are recorded.
    /// 2. It runs again with each [`Disturbance`] at each place where that can happen. Then the
    ///    requests that only a disturbed run sent are made to fail, and random faults that were
    ///    harmless alone are combined.
    /// 3. A run shows a bug if it fails, if it breaks an [invariant](TestCluster::always), if RBAC
    ///    refuses a request, or if it ends in another state than the undisturbed run. The states
    ///    are compared as by [`each_crash_point`](Self::each_crash_point), but a difference in the
    ///    objects that is gone 22 virtual minutes later does not count. Where the search acts as
    ///    another client, a run shows a bug if a child is not repaired, if a foreign finalizer or
    ///    field is erased, or if an early deletion leaves more behind than one at rest.
    /// 4. Each new symptom is reduced to the fewest disturbances that cause it, and printed.
    ///
    /// # Assumptions
    /// Those of `each_crash_point`. The scenario must also tolerate delays: it waits for states,
    /// not for fixed times, and does not count requests or restarts.
    ///
    /// # Caveats
    /// Only the first 10,000 requests and watch events of a run are considered. A spec is changed
    /// only if the scenario creates the object under a fixed name. The report names
    /// [what was not tested](Exploration::untested).
    pub fn explore<T: PartialEq + Debug + Send + Sync + 'static>(
        &self,
        scenario: impl AsyncFn(TestCluster) -> Result<T> + Send + Sync + 'static,
    ) -> Explorer {
        let scenario = Arc::new(scenario);
        Explorer {
            builder: self.sharing_renderings(),
            scenario: Arc::new(move |cluster| {
                let scenario = scenario.clone();
                async move { scenario(cluster).await.map(Returned::new) }.boxed_local()
            }),
            set: DisturbanceSet::V1,
            disturbances: None,
            fixed_fields: vec![],
            installation: vec![],
            workloads: vec![],
            min_runs: 0,
            threads: self.run.pace.default_threads(),
            max_runs: DEFAULT_MAX_RUNS,
            max_findings: usize::MAX,
            time_budget: Duration::MAX,
            stop: Cancel::new(),
            accepted: Acceptance::default(),
            allows_tolerated_refusals: false,
            output: Output::default(),
            replayed: None,
        }
    }
}

impl Explorer {
    /// Chooses the kinds of disturbance that the search uses by default, and the fields that
    /// [`Disturbance::SpecChange`] varies. The default is [`DisturbanceSet::V1`].
    pub fn with_disturbance_set(mut self, set: DisturbanceSet) -> Self {
        self.set = set;
        self
    }

    /// Limits the search to `disturbances`. By default it uses all of its
    /// [set](Self::with_disturbance_set).
    pub fn with_disturbances(
        mut self,
        disturbances: impl IntoIterator<Item = Disturbance>,
    ) -> Self {
        self.disturbances = Some(disturbances.into_iter().collect());
        self
    }

    /// Keeps a field of `kind` out of the changes of specs, because its history matters by design,
    /// as for a volume that cannot shrink.
    ///
    /// `pointer` is a JSON pointer, such as `/spec/storage`. Calls add up. A kind of which the
    /// scenario creates no object, or a pointer into `/metadata` or `/status`, fails the first run.
    pub fn with_fixed_field(mut self, kind: impl Into<String>, pointer: impl Into<String>) -> Self {
        self.fixed_fields.push((kind.into(), pointer.into()));
        self
    }

    /// Keeps a built-in object out of the changes of specs, because it sets up the operator.
    #[doc(hidden)]
    pub fn with_installed_object(mut self, kind: &str, name: &str) -> Self {
        self.installation.push((kind.to_owned(), name.to_owned()));
        self
    }

    /// Keeps the operator's own workload from being disturbed, also where it owns objects. Its
    /// deletion would end a real operator, and does not end the process.
    #[doc(hidden)]
    pub fn with_own_workload(mut self, kind: &str, name: &str) -> Self {
        self.workloads.push((kind.to_owned(), name.to_owned()));
        self.with_installed_object(kind, name)
    }

    /// Starts `count` disturbed runs even if the time budget is used up.
    #[doc(hidden)]
    pub fn with_min_runs(mut self, count: usize) -> Self {
        self.min_runs = count;
        self
    }

    /// Sets the number of runs in parallel. The default is the number of processors. The findings
    /// do not depend on it.
    ///
    /// # Panics
    /// Panics if `count` is 0.
    #[track_caller]
    pub fn with_threads(mut self, count: usize) -> Self {
        assert!(count > 0, "a search with_threads(0) would never run");
        self.threads = count;
        self
    }

    /// Ends the search after `count` disturbed runs, not counting those that shrink or confirm a
    /// finding. The default is 2,000. The kinds of disturbance take turns, each with its riskiest
    /// places first. A [seed](Builder::with_crash_seed) above 1 shuffles the places of equal risk.
    pub fn with_max_runs(mut self, count: usize) -> Self {
        self.max_runs = count;
        self
    }

    /// Ends the search once it has `count` findings. By default it goes on.
    ///
    /// # Panics
    /// Panics if `count` is 0.
    #[track_caller]
    pub fn with_max_findings(mut self, count: usize) -> Self {
        assert!(count > 0, "a search with_max_findings(0) would never run");
        self.max_findings = count;
        self
    }

    /// Starts no disturbed run once the search has taken `budget` of real time. Those in progress
    /// are completed, and the report counts the rest. By default there is no limit.
    pub fn with_time_budget(mut self, budget: Duration) -> Self {
        self.time_budget = budget;
        self
    }

    /// Starts no run once `stop` is cancelled, and returns what was known until then.
    pub fn with_stop(mut self, stop: Cancel) -> Self {
        self.stop = stop;
        self
    }

    /// Accepts the finding with this [name](Finding::name), so that it no longer fails the search.
    /// Calls add up. The report lists the names that no finding has.
    ///
    /// The report suggests each name with the triggers of its runs, as in
    /// `NAME@create-secrets+patch-services`. That form accepts only those runs, so a second bug
    /// that does the same damage after another request is still a finding. A bare name accepts
    /// that damage after any trigger.
    pub fn with_accepted_finding(mut self, name: impl Into<String>) -> Self {
        self.accepted.0.insert(name.into());
        self
    }

    /// Lets a `get` or `list` that RBAC refuses pass, if the process does the same in a run that has
    /// the right. The report then lists it as [untested](Exploration::untested). By default every
    /// refused request is a finding.
    pub fn with_tolerated_refusals(mut self) -> Self {
        self.allows_tolerated_refusals = true;
        self
    }

    /// Calls `callback` as a round begins and after each disturbed run. By default the search
    /// prints a line to standard error every ten seconds.
    pub fn on_progress(mut self, callback: impl Fn(&Progress) + Send + Sync + 'static) -> Self {
        self.output.on_progress = Some(Arc::new(callback));
        self
    }

    /// Calls `callback` with each finding as soon as it is known, also with an accepted one. By
    /// default the search prints the others to standard error.
    pub fn on_finding(mut self, callback: impl Fn(&Finding) + Send + Sync + 'static) -> Self {
        self.output.on_finding = Arc::new(callback);
        self
    }

    /// Calls `callback` with the [log](TestCluster::log) and the [requests](TestCluster::requests)
    /// of the first undisturbed run, in the order of their times, even if that run fails. A
    /// [replay](Self::replay) calls it again with those of its own run.
    pub fn on_log(mut self, callback: impl Fn(&[String]) + Send + Sync + 'static) -> Self {
        self.output.on_log = Some(Arc::new(callback));
        self
    }

    /// Replaces the advice in reports, which names Rust methods, by the sentences of `wording`.
    pub fn with_hints(
        mut self,
        wording: impl Fn(Hint<'_>) -> String + Send + Sync + 'static,
    ) -> Self {
        self.output.wording = Arc::new(wording);
        self
    }

    /// Replaces the search by one run with the [steps](Finding::steps) of a finding.
    pub fn replay(mut self, steps: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.replayed = Some(steps.into_iter().map(Into::into).collect());
        self
    }

    /// Runs the search, and prints its report. It blocks, so call it from a plain `#[test]`.
    ///
    /// # Panics
    /// Panics with the report if there is a finding, or if [`try_run`](Self::try_run) would fail.
    #[track_caller]
    pub fn run(&self) -> Exploration {
        let exploration = or_panic(self.try_run());
        assert!(exploration.findings().is_empty(), "{exploration}");
        eprintln!("explore: {exploration}");
        exploration
    }

    /// Runs the search, and returns its findings instead of panicking.
    ///
    /// # Errors
    /// Fails if an undisturbed run fails, if two of them end differently, or if there is nothing
    /// to disturb or no time for it. A replay also fails if
    /// a step is malformed or does not take place.
    pub fn try_run(&self) -> Result<Exploration, Failure> {
        search::run(self)
    }

    fn hint(&self, hint: Hint<'_>) -> String {
        (self.output.wording)(hint)
    }

    fn show_log(&self, record: &Record) {
        if let Some(callback) = &self.output.on_log {
            callback(&record.whole_log);
        }
    }

    fn uses(&self, disturbance: Disturbance) -> bool {
        match &self.disturbances {
            Some(chosen) => chosen.contains(&disturbance),
            None => self.replayed.is_some() || self.set.contains(disturbance),
        }
    }
}

impl Debug for Explorer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Explorer")
            .field("set", &self.set)
            .field("disturbances", &self.disturbances)
            .field("threads", &self.threads)
            .field("max_runs", &self.max_runs)
            .finish_non_exhaustive()
    }
}
