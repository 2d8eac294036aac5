//! The rules, the request log and the processes of one cluster.

use super::{
    Trace,
    expiry::Expiries,
    rule::{Actor, Effect, Rule},
};
use crate::{
    CrashPoint, FailureKind, Request,
    crash_points::{Revisions, SecretValues},
    explore::Interceptor,
    needed_rights::{NeededRights, Servers},
    process::Ledger,
    requests::Call,
};
use luthier_apiserver::request::Info;
use luthier_env::{Env, lock};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};
use tokio::sync::Notify;

const MAX_LOGGED_REQUESTS: usize = 10_000;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const MAX_GAPS: usize = 100;

/// The state that all wrapped clients of a cluster share.
#[derive(Debug)]
pub(crate) struct Traffic {
    pub(super) env: Env,
    pub(super) rules_changed: Notify,
    pub(crate) needed_rights: NeededRights,
    failed: Notify,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(super) rules: Vec<Rule>,
    pub(super) actors: BTreeSet<String>,
    pub(crate) log: VecDeque<Request>,
    pub(crate) processes: BTreeMap<String, Arc<Mutex<Ledger>>>,
    /// The crash that `each_crash_point` arms when its process is created.
    pub(crate) planned_crash: Option<CrashPoint>,
    /// Whether the test has seen the outcome of `verify`, so that a drop need not report it.
    pub(crate) is_verified: bool,
    /// The name of the user as whom each actor is authorized.
    pub(crate) users: BTreeMap<String, String>,
    /// The record for a search, once that has started it.
    pub(crate) trace: Option<Trace>,
    /// The first failure outside the scenario, such as the unexpected end of a process.
    failure: Option<(FailureKind, String)>,
    /// Whether that is the exit status of a process with its own `main`, whose log has the cause.
    pub(crate) has_failed_main: bool,
    pub(crate) gaps: BTreeSet<Gap>,
    pub(super) expiries: Expiries,
    pub(crate) secret_values: SecretValues,
    pub(crate) revisions: Revisions,
    /// The kinds and JSON pointers of `with_ignored_field`.
    pub(crate) ignored_fields: Vec<(String, String)>,
    /// The delay of the writes of processes, in a run that looks for stored durations.
    pub(crate) write_delay: Duration,
    pub(crate) interceptor: Weak<Interceptor>,
}

/// A part of a program that a run could not test.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(
    not(all(target_os = "linux", target_env = "gnu")),
    allow(dead_code, reason = "only a program connects to hosts")
)]
pub(crate) enum Gap {
    /// The `name:port` of a host without a mock.
    RefusedHost(String),
    /// A sentence for the report.
    Other(String),
}

/// The combined effect of all rules on one request.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    pub(super) delay: Duration,
    pub(super) failure: Option<Effect>,
}

/// The combined effect of all rules on one watch event.
#[derive(Debug, Default)]
pub(super) struct EventVerdict {
    pub(super) lag: Duration,
    /// If the event is dropped, the time until its watch expires.
    pub(super) gap: Option<Duration>,
}

