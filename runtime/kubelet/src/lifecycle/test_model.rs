//! A model of a node around [`step`](super::step): a runtime, a disk, an API and an agent that can
//! be interrupted after each thing that it does. Time passes in whole seconds.

use super::{
    Input, Request, Step,
    actions::{ContainerToStart, PodSyncState},
    probe_schedule::ProbeType,
    record::{Life, PodRecord, PostStart, Termination},
    stops::{MIN_KILL_DELAY, StopAction, StopStage},
    test_properties::{self as properties, Process, Violation},
    test_scenario::{Event, LAST_EVENT_SECOND, MAX_GRACE_SECONDS, Scenario},
};
use crate::{
    spec::{containers::pod_container, is_terminal},
    test_fixtures::seconds,
};
use k8s_openapi::api::core::v1::{EphemeralContainer, Pod};
use luthier_runtime::{
    ContainerId, ContainerStatus, Exit, PodStatus, SandboxId, SandboxNetwork, SandboxStatus, State,
};

const MAX_SYNCS_PER_SECOND: usize = 200;

/// The state machine under test.
pub(super) type Machine = fn(PodRecord, &Input<'_>) -> Step;

#[derive(Copy, Clone, Debug, PartialEq)]
pub(super) enum Interruption {
    Restart,
    Reboot,
}

/// The reason for which a sync does not reach its end.
enum Abort {
    Interrupted,
    Violated(Violation),
}

impl From<Violation> for Abort {
    fn from(violation: Violation) -> Self {
        Self::Violated(violation)
    }
}

/// The state that an agent loses when it is interrupted.
#[derive(Default)]
struct Memory {
    record: PodRecord,
    results: PodSyncState,
    eviction: Option<Termination>,
    probes: Vec<(ContainerId, ProbeType)>,
    /// The second of the next sync. A missing timer in the state machine leaves the pod stuck.
    next_sync: u64,
}

pub(super) struct Model<'a> {
    scenario: &'a Scenario,
    machine: Machine,
    /// The interruptions, by the number of the point at which each happens.
    interruptions: &'a [(u64, Interruption)],
    /// The number of points for an interruption that have passed.
    pub(super) points: u64,
    now: u64,
    pub(super) pod: Pod,
    view: PodStatus,
    sandboxes_created: u32,
    /// Every container that was created. A container's ID is its index.
    pub(super) processes: Vec<Process>,
    resized: Vec<ContainerId>,
    memory: Memory,
    written: PodRecord,
    synced: PodRecord,
}

impl<'a> Model<'a> {
    pub(super) fn new(
        scenario: &'a Scenario,
        machine: Machine,
        interruptions: &'a [(u64, Interruption)],
    ) -> Self {
        Self {
            scenario,
            machine,
            interruptions,
            points: 0,
            now: 0,
            pod: scenario.pod.clone(),
            view: PodStatus::new("u"),
            sandboxes_created: 0,
            processes: Vec::new(),
            resized: Vec::new(),
            memory: Memory::default(),
            written: PodRecord::default(),
            synced: PodRecord::default(),
        }
    }

    /// Runs the pod from its creation until it must have ended.
    pub(super) fn run(&mut self) -> Result<(), Violation> {
        for now in 0..=LAST_EVENT_SECOND + MAX_GRACE_SECONDS {
            self.now = now;
            self.run_processes();
            self.run_probes();
            self.deliver_events();
            self.settle()?;
        }

        let has_ended = matches!(self.memory.record.life, Life::Terminated(_));
        properties::require(has_ended && is_terminal(&self.pod), Violation::Stuck)
    }

    fn settle(&mut self) -> Result<(), Violation> {
        for _ in 0..MAX_SYNCS_PER_SECOND {
            if self.memory.next_sync > self.now {
                return Ok(());
            }
            if let Err(Abort::Violated(violation)) = self.sync() {
                return Err(violation);
            }
        }
        Err(Violation::Stuck)
    }

    fn sync(&mut self) -> Result<(), Abort> {
        let input = Input {
            request: self.memory.eviction.as_ref().map(Request::Fail),
            resized: &self.resized,
            ..Input::new(
                &self.pod,
                &self.view,
                &self.memory.results,
                seconds(self.now),
            )
        };
        let step = (self.machine)(self.memory.record.clone(), &input);
        properties::check_step(&self.pod, &self.processes, &step, self.now)?;

        let delay = step.actions.again.map_or(u64::MAX, |delay| delay.as_secs());
        self.memory.next_sync = self.now.saturating_add(delay);
        self.memory.record.clone_from(&step.record);
        self.memory.probes.clone_from(&step.probes);
        self.save();
        self.point()?;

        self.act(&step)?;
        if !self.scenario.outage.contains(&self.now)
            && self.pod.status.as_ref() != Some(&step.status)
        {
            self.pod.status = Some(step.status);
            self.changed()?;
        }
        Ok(())
    }

