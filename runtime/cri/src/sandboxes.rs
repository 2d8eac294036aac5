//! The life cycle of sandboxes and of their cgroups.

use crate::{
    busy::when_idle,
    client::{cause, found},
    node::Node,
    sync::blocking,
};
use luthier_runtime::{
    Error, ErrorKind, Resources, Result, Sandbox, SandboxConfig, cgroup::PodCgroups,
};
use std::{collections::BTreeSet, fs, sync::Arc};

impl Node {
    /// Runs an operation in the pod's turn, and to its end even if the caller is dropped: containerd
    /// records a cancelled start as the container's failure.
    pub(crate) async fn operate<T, F>(
        self: &Arc<Self>,
        uid: &str,
        work: impl FnOnce(Arc<Self>) -> F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let turn = self.operations.acquire(uid).await;
        let work = Box::pin(work(self.clone()));
        let task = self.env.spawn("cri operation", async move {
            let _turn = turn;
            work.await
        });
        task.await
            .map_err(|e| Error::failed("change the pod", uid, e))?
    }

    /// Refreshes a pod after a call, and returns what `outcome` then finds. The state decides: a
    /// call may fail because an earlier one, whose response was lost, has done its work.
    pub(crate) async fn confirm<T>(
        &self,
        uid: &str,
        called: Result<()>,
        outcome: impl FnOnce() -> Option<T>,
    ) -> Result<T> {
        let refreshed = self.refresh(uid).await;
        if let Some(outcome) = outcome() {
            return Ok(outcome);
        }
        called.and(refreshed).map_err(|mut error| {
            // These refer to something inside the daemon, such as the sandbox image.
            if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Timeout) {
                error.kind = ErrorKind::Failed(cause(&error));
            }
            error
        })?;
        let why = "the runtime accepted the request, but its state does not show it";
        Err(Error::new(
            ErrorKind::Failed(why.into()),
            "change the pod",
            uid,
        ))
    }

    /// Calls a method that stops or removes `id`, which may be gone.
    pub(crate) async fn dispose(&self, method: &'static str, id: &str) -> Result<()> {
        let call = || self.client.runtime(method, id).send::<()>(id.to_owned());
        found(when_idle(&self.env, call).await).map(drop)
    }

    pub(crate) async fn create_sandbox(self: Arc<Self>, config: SandboxConfig) -> Result<Sandbox> {
        let uid = &config.pod_uid;
        let existing = || {
            let pod = self.cache.pod(uid);
            let status = &pod
                .sandboxes
                .iter()
                .find(|s| s.status.attempt == config.attempt)?
                .status;
            Some(Sandbox {
                id: status.id.clone(),
                network: status.network.clone(),
            })
        };
        if let Some(sandbox) = existing() {
            return Ok(sandbox);
        }
        let (request, record) = self
            .sandbox_request(&config)
            .map_err(|kind| Error::new(kind, "create a sandbox for", uid))?;

        let logs = config.log_directory.clone();
        let created = blocking(&self.env, move || fs::create_dir_all(logs)).await;
        created.map_err(|e| Error::failed("create", &record.config.log_directory, e))?;
        let run = async {
            if self.cgroups.is_ok() {
                self.limit(&record.cgroup, &config.resources).await?;
            }
            self.client
                .runtime("RunPodSandbox", uid)
                .send(request)
                .await
        };
        // The agent of a CNI plugin must not queue behind the sandboxes that wait for it.
        let called = if config.host_network {
            run.await
        } else {
            self.pacer.run(&self.env, run).await
        };
        let result = self.confirm(uid, called, existing).await;
        // Without a response the sandbox may still appear, and must then find its limits.
        if result
            .as_ref()
            .is_err_and(|e| e.kind != ErrorKind::Unavailable)
        {
            self.release_cgroup(uid, &record.cgroup).await;
        }
        result
    }

    pub(crate) async fn stop_sandbox(self: Arc<Self>, uid: String, id: String) -> Result<()> {
        let stopped = self.dispose("StopPodSandbox", &id).await;
        stopped.and(self.refresh(&uid).await)
    }

    pub(crate) async fn remove_sandbox(self: Arc<Self>, uid: String, id: String) -> Result<()> {
        let Some(sandbox) = self.cache.sandbox(&id) else {
            return Ok(());
        };
        if sandbox.status.ready {
            self.dispose("StopPodSandbox", &id).await?;
        }
        let removed = self.dispose("RemovePodSandbox", &id).await;
        self.confirm(&uid, removed, || {
            self.cache.pod_of(&id).is_none().then_some(())
        })
        .await?;
        self.release_cgroup(&uid, &sandbox.record.cgroup).await;
        Ok(())
    }

    /// Creates a cgroup if it is missing, and sets its limits.
    pub(crate) async fn limit(&self, group: &str, resources: &Resources) -> Result<()> {
        let resources = resources.clone();
        self.on_cgroup("limit", group, move |all, group| {
            all.apply(group, &resources)
        })
        .await
    }

    /// Removes the cgroups of pods that have no sandbox, which a killed agent leaves behind.
    pub(crate) async fn remove_orphaned_cgroups(&self) {
        let pods = self.cache.pods();
        let used: BTreeSet<_> = pods
            .iter()
            .flat_map(|pod| &pod.sandboxes)
            .map(|s| s.record.cgroup.clone())
            .collect();
        let removed = self.on_cgroup("clean", "", move |all, _| {
            let orphans = all.pods().into_iter().filter(|group| !used.contains(group));
            Vec::from_iter(orphans.map(|group| all.remove(&group)))
                .into_iter()
                .collect()
        });
        if let Err(e) = removed.await {
            tracing::warn!("{e}");
        }
    }

    async fn release_cgroup(&self, uid: &str, group: &str) {
        let is_unused = !group.is_empty() && self.cache.pod(uid).sandboxes.is_empty();
        if is_unused
            && self.cgroups.is_ok()
            && let Err(e) = self.on_cgroup("remove", group, PodCgroups::remove).await
        {
            tracing::warn!("{e}");
        }
    }
}
