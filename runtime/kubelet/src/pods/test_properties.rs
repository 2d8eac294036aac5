//! The properties of a pod's life. They are judged by what really ran, and restate the restart
//! policies so as not to share a fault with the code under test.

use super::test_scenario::Program;
use crate::{
    lifecycle::{Step, actions::api_status, probe_schedule::ProbeType, stops::StopStage},
    spec::{
        containers::{ContainerRole, PodContainer, pod_container, pod_containers},
        is_terminal,
    },
};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use luthier_env::WallTime;
use luthier_runtime::ContainerId;

#[derive(Copy, Clone, Debug, PartialEq)]
pub(super) enum Violation {
    RanTooOften,
    StartedBeforeInitContainers,
    TerminalWhileRunning,
    StartupProbeRepeated,
    PreStopLate,
    HookRepeated,
    KilledWithoutGrace,
    DeletedBeforeFinalStatus,
    /// The API server would reject the status, or a restart count fell.
    InvalidStatus,
    /// The pod does not end, or its syncs do not.
    Stuck,
    RestartChangedOutcome,
}

/// The true history of one container. Times are seconds.
#[derive(Clone, Debug)]
pub(super) struct Process {
    pub(super) name: String,
    pub(super) program: Program,
    sandbox: u32,
    pub(super) has_run_post_start: bool,
    pub(super) has_run_pre_stop: bool,
    pub(super) started: Option<u64>,
    pub(super) post_start: Option<u64>,
    pub(super) pre_stop: Option<u64>,
    pub(super) signalled: Option<u64>,
    pub(super) kill_at: u64,
    /// The time and the code.
    pub(super) exit: Option<(u64, i32)>,
    pub(super) has_passed_startup: bool,
    /// Whether it failed a probe or lost its sandbox.
    pub(super) is_unhealthy: bool,
    /// Whether its spec changed, or a rule has restarted all containers since its creation.
    pub(super) is_outdated: bool,
}

impl Process {
    pub(super) fn new(name: &str, sandbox: u32, program: Program) -> Self {
        Self {
            name: name.to_owned(),
            program,
            sandbox,
            has_run_post_start: false,
            has_run_pre_stop: false,
            started: None,
            post_start: None,
            pre_stop: None,
            signalled: None,
            kill_at: u64::MAX,
            exit: None,
            has_passed_startup: false,
            is_unhealthy: false,
            is_outdated: false,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.started.is_some() && self.exit.is_none()
    }
}

/// Returns the index of a container among the processes.
pub(super) fn index(id: &ContainerId) -> usize {
    id.0.parse().unwrap()
}

pub(super) fn require(holds: bool, violation: Violation) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(violation) }
}

pub(super) fn record_exit(pod: &Pod, processes: &mut [Process], index: usize, now: u64, code: i32) {
    processes[index].exit = Some((now, code));
    let spec = pod_container(pod, &processes[index].name).unwrap();
    if rule_action(&spec, code) == Some("RestartAllContainers") {
        for process in processes {
            process.is_outdated = true;
        }
    }
}

/// Checks that a new container may run.
pub(super) fn check_start(
    pod: &Pod,
    processes: &[Process],
    new: &Process,
) -> Result<(), Violation> {
    require(
        !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none(),
        Violation::RanTooOften,
    )?;
    let spec = pod_container(pod, &new.name).unwrap();
    let last = processes.iter().rfind(|process| process.name == new.name);
    if spec.role == ContainerRole::Ephemeral {
        return require(last.is_none(), Violation::RanTooOften);
    }

    let specs = pod_containers(pod);
    let earlier = specs.iter().take_while(|other| other.name() != new.name);
    for init in earlier.filter(|other| other.role == ContainerRole::Init) {
        let run = processes
            .iter()
            .rfind(|process| process.name == init.name());
        let is_done =
            run.is_some_and(|run| run.sandbox == new.sandbox && matches!(run.exit, Some((_, 0))));
        require(is_done, Violation::StartedBeforeInitContainers)?;
    }

    let Some(last) = last else {
        return Ok(());
    };
    let (_, code) = last.exit.ok_or(Violation::RanTooOften)?;
    let is_allowed = if last.is_outdated {
        true
    } else if last.sandbox != new.sandbox && pod_policy(pod) == "Never" {
        false
    } else if spec.role == ContainerRole::Init && code == 0 {
        last.sandbox != new.sandbox
    } else {
        restarts(pod, &spec, code) || (last.is_unhealthy && policy(pod, &spec) != "Never")
    };
    require(is_allowed, Violation::RanTooOften)
}

