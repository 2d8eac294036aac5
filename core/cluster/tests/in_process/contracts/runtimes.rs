//! Distortions of a container runtime. Those of restrictions, logs and streams are among the
//! runtime crate's own tests, and those that need a kernel or a registry among the system tests of
//! the runtimes for images.

use super::{SECOND, assert_all_caught, networks, under_cluster, under_orchestrator};
use Distortion::*;
use futures::{StreamExt, stream::BoxStream};
use luthier::{
    async_trait,
    env::{Env, WallTime},
    runtime::{
        self, ContainerConfig, ContainerId, ContainerStats, ContainerStatus, Exit, Hint,
        NetworkOwner, PodStats, PodStatus, Program, Result, Router, RuntimeStatus, RuntimeWrapper,
        Sandbox, SandboxConfig, SandboxId, SandboxNetwork, SandboxStatus, Simulated, State,
        Wrapped,
        testing::{
            Fixture, Script, SimulatedFixture, TestResult, strict_test_cases, verify_strict,
        },
    },
};
use std::{path::PathBuf, sync::Arc, time::Duration};

pub(super) type Runtime = Arc<dyn runtime::ContainerRuntime>;

#[derive(Copy, Clone, Debug)]
enum Distortion {
    Status(fn(&mut RuntimeStatus)),
    NewSandbox(fn(&mut SandboxConfig)),
    Created(fn(&mut Sandbox)),
    NewContainer(fn(&mut ContainerConfig)),
    Pod(fn(&mut PodStatus)),
    List(fn(&mut Vec<PodStatus>)),
    EachSandbox(fn(&mut SandboxStatus)),
    Container(fn(&mut ContainerStatus)),
    Started(fn(&mut WallTime)),
    Exited(fn(&mut Exit)),
    EachHint(fn(&mut Hint)),
    Stats(fn(&mut PodStats)),
    Sample(fn(&mut ContainerStats)),
    Grace(fn(&mut Duration)),
    SkipsStart,
    SkipsRemove,
    SkipsStopSandbox,
    SkipsRemoveSandbox,
}

const CAUGHT: &[(&str, Distortion)] = named![
    Status(|s| s.ready = false),
    Status(|s| s.network_not_ready = Some("no".into())),
    NewSandbox(|c| c.host_network = false),
    NewSandbox(|c| c.host_network = true),
    NewSandbox(|c| c.log_directory.clear()),
    NewSandbox(|c| c.hostname.clear()),
    Created(|s| s.id.0.clear()),
    Created(|s| s.network = SandboxNetwork::Host),
    NewContainer(|c| c.command.clear()),
    NewContainer(|c| c.args.clear()),
    NewContainer(|c| c.env.clear()),
    Pod(|p| p.pod_uid.clear()),
    Pod(|p| p.generation = 0),
    Pod(|p| p.sandboxes.reverse()),
    Pod(|p| p.sandboxes.truncate(1)),
    Pod(|p| p.sandboxes.retain(|s| s.ready)),
    Pod(|p| p.containers.reverse()),
    Pod(|p| p.containers.dedup_by_key(|c| c.name.clone())),
    Pod(|p| p.containers.retain(|c| c.state != State::Created)),
    List(|all| all.truncate(1)),
    List(|all| all.retain(|p| p.sandboxes.iter().any(|s| s.ready))),
    List(|all| all.iter_mut().for_each(|p| p.sandboxes.clear())),
    List(|all| all.iter_mut().for_each(|p| p.containers.clear())),
    EachSandbox(|s| s.id.0.clear()),
    EachSandbox(|s| s.attempt = 0),
    EachSandbox(|s| s.namespace.clear()),
    EachSandbox(|s| s.name.clear()),
    EachSandbox(|s| s.ready = false),
    EachSandbox(|s| s.ready = true),
    EachSandbox(|s| s.network = SandboxNetwork::Host),
    EachSandbox(|s| s.created = WallTime(0)),
    EachSandbox(|s| s.labels.clear()),
    EachSandbox(|s| s.annotations.clear()),
    Container(|c| c.id.0.clear()),
    Container(|c| c.sandbox.0.clear()),
    Container(|c| c.name.clear()),
    Container(|c| c.attempt = 0),
    Container(|c| c.image.insert_str(0, "docker.io/")),
    Container(|c| c.image_id = "sha256:0".into()),
    Container(|c| c.created = WallTime(0)),
    Container(|c| c.state = State::Created),
    Container(|c| c.labels.clear()),
    Container(|c| c.annotations.clear()),
    Container(|c| c.unready = true),
    Started(|time| time.0 /= 1000),
    Exited(|e| e.code = 0),
    Exited(|e| e.signal = None),
    Exited(|e| e.oom = true),
    Exited(|e| e.reason = e.reason.replace("Completed", "Error")),
    Exited(|e| e.reason = e.reason.replace("Error", "ContainerStatusUnknown")),
    Exited(|e| e.oom = e.code == 137),
    Exited(|e| e.started = e.started.and(Some(WallTime(0)))),
    Exited(|e| e.finished = e.started.unwrap_or_default()),
    EachHint(|h| *h = Hint::Changed(String::new())),
    Stats(|s| s.pod_uid.clear()),
    Sample(|s| s.id.0.clear()),
    Sample(|s| s.name.clear()),
    Sample(|s| s.at = WallTime(0)),
    Sample(|s| s.memory_working_set = 0),
    Sample(|s| s.cpu_usage = 1 << 30),
    Sample(|s| s.cpu_usage /= 1000),
    Sample(|s| s.cpu_usage *= 1000),
    Sample(|s| s.pids = 0),
    Grace(|grace| *grace = Duration::ZERO),
    Grace(|grace| *grace *= 1000),
    SkipsStart,
    SkipsRemove,
    SkipsStopSandbox,
    SkipsRemoveSandbox,
];

