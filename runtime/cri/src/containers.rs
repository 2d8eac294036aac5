//! The life cycle of containers.

use crate::{
    api,
    cache::{Container, Sandbox},
    client::{found, seconds},
    node::Node,
    sync::blocking,
};
use luthier_env::{Backoff, MonotonicTime, error_chain, lock};
use luthier_runtime::{
    ContainerConfig, ContainerId, Error, ErrorKind, ImageFailure, Resources, Result, State,
    cgroup::CgroupDriver,
};
use std::{fs, path::Path, sync::Arc, time::Duration};

/// The bounds of the delay before a stop is sent again.
const MIN_STOP_RETRY: Duration = Duration::from_millis(5);
const MAX_STOP_RETRY: Duration = Duration::from_secs(1);
/// The grace that remains of one which ran out while the daemon was down.
const MIN_GRACE: Duration = Duration::from_secs(1);
const MAX_GRACE: Duration = Duration::from_secs(i32::MAX as u64);

impl Node {
    pub(crate) async fn create(
        self: Arc<Self>,
        uid: String,
        sandbox: String,
        config: ContainerConfig,
    ) -> Result<ContainerId> {
        let error = |kind| Error::new(kind, "create", &config.name);
        let sandbox = self
            .cache
            .sandbox(&sandbox)
            .ok_or_else(|| error(ErrorKind::NotFound))?;
        let namesake = || {
            let pod = self.cache.pod(&uid);
            let mut all = pod.containers.iter().map(|c| &c.status);
            all.find(|c| c.name == config.name && c.attempt == config.attempt)
                .cloned()
        };
        let existing = || {
            namesake()
                .filter(|c| c.sandbox == sandbox.status.id)
                .map(|c| c.id)
        };
        if let Some(id) = existing() {
            return Ok(id);
        }
        if !sandbox.status.ready {
            return Err(error(ErrorKind::WrongState(
                "the sandbox is stopped".into(),
            )));
        }
        self.check_container(&sandbox, &config).map_err(error)?;
        let name = if config.image_id.is_empty() {
            &config.image
        } else {
            &config.image_id
        };
        let absent = || ErrorKind::Image(ImageFailure::NotFound, format!("{name} is not present"));
        let image = self
            .images
            .inspect(name, false)
            .await?
            .value
            .ok_or_else(|| error(absent()))?;
        let with_devices = self
            .with_cdi_devices(&sandbox, config.clone(), &image)
            .await;
        let request = self
            .container_request(&sandbox, &with_devices.map_err(error)?, &image)
            .map_err(error)?;
        // The daemon's names are unique in the pod, not in the sandbox.
        if let Some(old) =
            namesake().filter(|c| c.sandbox != sandbox.status.id && !c.state.is_running())
        {
            self.dispose("RemoveContainer", &old.id.0).await?;
        }
        let logs = &sandbox.record.config.log_directory;
        if let Some(parent) = config.log_path.parent().filter(|_| !logs.is_empty()) {
            let directory = Path::new(logs).join(parent);
            let created = blocking(&self.env, move || fs::create_dir_all(directory)).await;
            created.map_err(|e| Error::failed("create a directory in", logs, e))?;
        }
        let called = self
            .client
            .runtime("CreateContainer", &config.name)
            .send(request)
            .await;
        self.confirm(&uid, called, existing).await
    }

    /// Returns the configuration with all CDI devices in `cdi_devices` if the daemon resolves them,
    /// and otherwise with their edits instead.
    async fn with_cdi_devices(
        &self,
        sandbox: &Sandbox,
        mut config: ContainerConfig,
        image: &api::Image,
    ) -> std::result::Result<ContainerConfig, ErrorKind> {
        let names = config.requested_cdi_devices().into_iter();
        config.cdi_devices = names.map(str::to_owned).collect();
        if config.cdi_devices.is_empty() || self.daemon.has_cdi() {
            return Ok(config);
        }

        let image_uid = image.uid.and_then(|uid| u32::try_from(uid).ok());
        let uid = config.user.uid.or(image_uid).unwrap_or(0);
        let gid = config.user.gid.unwrap_or(0);
        let spec_dirs = self.options.cdi_spec_dirs.clone();
        let nodes = self.options.state_dir.as_ref().map(|dir| dir.join("cdi"));
        let annotations = config.annotations.clone();
        let expressed = self.env.blocking(move || {
            let edits = spec_dirs.edits(&config, uid, gid)?;
            edits.express(&config, nodes.as_deref())
        });
        let plain = expressed.await;
        let plain = plain.map_err(|e| ErrorKind::Failed(e.to_string()))??;

        // The edits may need features of their own. The status returns all annotations.
        self.check_container(sandbox, &plain)?;
        Ok(plain.with_annotations(annotations))
    }

