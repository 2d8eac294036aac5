//! A minimal [`ContainerRuntime`], without processes, logs or exec.

use async_trait::async_trait;
use futures::{future::BoxFuture, stream::BoxStream};
use luthier::{
    env::{Cancel, Env, MonotonicTime, Task, WallTime},
    runtime::{
        Capabilities, ContainerConfig, ContainerId, ContainerRuntime, ContainerStats,
        ContainerStatus, Error, ErrorKind, ExecOutput, Exit, Hint, HintBroadcaster, NetworkOwner,
        PodStats, PodStatus, Result, RuntimeStatus, Sandbox, SandboxConfig, SandboxId,
        SandboxNetwork, SandboxStatus, Session, State, StreamRequest,
    },
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// The exit code of a container that could not be started.
const START_ERROR_EXIT_CODE: i32 = 128;
/// The exit code of a killed container: 128 plus the signal number.
const KILLED_EXIT_CODE: i32 = 137;
const SIGKILL: i32 = 9;

/// The code that a container runs.
///
/// It receives a token that is cancelled when the container should stop, and returns its exit code.
pub type Program = fn(Env, Cancel) -> BoxFuture<'static, i32>;

/// A runtime that runs each container as a future in this process.
///
/// An image is the name of a [`Program`]. Clones share the same containers.
#[derive(Clone, Debug)]
pub struct FutureRuntime {
    env: Env,
    capabilities: Capabilities,
    programs: Arc<BTreeMap<String, Program>>,
    state: Arc<Mutex<RuntimeState>>,
    hints: Arc<HintBroadcaster>,
}

#[derive(Debug, Default)]
struct RuntimeState {
    /// The status of each pod that has a sandbox, by pod UID.
    pods: BTreeMap<String, PodStatus>,
    running: BTreeMap<ContainerId, RunningContainer>,
    /// A counter that increases with every change to a pod.
    generation: u64,
}

#[derive(Debug)]
struct RunningContainer {
    /// Asks the program to exit, like SIGTERM.
    stop: Cancel,
    task: Task<()>,
    /// The end of the grace period, once the container is being stopped.
    kill_at: Option<MonotonicTime>,
}

impl FutureRuntime {
    /// Creates a runtime with the given programs by image name. They run as tasks of `env`.
    pub fn new<N: Into<String>>(
        env: Env,
        programs: impl IntoIterator<Item = (N, Program)>,
    ) -> Self {
        let programs = programs
            .into_iter()
            .map(|(image, program)| (image.into(), program));
        Self {
            env,
            capabilities: Capabilities::new("future", NetworkOwner::Agent),
            programs: Arc::new(programs.collect()),
            state: Arc::default(),
            hints: Arc::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, RuntimeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `update` to the pod that `matches` selects, and notifies subscribers.
    ///
    /// `update` returns `None` if it changed nothing, in which case no hint is sent. A pod is
    /// forgotten once it has no sandbox.
    fn update_pod<T>(
        &self,
        matches: impl Fn(&PodStatus) -> bool,
        update: impl FnOnce(&mut PodStatus) -> Option<T>,
    ) -> Option<T> {
        let mut guard = self.lock();
        let state = &mut *guard;
        let pod = state.pods.values_mut().find(|pod| matches(pod))?;
        let output = update(pod)?;
        state.generation += 1;
        pod.generation = state.generation;
        let uid = pod.pod_uid.clone();
        if pod.sandboxes.is_empty() {
            state.pods.remove(&uid);
        }
        drop(guard);
        self.hints.changed(&uid);
        Some(output)
    }

    /// Applies `update` to one container, like [`update_pod`](Self::update_pod).
    fn update_container<T>(
        &self,
        id: &ContainerId,
        update: impl FnOnce(&mut ContainerStatus) -> Option<T>,
    ) -> Option<T> {
        self.update_pod(has_container(id), |pod| {
            update(pod.containers.iter_mut().find(|c| c.id == *id)?)
        })
    }

    /// Marks a container as exited, unless it already is. `exit` receives its start time.
    fn record_exit(&self, id: &ContainerId, exit: impl FnOnce(Option<WallTime>) -> Exit) {
        self.update_container(id, |container| {
            let started = match container.state {
                State::Running { started } => Some(started),
                State::Created => None,
                _ => return None,
            };
            container.state = State::Exited(exit(started));
            Some(())
        });
    }

    /// Runs `program` as the task of container `id`.
    fn spawn_container(&self, id: &ContainerId, program: Program) {
        let stop = Cancel::new();
        let future = program(self.env.clone(), stop.clone());
        let run = {
            let (runtime, id) = (self.clone(), id.clone());
            async move {
                let code = future.await;
                runtime.record_exit(&id, |started| Exit::new(code, started, runtime.env.wall()));
                runtime.lock().running.remove(&id);
            }
        };
        // Lock first, so that the task cannot remove its entry before that is inserted.
        let mut state = self.lock();
        let container = RunningContainer {
            stop,
            task: self.env.spawn(id.to_string(), run),
            kill_at: None,
        };
        state.running.insert(id.clone(), container);
    }

    /// Aborts a container's task, like SIGKILL.
    fn kill(&self, id: &ContainerId) {
        if let Some(container) = self.lock().running.remove(id) {
            container.task.abort();
        }
        self.record_exit(id, |started| {
            Exit::new(KILLED_EXIT_CODE, started, self.env.wall()).with_signal(SIGKILL)
        });
    }

    /// Kills a container at `deadline`, if it still runs and that is still its deadline.
    async fn kill_after_grace(self, id: ContainerId, deadline: MonotonicTime) {
        self.env.sleep_until(deadline).await;
        let kill_at = self.lock().running.get(&id).and_then(|c| c.kill_at);
        if kill_at == Some(deadline) {
            self.kill(&id);
        }
    }
}

// Every call that changes something is idempotent. IDs are derived from names and attempt numbers,
// so a repeated call finds the result of the first.
#[async_trait]
impl ContainerRuntime for FutureRuntime {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        Ok(RuntimeStatus::ready("1"))
    }

    async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox> {
        let uid = &config.pod_uid;
        let name = format!("{uid}/{}", config.attempt);
        let id = SandboxId(name.clone());
        let network = if config.host_network {
            SandboxNetwork::Host
        } else {
            SandboxNetwork::Simulated(name)
        };

        // Agents keep their own state in these fields, and read it back from the status.
        let mut status =
            SandboxStatus::new(id.clone(), config.attempt, network.clone(), self.env.wall());
        status.namespace.clone_from(&config.namespace);
        status.name.clone_from(&config.name);
        status.labels.clone_from(&config.labels);
        status.annotations.clone_from(&config.annotations);

        self.lock()
            .pods
            .entry(uid.clone())
            .or_insert_with(|| PodStatus::new(uid));
        let lacks_sandbox = |pod: &PodStatus| pod.pod_uid == *uid && !has_sandbox(&id)(pod);
        self.update_pod(lacks_sandbox, |pod| {
            pod.sandboxes.push(status);
            Some(())
        });
        Ok(Sandbox { id, network })
    }

    async fn stop_sandbox(&self, id: &SandboxId) -> Result<()> {
        let containers = self.update_pod(has_sandbox(id), |pod| {
            pod.sandboxes.iter_mut().find(|s| s.id == *id)?.ready = false;
            let in_sandbox = pod.containers.iter().filter(|c| c.sandbox == *id);
            Some(in_sandbox.map(|c| c.id.clone()).collect::<Vec<_>>())
        });
        for container in containers.unwrap_or_default() {
            self.kill(&container);
        }
        Ok(())
    }

    async fn remove_sandbox(&self, id: &SandboxId) -> Result<()> {
        self.stop_sandbox(id).await?;
        self.update_pod(has_sandbox(id), |pod| {
            pod.containers.retain(|c| c.sandbox != *id);
            pod.sandboxes.retain(|s| s.id != *id);
            Some(())
        });
        Ok(())
    }

    async fn create(&self, sandbox: &SandboxId, config: &ContainerConfig) -> Result<ContainerId> {
        if let Some(key) = config.extensions.keys().next() {
            let kind = ErrorKind::InvalidConfig(format!("unknown extension {key}"));
            return Err(Error::new(kind, "create", config.name.clone()));
        }
        let is_ready = |pod: &PodStatus| pod.sandboxes.iter().any(|s| s.id == *sandbox && s.ready);
        if !self.lock().pods.values().any(is_ready) {
            return Err(Error::new(
                ErrorKind::NotFound,
                "create",
                sandbox.to_string(),
            ));
        }

        let id = ContainerId(format!("{sandbox}/{}/{}", config.name, config.attempt));
        let (name, now) = (&*config.name, self.env.wall());
        let mut status =
            ContainerStatus::new(id.clone(), sandbox.clone(), name, config.attempt, now);
        status.image.clone_from(&config.image);
        status.labels.clone_from(&config.labels);
        status.annotations.clone_from(&config.annotations);
        self.update_pod(is_ready, |pod| {
            if pod.by_id(&id).is_some() {
                return None;
            }
            pod.containers.push(status);
            Some(())
        });
        Ok(id)
    }

    async fn start(&self, id: &ContainerId) -> Result<()> {
        if !self.lock().pods.values().any(has_container(id)) {
            return Err(Error::new(ErrorKind::NotFound, "start", id.to_string()));
        }
        let now = self.env.wall();
        let image = self.update_container(id, |container| {
            if container.state != State::Created {
                return None;
            }
            container.state = if self.programs.contains_key(&container.image) {
                State::Running { started: now }
            } else {
                let exit = Exit::new(START_ERROR_EXIT_CODE, None, now);
                State::Exited(exit.with_reason("StartError", "unknown image"))
            };
            Some(container.image.clone())
        });
        let Some(image) = image else {
            // The container was started before.
            return Ok(());
        };
        let Some(&program) = self.programs.get(&image) else {
            let kind = ErrorKind::CannotRun(format!("unknown image {image}"));
            return Err(Error::new(kind, "start", id.to_string()));
        };
        self.spawn_container(id, program);
        Ok(())
    }

    async fn stop(&self, id: &ContainerId, grace: Duration) -> Result<()> {
        let deadline = self.env.now() + grace;
        if let Some(container) = self.lock().running.get_mut(id) {
            container.stop.cancel();
            // A repeated call may shorten the grace period, but not extend it.
            if container.kill_at.is_none_or(|current| deadline < current) {
                container.kill_at = Some(deadline);
                let kill = self.clone().kill_after_grace(id.clone(), deadline);
                self.env.spawn("grace period", kill).detach();
            }
            return Ok(());
        }
        // The container was never started, or has already exited.
        self.record_exit(id, |started| {
            Exit::new(KILLED_EXIT_CODE, started, self.env.wall())
        });
        Ok(())
    }

    async fn remove(&self, id: &ContainerId) -> Result<()> {
        self.kill(id);
        self.update_pod(has_container(id), |pod| {
            pod.containers.retain(|c| c.id != *id);
            Some(())
        });
        Ok(())
    }

    async fn view(&self, pod_uid: &str) -> Result<PodStatus> {
        let status = self.lock().pods.get(pod_uid).cloned();
        Ok(status.unwrap_or_else(|| PodStatus::new(pod_uid)))
    }

    async fn views(&self) -> Result<Vec<PodStatus>> {
        Ok(self.lock().pods.values().cloned().collect())
    }

    fn hints(&self) -> BoxStream<'static, Hint> {
        self.hints.subscribe()
    }

    async fn exec_sync(&self, id: &ContainerId, _: &[String], _: Duration) -> Result<ExecOutput> {
        let kind = ErrorKind::Unsupported("running commands in a container".into());
        Err(Error::new(kind, "exec", id.to_string()))
    }

    async fn open(&self, _: StreamRequest) -> Result<Session> {
        let kind = ErrorKind::Unsupported("exec, attach and port-forward streams".into());
        Err(Error::new(kind, "open", "session"))
    }

    async fn reopen_log(&self, _: &ContainerId) -> Result<()> {
        // Containers have no logs.
        Ok(())
    }

    async fn stats(&self, pod_uid: Option<&str>) -> Result<Vec<PodStats>> {
        let now = self.env.wall();
        let state = self.lock();
        let is_selected = |pod: &&PodStatus| pod_uid.is_none_or(|uid| uid == pod.pod_uid);
        let pods = state.pods.values().filter(is_selected);
        Ok(pods.map(|pod| pod_stats(pod, now)).collect())
    }
}

fn has_sandbox(id: &SandboxId) -> impl Fn(&PodStatus) -> bool {
    move |pod| pod.sandboxes.iter().any(|sandbox| sandbox.id == *id)
}

fn has_container(id: &ContainerId) -> impl Fn(&PodStatus) -> bool {
    move |pod| pod.by_id(id).is_some()
}

/// Returns placeholder statistics, since a future has no process to measure.
fn pod_stats(pod: &PodStatus, now: WallTime) -> PodStats {
    let mut containers = vec![];
    for container in pod.containers.iter().filter(|c| c.state.is_running()) {
        let mut stats = ContainerStats::new(container.id.clone(), &*container.name, now);
        stats.memory_working_set = 1;
        stats.pids = 1;
        containers.push(stats);
    }
    PodStats::new(&*pod.pod_uid, containers)
}
