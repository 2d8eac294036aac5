mod images;
mod program;
mod verbs;

pub use program::Program;

use crate::{
    Capabilities, ContainerConfig, ContainerId, ContainerStatus, Error, ErrorKind, ExecOutput,
    Exit, Feature, HintBroadcaster, NetworkOwner, PodStatus, SandboxId, State,
};
use images::Images;
use luthier_env::{Env, Mono, Wall};
use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// A runtime that starts nothing: containers are entries that behave as their [`Program`] says, in the time of an [`Env`].
///
/// A program run inside one succeeds once the container is ready; but `exit 3`, `sleep 5` and `say out err` do what they say.
/// Made for clusters of thousands of pods in one process. A running container costs its view and no task. Clones are the
/// same runtime. Give it a node of the `Env` of its own, and its containers outlive an agent that is killed.
///
/// ```
/// use luthier_env::Env;
/// use luthier_runtime::{ContainerConfig, ContainerRuntime, ContainerRuntimeExt, Program, SandboxConfig, Simulated};
/// use std::time::Duration;
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
/// let runtime = Simulated::new(Env::simulated(7)).with_programs(|c| match c.image.as_str() {
///     "job" => Program::new().with_exit(Duration::from_secs(60), 0),
///     _ => Program::new(),
/// });
/// let sandbox = runtime.create_sandbox(&SandboxConfig::new("pod-1", 0u32)).await?;
/// let id = runtime.create(&sandbox.id, &ContainerConfig::new("main", "job")).await?;
/// runtime.start(&id).await?;
/// let exit = runtime.until("pod-1", |pod| pod.by_id(&id)?.state.exit().cloned()).await?;
/// assert_eq!(exit.code, 0);
/// # luthier_runtime::Result::Ok(()) }).unwrap();
/// ```
#[derive(Clone)]
pub struct Simulated {
    env: Env,
    capabilities: Capabilities,
    programs: Arc<dyn Fn(&ContainerConfig) -> Program + Send + Sync>,
    images: Arc<Images>,
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    pods: Mutex<Pods>,
    hints: HintBroadcaster,
}

#[derive(Debug, Default)]
struct Pods {
    next: u64,
    /// Counts all changes; a pod's generation is the count at its last one.
    changes: u64,
    pods: BTreeMap<String, PodStatus>,
    sandboxes: BTreeMap<SandboxId, String>,
    containers: BTreeMap<ContainerId, Running>,
}

#[derive(Debug)]
struct Running {
    pod: String,
    program: Program,
    started: Option<Mono>,
    asked_to_stop: Option<Mono>,
}

impl Debug for Simulated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulated")
            .field("capabilities", &self.capabilities)
            .finish_non_exhaustive()
    }
}

impl Simulated {
    /// Sandboxes use the node's network; every container is [`Program::new`]; every image is there.
    pub fn new(env: Env) -> Self {
        let mut capabilities = Capabilities::new("simulated", NetworkOwner::Host)
            .with_shared_pids(true)
            .with_user_namespaces(true)
            .with_features("", Feature::ALL.iter().copied());
        capabilities.exec = true;
        capabilities.tty = true;
        capabilities.port_forward = true;
        capabilities.resize = true;
        capabilities.own_root = true;
        capabilities.limits = true;
        capabilities.adopts_after_restart = true;
        let images = Images {
            env: env.clone(),
            there: Mutex::default(),
        };
        Self {
            env,
            capabilities,
            images: Arc::new(images),
            programs: Arc::new(|_| Program::new()),
            inner: Arc::default(),
        }
    }

    /// Who gives sandboxes their network: with [`NetworkOwner::Agent`] they come as [`SandboxNetwork::Simulated`].
    #[must_use]
    pub fn with_network(mut self, owner: NetworkOwner) -> Self {
        self.capabilities.network = owner;
        self
    }

    /// Limits containers whose image starts with `prefix` to these features; others are rejected.
    /// By default every feature is accepted.
    #[must_use]
    pub fn with_features(
        mut self,
        prefix: &str,
        features: impl IntoIterator<Item = Feature>,
    ) -> Self {
        self.capabilities = self.capabilities.with_features(prefix, features);
        self
    }