    pub(crate) async fn start(self: Arc<Self>, uid: String, id: String) -> Result<()> {
        let error = |kind| Error::new(kind, "start", &id);
        let container = self
            .cache
            .container(&id)
            .ok_or_else(|| error(ErrorKind::NotFound))?;
        if container.status.state != State::Created {
            return Ok(());
        }
        self.limit_pids(&container, container.record.pids_limit)
            .await?;
        // The daemon rejects a second start, so a stale cache cannot cause one.
        let called = self
            .client
            .runtime("StartContainer", &id)
            .send(id.clone())
            .await;
        let state =
            || Some(self.cache.container(&id)?.status.state).filter(|s| *s != State::Created);
        match self.confirm(&uid, called, state).await? {
            State::Exited(exit) if exit.started.is_none() => {
                Err(error(ErrorKind::CannotRun(exit.message)))
            }
            _ => Ok(()),
        }
    }

    pub(crate) async fn stop(self: &Arc<Self>, id: &ContainerId, grace: Duration) -> Result<()> {
        let Some(pod) = self.cache.pod_of(&id.0) else {
            return Ok(());
        };
        if pod
            .container(&id.0)
            .is_some_and(|c| c.status.state == State::Created)
        {
            // A start may be in progress, or may have succeeded without a response.
            let _turn = self.operations.acquire(&pod.uid).await;
            self.refresh(&pod.uid).await?;
            self.abandon(&pod.uid, id).await;
        }
        self.begin_stop(&pod.uid, id, grace);
        Ok(())
    }

    /// Stops a container in the background, unless an earlier deadline applies.
    pub(crate) fn begin_stop(self: &Arc<Self>, uid: &str, id: &ContainerId, grace: Duration) {
        let deadline = self.env.now() + grace.min(MAX_GRACE);
        let mut stopping = lock(&self.stopping);
        if stopping.get(id).is_none_or(|earlier| deadline < *earlier) {
            stopping.insert(id.clone(), deadline);
            let floor = grace.min(MIN_GRACE);
            self.spawn(
                "cri stop",
                self.clone()
                    .stop_by(uid.to_owned(), id.clone(), deadline, floor),
            );
        }
    }

    /// Repeats the stop until the container has exited, since a restarted daemon forgets it.
    async fn stop_by(
        self: Arc<Self>,
        uid: String,
        id: ContainerId,
        deadline: MonotonicTime,
        floor: Duration,
    ) {
        let mut backoff = Backoff::new(MIN_STOP_RETRY, MAX_STOP_RETRY);
        let mut has_warned = false;
        while self.cache.is_alive(&id.0) {
            let grace = deadline.0.saturating_sub(self.env.now().0).max(floor);
            let request = api::StopContainer {
                id: id.0.clone(),
                grace_seconds: seconds(grace),
            };
            let call = self.client.runtime("StopContainer", &id.0).waiting(grace);
            let stopped = found(call.send::<()>(request).await);
            let refreshed = self.refresh(&uid).await;
            if let Err(e) = stopped.and(refreshed)
                && self.cache.is_alive(&id.0)
                && !has_warned
            {
                tracing::warn!("{}; trying again", error_chain(&e));
                has_warned = true;
            }
            self.env.sleep(backoff.next_delay()).await;
        }
        lock(&self.stopping).remove(&id);
    }

    pub(crate) async fn remove(self: Arc<Self>, uid: String, id: String) -> Result<()> {
        let removed = self.dispose("RemoveContainer", &id).await;
        self.confirm(&uid, removed, || {
            self.cache.pod_of(&id).is_none().then_some(())
        })
        .await
    }

    pub(crate) async fn update(&self, id: &str, resources: &Resources) -> Result<()> {
        let error = |kind| Error::new(kind, "update", id);
        let container = self
            .cache
            .container(id)
            .ok_or_else(|| error(ErrorKind::NotFound))?;
        let capabilities = &self.handlers[""].capabilities;
        capabilities
            .check(&container.status.image, resources.features())
            .map_err(error)?;
        self.limit_pids(&container, resources.pids_limit).await?;
        let mut changes = self.resources(resources);
        if resources.memory_limit == Some(0) {
            changes.memory_limit = -1;
        }
        let request = api::UpdateContainer {
            id: id.to_owned(),
            resources: Some(changes),
        };
        self.client
            .runtime("UpdateContainerResources", id)
            .send(request)
            .await
    }

    /// Sets a pids limit on cgroup v1, for which CRI has no field. runc adopts an existing cgroup.
    async fn limit_pids(&self, container: &Container, limit: Option<i64>) -> Result<()> {
        if limit.is_none() || self.has_cgroup_v2() {
            return Ok(());
        }
        let id = &container.status.id.0;
        let name = self
            .daemon
            .container_cgroup(self.driver, id)
            .filter(|_| self.driver == CgroupDriver::Cgroupfs);
        let Some((sandbox, name)) = self.cache.sandbox(&container.status.sandbox.0).zip(name)
        else {
            let why = "a container's pids limit needs cgroup v2 or the cgroupfs driver";
            return Err(Error::new(ErrorKind::Unsupported(why.into()), "limit", id));
        };
        let mut resources = Resources::default();
        resources.pids_limit = limit;
        self.limit(&format!("{}/{name}", sandbox.record.cgroup), &resources)
            .await
    }
}
