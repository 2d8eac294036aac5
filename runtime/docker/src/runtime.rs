//! The [`ContainerRuntime`] implementation.

use crate::{
    DockerOptions,
    engine::{self, Engine},
    firewall,
    logs::LogCopier,
    spec,
    state::Entry,
};
use async_trait::async_trait;
use futures::{StreamExt, stream, stream::BoxStream};
use luthier_env::{Env, lock};
use luthier_macros::compiled_once;
use luthier_runtime::{
    Capabilities, ContainerConfig, ContainerId, ContainerRuntime, ContainerStats, Error, ErrorKind,
    ExecOutput, Handler, Hint, ImageService, PodAccounting, PodMeter, PodStats, PodStatus,
    Resources, Result, RuntimeStatus, Sandbox, SandboxConfig, SandboxId, SandboxNetwork, Session,
    StreamRequest,
};
use std::{
    collections::BTreeMap,
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::Arc,
    time::Duration,
};

const MAX_CONCURRENT_REMOVALS: usize = 8;

/// A [`ContainerRuntime`] over Docker Engine. Dropping it leaves the containers running.
#[derive(Debug)]
pub struct DockerRuntime(Arc<Engine>);

impl DockerRuntime {
    /// Connects to the daemon, and adopts the pods that are recorded in the options' directory.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if the daemon does not respond. [`ErrorKind::Unsupported`] if it
    /// is older than 20.10, is rootless, remaps users or is on another machine.
    #[compiled_once(Self)]
    pub async fn open(env: Env, options: DockerOptions) -> Result<Self> {
        let engine = Engine::open(env, options).await?;
        engine.relist().await?;
        engine
            .spawn("docker events", engine.clone().watch())
            .detach();
        engine
            .spawn("docker logs", engine.clone().copy_logs())
            .detach();
        if !engine.options.pod_interfaces.is_empty() {
            engine
                .spawn("docker firewall", engine.clone().keep_firewall_open())
                .detach();
        } else {
            let remove = |engine: &Engine| {
                let recorded = engine::installation(&engine.options.directory)?;
                if recorded.is_some_and(|recorded| recorded.has_firewall_rules) {
                    firewall::sync(&engine.options.owner, &[])?;
                }
                Ok(())
            };
            let subject = "the firewall rules of an earlier run";
            if let Err(error) = engine.blocking("remove", subject, remove).await {
                tracing::warn!("{}", luthier_env::error_chain(&error));
            }
        }
        Ok(Self(engine))
    }

    /// Removes the containers, cgroups and firewall rules of the runtime that used `directory`,
    /// which must not be open. Images stay. Does nothing if no runtime has used it since.
    ///
    /// # Errors
    /// As [`open`](Self::open), or if something cannot be removed. The call can be repeated.
    #[compiled_once(Self)]
    pub async fn purge(env: Env, directory: &Path) -> Result<()> {
        let subject = directory.display().to_string();
        let recorded = engine::installation(directory);
        let Some(recorded) = recorded.map_err(|e| Error::failed("purge", &subject, e))? else {
            return Ok(());
        };
        let options = DockerOptions::new(recorded.owner, directory)
            .with_endpoint(recorded.endpoint)
            .with_cgroup_root(recorded.cgroup_root);
        let engine = Engine::open(env, options).await?;
        for sandboxes in [false, true] {
            let removals = engine
                .select(|e| e.sandbox().is_some() == sandboxes)
                .into_iter();
            let removals = Vec::from_iter(removals.map(|entry| {
                let engine = engine.clone();
                async move { engine.remove(&entry).await }
            }));
            let results = stream::iter(removals).buffer_unordered(MAX_CONCURRENT_REMOVALS);
            Result::<()>::from_iter(results.collect::<Vec<_>>().await)?;
        }
        engine.remove_orphans().await?;
        let finish = move |engine: &Engine| {
            let options = &engine.options;
            if recorded.has_firewall_rules {
                firewall::sync(&options.owner, &[])?;
            }
            engine.cgroups.remove("")?;
            let volumes = options.directory.join("volumes");
            luthier_fstree::remove_matching(&volumes, crate::images::is_volume_name)?;
            luthier_fstree::remove_special_files(&options.cdi_nodes(), 1)?;
            fs::remove_file(options.directory.join("runtime.json"))
        };
        engine.blocking("purge", &subject, finish).await
    }

