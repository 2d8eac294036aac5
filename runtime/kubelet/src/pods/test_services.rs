//! Runs the real pod workers in a [`World`], which is their runtime, disk and API.

use super::{
    PodWorkers, StateMachine,
    test_properties::{self as properties, Violation},
    test_scenario::{LAST_EVENT_SECOND, MAX_GRACE_SECONDS},
    test_world::{UID, World},
};
use crate::{
    agent::{
        Agent,
        config::PodConfig,
        directories::Directories,
        events::Events,
        node_state::NodeState,
        pod_network::PodNetwork,
        records::{RecordDisk, RecordStore},
        runtime_class::RuntimeHandlers,
    },
    lifecycle::{
        Input, Step,
        record::{PodRecord, Termination},
    },
    test_node::pod_manager,
};
use async_trait::async_trait;
use futures::stream::BoxStream;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use kube::{Client, client::Body};
use luthier_core::{MetricRecorder, Options, Runner};
use luthier_env::{Cancel, Env, lock};
use luthier_runtime::{
    Capabilities, ContainerConfig, ContainerId, ContainerRuntime, Error, ErrorKind, ExecOutput,
    Hint, PodStats, PodStatus, Resources, Result, RuntimeStatus, Sandbox, SandboxConfig, SandboxId,
    Session, StreamRequest,
};
use serde_json::json;
use std::{
    convert::Infallible,
    fmt,
    future::pending,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::Notify;

/// The services of one agent. Once that is interrupted, nothing that it does has an effect.
struct Services {
    env: Env,
    world: Arc<Mutex<World>>,
    capabilities: Capabilities,
    /// Notified when a second has passed.
    ticked: Notify,
    interrupted: Cancel,
}

/// Runs a pod from its creation until it must be gone, under agents with the settings of `template`.
pub(super) async fn run(env: &Env, template: &Agent, world: &Arc<Mutex<World>>) {
    let begin = env.now();
    let (mut agent, mut services) = start_agent(env, template, world);
    for second in 0..=LAST_EVENT_SECOND + MAX_GRACE_SECONDS {
        services.ticked.notify_waiters();
        let evicts = lock(world).advance(second);
        if evicts {
            // The workers may not have seen the pod yet.
            agent.pods.register(UID);
            agent
                .pods
                .request_termination(UID, Termination::new("Evicted", ""));
        }

        let end = begin + Duration::from_secs(second + 1);
        while env
            .timeout(end - env.now(), services.interrupted.cancelled())
            .await
            .is_ok()
        {
            if lock(world).violation.is_some() {
                return;
            }
            (agent, services) = start_agent(env, template, world);
        }
        if lock(world).is_clean() {
            break;
        }
    }
    agent.env.kill();

    let mut world = lock(world);
    let is_clean = world.is_clean();
    world.check(properties::require(is_clean, Violation::Stuck));
}

fn start_agent(
    env: &Env,
    template: &Agent,
    world: &Arc<Mutex<World>>,
) -> (Arc<Agent>, Arc<Services>) {
    let env = env.node("agent", None);
    let services = Arc::new(Services {
        env: env.clone(),
        world: world.clone(),
        capabilities: template.runtime.capabilities().clone(),
        ticked: Notify::new(),
        interrupted: Cancel::new(),
    });
    let records = lock(world).read_records();
    let pods = lock(world).cache.clone();
    let agent = Arc::new(Agent {
        env: env.clone(),
        client: client(services.clone()),
        runtime: services.clone(),
        handlers: RuntimeHandlers::new(services.clone()),
        records: Arc::new(RecordStore::new(services.clone(), records)),
        directories: Directories::new(env.clone(), None),
        events: Events::new(None, template.node.clone()),
        pods: pod_manager(pods.clone(), &template.machine, PodConfig::default()),
        tracker: Arc::default(),
        network: Arc::new(PodNetwork::new(None)),
        node_state: Arc::new(NodeState::new(MetricRecorder::default())),
        ..template.clone()
    });

    let workers = PodWorkers {
        machine: services.clone(),
        ..PodWorkers::new(agent.clone(), pods)
    };
    let mut runner = Runner::new(env.clone());
    runner.add(workers, Options::default());
    env.spawn("kubelet", runner.run(Cancel::new())).detach();
    (agent, services)
}

fn client(services: Arc<Services>) -> Client {
    let serve = tower::service_fn(move |request: Request<Body>| {
        let services = services.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let patch = (head.method == Method::PATCH).then_some(&body[..]);
            let (code, response) = match services.call(|world| world.write_pod(patch)).await {
                Ok(version) => (
                    200,
                    json!({"metadata": {"resourceVersion": version.to_string()}}),
                ),
                Err(code) => (
                    code,
                    json!({"kind": "Status", "status": "Failure", "code": code}),
                ),
            };

            // The watch event arrives first, so that the worker syncs once for both.
            tokio::task::yield_now().await;
            let response = Full::new(bytes::Bytes::from(response.to_string()));
            Ok::<_, Infallible>(Response::builder().status(code).body(response).unwrap())
        }
    });
    Client::new(serve, "default")
}

