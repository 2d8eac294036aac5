//! Fault injection, which shows that each contract test can fail.

use super::{Fixture, Script};
use crate::{
    Capabilities, ContainerConfig, ContainerId, ContainerRuntime, Error, ErrorKind, ExecOutput,
    Handler, Hint, ImageService, MemoryDisk, PodStats, PodStatus, PullRequest, Resources, Result,
    RuntimeStatus, Sandbox, SandboxConfig, SandboxId, Session, State, StreamRequest,
};
use async_trait::async_trait;
use futures::{StreamExt, stream, stream::BoxStream};
use luthier_env::{Env, WallTime, lock};
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

/// A deliberate violation of the contract. Intended for this crate's own tests.
#[doc(hidden)]
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each negates the test case that names it")]
#[non_exhaustive]
pub enum Fault {
    SandboxTwice,
    ContainerTwice,
    StartsAgain,
    WrongCode,
    HidesFailure,
    KillsAtOnce,
    NeverKills,
    FirstStopOnly,
    NeverEndsUnstarted,
    SandboxRunsOn,
    ComplainsOfGone,
    Silent,
    SameGeneration,
    UnknownIsError,
    TakesAnything,
    HidesPods,
    NoStats,
    ExecLies,
    ExecUnlimited,
    ExecAnywhere,
    Deaf,
    DeafAttached,
    NoLog,
    OldLog,
    Forgetful,
    AnyImage,
    AllowsEscalation,
    KeepsCapabilities,
    IgnoresSeccomp,
    IgnoresAppArmor,
    WritableRoot,
    WritableMounts,
    WritableSubmounts,
    IgnoresLimits,
    IgnoresPodLimits,
    IgnoresUpdates,
    AnyHandler,
    MountsNothing,
    TruncatesLog,
    IgnoresDevices,
    NeverReady,
    NoNamespace,
    IgnoresHostNetwork,
    NoAnnotations,
    NoFinishTime,
    NewestFirst,
    NoEnvironment,
    NoImageName,
    UnknownReason,
    NoHostname,
    NoCpuUsage,
    NoDns,
    NoPorts,
    HidesOom,
    HidesLoss,
    NoCredentials,
}

/// Wraps a fixture so that its runtime has one fault. Intended for this crate's own tests.
#[doc(hidden)]
pub fn inject_fault(fixture: Arc<dyn Fixture>, fault: Fault) -> Arc<dyn Fixture> {
    let runtime = match fault {
        // This fault applies only to the reopened runtime
        Fault::Forgetful => fixture.runtime(),
        _ => Arc::new(FaultyRuntime::new(fixture.runtime(), fault)),
    };
    Arc::new(FaultyFixture {
        fixture,
        runtime: Mutex::new(Some(runtime)),
        fault,
    })
}

#[derive(Debug)]
struct FaultyFixture {
    fixture: Arc<dyn Fixture>,
    runtime: Mutex<Option<Arc<dyn ContainerRuntime>>>,
    fault: Fault,
}

/// A wrapper that forwards to another runtime, except for one injected fault.
#[derive(Debug)]
struct FaultyRuntime {
    inner: Arc<dyn ContainerRuntime>,
    fault: Fault,
    calls: AtomicU32,
}

impl FaultyRuntime {
    fn new(inner: Arc<dyn ContainerRuntime>, fault: Fault) -> Self {
        Self {
            inner,
            fault,
            calls: AtomicU32::new(0),
        }
    }

    fn has_fault(&self, fault: Fault) -> bool {
        self.fault == fault
    }
}

#[async_trait]
impl Fixture for FaultyFixture {
    fn env(&self) -> &Env {
        self.fixture.env()
    }
    fn runtime(&self) -> Arc<dyn ContainerRuntime> {
        let runtime = lock(&self.runtime);
        runtime
            .clone()
            .expect("runtime() must not be called after reopen()")
    }
    async fn reopen(&self) -> Option<Arc<dyn ContainerRuntime>> {
        let old = lock(&self.runtime).take();
        drop(old);
        let next = self.fixture.reopen().await?;
        if self.fault == Fault::TruncatesLog {
            let log = self.logs()?.join("p/0.log");
            match next.memory_disk() {
                Some(disk) => disk.write(log, ""),
                None => std::fs::write(log, "").ok()?,
            }
        }
        Some(Arc::new(FaultyRuntime::new(next, self.fault)))
    }
    async fn reboot(&self) -> Option<Arc<dyn ContainerRuntime>> {
        *lock(&self.runtime) = None;
        let next = self.fixture.reboot().await;
        let inner = next.clone().unwrap_or_else(|| self.fixture.runtime());
        *lock(&self.runtime) = Some(Arc::new(FaultyRuntime::new(inner, self.fault)));
        next.map(|_| self.runtime())
    }
    fn private_image(&self) -> Option<PullRequest> {
        self.fixture.private_image()
    }
    fn server(&self, name: &str) -> Option<(ContainerConfig, SocketAddr)> {
        self.fixture.server(name)
    }
    fn container(&self, name: &str, script: Script) -> ContainerConfig {
        self.fixture.container(name, script)
    }
    fn shell(&self, name: &str, script: &str) -> Option<ContainerConfig> {
        self.fixture.shell(name, script)
    }
    fn program(&self, script: Script) -> Option<Vec<String>> {
        self.fixture.program(script)
    }
    async fn begun(&self, pod_uid: &str, container: &str) {
        self.fixture.begun(pod_uid, container).await;
    }
    fn logs(&self) -> Option<PathBuf> {
        self.fixture.logs()
    }
}