    fn act(&mut self, step: &Step) -> Result<(), Abort> {
        for action in &step.stops {
            self.stop(action)?;
        }
        if let Some(id) = &step.post_start {
            self.processes[properties::index(id)]
                .post_start
                .get_or_insert(self.now);
        }
        for old in &step.actions.remove {
            self.view.containers.retain(|c| c.id != old.id);
            self.point()?;
            self.memory.record.forget(old);
            self.changed()?;
        }

        if let Some(attempt) = step.actions.sandbox {
            self.sandboxes_created += 1;
            let id = SandboxId(self.sandboxes_created.to_string());
            self.view.sandboxes.push(SandboxStatus::new(
                id,
                attempt,
                SandboxNetwork::Host,
                seconds(self.now),
            ));
            self.changed()?;
        }
        for start in &step.actions.start {
            let has_hook = pod_container(&self.pod, &start.name)
                .unwrap()
                .post_start()
                .is_some();
            self.start(start, has_hook)?;
            if has_hook {
                break;
            }
        }

        if matches!(step.record.life, Life::Terminating(_)) && step.stops.is_empty() {
            self.kill_sandbox();
            self.changed()?;
        }
        Ok(())
    }

    fn start(&mut self, start: &ContainerToStart, has_hook: bool) -> Result<(), Abort> {
        if self
            .view
            .container(&start.name)
            .is_none_or(|c| c.attempt != start.attempt)
        {
            self.create(start)?;
            self.changed()?;
        }

        let container = self.view.container(&start.name).unwrap().clone();
        let index = properties::index(&container.id);
        self.memory.record.launch(&container, has_hook);
        self.save();
        self.processes[index].is_launched = true;
        self.point()?;

        self.processes[index].started = Some(self.now);
        self.set_state(
            index,
            State::Running {
                started: seconds(self.now),
            },
        );
        self.changed()
    }

    fn create(&mut self, start: &ContainerToStart) -> Result<(), Violation> {
        let program = self.scenario.program(&start.name, start.attempt);
        let process = Process::new(&start.name, self.sandboxes_created, program);
        properties::check_start(&self.pod, &self.processes, &process)?;

        let id = ContainerId(self.processes.len().to_string());
        let sandbox = self.view.sandbox().unwrap().id.clone();
        let spec = pod_container(&self.pod, &start.name).unwrap();
        let mut container =
            ContainerStatus::new(id, sandbox, &start.name, start.attempt, seconds(self.now));
        container.image = spec.container.image.clone().unwrap_or_default();
        container.annotations.insert(
            crate::BACK_OFF_ANNOTATION.to_owned(),
            start.back_off.as_secs().to_string(),
        );
        self.view.containers.push(container);
        self.processes.push(process);
        Ok(())
    }

    fn stop(&mut self, action: &StopAction) -> Result<(), Abort> {
        let index = properties::index(&action.id);
        let process = &mut self.processes[index];
        match action.stage {
            StopStage::AwaitTurn => return Ok(()),
            StopStage::PreStop => {
                process.pre_stop.get_or_insert(self.now);
            }
            StopStage::Signal if process.started.is_none() => self.exit(index, 137),
            StopStage::Signal => {
                let grace = action
                    .stop
                    .grace
                    .left(seconds(self.now))
                    .max(MIN_KILL_DELAY);
                process.signalled.get_or_insert(self.now);
                process.kill_at = process.kill_at.min(self.now + grace.as_secs());
            }
        }
        self.point()
    }

    /// Lets hooks return and containers exit. A repeated hook returns when the first would have.
    fn run_processes(&mut self) {
        for index in 0..self.processes.len() {
            let process = self.processes[index].clone();
            if !process.is_running() {
                continue;
            }
            let id = ContainerId(index.to_string());
            let program = process.program;

            if self.is_due(process.post_start, program.hook_takes) {
                let outcome = if program.fails_post_start {
                    PostStart::Failed
                } else {
                    PostStart::Done
                };
                self.memory.record.finish_post_start(&id, outcome);
                self.wake();
            }
            if self.is_due(process.pre_stop, program.hook_takes) {
                self.memory.record.finish_pre_stop(&id);
                self.wake();
            }

            if self.is_due(process.started, program.runs_for) {
                self.exit(index, program.exit_code);
            } else if self.is_due(process.signalled, program.stops_in) {
                self.exit(index, program.stop_code);
            } else if process.kill_at <= self.now {
                self.exit(index, 137);
            }
        }
    }