    /// Chooses how containers behave.
    #[must_use]
    pub fn with_programs(
        mut self,
        choose: impl Fn(&ContainerConfig) -> Program + Send + Sync + 'static,
    ) -> Self {
        self.programs = Arc::new(choose);
        self
    }

    /// Ends a running container now, as if by itself. False if it does not run.
    pub fn exit(&self, id: &ContainerId, code: i32) -> bool {
        self.inner.end(id, self.env.wall(), |started, now| {
            Exit::new(code, Some(started), now)
        })
    }

    /// Changes how a container behaves from now on: its readiness and how it stops.
    pub fn reprogram(&self, id: &ContainerId, program: Program) {
        if let Some(c) = self.inner.lock().containers.get_mut(id) {
            c.program = program;
        }
    }

    /// Ends the container at `at`, unless it ended before.
    fn end_at(&self, id: &ContainerId, at: Mono, exit: fn(Wall, Wall, i32) -> Exit, code: i32) {
        let (env, inner, id) = (self.env.clone(), self.inner.clone(), id.clone());
        self.env
            .spawn(format!("container {id}"), async move {
                env.sleep_until(at).await;
                inner.end(&id, env.wall(), |started, now| exit(started, now, code));
            })
            .detach();
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, Pods> {
        self.pods.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn end(&self, id: &ContainerId, now: Wall, exit: impl FnOnce(Wall, Wall) -> Exit) -> bool {
        self.change(id, |c, _| {
            let State::Running { started } = c.state else {
                return false;
            };
            c.state = State::Exited(exit(started, now));
            true
        })
        .unwrap_or(false)
    }

    /// Lets `f` change a container; a true answer is a change that is told. `None` when there is no such container.
    fn change(
        &self,
        id: &ContainerId,
        f: impl FnOnce(&mut ContainerStatus, &mut Running) -> bool,
    ) -> Option<bool> {
        let mut guard = self.lock();
        let pods = &mut *guard;
        let running = pods.containers.get_mut(id)?;
        let pod = pods.pods.get_mut(&running.pod)?;
        let container = pod.containers.iter_mut().find(|c| c.id == *id)?;
        let changed = f(container, running);
        if changed {
            pods.changes += 1;
            pod.generation = pods.changes;
            let uid = running.pod.clone();
            drop(guard);
            self.hints.changed(&uid);
        }
        Some(changed)
    }
}

fn exited(started: Wall, now: Wall, code: i32) -> Exit {
    Exit::new(code, Some(started), now)
}
fn killed(started: Wall, now: Wall, _: i32) -> Exit {
    Exit::new(137, Some(started), now).with_signal(9)
}
fn out_of_memory(started: Wall, now: Wall, _: i32) -> Exit {
    killed(started, now, 0).with_oom()
}

fn missing(op: &'static str, id: &str) -> Error {
    Error::new(ErrorKind::NotFound, op, id)
}

/// How long a program takes that is run in a container, and what comes of it.
fn inside(command: &[String], ready: bool) -> (Duration, ExecOutput) {
    let mut output = ExecOutput::default();
    let mut takes = Duration::ZERO;
    let words: Vec<_> = command.iter().map(String::as_str).collect();
    match words[..] {
        ["exit", code] => output.code = code.parse().unwrap_or(1),
        ["sleep", seconds] => takes = Duration::from_secs(seconds.parse().unwrap_or(0)),
        ["say", out, err] => {
            output.stdout = format!("{out}\n").into();
            output.stderr = format!("{err}\n").into();
        }
        _ => output.code = i32::from(!ready),
    }
    (takes, output)
}

/// Waits a little, differently for each `what`, the same in each run of a seed.
async fn latency(env: &Env, what: &str) {
    let micros = 1000 + env.rng(what).below(19_000);
    env.sleep(Duration::from_micros(micros)).await;
}

#[cfg(test)]
mod tests;