impl Traffic {
    pub(super) fn new(env: Env, servers: Servers) -> Self {
        Self {
            env,
            rules_changed: Notify::new(),
            needed_rights: NeededRights::new(servers),
            failed: Notify::new(),
            state: Mutex::default(),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Adds a rule and returns its index.
    pub(super) fn add(&self, rule: Rule) -> usize {
        let index = {
            let mut state = self.lock();
            state.is_verified = false;
            state.rules.push(rule);
            state.rules.len() - 1
        };
        self.rules_changed.notify_waiters();
        index
    }

    pub(super) fn judge_request(&self, actor: &Actor, call: &Call) -> Verdict {
        let info = &call.info;
        let mut verdict = Verdict::default();
        for rule in &mut self.lock().rules {
            if rule.effect.is_for_events() || !rule.observe(actor, info) {
                continue;
            }
            match rule.effect {
                Effect::Delay(delay) => verdict.delay = verdict.delay.saturating_add(delay),
                _ if verdict.failure.is_some() => continue,
                effect => verdict.failure = Some(effect),
            }
            rule.first_target.get_or_insert_with(|| call.target());
            rule.hit(info);
        }
        verdict
    }

    /// Records something that the report of a search names as untested.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    pub(crate) fn note_untested(&self, gap: Gap) {
        let gaps = &mut self.lock().gaps;
        if gaps.len() < MAX_GAPS {
            gaps.insert(gap);
        }
    }

    /// Returns the interceptor, if this is a run of a search.
    pub(crate) fn interceptor(&self) -> Option<Arc<Interceptor>> {
        self.lock().interceptor.upgrade()
    }

    /// Adds a line to the timeline, if the run is traced.
    pub(crate) fn note(&self, text: String) {
        self.trace(|trace| trace.add_note(self.env.now().0, text));
    }

    pub(crate) fn start_trace(&self) {
        self.lock().trace = Some(Trace::default());
    }

    /// Calls `add` if the run is traced.
    pub(crate) fn trace<T>(&self, add: impl FnOnce(&mut Trace) -> T) -> Option<T> {
        self.lock().trace.as_mut().map(add)
    }

    /// Returns whether any rule, or the trace, needs to see watch events.
    pub(super) fn needs_events(&self) -> bool {
        let state = self.lock();
        let is_for_events = |rule: &Rule| !rule.is_removed && rule.effect.is_for_events();
        state.trace.is_some() || state.rules.iter().any(is_for_events)
    }

    /// Decides an event about the object in `info`.
    pub(super) fn judge_event(&self, actor: &Actor, info: &Info) -> EventVerdict {
        if actor.is_process {
            self.trace(|trace| trace.add_event(&actor.name, info));
            if let Some(interceptor) = self.interceptor() {
                interceptor.note_read(info);
            }
        }
        let mut verdict = EventVerdict::default();
        for rule in &mut self.lock().rules {
            let effect = rule.effect;
            match effect {
                Effect::LagWatch(lag) if rule.observe(actor, info) => {
                    verdict.lag = verdict.lag.saturating_add(lag);
                    rule.hit(info);
                }
                Effect::MissEvents(gap) if rule.observe(actor, info) && verdict.gap.is_none() => {
                    verdict.gap = Some(gap);
                    rule.hit(info);
                }
                Effect::ExpireWatch if rule.applies(actor, info) => rule.seen += 1,
                _ => {}
            }
        }
        verdict
    }

    /// Returns whether a watch expires now. `older_rules` is the number of rules when it opened.
    pub(super) fn expires(&self, actor: &Actor, info: &Info, older_rules: usize) -> bool {
        let mut state = self.lock();
        let due = state.rules.iter_mut().enumerate().find(|(index, rule)| {
            // Without `times`, the watch that replaces an expired one must be left alone.
            let is_replacement = rule.times.is_none() && rule.hits > 0 && *index < older_rules;
            rule.effect == Effect::ExpireWatch
                && rule.applies(actor, info)
                && rule.seen >= rule.after
                && !is_replacement
        });
        due.map(|(_, rule)| rule.hit(info)).is_some()
    }

    pub(super) fn log(&self, request: Request) {
        let log = &mut self.lock().log;
        if log.len() == MAX_LOGGED_REQUESTS {
            log.pop_front();
        }
        log.push_back(request);
    }

    /// Records that a process has ended unexpectedly.
    pub(crate) fn report_exit(&self, message: String, is_failed_main: bool) {
        if self.lock().failure.is_none() {
            self.lock().has_failed_main = is_failed_main;
        }
        self.report(FailureKind::ProcessEnded, message);
    }

    /// Records a failure that ends the run, unless there is an earlier one.
    pub(crate) fn report(&self, kind: FailureKind, message: String) {
        self.lock().failure.get_or_insert((kind, message));
        self.failed.notify_one();
    }

    /// Waits until a failure is reported, and returns it. For one caller only.
    pub(crate) async fn failure(&self) -> (FailureKind, String) {
        loop {
            if let Some(failure) = self.lock().failure.clone() {
                return failure;
            }
            self.failed.notified().await;
        }
    }

    /// Describes each rule and crash that should have fired and has not.
    pub(crate) fn unfired(&self) -> Vec<String> {
        let state = self.lock();
        let mut lines = vec![];
        let is_unfired = |rule: &&Rule| rule.hits == 0 && !rule.selector.is_planned;
        for rule in state.rules.iter().filter(is_unfired) {
            let actors = &rule.selector.actors;
            let cause = match actors.iter().find(|actor| !state.actors.contains(*actor)) {
                Some(unknown) => format!(
                    "{unknown:?} is no process and no actor of `client_as`; they are {:?}",
                    state.actors
                ),
                None if rule.is_optional => continue,
                None if actors.is_empty() && state.processes.is_empty() => {
                    "there is no process; select an actor of `client_as` with `by`".to_owned()
                }
                None => format!(
                    "it selected {} requests or events; if that may be, mark it `optional()`",
                    rule.seen
                ),
            };
            lines.push(format!("the fault {rule} never fired: {cause}"));
        }
        for (name, ledger) in &state.processes {
            lines.extend(lock(ledger).unfired(name));
        }
        lines
    }

    pub(super) fn verify(&self) -> Result<(), String> {
        self.lock().is_verified = true;
        let failure = self.lock().failure.clone().map(|(_, message)| message);
        let problems: Vec<_> = failure.into_iter().chain(self.unfired()).collect();
        if problems.is_empty() {
            Ok(())
        } else {
            Err(problems.join("\n"))
        }
    }
}
