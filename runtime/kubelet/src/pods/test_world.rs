//! The surroundings of a pod's worker in a generated history: containers, a disk and an API. They
//! respond at once, and change by themselves only at whole seconds.

use super::{
    test_properties::{self as properties, Process, Violation},
    test_scenario::{Event, Scenario},
};
use crate::{
    lifecycle::{
        Input, Step,
        record::{PodRecord, RunState},
        status::time,
    },
    spec::is_terminal,
    test_fixtures::seconds,
    test_node::merge,
};
use k8s_openapi::api::core::v1::{EphemeralContainer, Pod};
use luthier_core::MemoryCache;
use luthier_kube::{ObjectKey, key_of};
use luthier_runtime::{
    ContainerConfig, ContainerId, ContainerStatus, Exit, HintBroadcaster, PodStatus, Sandbox,
    SandboxId, SandboxNetwork, SandboxStatus, State,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc};

pub(super) const UID: &str = "u";
const MAX_SYNCS_PER_SECOND: usize = 1000;

/// The state machine under test.
pub(super) type Machine = fn(PodRecord, &Input<'_>) -> Step;

/// The second at which a probe failed each container, by the container's name and attempt.
pub(super) type Verdicts = BTreeMap<(String, u32), u64>;

#[derive(Copy, Clone, Debug, PartialEq)]
pub(super) enum Interruption {
    Restart,
    Reboot,
}

pub(super) struct World {
    scenario: Arc<Scenario>,
    pub(super) machine: Machine,
    /// The interruptions, by the number of the point at which each happens.
    interruptions: Vec<(u64, Interruption)>,
    /// The number of points for an interruption that have passed.
    pub(super) points: u64,
    /// Whether only the agent's memory has an event, or the result of a command. No point passes
    /// then, because an agent may rightly lose those.
    has_unsaved_input: bool,
    /// Whether a step has taken that input into a record which is yet to be written.
    has_unsaved_step: bool,
    pub(super) violation: Option<Violation>,
    now: u64,
    syncs_in_second: usize,

    /// The pod in the API, or its last version.
    pub(super) pod: Pod,
    status: Value,
    version: u64,
    is_gone: bool,
    pub(super) cache: Arc<MemoryCache<ObjectKey, Pod>>,

    pub(super) view: PodStatus,
    pub(super) hints: HintBroadcaster,
    sandboxes_created: u32,
    /// Every container that was created. A container's ID is its index.
    pub(super) processes: Vec<Process>,
    pub(super) verdicts: Verdicts,
    /// The verdicts of another history. A probe that fails does not respond before its own.
    pub(super) replayed: Option<Verdicts>,
    /// The second of each interruption.
    pub(super) interrupted_at: Vec<u64>,

    written: PodRecord,
    synced: PodRecord,
}

impl World {
    pub(super) fn new(
        scenario: Arc<Scenario>,
        machine: Machine,
        interruptions: &[(u64, Interruption)],
    ) -> Self {
        let node = |_: &Pod| vec!["node".to_owned()];
        let mut world = Self {
            pod: scenario.pod.clone(),
            scenario,
            machine,
            interruptions: interruptions.to_vec(),
            points: 0,
            has_unsaved_input: false,
            has_unsaved_step: false,
            violation: None,
            now: 0,
            syncs_in_second: 0,
            status: json!({}),
            version: 0,
            is_gone: false,
            cache: Arc::new(MemoryCache::synced().with_index("node", node)),
            view: PodStatus::new(UID),
            hints: HintBroadcaster::default(),
            sandboxes_created: 0,
            processes: Vec::new(),
            verdicts: Verdicts::new(),
            replayed: None,
            interrupted_at: Vec::new(),
            written: PodRecord::default(),
            synced: PodRecord::default(),
        };
        world.publish();
        world
    }

    /// Lets containers exit and events happen. Returns whether the node evicts the pod.
    pub(super) fn advance(&mut self, second: u64) -> bool {
        self.now = second;
        self.syncs_in_second = 0;
        self.run_processes();

        let mut evicts = false;
        let scenario = self.scenario.clone();
        for (at, event) in &scenario.events {
            if *at == second && !self.is_gone {
                evicts |= matches!(event, Event::Evict);
                self.has_unsaved_input = true;
                self.deliver(*event);
                self.publish();
            }
        }
        evicts
    }

    /// Returns whether nothing of the pod is left in the API, in the runtime and on the disk.
    pub(super) fn is_clean(&self) -> bool {
        self.is_gone && self.view.sandboxes.is_empty() && self.written == PodRecord::default()
    }

    pub(super) fn check(&mut self, result: Result<(), Violation>) {
        self.violation = self.violation.or(result.err());
    }

    /// Checks a step that the worker is about to carry out.
    pub(super) fn observe(&mut self, input: &Input<'_>, step: &Step) {
        for (id, results) in &input.results.probes {
            if [results.startup, results.liveness].contains(&Some(false))
                && let Some(run) = self.run_of(id)
                && !self.verdicts.contains_key(&run)
            {
                self.verdicts.insert(run, self.now);
                self.has_unsaved_input = true;
            }
        }

        self.syncs_in_second += 1;
        self.check(properties::require(
            self.syncs_in_second <= MAX_SYNCS_PER_SECOND,
            Violation::Stuck,
        ));
        if !self.is_gone {
            self.check(properties::check_step(
                &self.pod,
                &self.processes,
                step,
                input.now,
            ));
        }
        self.has_unsaved_step =
            std::mem::take(&mut self.has_unsaved_input) && step.record.to_saved() != self.written;
    }

    /// Passes a point at which the agent can be interrupted, and returns whether it is.
    pub(super) fn interrupts(&mut self) -> bool {
        if self.violation.is_some() || self.has_unsaved_input || self.has_unsaved_step {
            return self.violation.is_some();
        }

        self.points += 1;
        let planned = self.interruptions.iter().find(|(at, _)| *at == self.points);
        let interruption = planned.map(|(_, kind)| *kind);
        if interruption == Some(Interruption::Reboot) {
            self.cut_power();
        }
        self.interrupted_at.extend(interruption.map(|_| self.now));
        interruption.is_some()
    }

    pub(super) fn save(&mut self, record: &PodRecord, must_sync: bool) {
        self.has_unsaved_step = false;
        self.written.clone_from(record);
        if must_sync {
            self.synced.clone_from(record);
        }
    }

    pub(super) fn read_records(&self) -> Vec<(String, PodRecord)> {
        if self.written == PodRecord::default() {
            return Vec::new();
        }
        let text = serde_json::to_string(&self.written).unwrap();
        vec![(UID.to_owned(), serde_json::from_str(&text).unwrap())]
    }

    /// Patches the pod's status, or else deletes the pod. Returns the version or the HTTP status.
    pub(super) fn write_pod(&mut self, patch: Option<&[u8]>) -> Result<u64, u16> {
        if self.scenario.outage.contains(&self.now) {
            return Err(503);
        }
        if self.is_gone {
            return Err(404);
        }

        if let Some(patch) = patch {
            let patch: Value = serde_json::from_slice(patch).unwrap();
            merge(
                self.status.as_object_mut().unwrap(),
                patch["status"].as_object().unwrap(),
            );
            self.pod.status = Deserialize::deserialize(&self.status).unwrap();
        } else {
            self.check(properties::require(
                is_terminal(&self.pod),
                Violation::DeletedBeforeFinalStatus,
            ));
            self.is_gone = true;
        }
        self.publish();
        Ok(self.version)
    }

    pub(super) fn create_sandbox(&mut self, attempt: u32) -> Sandbox {
        self.sandboxes_created += 1;
        let id = SandboxId(self.sandboxes_created.to_string());
        let network = SandboxNetwork::Host;
        let status = SandboxStatus::new(id.clone(), attempt, network.clone(), seconds(self.now));
        self.view.sandboxes.push(status);
        self.hints.changed(UID);
        Sandbox { id, network }
    }

    pub(super) fn stop_sandbox(&mut self, id: &SandboxId) {
        let is_in_use = self
            .view
            .containers
            .iter()
            .any(|c| c.sandbox == *id && c.state.is_running());
        self.check(properties::require(
            !is_in_use,
            Violation::KilledWithoutGrace,
        ));
        for sandbox in self.view.sandboxes.iter_mut().filter(|s| s.id == *id) {
            sandbox.ready = false;
        }
        self.hints.changed(UID);
    }

    pub(super) fn remove_sandbox(&mut self, id: &SandboxId) {
        self.stop_sandbox(id);
        self.view.sandboxes.retain(|s| s.id != *id);
        self.view.containers.retain(|c| c.sandbox != *id);
    }

    pub(super) fn create(&mut self, sandbox: &SandboxId, config: &ContainerConfig) -> ContainerId {
        let newest = self.view.container(&config.name);
        if let Some(same) = newest.filter(|c| c.attempt == config.attempt && c.sandbox == *sandbox)
        {
            return same.id.clone();
        }

        let program = self.scenario.program(&config.name, config.attempt);
        let process = Process::new(&config.name, self.sandboxes_created, program);
        self.check(properties::check_start(
            &self.pod,
            &self.processes,
            &process,
        ));

        let id = ContainerId(self.processes.len().to_string());
        let mut container = ContainerStatus::new(
            id.clone(),
            sandbox.clone(),
            &config.name,
            config.attempt,
            seconds(self.now),
        );
        container.image.clone_from(&config.image);
        container.annotations.clone_from(&config.annotations);
        self.view.containers.push(container);
        self.processes.push(process);
        self.hints.changed(UID);
        id
    }

    pub(super) fn start(&mut self, id: &ContainerId) {
        let index = properties::index(id);
        let process = &mut self.processes[index];
        if process.started.is_none() && process.exit.is_none() {
            process.started = Some(self.now);
            let started = seconds(self.now);
            self.set_state(index, State::Running { started });
        }
    }

    pub(super) fn stop(&mut self, id: &ContainerId, kill_at: u64) {
        let index = properties::index(id);
        let process = &mut self.processes[index];
        if process.is_running() {
            process.signalled.get_or_insert(self.now);
            process.kill_at = process.kill_at.min(kill_at);
        } else if process.exit.is_none() {
            self.exit(index, 137);
        }
    }

    pub(super) fn remove(&mut self, id: &ContainerId) {
        self.view.containers.retain(|c| c.id != *id);
        self.hints.changed(UID);
    }

    /// Returns whether a probe or hook has succeeded, or `None` while it runs. A repeated hook
    /// returns when the first would have.
    pub(super) fn exec(&mut self, id: &ContainerId, command: &str) -> Option<bool> {
        let now = self.now;
        let run = self.run_of(id)?;
        let may_fail = self
            .replayed
            .as_ref()
            .is_none_or(|verdicts| verdicts.get(&run).is_some_and(|at| *at <= now));

        let process = &mut self.processes[properties::index(id)];
        let program = process.program;
        let started = process.started?;
        let (due, succeeds) = match command {
            "postStart" => (
                *process.post_start.get_or_insert(now) + program.hook_takes,
                !program.fails_post_start,
            ),
            "preStop" => (
                *process.pre_stop.get_or_insert(now) + program.hook_takes,
                true,
            ),
            "startupProbe" => (started + program.starts_in, !program.fails_startup),
            "livenessProbe" => (started + program.healthy_for, false),
            "readinessProbe" => return Some(true),
            other => panic!("unknown command {other}"),
        };
        let is_failed_probe = command.ends_with("Probe") && !succeeds;
        if now < due || !process.is_running() || (is_failed_probe && !may_fail) {
            return None;
        }

        // A success at the very instant of the deadline may count or not, as in Kubernetes. The
        // outcome is only comparable if the two have an order.
        let deadline = self.pod.spec.as_ref()?.active_deadline_seconds;
        if command == "startupProbe" && succeeds && deadline == Some(now.cast_signed()) {
            return None;
        }

        process.has_run_post_start |= command == "postStart";
        process.has_run_pre_stop |= command == "preStop";
        process.has_passed_startup |= command == "startupProbe" && succeeds;
        if is_failed_probe {
            process.is_unhealthy = true;
        } else {
            self.has_unsaved_input = true;
        }
        Some(succeeds)
    }

    fn run_of(&self, id: &ContainerId) -> Option<(String, u32)> {
        self.view.by_id(id).map(|c| (c.name.clone(), c.attempt))
    }

    fn run_processes(&mut self) {
        for index in 0..self.processes.len() {
            let process = &self.processes[index];
            if !process.is_running() {
                continue;
            }

            let program = process.program;
            if self.is_due(process.started, program.runs_for) {
                self.exit(index, program.exit_code);
            } else if self.is_due(process.signalled, program.stops_in) {
                self.exit(index, program.stop_code);
            } else if process.kill_at <= self.now {
                self.exit(index, 137);
            }
        }
    }

    fn publish(&mut self) {
        self.version += 1;
        self.pod.metadata.resource_version = Some(self.version.to_string());
        if self.is_gone {
            self.cache.remove(&key_of(&self.pod));
        } else {
            self.cache.put(key_of(&self.pod), self.pod.clone());
        }
        self.cache.advance(self.version);
    }

    fn deliver(&mut self, event: Event) {
        if !matches!(event, Event::Evict | Event::KillSandbox) {
            *self.pod.metadata.generation.as_mut().unwrap() += 1;
        }
        let spec = self.pod.spec.as_mut().unwrap();
        match event {
            Event::Delete { grace_seconds } => {
                let metadata = &mut self.pod.metadata;
                metadata.deletion_timestamp = Some(time(seconds(self.now)));
                let earlier = metadata.deletion_grace_period_seconds.unwrap_or(i64::MAX);
                metadata.deletion_grace_period_seconds = Some(grace_seconds.min(earlier));
            }
            Event::Evict => {}
            Event::ChangeImage => {
                spec.containers[0].image = Some("second".to_owned());
                self.outdate_first_main();
            }
            Event::Resize => {
                let resources = json!({"requests": {"cpu": "200m"}});
                spec.containers[0].resources = serde_json::from_value(resources).unwrap();
                self.outdate_first_main();
            }
            Event::AddEphemeral => {
                let name = "debug".to_owned();
                spec.ephemeral_containers = Some(vec![EphemeralContainer {
                    name,
                    image: Some("first".to_owned()),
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

    fn outdate_first_main(&mut self) {
        if let Some(running) = self
            .view
            .container("main0")
            .filter(|c| c.state.is_running())
        {
            self.processes[properties::index(&running.id)].is_outdated = true;
        }
    }

    /// Undoes the exits of this second that the agent has yet to record. Once the runtime has lost
    /// them, they look like kills by the power cut.
    fn lose_fresh_exits(&mut self) {
        for run in &self.written.runs {
            if run.state == RunState::Launched {
                let process = &mut self.processes[properties::index(&ContainerId(run.id.clone()))];
                process.exit.take_if(|(at, _)| *at == self.now);
            }
        }
    }

    fn cut_power(&mut self) {
        if !self.scenario.keeps_containers {
            self.lose_fresh_exits();
        }
        let last = self.processes.len().saturating_sub(1).to_string();
        let is_launched = self.written.runs.iter().any(|run| run.id == last);
        self.written.clone_from(&self.synced);
        self.kill_sandbox();
        if !self.scenario.keeps_containers {
            self.view = PodStatus::new(UID);
            self.processes.pop_if(|process| {
                !is_launched && process.started.is_none() && process.exit.is_none()
            });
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
    }

    fn set_state(&mut self, index: usize, state: State) {
        let mut containers = self.view.containers.iter_mut();
        if let Some(container) = containers.find(|c| properties::index(&c.id) == index) {
            container.state = state;
        }
        self.hints.changed(UID);
    }

    fn kill_sandbox(&mut self) {
        for sandbox in &mut self.view.sandboxes {
            sandbox.ready = false;
        }
    }

    fn is_due(&self, since: Option<u64>, period: u64) -> bool {
        since.is_some_and(|since| since + period == self.now)
    }
}
