use super::{Fixture, Script};
use crate::{
    Capabilities, ContainerConfig, ContainerId, ContainerRuntime, Error, ErrorKind, ExecOutput,
    Hint, ImageService, PodStats, PodView, PullRequest, Resources, Result, RuntimeStatus, Sandbox,
    SandboxConfig, SandboxId, Session, State, StreamRequest,
};
use async_trait::async_trait;
use futures::{StreamExt, stream, stream::BoxStream};
use luthier_env::{Env, Wall};
use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

/// A way to break one clause.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is the opposite of its clause")]
#[non_exhaustive]
pub enum Lie {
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
}

/// The same fixture, but its runtime tells one lie.
pub fn lying(fixture: Arc<dyn Fixture>, lie: Lie) -> Arc<dyn Fixture> {
    let runtime = match lie {
        // Told by the next agent
        Lie::Forgetful => fixture.runtime(),
        _ => Arc::new(Liar::new(fixture.runtime(), lie)),
    };
    Arc::new(LyingFixture {
        fixture,
        runtime: Mutex::new(Some(runtime)),
        lie,
    })
}

#[derive(Debug)]
struct LyingFixture {
    fixture: Arc<dyn Fixture>,
    runtime: Mutex<Option<Arc<dyn ContainerRuntime>>>,
    lie: Lie,
}

/// Another runtime, but for one lie.
#[derive(Debug)]
struct Liar {
    inner: Arc<dyn ContainerRuntime>,
    lie: Lie,
    calls: AtomicU32,
}

impl Liar {
    fn new(inner: Arc<dyn ContainerRuntime>, lie: Lie) -> Self {
        Self {
            inner,
            lie,
            calls: AtomicU32::new(0),
        }
    }

    fn lies(&self, lie: Lie) -> bool {
        self.lie == lie
    }
}