    fn run_probes(&mut self) {
        for (id, probe_type) in self.memory.probes.clone() {
            let process = &mut self.processes[properties::index(&id)];
            let age = self.now - process.started.unwrap();
            let passes = match probe_type {
                _ if !process.is_running() => continue,
                ProbeType::Startup if age < process.program.starts_in => continue,
                ProbeType::Startup => !process.program.fails_startup,
                ProbeType::Liveness => age < process.program.healthy_for,
                ProbeType::Readiness => true,
            };
            process.has_passed_startup |= passes && probe_type == ProbeType::Startup;
            process.is_unhealthy |= !passes;

            let results = self.memory.results.probes.entry(id).or_default();
            if probe_type.result_mut(results).replace(passes) != Some(passes) {
                self.wake();
            }
        }
    }

    fn deliver_events(&mut self) {
        let scenario = self.scenario;
        if scenario.outage.end == self.now {
            self.wake();
        }
        for (second, event) in &scenario.events {
            if *second == self.now {
                self.deliver(*event);
                self.wake();
            }
        }
    }

    fn deliver(&mut self, event: Event) {
        let spec = self.pod.spec.as_mut().unwrap();
        match event {
            Event::Delete { grace_seconds } => {
                let metadata = &mut self.pod.metadata;
                metadata.deletion_timestamp = Some(super::status::time(seconds(self.now)));
                let earlier = metadata.deletion_grace_period_seconds.unwrap_or(i64::MAX);
                metadata.deletion_grace_period_seconds = Some(grace_seconds.min(earlier));
            }
            Event::Evict => self.memory.eviction = Some(Termination::new("Evicted", "")),
            Event::ChangeImage => {
                spec.containers[0].image = Some("second".to_owned());
                self.outdate_first_main();
            }
            Event::Resize => self.resized = Vec::from_iter(self.outdate_first_main()),
            Event::AddEphemeral => {
                let name = "debug".to_owned();
                spec.ephemeral_containers = Some(vec![EphemeralContainer {
                    name,
                    ..Default::default()
                }]);
            }
            Event::KillSandbox => {
                self.kill_sandbox();
                for process in &mut self.processes {
                    process.is_unhealthy |= process.is_running();
                }
            }
        }
    }

    fn outdate_first_main(&mut self) -> Option<ContainerId> {
        let running = self
            .view
            .container("main0")
            .filter(|c| c.state.is_running())?;
        self.processes[properties::index(&running.id)].is_outdated = true;
        Some(running.id.clone())
    }

    /// Passes a point at which the agent can be interrupted.
    fn point(&mut self) -> Result<(), Abort> {
        self.points += 1;
        let Some(&(_, interruption)) = self.interruptions.iter().find(|(at, _)| *at == self.points)
        else {
            return Ok(());
        };
        if interruption == Interruption::Reboot {
            self.cut_power();
        }

        let text = serde_json::to_string(&self.written).unwrap();
        self.memory = Memory {
            record: serde_json::from_str(&text).unwrap(),
            ..Memory::default()
        };
        Err(Abort::Interrupted)
    }

    fn cut_power(&mut self) {
        self.written.clone_from(&self.synced);
        self.kill_sandbox();
        if !self.scenario.keeps_containers {
            self.view = PodStatus::new("u");
            self.processes
                .pop_if(|process| !process.is_launched && process.exit.is_none());
        }
        for index in 0..self.processes.len() {
            if self.processes[index].exit.is_none() {
                self.exit(index, 137);
            }
        }
    }

    fn exit(&mut self, index: usize, code: i32) {
        let started = self.processes[index].started.map(seconds);
        properties::record_exit(&self.pod, &mut self.processes, index, self.now, code);
        self.set_state(
            index,
            State::Exited(Exit::new(code, started, seconds(self.now))),
        );
        self.wake();
    }

    fn set_state(&mut self, index: usize, state: State) {
        let mut containers = self.view.containers.iter_mut();
        if let Some(container) = containers.find(|c| properties::index(&c.id) == index) {
            container.state = state;
        }
    }

    fn kill_sandbox(&mut self) {
        for sandbox in &mut self.view.sandboxes {
            sandbox.ready = false;
        }
    }

    fn save(&mut self) {
        let record = self.memory.record.to_saved();
        if record != self.written && record.must_survive_power_cut(&self.pod) {
            self.synced.clone_from(&record);
        }
        self.written = record;
    }

    fn is_due(&self, since: Option<u64>, period: u64) -> bool {
        since.is_some_and(|since| since + period == self.now)
    }

    fn wake(&mut self) {
        self.memory.next_sync = self.now;
    }

    fn changed(&mut self) -> Result<(), Abort> {
        self.wake();
        self.point()
    }
}
