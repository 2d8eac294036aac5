//! An in-memory runtime for simulations and tests.

mod configs;
mod environment;
mod exec;
mod images;
mod process;
mod program;
mod resources;
mod runtime_impl;
mod script;
mod shell;

pub use environment::EnvironmentPool;
pub use program::Program;

use crate::{
    Capabilities, ContainerConfig, ContainerId, ContainerStatus, Error, ErrorKind, Exit, Feature,
    HintBroadcaster, MemoryDisk, Mount, NetworkOwner, PodStatus, Resources, SandboxId, State,
};
use configs::SharedConfig;
use environment::Environment;
use images::Images;
use luthier_env::{Cancel, Env, MonotonicTime, WallTime, lock};
use process::{Place, Process};
use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

/// A runtime that starts no processes. Each container follows a [`Program`] on the clock of an
/// [`Env`].
///
/// It is designed for clusters of thousands of pods in one process: a running container costs its
/// status entry and no task. Clones share the same state. If the runtime has its own node of the
/// `Env`, its containers outlive a killed agent.
///
/// An exec succeeds once the container is ready. Three commands are interpreted: `exit 3`,
/// `sleep 5`, and `say out err`, which prints one word to each of stdout and stderr. For logs,
/// volumes and real commands, see [`with_shell`](Self::with_shell).
///
/// ```
/// use luthier_env::Env;
/// use luthier_runtime::{
///     ContainerConfig, ContainerRuntime, ContainerRuntimeExt, Program, SandboxConfig, Simulated,
/// };
/// use std::time::Duration;
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true)
/// #     .build().unwrap().block_on(async {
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
    id_prefix: String,
    images: Images,
    disk: Option<MemoryDisk>,
    environments: EnvironmentPool,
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
    /// A counter of all changes. A pod's generation is its value at that pod's last change.
    changes: u64,
    /// The statuses, without the labels and annotations of their sandboxes.
    pods: BTreeMap<String, PodStatus>,
    /// Large values are boxed, because half of the room in a map's nodes is empty.
    sandboxes: BTreeMap<SandboxId, Box<SimulatedSandbox>>,
    parent_resources: BTreeMap<String, Resources>,
    containers: BTreeMap<ContainerId, Box<SimulatedContainer>>,
}

#[derive(Debug)]
struct SimulatedSandbox {
    pod: String,
    resources: Resources,
    /// These are lists, because the smallest map has room for eleven entries.
    labels: Vec<(String, String)>,
    annotations: Vec<(String, String)>,
    /// The settings for its containers, in a runtime with a shell.
    place: Option<Place>,
}

impl Pods {
    /// Returns the complete status of one of `pods`.
    fn view(&self, pod: &PodStatus) -> PodStatus {
        let mut view = pod.clone();
        for status in &mut view.sandboxes {
            if let Some(sandbox) = self.sandboxes.get(&status.id) {
                status.labels.extend(sandbox.labels.iter().cloned());
                status
                    .annotations
                    .extend(sandbox.annotations.iter().cloned());
            }
        }
        view
    }
}

#[derive(Debug)]
struct SimulatedContainer {
    pod: String,
    program: Program,
    started: Option<MonotonicTime>,
    /// The time of the last change of program, and the CPU nanoseconds used until then.
    cpu_checkpoint: Option<(MonotonicTime, u64)>,
    stop_requested: Option<MonotonicTime>,
    /// The configuration without the next three fields.
    config: Arc<SharedConfig>,
    pod_name: String,
    mounts: Arc<[Mount]>,
    environment: Environment,
    /// The files and streams, in a runtime with a shell.
    process: Option<Arc<Process>>,
    /// The exit code of the command, once it has ended.
    command_exit: Option<i32>,
    /// The entries of [`Program::logs`] that were written.
    logged: Vec<(Duration, String)>,
    /// Cancelled when the container exits or is removed.
    ended: Cancel,
    /// Cancelled then too, and when the program is replaced.
    script: Cancel,
}

impl SimulatedContainer {
    fn complete_config(&self) -> ContainerConfig {
        ContainerConfig::clone(&self.config)
            .with_pod_name(&self.pod_name)
            .with_mounts(self.mounts.to_vec())
            .with_env(Vec::from_iter(self.environment.variables().cloned()))
    }
}