pub(super) fn check_step(
    pod: &Pod,
    processes: &[Process],
    step: &Step,
    now: WallTime,
) -> Result<(), Violation> {
    if matches!(step.status.phase.as_deref(), Some("Succeeded" | "Failed")) {
        require(
            !processes.iter().any(Process::is_running),
            Violation::TerminalWhileRunning,
        )?;
    }

    for (id, probe_type) in &step.probes {
        let is_repeated =
            *probe_type == ProbeType::Startup && processes[index(id)].has_passed_startup;
        require(!is_repeated, Violation::StartupProbeRepeated)?;
    }

    if let Some(id) = &step.post_start {
        let process = &processes[index(id)];
        require(!process.has_run_post_start, Violation::HookRepeated)?;
    }
    for action in &step.stops {
        let process = &processes[index(&action.id)];
        let is_done = process.has_run_pre_stop;
        if action.stage == StopStage::PreStop {
            require(!is_done, Violation::HookRepeated)?;
        } else if process.is_running() && !action.stop.grace.left(now).is_zero() {
            let has_hook = pod_container(pod, &process.name)
                .unwrap()
                .pre_stop()
                .is_some();
            require(is_done || !has_hook, Violation::PreStopLate)?;
        }
    }
    check_status(pod, &step.status)
}

pub(super) fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let lists = [
        &status.init_container_statuses,
        &status.container_statuses,
        &status.ephemeral_container_statuses,
    ];
    lists.into_iter().flatten().flatten()
}

pub(super) fn exit_code(status: &ContainerStatus) -> Option<i32> {
    Some(status.state.as_ref()?.terminated.as_ref()?.exit_code)
}

fn check_status(pod: &Pod, status: &PodStatus) -> Result<(), Violation> {
    for new in container_statuses(status) {
        let Some(old) = api_status(pod, &new.name) else {
            continue;
        };
        require(
            new.restart_count >= old.restart_count,
            Violation::InvalidStatus,
        )?;

        if let Some(code) = exit_code(old)
            && exit_code(new).is_none()
        {
            let spec = pod_container(pod, &new.name).unwrap();
            let is_valid =
                restarts(pod, &spec, code) || crate::spec::containers::can_restart_all(pod);
            require(is_valid, Violation::InvalidStatus)?;
        }
    }
    Ok(())
}

fn restarts(pod: &Pod, spec: &PodContainer<'_>, code: i32) -> bool {
    let policy = policy(pod, spec);
    policy == "Always" || (policy == "OnFailure" && code != 0) || rule_action(spec, code).is_some()
}

fn rule_action<'a>(spec: &'a PodContainer<'_>, code: i32) -> Option<&'a str> {
    let rule = spec.container.restart_policy_rules.as_ref()?.first()?;
    let codes = rule.exit_codes.as_ref()?;
    let is_listed = codes.values.as_ref()?.contains(&code);
    (is_listed != (codes.operator == "NotIn")).then_some(rule.action.as_str())
}

fn policy<'a>(pod: &'a Pod, spec: &'a PodContainer<'_>) -> &'a str {
    spec.container
        .restart_policy
        .as_deref()
        .unwrap_or(pod_policy(pod))
}

fn pod_policy(pod: &Pod) -> &str {
    pod.spec
        .as_ref()
        .unwrap()
        .restart_policy
        .as_deref()
        .unwrap()
}