/// Orders that are not promised, and fields that a runtime may be unable to fill.
const HARMLESS: &[(&str, Distortion)] = named![
    Status(|s| *s = RuntimeStatus::ready("")),
    List(|all| all.reverse()),
    Container(|c| (c.user, c.notices, c.writable_layer) = (None, vec![], None)),
    Exited(|e| e.message.clear()),
    EachHint(|h| *h = Hint::Resync),
    Sample(|s| (s.memory_usage, s.memory_rss) = (None, None)),
];

#[tokio::test(start_paused = true)]
async fn each_distortion_of_a_runtime_fails_the_contract() {
    assert!(!is_caught(Pod(|_| ())).await);
    assert_all_caught(CAUGHT, is_caught).await;
}

#[test]
fn other_distortions_of_a_runtime_break_no_consumer() {
    for (name, distortion) in HARMLESS {
        println!("{name}");
        run_under_consumers(*distortion);
    }
}

#[test]
#[should_panic(expected = "restarts")]
fn runtime_without_annotations_breaks_the_kubelet() {
    run_under_consumers(Container(|c| c.annotations.clear()));
}

#[tokio::test(start_paused = true)]
async fn router_passes_the_contract() {
    let report = verify_strict(|| fixture(|inner| Arc::new(Router::new(inner)))).await;
    report.assert_passed();
}

/// Returns a runtime with the images `serve`, and `crash`, which exits with 1 after a second.
pub(super) fn simulated(env: &Env) -> Runtime {
    let runtime = Simulated::new(env.clone()).with_network(NetworkOwner::Agent);
    Arc::new(runtime.with_programs(|config| match &*config.image {
        "crash" => Program::new().with_exit(SECOND, 1),
        _ => Program::new(),
    }))
}

fn run_under_consumers(distortion: Distortion) {
    luthier::sim::run(1, async move |sim| {
        let runtime = || Arc::new(Wrapped(Distorted(simulated(&sim.env), distortion)));
        under_cluster::node(&sim.env, runtime(), networks::simulated()).await;
        under_orchestrator::node(&sim, runtime(), networks::simulated()).await;
    });
}

async fn is_caught(distortion: Distortion) -> bool {
    for case in strict_test_cases() {
        let fixture = fixture(|inner| Arc::new(Wrapped(Distorted(inner, distortion))));
        if let TestResult::Failed(_) = case.check(fixture).await {
            return true;
        }
    }
    false
}

fn fixture(wrap: impl Fn(Runtime) -> Runtime) -> Arc<dyn Fixture> {
    let inner = SimulatedFixture::new(1);
    let runtime = wrap(inner.runtime());
    Arc::new(Wrapping(inner, runtime))
}