impl Drop for SimulatedContainer {
    fn drop(&mut self) {
        self.ended.cancel();
        if let Some(process) = &self.process {
            process.files.remove_root();
        }
    }
}

impl Debug for Simulated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulated")
            .field("capabilities", &self.capabilities)
            .finish_non_exhaustive()
    }
}

impl Simulated {
    /// Creates a runtime whose sandboxes use the node's network, and whose containers all follow
    /// [`Program::new`]. Any image can be pulled, unless its name contains `missing`.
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
        capabilities.simulated = true;
        let images = Images {
            env: env.clone(),
            present: Arc::default(),
            failure: Arc::new(|image| image.contains("missing").then(|| "simulated".to_owned())),
        };
        Self {
            env,
            capabilities,
            images,
            id_prefix: String::new(),
            disk: None,
            environments: EnvironmentPool::default(),
            programs: Arc::new(|_| Program::new()),
            inner: Arc::default(),
        }
    }

    /// Sets the owner of sandbox networks. With [`NetworkOwner::Agent`], sandboxes are returned
    /// with [`SandboxNetwork::Simulated`](crate::SandboxNetwork::Simulated).
    #[must_use]
    pub fn with_network(mut self, owner: NetworkOwner) -> Self {
        self.capabilities.network = owner;
        self
    }

    /// Sets the prefix of sandbox and container IDs, which must differ between the runtimes of a
    /// [`Router`](crate::Router).
    #[must_use]
    pub fn with_id_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.id_prefix = prefix.into();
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

    /// Sets the function that chooses each container's [`Program`].
    #[must_use]
    pub fn with_programs(
        mut self,
        choose: impl Fn(&ContainerConfig) -> Program + Send + Sync + 'static,
    ) -> Self {
        self.programs = Arc::new(choose);
        self
    }

    /// Sets the function that returns the message if an image cannot be pulled. It replaces the
    /// rule that names with `missing` fail.
    #[must_use]
    pub fn with_pull_failures(
        mut self,
        failure: impl Fn(&str) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        self.images.failure = Arc::new(failure);
        self
    }

    /// Gives containers a [`MemoryDisk`] for their volumes and logs, and a small POSIX shell for
    /// their commands.
    ///
    /// # Commands
    /// A container's command runs in the shell until it needs something that the shell lacks. From
    /// there on, or without a command, it stands for the image's program: it runs until it is
    /// stopped, or exits with 0 after one second if it is
    /// [expected to](ContainerConfig::runs_to_completion). A [`Program`] overrides the exit.
    ///
    /// An exec of an unknown program exits with 127. A probe that the shell cannot decide follows
    /// [`Program::ready_after`], and such a hook succeeds. A container that is not ready by its
    /// program is [reported so](ContainerStatus::unready), so its pod needs no probe to show it.
    ///
    /// | | the shell has |
    /// |---|---|
    /// | syntax | `;` `&&` `\|\|` `!` `\|` `<` `>` `>>` `>&`, `if`, `for`, `while`, `until`, `{ }`, `( )` |
    /// | words | quotes, `$NAME`, `${NAME:-default}`, `$1`, `$?`, `$( )`, `$(( ))` |
    /// | programs | `sh` `bash` `cat` `cp` `date` `echo` `env` `false` `hostname` `ls` `mkdir` `printenv` `printf` `pwd` `rm` `seq` `sleep` `tail -f /dev/null` `test` `touch` `true` |
    /// | built-ins | `:` `break` `cd` `continue` `exec` `exit` `export` `read` `set -e` |
    /// | files | the container's mounts and what it has written, but none of its image |
    ///
    /// The commands of a pipeline run one after the other. A pipe or a word holds 1 MiB. A script
    /// that runs 1000 commands without a `sleep` is paused, so that virtual time moves.
    ///
    /// ```
    /// use luthier_runtime::{
    ///     ContainerConfig, ContainerRuntime, ContainerRuntimeExt, Mount, SandboxConfig, Simulated,
    /// };
    ///
    /// # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true)
    /// #     .build().unwrap().block_on(async {
    /// let runtime = Simulated::new(luthier_env::Env::simulated(1)).with_shell();
    /// let job = ContainerConfig::new("main", "busybox")
    ///     .with_command(["sh", "-c", "sleep 60; echo done > /data/result"].map(String::from))
    ///     .with_mounts([Mount::new("/volume", "/data")]);
    /// let sandbox = runtime.create_sandbox(&SandboxConfig::new("pod-1", 0u32)).await?;
    /// let id = runtime.create(&sandbox.id, &job).await?;
    /// runtime.start(&id).await?;
    /// runtime.until("pod-1", |pod| pod.by_id(&id)?.state.exit().cloned()).await?;
    /// assert_eq!(runtime.memory_disk().unwrap().read("/volume/result").unwrap(), b"done\n");
    /// # luthier_runtime::Result::Ok(()) }).unwrap();
    /// ```
    #[must_use]
    pub fn with_shell(mut self) -> Self {
        self.disk.get_or_insert_default();
        self
    }

    /// Stores the containers' environment variables in `pool`, which the runtimes of many nodes
    /// can share to save memory. By default each runtime has its own.
    #[must_use]
    pub fn with_environment_pool(mut self, pool: EnvironmentPool) -> Self {
        self.environments = pool;
        self
    }

    /// Makes a running container exit now with `code`. Returns `false` if it is not running.
    pub fn exit(&self, id: &ContainerId, code: i32) -> bool {
        self.inner.end(id, self.env.wall(), |started, now| {
            Exit::new(code, Some(started), now)
        })
    }

    /// Replaces a container's program, which changes its readiness and its response to a stop.
    pub fn reprogram(&self, id: &ContainerId, program: Program) {
        if let Some(c) = self.inner.lock().containers.get_mut(id) {
            c.set_program(program, self.env.now());
        }
        self.follow_readiness(id);
    }

    /// Schedules the container's exit for `at`, unless it exits earlier.
    fn end_at(
        &self,
        id: &ContainerId,
        at: MonotonicTime,
        exit: fn(WallTime, WallTime, i32) -> Exit,
        code: i32,
    ) {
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
        lock(&self.pods)
    }

    fn end(
        &self,
        id: &ContainerId,
        now: WallTime,
        exit: impl FnOnce(WallTime, WallTime) -> Exit,
    ) -> bool {
        self.change(id, |c, _| {
            let State::Running { started } = c.state else {
                return false;
            };
            c.state = State::Exited(exit(started, now));
            true
        })
        .unwrap_or(false)
    }

    /// Applies `f` to a container, and sends a hint if `f` returns true. Returns `None` if the
    /// container does not exist.
    fn change(
        &self,
        id: &ContainerId,
        f: impl FnOnce(&mut ContainerStatus, &mut SimulatedContainer) -> bool,
    ) -> Option<bool> {
        let mut guard = self.lock();
        let pods = &mut *guard;
        let running = pods.containers.get_mut(id)?;
        let pod = pods.pods.get_mut(&running.pod)?;
        let container = pod.containers.iter_mut().find(|c| c.id == *id)?;
        let changed = f(container, running);
        if container.state.exit().is_some() {
            running.ended.cancel();
        }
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

fn exited(started: WallTime, now: WallTime, code: i32) -> Exit {
    Exit::new(code, Some(started), now)
}
fn killed(started: WallTime, now: WallTime, _: i32) -> Exit {
    Exit::new(137, Some(started), now).with_signal(9)
}
fn out_of_memory(started: WallTime, now: WallTime, _: i32) -> Exit {
    killed(started, now, 0).with_oom()
}

fn not_found(op: &'static str, id: &str) -> Error {
    Error::new(ErrorKind::NotFound, op, id)
}

/// Sleeps for 1 to 20 ms, drawn from the named random stream, so that a seed reproduces it.
async fn latency(env: &Env, stream: &str) {
    let micros = 1000 + env.rng(stream).below(19_000);
    env.sleep(Duration::from_micros(micros)).await;
}

#[cfg(test)]
mod shell_tests;
#[cfg(test)]
mod tests;