    fn check_limits(&self, subject: &str, resources: &Resources) -> Result<()> {
        let supports = |feature: &_| self.capabilities().supports("", *feature);
        let Some(missing) = resources.features().into_iter().find(|f| !supports(f)) else {
            return Ok(());
        };
        let kind = ErrorKind::Unsupported(format!("{missing}: Docker cannot enforce this"));
        Err(Error::new(kind, "update", subject))
    }
}

impl Drop for DockerRuntime {
    fn drop(&mut self) {
        self.0.closed.cancel();
    }
}

#[async_trait]
impl ContainerRuntime for DockerRuntime {
    fn capabilities(&self) -> &Capabilities {
        &self.0.host.capabilities
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        self.0.client.ping().await?;
        let mut status = RuntimeStatus::ready(lock(&self.0.connection).clone()?);
        status.limitations = self.0.host.limitations.clone();
        // A RuntimeClass cannot name those with dots, such as io.containerd.runc.v2
        let handlers = self
            .0
            .host
            .runtimes
            .iter()
            .filter(|name| !name.contains('.'));
        status.handlers = handlers.cloned().chain(["docker".into()]).collect();
        Ok(status)
    }

    async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox> {
        let entry = self.0.create_sandbox(config).await?;
        Ok(Sandbox {
            id: SandboxId(entry.id.clone()),
            network: entry.network(),
        })
    }

    async fn stop_sandbox(&self, id: &SandboxId) -> Result<()> {
        match self.0.get(&id.0) {
            Some(entry) => self.0.stop_sandbox(&entry).await,
            None => Ok(()),
        }
    }

    async fn remove_sandbox(&self, id: &SandboxId) -> Result<()> {
        self.remove(&ContainerId(id.0.clone())).await
    }

    async fn create(&self, sandbox: &SandboxId, config: &ContainerConfig) -> Result<ContainerId> {
        Ok(ContainerId(
            self.0.create(&sandbox.0, config).await?.id.clone(),
        ))
    }

    async fn start(&self, id: &ContainerId) -> Result<()> {
        self.0.start(&self.0.find("start", &id.0)?).await
    }

    async fn stop(&self, id: &ContainerId, grace: Duration) -> Result<()> {
        match self.0.get(&id.0) {
            Some(entry) => self.0.stop(entry, grace).await,
            None => Ok(()),
        }
    }

    async fn remove(&self, id: &ContainerId) -> Result<()> {
        match self.0.get(&id.0) {
            Some(entry) => self.0.remove(&entry).await,
            None => Ok(()),
        }
    }

    async fn update(&self, id: &ContainerId, resources: &Resources) -> Result<()> {
        self.0.find("update", &id.0)?;
        self.check_limits(&id.0, resources)?;
        let client = &self.0.client;
        let limits = spec::limits(resources, &self.0.host);
        client
            .call("update", &id.0, client.api.update_container(&id.0, limits))
            .await
    }

    async fn update_sandbox(&self, id: &SandboxId, resources: &Resources) -> Result<()> {
        let entry = self.0.find("update", &id.0)?;
        self.check_limits(&id.0, resources)?;
        self.update_parent(&entry.record.cgroup, resources).await
    }

    async fn update_parent(&self, parent: &str, resources: &Resources) -> Result<()> {
        let (group, resources) = (parent.to_owned(), resources.clone());
        let apply = move |engine: &Engine| engine.cgroups.apply(&group, &resources);
        self.0.blocking("update the cgroup", parent, apply).await
    }