#[derive(Debug)]
struct Wrapping(SimulatedFixture, Runtime);

impl Fixture for Wrapping {
    fn env(&self) -> &Env {
        self.0.env()
    }
    fn runtime(&self) -> Runtime {
        self.1.clone()
    }
    fn container(&self, name: &str, script: Script) -> ContainerConfig {
        self.0.container(name, script)
    }
    fn shell(&self, name: &str, script: &str) -> Option<ContainerConfig> {
        self.0.shell(name, script)
    }
    fn program(&self, script: Script) -> Option<Vec<String>> {
        self.0.program(script)
    }
    fn logs(&self) -> Option<PathBuf> {
        self.0.logs()
    }
}

#[derive(Debug)]
struct Distorted(Runtime, Distortion);

impl Distorted {
    fn distort(&self, mut pod: PodStatus) -> PodStatus {
        apply!(self.1, Pod, &mut pod);
        for sandbox in &mut pod.sandboxes {
            apply!(self.1, EachSandbox, sandbox);
        }
        for container in &mut pod.containers {
            apply!(self.1, Container, container);
            match (self.1, &mut container.state) {
                (Started(distort), State::Running { started }) => distort(started),
                (Exited(distort), State::Exited(exit)) => distort(exit),
                _ => {}
            }
        }
        pod
    }
}

#[async_trait]
impl RuntimeWrapper for Distorted {
    fn inner(&self) -> &dyn runtime::ContainerRuntime {
        &*self.0
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        let mut status = self.0.status().await?;
        apply!(self.1, Status, &mut status);
        Ok(status)
    }

    async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox> {
        let mut config = config.clone();
        apply!(self.1, NewSandbox, &mut config);
        let mut sandbox = self.0.create_sandbox(&config).await?;
        apply!(self.1, Created, &mut sandbox);
        Ok(sandbox)
    }

    async fn create(&self, sandbox: &SandboxId, config: &ContainerConfig) -> Result<ContainerId> {
        let mut config = config.clone();
        apply!(self.1, NewContainer, &mut config);
        self.0.create(sandbox, &config).await
    }

    async fn stop(&self, id: &ContainerId, mut grace: Duration) -> Result<()> {
        apply!(self.1, Grace, &mut grace);
        self.0.stop(id, grace).await
    }

    async fn start(&self, id: &ContainerId) -> Result<()> {
        match self.1 {
            SkipsStart => Ok(()),
            _ => self.0.start(id).await,
        }
    }

    async fn remove(&self, id: &ContainerId) -> Result<()> {
        match self.1 {
            SkipsRemove => Ok(()),
            _ => self.0.remove(id).await,
        }
    }

    async fn stop_sandbox(&self, id: &SandboxId) -> Result<()> {
        match self.1 {
            SkipsStopSandbox => Ok(()),
            _ => self.0.stop_sandbox(id).await,
        }
    }

    async fn remove_sandbox(&self, id: &SandboxId) -> Result<()> {
        match self.1 {
            SkipsRemoveSandbox => Ok(()),
            _ => self.0.remove_sandbox(id).await,
        }
    }

    async fn view(&self, pod_uid: &str) -> Result<PodStatus> {
        Ok(self.distort(self.0.view(pod_uid).await?))
    }

    async fn views(&self) -> Result<Vec<PodStatus>> {
        let mut pods = self.0.views().await?;
        apply!(self.1, List, &mut pods);
        Ok(pods.into_iter().map(|pod| self.distort(pod)).collect())
    }

    fn hints(&self) -> BoxStream<'static, Hint> {
        let distortion = self.1;
        Box::pin(self.0.hints().map(move |mut hint| {
            apply!(distortion, EachHint, &mut hint);
            hint
        }))
    }

    async fn stats(&self, pod_uid: Option<&str>) -> Result<Vec<PodStats>> {
        let mut pods = self.0.stats(pod_uid).await?;
        for pod in &mut pods {
            apply!(self.1, Stats, pod);
            for sample in &mut pod.containers {
                apply!(self.1, Sample, sample);
            }
        }
        Ok(pods)
    }
}
