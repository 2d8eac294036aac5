//! The state of a pod's life, in the form that is saved on the node.
//!
//! The names of fields and variants are a format on disk. Times are nanoseconds since the Unix
//! epoch, because no other clock outlasts a reboot.

use crate::spec::containers::{ContainerRole, pod_containers};
use k8s_openapi::api::core::v1::{Container, Pod};
use luthier_env::WallTime;
use luthier_runtime::{ContainerId, ContainerStatus, Exit};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The decisions about one pod, and the runs of its containers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PodRecord {
    pub(crate) life: Life,
    /// The time from which `activeDeadlineSeconds` counts, for a pod that has it.
    pub(crate) start_time: Option<u64>,
    /// The last two runs of each container, and older ones until their logs are removed.
    pub(crate) runs: Vec<Run>,
}

/// The stage of a pod's life.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Life {
    /// Containers start and restart by their policies.
    #[default]
    Active,
    /// A `RestartAllContainers` rule has matched. The pod begins again in the same sandbox once its
    /// containers have exited and the timer has expired.
    Restarting(Timer),
    /// Nothing starts any more, and the containers and then the sandbox stop.
    Terminating(EndCause),
    /// The containers and the sandbox have stopped.
    Terminated(EndCause),
}

impl Life {
    pub(crate) fn end_cause(&self) -> Option<&EndCause> {
        match self {
            Self::Active | Self::Restarting(_) => None,
            Self::Terminating(cause) | Self::Terminated(cause) => Some(cause),
        }
    }
}

/// The reason for which a pod ends.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum EndCause {
    /// No main container will run again, or the reported phase is terminal.
    Finished,
    Deleted,
    Failed(Termination),
}

/// A request to stop a pod and report it as Failed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Termination {
    pub(crate) reason: String,
    pub(crate) message: String,
    /// The message of the condition `DisruptionTarget`, if the pod is to get it.
    pub(crate) disruption: Option<String>,
    /// An upper bound on the pod's grace period.
    pub(crate) grace: Option<Duration>,
}

impl Termination {
    pub(crate) fn new(reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            message: message.into(),
            disruption: None,
            grace: None,
        }
    }
}

/// A period that has begun.
#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Timer {
    since: u64,
    period: Duration,
}

impl Timer {
    pub(crate) fn new(now: WallTime, period: Duration) -> Self {
        Self {
            since: now.0,
            period,
        }
    }

    /// Returns the time that is left. It never exceeds the period, even if the clock went back.
    pub(crate) fn left(self, now: WallTime) -> Duration {
        let passed = Duration::from_nanos(now.0.saturating_sub(self.since));
        self.period.saturating_sub(passed)
    }

    /// Begins the period again if the clock went back behind its start, so that it still expires.
    pub(super) fn follow_clock(&mut self, now: WallTime) {
        self.since = self.since.min(now.0);
    }
}

/// One attempt of one container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) name: String,
    pub(crate) attempt: u32,
    pub(crate) id: String,
    /// The ID of its sandbox, or empty once that is gone.
    pub(crate) sandbox: String,
    pub(crate) image: String,
    pub(crate) image_id: String,
    pub(crate) created: u64,
    pub(crate) state: RunState,
    pub(crate) post_start: PostStart,
    pub(crate) has_passed_startup: bool,
    pub(crate) stop: Option<Stop>,
    pub(crate) successor: Successor,
    /// Whether the runtime no longer has the container.
    #[serde(skip)]
    pub(crate) is_lost: bool,
}

impl Run {
    /// Creates the run of a container whose state is yet to be observed.
    pub(crate) fn new(container: &ContainerStatus) -> Self {
        Self {
            name: container.name.clone(),
            attempt: container.attempt,
            id: container.id.0.clone(),
            sandbox: container.sandbox.0.clone(),
            image: container.image.clone(),
            image_id: container.image_id.clone(),
            created: container.created.0,
            ..Self::default()
        }
    }

    pub(crate) fn is_of(&self, container: &ContainerStatus) -> bool {
        self.attempt == container.attempt && self.name == container.name
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state == RunState::Running
    }

    /// Returns whether the run got past its postStart hook and its startup probe.
    pub(super) fn has_started(&self, spec: &Container) -> bool {
        let has_run = match &self.state {
            RunState::Created | RunState::Launched => false,
            RunState::Running => true,
            RunState::Exited(exit) => exit.started.is_some(),
        };
        has_run
            && self.post_start == PostStart::Done
            && (self.has_passed_startup || spec.startup_probe.is_none())
    }

    /// Returns whether the container was stopped because its image or resources changed.
    pub(crate) fn is_outdated(&self) -> bool {
        self.stop
            .is_some_and(|stop| stop.cause == StopCause::Changed)
    }
}