    fn handler(&self, name: &str) -> Option<Handler<'_>> {
        let known = matches!(name, "" | "docker") || self.0.host.runtimes.contains(name);
        known.then(|| Handler::new(self.capabilities(), self.images()))
    }

    async fn view(&self, pod_uid: &str) -> Result<PodStatus> {
        Ok(lock(&self.0.table).pod(pod_uid))
    }

    async fn views(&self) -> Result<Vec<PodStatus>> {
        Ok(lock(&self.0.table).pods())
    }

    fn hints(&self) -> BoxStream<'static, Hint> {
        self.0.hints.subscribe()
    }

    async fn exec_sync(
        &self,
        id: &ContainerId,
        command: &[String],
        limit: Duration,
    ) -> Result<ExecOutput> {
        // Outside the limit: a probe that timed out on a hung daemon would restart its container
        let exec = self
            .0
            .create_exec(&id.0, command.to_vec(), false, false)
            .await?;
        let deadline = self.0.env.timeout(limit, self.0.run_exec(&id.0, exec));
        deadline
            .await
            .map_err(|_| Error::new(ErrorKind::Timeout, "exec in", &id.0))?
    }

    async fn open(&self, request: StreamRequest) -> Result<Session> {
        match request {
            StreamRequest::Exec {
                container,
                command,
                stdin,
                tty,
            } => {
                let exec = self
                    .0
                    .create_exec(&container.0, command, stdin, tty)
                    .await?;
                self.0.start_exec(&container.0, exec, tty).await
            }
            StreamRequest::Attach { container, stdin } => self.0.attach(&container.0, stdin).await,
            StreamRequest::PortForward { sandbox, port } => self.0.forward(&sandbox.0, port).await,
            other => Err(Error::new(
                ErrorKind::Unsupported(format!("{other:?}")),
                "open",
                "a stream",
            )),
        }
    }

    async fn dial(&self, sandbox: &SandboxId, address: SocketAddr) -> Result<TcpStream> {
        let stream = self.0.dial(&sandbox.0, address).await?;
        stream
            .into_std()
            .map_err(|e| Error::failed("dial from", &sandbox.0, e))
    }

    async fn reopen_log(&self, id: &ContainerId) -> Result<()> {
        const OP: &str = "reopen the log of";
        let entry = self.0.find(OP, &id.0)?;
        let reopen = move |e: &Engine| e.with_log(&entry, &mut lock(&entry.log), LogCopier::reopen);
        self.0.blocking(OP, &id.0, reopen).await
    }

    async fn stats(&self, pod_uid: Option<&str>) -> Result<Vec<PodStats>> {
        let is_wanted = |e: &Entry| pod_uid.is_none_or(|uid| uid == e.record.pod_uid);
        let entries = self
            .0
            .select(|e| is_wanted(e) && e.container().is_some() && e.is_running());
        // From the cgroups, because Docker takes up to a second for each container
        let read = move |engine: &Engine| {
            let mut pods = BTreeMap::<_, Vec<_>>::new();
            for entry in &entries {
                let id = ContainerId(entry.id.clone());
                let mut stats = ContainerStats::new(id, &entry.record.name, engine.env.wall());
                if engine.cgroup(entry).measure(&mut stats) {
                    pods.entry(&entry.record.pod_uid).or_default().push(stats);
                }
            }
            Ok(pods
                .into_iter()
                .map(|(uid, all)| PodStats::new(uid, all))
                .collect())
        };
        self.0.blocking("read", "stats", read).await
    }

    async fn accounting(&self) -> Result<Vec<PodAccounting>> {
        let running = self.0.select(Entry::is_running);
        let read = move |engine: &Engine| {
            let mut meters = BTreeMap::new();
            for sandbox in running.iter().filter(|entry| entry.sandbox().is_some()) {
                let cgroup = engine.cgroups.cgroup(&sandbox.record.cgroup);
                let network = match sandbox.network() {
                    SandboxNetwork::AttachTo(namespace) => Some(namespace),
                    _ => None,
                };
                let meter = PodMeter::new(&sandbox.record.pod_uid, Some(cgroup), network);
                meters.insert(&sandbox.id, meter);
            }

            for entry in &running {
                if let Some(container) = entry.container()
                    && let Some(meter) = meters.get_mut(&container.sandbox)
                {
                    meter.add_container(ContainerId(entry.id.clone()), engine.cgroup(entry));
                }
            }
            Ok(meters.into_values().map(PodMeter::read).collect())
        };
        self.0.blocking("measure", "pods", read).await
    }

    fn images(&self) -> Option<&dyn ImageService> {
        Some(&self.0.images)
    }
}
