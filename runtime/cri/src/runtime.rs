//! [`CriRuntime`] and its implementation of [`ContainerRuntime`].

use crate::{
    CriOptions, api,
    client::{cause, seconds},
    daemon::STATUS_TIMEOUT,
    node::Node,
};
use async_trait::async_trait;
use futures::{
    StreamExt,
    future::try_join,
    stream::{self, BoxStream},
};
use luthier_env::Env;
use luthier_macros::compiled_once;
use luthier_runtime::{
    Capabilities, ContainerConfig, ContainerId, ContainerRuntime, Error, ErrorKind, ExecOutput,
    Handler, Hint, ImageService, NetworkOwner, PodAccounting, PodStats, PodStatus, Resources,
    Result, RuntimeStatus, Sandbox, SandboxConfig, SandboxId, Session, StreamRequest,
    cgroup::PodCgroups,
};
use std::{
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const MAX_CONCURRENT_REMOVALS: usize = 8;

/// A [`ContainerRuntime`] that drives a CRI v1 daemon. Dropping it leaves the pods running.
///
/// # Guarantees
/// - It reads and changes only the sandboxes and containers that carry its owner's label.
/// - A change that has begun runs to its end, even if the caller's future is dropped.
/// - While the daemon is down, `status` gives the reason, `view` returns the last known state, a
///   `stop` is repeated, and calls that need the daemon fail with [`ErrorKind::Unavailable`].
///
/// # Assumptions
/// The daemon shares this process's mounts, and its network and PID namespaces.
///
/// # Caveats
/// - Capabilities and handlers are read once, in [`connect`](Self::connect).
/// - Grace periods and exec limits are rounded up to whole seconds.
/// - [`Exit::signal`](luthier_runtime::Exit::signal) is derived from the exit code.
/// - Dropping an exec session closes the command's streams. CRI cannot kill the command.
/// - Pulls report no progress.
#[derive(Debug)]
pub struct CriRuntime(Arc<Node>);

impl CriRuntime {
    /// Connects to the daemon, and adopts the owner's pods.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`] for a malformed endpoint or owner, [`ErrorKind::Unavailable`]
    /// if the daemon does not respond, and [`ErrorKind::Unsupported`] if it does not serve CRI v1.
    #[compiled_once(Self)]
    pub async fn connect(env: Env, options: CriOptions) -> Result<Self> {
        let node = Node::connect(env, options).await?;
        node.relist().await?;
        node.remove_orphaned_cgroups().await;
        node.spawn("cri watch", node.clone().watch());
        node.spawn("cri snapshots", node.clone().collect_snapshots());
        Ok(Self(node))
    }

    /// Removes the owner's sandboxes, containers, cgroups and image volumes. Images are kept.
    ///
    /// # Errors
    /// As [`connect`](Self::connect), and if something cannot be removed. The rest is still removed.
    #[compiled_once(Self)]
    pub async fn purge(env: &Env, options: &CriOptions) -> Result<()> {
        let runtime = &Self::connect(env.clone(), options.clone()).await?;
        let mut ids = vec![];
        for pod in runtime.views().await? {
            ids.extend(pod.sandboxes.into_iter().map(|sandbox| sandbox.id));
        }
        let removals = stream::iter(ids).map(|id| async move { runtime.remove_sandbox(&id).await });
        let mut results: Vec<_> = removals
            .buffer_unordered(MAX_CONCURRENT_REMOVALS)
            .collect()
            .await;
        let node = &runtime.0;
        let is_empty = results.iter().all(Result::is_ok);
        results.push(node.images.release(is_empty).await);
        if node.cgroups.is_ok() {
            results.push(node.on_cgroup("remove", "", PodCgroups::remove).await);
        }
        results.into_iter().collect()
    }

    /// Returns the directory of the daemon's CNI configuration, or `/etc/cni/net.d` if the daemon
    /// does not report it.
    pub fn cni_conf_dir(&self) -> PathBuf {
        self.0.daemon.cni_conf_dir()
    }

    /// Returns the directories of the daemon's CNI plugins, or `/opt/cni/bin` if the daemon does
    /// not report them.
    pub fn cni_bin_dirs(&self) -> Vec<PathBuf> {
        self.0.daemon.cni_bin_dirs()
    }

    /// Runs `work` with the UID of the pod that has `id`. Returns `None` if no pod has it.
    async fn change<T, F>(
        &self,
        id: &str,
        work: impl FnOnce(Arc<Node>, String, String) -> F,
    ) -> Result<Option<T>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let Some(pod) = self.0.cache.pod_of(id) else {
            return Ok(None);
        };
        let work = |node| work(node, pod.uid.clone(), id.to_owned());
        self.0.operate(&pod.uid, work).await.map(Some)
    }
}

impl Drop for CriRuntime {
    fn drop(&mut self) {
        self.0.closed.cancel();
    }
}