#[async_trait]
impl Fixture for LyingFixture {
    fn env(&self) -> &Env {
        self.fixture.env()
    }
    fn runtime(&self) -> Arc<dyn ContainerRuntime> {
        let runtime = self.runtime.lock().unwrap_or_else(PoisonError::into_inner);
        runtime.clone().expect("there is one until it is reopened")
    }
    async fn reopen(&self) -> Option<Arc<dyn ContainerRuntime>> {
        let old = self
            .runtime
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        drop(old);
        let next = self.fixture.reopen().await?;
        Some(Arc::new(Liar::new(next, self.lie)))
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
impl ContainerRuntime for Liar {
    fn capabilities(&self) -> &Capabilities {
        self.inner.capabilities()
    }
    async fn status(&self) -> Result<RuntimeStatus> {
        self.inner.status().await
    }
    async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox> {
        let mut config = config.clone();
        if self.lies(Lie::SandboxTwice) {
            config.attempt += self.calls.fetch_add(1, Relaxed);
        }
        if self.lies(Lie::IgnoresPodLimits) {
            config.resources = Resources::default();
        }
        self.inner.create_sandbox(&config).await
    }
    async fn stop_sandbox(&self, id: &SandboxId) -> Result<()> {
        match self.lies(Lie::SandboxRunsOn) {
            true => Ok(()),
            false => self.inner.stop_sandbox(id).await,
        }
    }
    async fn remove_sandbox(&self, id: &SandboxId) -> Result<()> {
        if self.lies(Lie::ComplainsOfGone) && self.calls.fetch_add(1, Relaxed) > 0 {
            return Err(Error::new(ErrorKind::NotFound, "remove", &id.0));
        }
        self.inner.remove_sandbox(id).await
    }
    async fn create(&self, sandbox: &SandboxId, config: &ContainerConfig) -> Result<ContainerId> {
        let mut config = config.clone();
        match self.lie {
            Lie::ContainerTwice => config.attempt += self.calls.fetch_add(1, Relaxed),
            Lie::TakesAnything => config.extensions.clear(),
            Lie::NoLog => config.log_path = PathBuf::new(),
            Lie::AllowsEscalation => config.no_new_privileges = false,
            Lie::KeepsCapabilities => config.drop_capabilities.clear(),
            Lie::IgnoresSeccomp => config.seccomp = crate::Seccomp::Unconfined,
            Lie::IgnoresAppArmor => config.app_armor = crate::AppArmor::Unconfined,
            Lie::WritableRoot => config.read_only_root = false,
            Lie::WritableMounts => config.mounts.iter_mut().for_each(|m| m.read_only = false),
            Lie::WritableSubmounts => {
                for mount in &mut config.mounts {
                    (mount.read_only, mount.recursive_read_only) = (false, false);
                }
            }
            Lie::IgnoresLimits => config.resources = Resources::default(),
            _ => {}
        }
        self.inner.create(sandbox, &config).await
    }
    async fn start(&self, id: &ContainerId) -> Result<()> {
        self.calls.fetch_add(1, Relaxed);
        match self.inner.start(id).await {
            Err(_) if self.lies(Lie::HidesFailure) => Ok(()),
            other => other,
        }
    }
    async fn stop(&self, id: &ContainerId, grace: Duration) -> Result<()> {
        let hour = Duration::from_secs(3600);
        let grace = match self.lie {
            Lie::KillsAtOnce => Duration::ZERO,
            Lie::NeverKills => hour,
            Lie::FirstStopOnly if self.calls.fetch_add(1, Relaxed) > 1 => return Ok(()),
            Lie::NeverEndsUnstarted => return Ok(()),
            _ => grace,
        };
        self.inner.stop(id, grace).await
    }
    async fn remove(&self, id: &ContainerId) -> Result<()> {
        self.inner.remove(id).await
    }
    async fn update(&self, id: &ContainerId, resources: &Resources) -> Result<()> {
        self.inner.update(id, resources).await
    }
    async fn view(&self, pod_uid: &str) -> Result<PodView> {
        let mut view = self.inner.view(pod_uid).await?;
        match self.lie {
            Lie::SameGeneration => view.generation = 1,
            Lie::UnknownIsError if view.sandboxes.is_empty() => {
                return Err(Error::new(ErrorKind::NotFound, "view", pod_uid));
            }
            Lie::Forgetful => view.containers.clear(),
            _ => {}
        }
        for container in &mut view.containers {
            match &mut container.state {
                State::Exited(exit) if self.lies(Lie::WrongCode) => exit.code = 0,
                State::Running { started } if self.lies(Lie::StartsAgain) => {
                    *started = Wall(started.0 + u64::from(self.calls.load(Relaxed)));
                }
                _ => {}
            }
        }
        Ok(view)
    }
    async fn views(&self) -> Result<Vec<PodView>> {
        match self.lies(Lie::HidesPods) {
            true => Ok(Vec::new()),
            false => self.inner.views().await,
        }
    }
    fn hints(&self) -> BoxStream<'static, Hint> {
        match self.lies(Lie::Silent) {
            true => stream::once(async { Hint::Resync })
                .chain(stream::pending())
                .boxed(),
            false => self.inner.hints(),
        }
    }
    async fn exec_sync(
        &self,
        id: &ContainerId,
        command: &[String],
        limit: Duration,
    ) -> Result<ExecOutput> {
        match self.inner.exec_sync(id, command, limit).await {
            Ok(_) if self.lies(Lie::ExecLies) => Ok(ExecOutput::default()),
            Err(_) if matches!(self.lie, Lie::ExecUnlimited | Lie::ExecAnywhere) => {
                Ok(ExecOutput::default())
            }
            other => other,
        }
    }
    async fn open(&self, request: StreamRequest) -> Result<Session> {
        match (self.lie, &request) {
            (Lie::Deaf, StreamRequest::Exec { .. })
            | (Lie::DeafAttached, StreamRequest::Attach { .. }) => Ok(Session::ended(Ok(0))),
            _ => self.inner.open(request).await,
        }
    }
    async fn reopen_log(&self, id: &ContainerId) -> Result<()> {
        match self.lies(Lie::OldLog) {
            true => Ok(()),
            false => self.inner.reopen_log(id).await,
        }
    }
    async fn stats(&self, pod_uid: Option<&str>) -> Result<Vec<PodStats>> {
        match self.lies(Lie::NoStats) {
            true => Ok(Vec::new()),
            false => self.inner.stats(pod_uid).await,
        }
    }
    fn images(&self) -> Option<&dyn ImageService> {
        match self.lies(Lie::AnyImage) {
            true => Some(self),
            false => self.inner.images(),
        }
    }
}

/// Has every image.
#[async_trait]
impl ImageService for Liar {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        Ok(request.image.clone())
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
    async fn usage(&self) -> Result<Vec<crate::FsUsage>> {
        Ok(Vec::new())
    }
}