impl Services {
    /// Changes the world, and passes a point for an interruption. Returns `None` to a dead agent.
    fn apply<T>(&self, change: impl FnOnce(&mut World) -> T) -> Option<T> {
        if self.interrupted.is_cancelled() {
            return None;
        }
        let mut world = lock(&self.world);
        let result = change(&mut world);
        if !world.interrupts() {
            return Some(result);
        }

        drop(world);
        self.env.kill();
        self.interrupted.cancel();
        None
    }

    async fn call<T>(&self, change: impl FnOnce(&mut World) -> T) -> T {
        if let Some(result) = self.apply(change) {
            return result;
        }
        pending().await
    }
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Services").finish_non_exhaustive()
    }
}

impl StateMachine for Services {
    fn step(&self, record: PodRecord, input: &Input<'_>) -> Step {
        let machine = lock(&self.world).machine;
        let step = machine(record, input);
        self.apply(|world| world.observe(input, &step));
        step
    }
}

impl RecordDisk for Services {
    fn write(&self, _: &str, record: &PodRecord, must_sync: bool) -> io::Result<()> {
        self.apply(|world| world.save(record, must_sync));
        Ok(())
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        self.apply(|world| world.save(&PodRecord::default(), false));
        Ok(())
    }
}

#[async_trait]
impl ContainerRuntime for Services {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        Ok(RuntimeStatus::ready("1"))
    }

    async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox> {
        Ok(self
            .call(|world| world.create_sandbox(config.attempt))
            .await)
    }

    async fn stop_sandbox(&self, id: &SandboxId) -> Result<()> {
        self.call(|world| world.stop_sandbox(id)).await;
        Ok(())
    }

    async fn remove_sandbox(&self, id: &SandboxId) -> Result<()> {
        self.call(|world| world.remove_sandbox(id)).await;
        Ok(())
    }

    async fn create(&self, sandbox: &SandboxId, config: &ContainerConfig) -> Result<ContainerId> {
        Ok(self.call(|world| world.create(sandbox, config)).await)
    }

    async fn start(&self, id: &ContainerId) -> Result<()> {
        self.call(|world| world.start(id)).await;
        Ok(())
    }

    async fn stop(&self, id: &ContainerId, grace: Duration) -> Result<()> {
        let deadline = Duration::from_nanos(self.env.wall().0) + grace;
        self.call(|world| world.stop(id, deadline.as_secs())).await;
        Ok(())
    }

    async fn remove(&self, id: &ContainerId) -> Result<()> {
        self.call(|world| world.remove(id)).await;
        Ok(())
    }

    async fn update(&self, _: &ContainerId, _: &Resources) -> Result<()> {
        Ok(())
    }

    async fn update_sandbox(&self, _: &SandboxId, _: &Resources) -> Result<()> {
        Ok(())
    }

    async fn view(&self, _: &str) -> Result<PodStatus> {
        // As with a real runtime, tasks go on meanwhile, and their events cause only one more sync.
        tokio::task::yield_now().await;
        Ok(lock(&self.world).view.clone())
    }

    async fn views(&self) -> Result<Vec<PodStatus>> {
        let view = lock(&self.world).view.clone();
        Ok(Vec::from_iter((!view.sandboxes.is_empty()).then_some(view)))
    }

    fn hints(&self) -> BoxStream<'static, Hint> {
        lock(&self.world).hints.subscribe()
    }

    async fn exec_sync(
        &self,
        id: &ContainerId,
        command: &[String],
        _: Duration,
    ) -> Result<ExecOutput> {
        // An extra try waits for the next second, before which its result cannot change.
        let now = Duration::from_nanos(self.env.wall().0);
        if command[0] == "startupProbe" && now.subsec_millis() >= 100 {
            self.ticked.notified().await;
        }

        let mut result = self.call(|world| world.exec(id, &command[0])).await;
        while result.is_none() {
            self.ticked.notified().await;
            result = lock(&self.world).exec(id, &command[0]);
        }
        Ok(ExecOutput {
            code: i32::from(result == Some(false)),
            ..ExecOutput::default()
        })
    }

    async fn open(&self, _: StreamRequest) -> Result<Session> {
        Err(Error::new(
            ErrorKind::Unsupported("streams".into()),
            "open",
            UID,
        ))
    }

    async fn reopen_log(&self, _: &ContainerId) -> Result<()> {
        Ok(())
    }

    async fn stats(&self, _: Option<&str>) -> Result<Vec<PodStats>> {
        Ok(Vec::new())
    }
}