/// The last known state of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum RunState {
    /// Its command has not run.
    #[default]
    Created,
    /// Its command may have run.
    Launched,
    Running,
    Exited(RunExit),
}

/// The saved form of an [`Exit`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunExit {
    pub(crate) code: i32,
    pub(crate) signal: Option<i32>,
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) started: Option<u64>,
    pub(crate) finished: u64,
}

impl From<&Exit> for RunExit {
    fn from(exit: &Exit) -> Self {
        Self {
            code: exit.code,
            signal: exit.signal,
            reason: exit.reason.clone(),
            message: exit.message.clone(),
            started: exit.started.map(|time| time.0),
            finished: exit.finished.0,
        }
    }
}

impl From<&RunExit> for Exit {
    fn from(saved: &RunExit) -> Self {
        let mut exit = Self::new(
            saved.code,
            saved.started.map(WallTime),
            WallTime(saved.finished),
        );
        exit.signal = saved.signal;
        exit.with_reason(&saved.reason, &saved.message)
    }
}

/// The state of a postStart hook.
#[derive(Copy, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum PostStart {
    /// It has succeeded, or the container has none.
    #[default]
    Done,
    Pending,
    Failed,
}

/// The decision to stop a container.
#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Stop {
    pub(crate) cause: StopCause,
    pub(crate) grace: Timer,
    pub(crate) has_run_pre_stop: bool,
}

/// The reason for which a container is stopped.
#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum StopCause {
    Changed,
    LivenessProbe,
    StartupProbe,
    PostStartHook,
    SandboxDied,
    RestartAll,
    PodEnds,
}

/// The rule for the run after this one.
#[derive(Copy, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Successor {
    /// The restart policy and the exit code decide.
    #[default]
    ByPolicy,
    /// The container runs again, regardless of its exit code.
    Replacement,
    /// The container runs again when its turn comes, as if the pod were new.
    RestartAll,
}

impl PodRecord {
    pub(crate) fn run(&self, container: &ContainerStatus) -> Option<&Run> {
        self.runs.iter().find(|run| run.is_of(container))
    }

    pub(super) fn run_mut(&mut self, container: &ContainerStatus) -> Option<&mut Run> {
        self.runs.iter_mut().find(|run| run.is_of(container))
    }

    /// Records that a created container is about to be started.
    pub(crate) fn launch(&mut self, container: &ContainerStatus, has_post_start: bool) {
        let known = self.runs.iter().position(|run| run.is_of(container));
        let index = known.unwrap_or(self.runs.len());
        if known.is_none() {
            self.runs.push(Run::new(container));
        }

        let run = &mut self.runs[index];
        if run.state == RunState::Created {
            run.state = RunState::Launched;
            if has_post_start {
                run.post_start = PostStart::Pending;
            }
        }
    }

    pub(crate) fn finish_post_start(&mut self, id: &ContainerId, outcome: PostStart) {
        for run in self.runs.iter_mut().filter(|run| run.id == id.0) {
            run.post_start = outcome;
        }
    }

    pub(crate) fn finish_pre_stop(&mut self, id: &ContainerId) {
        let runs = self.runs.iter_mut().filter(|run| run.id == id.0);
        for stop in runs.filter_map(|run| run.stop.as_mut()) {
            stop.has_run_pre_stop = true;
        }
    }

    /// Drops an old run whose container and logs were removed.
    pub(crate) fn forget(&mut self, container: &ContainerStatus) {
        self.runs.retain(|run| !run.is_of(container));
    }

    /// Returns the record without what the next step derives again. That saves half of the writes.
    pub(crate) fn to_saved(&self) -> Self {
        let mut saved = self.clone();
        if let Life::Terminated(cause) = &self.life {
            saved.life = Life::Terminating(cause.clone());
        }

        saved
            .runs
            .retain(|run| run.state != RunState::Created || run.stop.is_some());
        for run in &mut saved.runs {
            run.is_lost = false;
            if run.is_running() {
                run.state = RunState::Launched;
            }
        }
        saved
    }

    /// Returns whether the loss of the record in a power cut could run a container once too often.
    /// Other records are written without waiting for the disk.
    pub(crate) fn must_survive_power_cut(&self, pod: &Pod) -> bool {
        let policy = pod.spec.as_ref().and_then(|s| s.restart_policy.as_deref());
        let has_own_policy = pod_containers(pod).iter().any(|c| {
            c.role == ContainerRole::Ephemeral
                || matches!(
                    c.container.restart_policy.as_deref(),
                    Some("Never" | "OnFailure")
                )
        });
        matches!(policy, Some("Never" | "OnFailure"))
            || has_own_policy
            || matches!(self.life.end_cause(), Some(EndCause::Failed(_)))
    }
}