#[async_trait]
impl ContainerRuntime for CriRuntime {
    fn capabilities(&self) -> &Capabilities {
        &self.0.handlers[""].capabilities
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        let node = &self.0;
        let api::Version { name, version } = &node.daemon.version;
        let mut status = RuntimeStatus::ready(version);
        status.handlers = node
            .handlers
            .keys()
            .filter(|name| !name.is_empty())
            .cloned()
            .collect();
        status
            .limitations
            .extend(node.cgroups.as_ref().err().cloned());
        let call = |method| node.client.runtime(method, name).within(STATUS_TIMEOUT);
        let version = call("Version").send::<api::Version>(());
        let fault = match try_join(version, call("Status").send::<api::DaemonStatus>(false)).await {
            Ok((current, reported)) => {
                let conditions = reported.conditions.unwrap_or_default().items;
                let fault = |kind: &str| match conditions.iter().find(|c| c.kind == kind) {
                    Some(c) if c.holds => None,
                    Some(c) => Some(format!("{name} reports {}: {}", c.reason, c.message)),
                    None => Some(format!("{name} does not report {kind}")),
                };
                status.version = current.version;
                status.network_not_ready =
                    fault("NetworkReady").filter(|_| node.options.network != NetworkOwner::Host);
                fault("RuntimeReady")
            }
            Err(e) => Some(format!("{name} is unavailable: {}", cause(&e))),
        };
        status.version = status.version.trim_start_matches('v').to_owned();
        (status.ready, status.message) = (fault.is_none(), fault.unwrap_or_default());
        Ok(status)
    }

    async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox> {
        self.0
            .operate(&config.pod_uid, |node| node.create_sandbox(config.clone()))
            .await
    }

    async fn stop_sandbox(&self, id: &SandboxId) -> Result<()> {
        self.change(&id.0, Node::stop_sandbox).await.map(drop)
    }

    async fn remove_sandbox(&self, id: &SandboxId) -> Result<()> {
        self.change(&id.0, Node::remove_sandbox).await.map(drop)
    }

    async fn create(&self, sandbox: &SandboxId, config: &ContainerConfig) -> Result<ContainerId> {
        let created = self.change(&sandbox.0, |node, uid, id| {
            node.create(uid, id, config.clone())
        });
        created
            .await?
            .ok_or_else(|| Error::new(ErrorKind::NotFound, "create a container in", &sandbox.0))
    }

    async fn start(&self, id: &ContainerId) -> Result<()> {
        let started = self.change(&id.0, Node::start).await?;
        started.ok_or_else(|| Error::new(ErrorKind::NotFound, "start", &id.0))
    }

    async fn stop(&self, id: &ContainerId, grace: Duration) -> Result<()> {
        self.0.stop(id, grace).await
    }

    async fn remove(&self, id: &ContainerId) -> Result<()> {
        self.change(&id.0, Node::remove).await.map(drop)
    }

    async fn update(&self, id: &ContainerId, resources: &Resources) -> Result<()> {
        self.0.update(&id.0, resources).await
    }

    async fn update_sandbox(&self, id: &SandboxId, resources: &Resources) -> Result<()> {
        let sandbox = self.0.cache.sandbox(&id.0).filter(|s| s.status.ready);
        let sandbox = sandbox.ok_or_else(|| Error::new(ErrorKind::NotFound, "update", &id.0))?;
        self.0.limit(&sandbox.record.cgroup, resources).await
    }

    async fn update_parent(&self, parent: &str, resources: &Resources) -> Result<()> {
        self.0.limit(parent, resources).await
    }

    fn handler(&self, name: &str) -> Option<Handler<'_>> {
        let (_, handler) = self.0.handler(name)?;
        Some(Handler::new(&handler.capabilities, self.images()))
    }

    async fn view(&self, pod_uid: &str) -> Result<PodStatus> {
        Ok(self.0.cache.pod(pod_uid).status())
    }

    async fn views(&self) -> Result<Vec<PodStatus>> {
        Ok(self.0.cache.pods().iter().map(|pod| pod.status()).collect())
    }

    fn hints(&self) -> BoxStream<'static, Hint> {
        self.0.cache.hints.subscribe()
    }

    async fn exec_sync(
        &self,
        id: &ContainerId,
        command: &[String],
        limit: Duration,
    ) -> Result<ExecOutput> {
        self.0.exec_sync(&id.0, command, limit).await
    }

    async fn open(&self, request: StreamRequest) -> Result<Session> {
        self.0.open(request).await
    }

    async fn dial(&self, sandbox: &SandboxId, address: SocketAddr) -> Result<TcpStream> {
        self.0.dial(&sandbox.0, address).await
    }

    async fn reopen_log(&self, id: &ContainerId) -> Result<()> {
        self.0.running("reopen the log of", &id.0)?;
        self.0
            .client
            .runtime("ReopenContainerLog", &id.0)
            .send(id.0.clone())
            .await
    }

    async fn checkpoint(&self, id: &ContainerId, archive: &Path, limit: Duration) -> Result<()> {
        self.0.running("checkpoint", &id.0)?;
        let request = api::CheckpointContainer {
            id: id.0.clone(),
            location: archive.to_string_lossy().into_owned(),
            timeout_seconds: seconds(limit),
        };
        let call = self.0.client.runtime("CheckpointContainer", &id.0);
        call.within(limit).send(request).await
    }

    async fn stats(&self, pod_uid: Option<&str>) -> Result<Vec<PodStats>> {
        self.0.stats(pod_uid).await
    }

    async fn accounting(&self) -> Result<Vec<PodAccounting>> {
        self.0.accounting().await
    }

    fn images(&self) -> Option<&dyn ImageService> {
        Some(&self.0.images)
    }
}