#[async_trait]
impl ContainerRuntime for FaultyRuntime {
    fn capabilities(&self) -> &Capabilities {
        self.inner.capabilities()
    }
    async fn status(&self) -> Result<RuntimeStatus> {
        let mut status = self.inner.status().await?;
        status.ready &= !self.has_fault(Fault::NeverReady);
        Ok(status)
    }
    async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox> {
        let mut config = config.clone();
        match self.fault {
            Fault::SandboxTwice => config.attempt += self.calls.fetch_add(1, Relaxed),
            Fault::IgnoresPodLimits => config.resources = Resources::default(),
            Fault::AnyHandler => config.runtime_handler.clear(),
            Fault::NoNamespace => config.namespace.clear(),
            Fault::IgnoresHostNetwork => config.host_network = false,
            Fault::NoHostname => config.hostname.clear(),
            Fault::NoDns => config.dns = None,
            Fault::NoPorts => config.port_mappings.clear(),
            _ => {}
        }
        self.inner.create_sandbox(&config).await
    }
    async fn stop_sandbox(&self, id: &SandboxId) -> Result<()> {
        if self.has_fault(Fault::SandboxRunsOn) {
            Ok(())
        } else {
            self.inner.stop_sandbox(id).await
        }
    }
    async fn remove_sandbox(&self, id: &SandboxId) -> Result<()> {
        if self.has_fault(Fault::ComplainsOfGone) && self.calls.fetch_add(1, Relaxed) > 0 {
            return Err(Error::new(ErrorKind::NotFound, "remove", &id.0));
        }
        self.inner.remove_sandbox(id).await
    }
    async fn create(&self, sandbox: &SandboxId, config: &ContainerConfig) -> Result<ContainerId> {
        let mut config = config.clone();
        match self.fault {
            Fault::ContainerTwice => config.attempt += self.calls.fetch_add(1, Relaxed),
            Fault::TakesAnything => config.extensions.clear(),
            Fault::NoAnnotations => config.annotations.clear(),
            Fault::NoEnvironment => config.env.clear(),
            Fault::NoLog => config.log_path = PathBuf::new(),
            Fault::AllowsEscalation => config.no_new_privileges = false,
            Fault::KeepsCapabilities => config.drop_capabilities.clear(),
            Fault::IgnoresDevices => {
                config.devices.clear();
                config.cdi_devices.clear();
            }
            Fault::IgnoresSeccomp => config.seccomp = crate::Seccomp::Unconfined,
            Fault::IgnoresAppArmor => config.app_armor = crate::AppArmor::Unconfined,
            Fault::WritableRoot => config.read_only_root = false,
            Fault::WritableMounts => config.mounts.iter_mut().for_each(|m| m.read_only = false),
            Fault::WritableSubmounts => {
                for mount in &mut config.mounts {
                    (mount.read_only, mount.recursive_read_only) = (false, false);
                }
            }
            Fault::IgnoresLimits => config.resources = Resources::default(),
            _ => {}
        }
        self.inner.create(sandbox, &config).await
    }
    async fn start(&self, id: &ContainerId) -> Result<()> {
        self.calls.fetch_add(1, Relaxed);
        match self.inner.start(id).await {
            Err(_) if self.has_fault(Fault::HidesFailure) => Ok(()),
            other => other,
        }
    }
    async fn stop(&self, id: &ContainerId, grace: Duration) -> Result<()> {
        let hour = Duration::from_secs(3600);
        let grace = match self.fault {
            Fault::KillsAtOnce => Duration::ZERO,
            Fault::NeverKills => hour,
            Fault::FirstStopOnly if self.calls.fetch_add(1, Relaxed) > 1 => return Ok(()),
            Fault::NeverEndsUnstarted => return Ok(()),
            _ => grace,
        };
        self.inner.stop(id, grace).await
    }
    async fn remove(&self, id: &ContainerId) -> Result<()> {
        self.inner.remove(id).await
    }
    async fn update(&self, id: &ContainerId, resources: &Resources) -> Result<()> {
        if self.has_fault(Fault::IgnoresUpdates) {
            Ok(())
        } else {
            self.inner.update(id, resources).await
        }
    }
    async fn update_sandbox(&self, id: &SandboxId, resources: &Resources) -> Result<()> {
        if self.has_fault(Fault::IgnoresUpdates) {
            Ok(())
        } else {
            self.inner.update_sandbox(id, resources).await
        }
    }
    async fn update_parent(&self, parent: &str, resources: &Resources) -> Result<()> {
        if self.has_fault(Fault::IgnoresUpdates) {
            Ok(())
        } else {
            self.inner.update_parent(parent, resources).await
        }
    }
    fn handler(&self, name: &str) -> Option<Handler<'_>> {
        if self.has_fault(Fault::AnyHandler) {
            self.inner.handler("")
        } else {
            self.inner.handler(name)
        }
    }
    fn memory_disk(&self) -> Option<&MemoryDisk> {
        self.inner.memory_disk()
    }
    async fn view(&self, pod_uid: &str) -> Result<PodStatus> {
        let mut view = self.inner.view(pod_uid).await?;
        match self.fault {
            Fault::SameGeneration => view.generation = 1,
            Fault::UnknownIsError if view.sandboxes.is_empty() => {
                return Err(Error::new(ErrorKind::NotFound, "view", pod_uid));
            }
            Fault::NewestFirst => view.containers.reverse(),
            Fault::NoImageName => view.containers.iter_mut().for_each(|c| c.image.clear()),
            Fault::Forgetful => view.containers.clear(),
            _ => {}
        }
        for container in &mut view.containers {
            match &mut container.state {
                State::Exited(exit) if self.has_fault(Fault::WrongCode) => exit.code = 0,
                State::Exited(exit) if self.has_fault(Fault::NoFinishTime) => {
                    exit.finished = exit.started.unwrap_or_default();
                }
                State::Exited(exit) if self.has_fault(Fault::UnknownReason) => {
                    exit.reason = "ContainerStatusUnknown".into();
                }
                State::Exited(exit) if matches!(self.fault, Fault::HidesOom | Fault::HidesLoss) => {
                    exit.reason = "Error".into();
                }
                State::Running { started } if self.has_fault(Fault::StartsAgain) => {
                    *started = WallTime(started.0 + u64::from(self.calls.load(Relaxed)));
                }
                _ => {}
            }
        }
        Ok(view)
    }
    async fn views(&self) -> Result<Vec<PodStatus>> {
        if self.has_fault(Fault::HidesPods) {
            Ok(Vec::new())
        } else {
            self.inner.views().await
        }
    }
    fn hints(&self) -> BoxStream<'static, Hint> {
        if self.has_fault(Fault::Silent) {
            stream::once(async { Hint::Resync })
                .chain(stream::pending())
                .boxed()
        } else {
            self.inner.hints()
        }
    }
    async fn exec_sync(
        &self,
        id: &ContainerId,
        command: &[String],
        limit: Duration,
    ) -> Result<ExecOutput> {
        match self.inner.exec_sync(id, command, limit).await {
            Ok(_) if self.has_fault(Fault::ExecLies) => Ok(ExecOutput::default()),
            Err(_) if matches!(self.fault, Fault::ExecUnlimited | Fault::ExecAnywhere) => {
                Ok(ExecOutput::default())
            }
            other => other,
        }
    }
    async fn open(&self, request: StreamRequest) -> Result<Session> {
        match (self.fault, &request) {
            (Fault::Deaf, StreamRequest::Exec { .. })
            | (Fault::DeafAttached, StreamRequest::Attach { .. }) => Ok(Session::ended(Ok(0))),
            _ => self.inner.open(request).await,
        }
    }
    async fn reopen_log(&self, id: &ContainerId) -> Result<()> {
        if self.has_fault(Fault::OldLog) {
            Ok(())
        } else {
            self.inner.reopen_log(id).await
        }
    }
    async fn stats(&self, pod_uid: Option<&str>) -> Result<Vec<PodStats>> {
        let mut pods = self.inner.stats(pod_uid).await?;
        let samples = pods.iter_mut().flat_map(|pod| &mut pod.containers);
        match self.fault {
            Fault::NoCpuUsage => samples.for_each(|sample| sample.cpu_usage = 0),
            Fault::NoStats => return Ok(Vec::new()),
            _ => {}
        }
        Ok(pods)
    }
    fn images(&self) -> Option<&dyn ImageService> {
        if matches!(
            self.fault,
            Fault::AnyImage | Fault::MountsNothing | Fault::NoCredentials
        ) {
            Some(self)
        } else {
            self.inner.images()
        }
    }
}

/// Reports every image as present and mounted.
#[async_trait]
impl ImageService for FaultyRuntime {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        match self.inner.images() {
            Some(images) if self.has_fault(Fault::NoCredentials) => {
                images.pull(&PullRequest::new(&request.image)).await
            }
            _ => Ok(request.image.clone()),
        }
    }
    async fn status(&self, image: &str) -> Result<Option<crate::Image>> {
        Ok(Some(crate::Image::new(image)))
    }
    async fn list(&self) -> Result<Vec<crate::Image>> {
        Ok(Vec::new())
    }
    async fn remove(&self, _: &str) -> Result<()> {
        Ok(())
    }
    async fn mount(&self, _: &str, _: &Path) -> Result<()> {
        Ok(())
    }
    fn can_mount(&self) -> bool {
        true
    }
    async fn usage(&self) -> Result<Vec<crate::FsUsage>> {
        Ok(Vec::new())
    }
}
