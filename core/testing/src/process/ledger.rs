//! The state of a process that outlives its instances: its writes, and the crashes to come.

use crate::requests::Call;
use luthier_env::{Cancel, Env};
use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    time::Duration,
};

const MAX_RECORDED_WRITES: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The tasks of the running instance, and the token that cuts its client.
    pub(super) running: Option<(Env, Cancel)>,
    /// Changes at every start and kill, so that a restart that is overtaken does nothing.
    pub(super) epoch: u64,
    pub(crate) starts: usize,
    /// The time of the latest start, on the cluster's monotonic clock.
    pub(crate) started_at: Duration,
    pub(super) on_exit: OnExit,
    /// The epoch in which a restart is due.
    pub(super) restart_epoch: Option<u64>,
    /// The latest reason why the program does not run, as a clause.
    pub(super) obstacle: Option<String>,
    /// The report of a task's panic in the running instance, which may still exit because of it.
    pub(super) panic: Option<String>,
    /// The causes for which its connections have failed.
    pub(super) refusals: BTreeSet<String>,
    /// Whether any instance has sent a request to the API.
    pub(super) has_sent_request: bool,
    pub(super) may_be_silent: bool,
    /// Whether it runs in a process of the operating system.
    pub(super) has_own_main: bool,
    /// The signals that the running instance has not received yet.
    pub(super) signals: VecDeque<i32>,
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    pub(super) signal_reader: futures::task::AtomicWaker,
    /// The number of writes that were sent, and the number that the API accepted.
    pub(crate) sent: usize,
    accepted: usize,
    /// The latest writes, in the order in which they were sent.
    pub(crate) writes: VecDeque<Write>,
    /// The names that the API generated for the latest objects that the process created.
    pub(crate) generated_names: VecDeque<String>,
    crashes: Vec<Crash>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OnExit {
    #[default]
    Fail,
    Allow,
    Restart,
}

/// The side of a write on which a crash happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moment {
    Before,
    After,
}

#[derive(Clone, Debug)]
pub(crate) struct Write {
    /// The position among all writes that were sent, from 1.
    pub(crate) number: usize,
    pub(crate) summary: String,
    pub(super) is_event: bool,
    pub(crate) outcome: Outcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Unanswered,
    Rejected(u16),
    /// `number` is the position among the accepted writes, from 1.
    Accepted {
        number: usize,
        changed: bool,
    },
}

#[derive(Debug)]
struct Crash {
    moment: Moment,
    /// The count that the test gave, and the total at which it is reached.
    count: usize,
    at: usize,
    is_required: bool,
}

impl Ledger {
    pub(super) fn arm(&mut self, moment: Moment, count: usize, is_required: bool) {
        self.crashes.push(Crash {
            moment,
            count,
            at: self.total(moment).saturating_add(count),
            is_required,
        });
    }

    /// Records a write that is about to be sent, and returns its number.
    pub(super) fn send(&mut self, call: &Call) -> usize {
        self.sent += 1;
        if self.writes.len() == MAX_RECORDED_WRITES {
            self.writes.pop_front();
        }
        self.writes.push_back(Write {
            number: self.sent,
            summary: call.to_string(),
            is_event: call.is_event(),
            outcome: Outcome::Unanswered,
        });
        self.sent
    }

    pub(super) fn accept(&mut self, write: usize, changed: bool) {
        self.accepted += 1;
        let number = self.accepted;
        self.set_outcome(write, Outcome::Accepted { number, changed });
    }

    pub(super) fn add_generated_name(&mut self, name: &str) {
        if self.generated_names.len() == MAX_RECORDED_WRITES {
            self.generated_names.pop_front();
        }
        self.generated_names.push_back(name.to_owned());
    }

    pub(super) fn set_outcome(&mut self, number: usize, outcome: Outcome) {
        if let Some(write) = self.writes.iter_mut().rfind(|write| write.number == number) {
            write.outcome = outcome;
        }
    }

    /// Returns whether a crash is due, and disarms it.
    pub(super) fn take_crash(&mut self, moment: Moment) -> bool {
        let (armed, total) = (self.crashes.len(), self.total(moment));
        self.crashes
            .retain(|crash| crash.moment != moment || crash.at > total);
        self.crashes.len() < armed
    }

    /// Returns whether the crash of `each_crash_point` is still to come.
    pub(crate) fn has_planned_crash(&self) -> bool {
        self.crashes.iter().any(|crash| !crash.is_required)
    }

    /// Describes each crash that the test asked for and that has not happened, and a process that
    /// has had no part in the test.
    pub(crate) fn unfired(&self, process: &str) -> Vec<String> {
        let required = self.crashes.iter().filter(|crash| crash.is_required);
        let describe = |Crash {
                            moment, count, at, ..
                        }: &Crash| {
            let made = count - (at - self.total(*moment));
            format!("{moment}({count}) of {process:?} never fired: it made {made} such writes")
        };
        let is_idle = !self.has_sent_request && !self.may_be_silent;
        let idle = is_idle.then(|| format!("the process {process:?} {}", self.silence()));
        let own = self.panic.clone().into_iter().chain(idle);
        own.chain(required.map(describe)).collect()
    }

    /// Describes a process that has sent no request, with the likely cause.
    pub(super) fn silence(&self) -> String {
        let fact = "never sent a request to the test cluster";
        match &self.obstacle {
            _ if !self.has_own_main => format!(
                "{fact}. A program that makes its own client, as with `Client::try_default`, needs \
                 `process_main`"
            ),
            Some(obstacle) => format!("{fact}: {obstacle}"),
            None => format!("{fact}. Its log may show what it waits for"),
        }
    }

    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    pub(super) fn is_up_or_restarting(&self) -> bool {
        self.running.is_some() || self.restart_epoch == Some(self.epoch)
    }

    /// Queues a signal, unless the process is down.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    pub(super) fn send_signal(&mut self, number: i32) {
        if self.running.is_some() {
            self.signals.push_back(number);
            self.signal_reader.wake();
        }
    }

    fn total(&self, moment: Moment) -> usize {
        match moment {
            Moment::Before => self.sent,
            Moment::After => self.accepted,
        }
    }
}

/// Writes the name of the method that arms such a crash.
impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Before => "crash_before_write",
            Self::After => "crash_after_write",
        })
    }
}
