//! Creation and removal of sandboxes and containers. Callers hold the pod's lock.

use super::{
    PrepareContext, PreparedContainer, ProcessRuntime, cleanup, client, host_programs, isolation,
    netns, not_found,
    placement::Placement,
    record,
    record::{ContainerRecord, SandboxRecord, private_dir, store},
    table::Entry,
    waiver,
};
use crate::{
    ContainerConfig, ContainerId, ContainerRuntime, ContainerRuntimeExt, Error, ErrorKind, Feature,
    ImageFailure, Propagation, Resources, Result, Sandbox, SandboxConfig, SandboxId,
    shim::{
        LAST_SIGNAL,
        wire::{Launch, Reply, Request, VERSION},
    },
};
use luthier_env::hex;
use std::{
    io,
    os::unix::net::UnixListener,
    path::{Path, PathBuf},
    time::Duration,
};

impl ProcessRuntime {
    /// Releases the backends' resources for a container, and removes its directory.
    pub(super) async fn release(&self, dir: &Path) {
        for backend in self.inner.backends.iter() {
            if let Err(e) = backend.release(dir).await {
                tracing::warn!(dir = %dir.display(), error = %e, "cannot release the container's resources");
            }
        }
        if let Err(e) = luthier_fstree::remove(dir) {
            tracing::warn!(dir = %dir.display(), error = %e, "cannot remove the container's directory");
        }
    }

    pub(super) fn fresh_id(&self) -> String {
        let mut bytes = [0; 8];
        self.inner.env.secret("container ids", &mut bytes);
        format!("{:016x}", u64::from_le_bytes(bytes))
    }

    /// Log collectors expect 64 digits. A sandbox's ID is shorter, being in the path of a socket.
    fn fresh_container_id(&self) -> ContainerId {
        let mut bytes = [0; 32];
        self.inner.env.secret("container ids", &mut bytes);
        ContainerId(hex(bytes))
    }

    pub(super) async fn run_sandbox(&self, config: SandboxConfig) -> Result<Sandbox> {
        {
            let table = self.table();
            let known = table.find(&config.pod_uid, config.attempt);
            if let Some((id, entry)) = known.and_then(|id| Some((id.clone(), table.get(id)?))) {
                let network = entry.network();
                return Ok(Sandbox { id, network });
            }
        }
        let id = SandboxId(self.fresh_id());
        let dir = self.inner.options.run_dir.join(&id.0);
        let inner = &self.inner;
        let group = inner.placement.sandbox_group(&config.cgroup_parent, &id.0);
        let reject = |kind| Error::new(kind, "create the sandbox of", &config.pod_uid);
        let mut isolation =
            isolation::plan(&config, &inner.capabilities, inner.may_isolate, &group)
                .map_err(reject)?;
        self.check_limits(&config.resources).map_err(reject)?;
        let mut record = SandboxRecord::new(&config, inner.env.wall().0, group);
        if let Some(isolation) = &mut isolation
            && !isolation.network
            && !config.machine_network
        {
            isolation.node_network = inner.options.node_network.clone();
            record.in_node_network = isolation.node_network.is_some();
        }
        record.isolated = isolation.is_some();
        record.own_network = isolation.as_ref().is_some_and(|i| i.network);
        record.notice = waiver::notice(&inner.capabilities.waived, &config.resources);
        let limits = self.enforced(&config.resources);
        let (placement, name) = (inner.placement.clone(), id.0.clone());
        let (at, kept) = (dir.clone(), record.clone());
        let created = self.blocking(move || {
            private_dir(&at.join("containers"))?;
            if !config.log_directory.as_os_str().is_empty() {
                std::fs::create_dir_all(&config.log_directory)?;
            }
            // From this record the next agent removes the cgroups of an interrupted creation
            store(&at.join("pending.json"), &kept)?;
            // The shim inherits this socket, so a successful connect means that it is running or
            // about to start
            let listener = UnixListener::bind(client::socket(&at))?;
            placement.start_shim(&name, listener.into())?;
            limit_pod(&placement, &kept, &limits)?;
            let request = isolation.map_or(Request::Watch, Request::Isolate);
            let statuses = match client::call(&at, &request)?.0 {
                Reply::Done(statuses) => statuses,
                Reply::Failed(why) => return Err(io::Error::other(why)),
                other => return Err(io::Error::other(format!("{other:?}"))),
            };
            if kept.own_network {
                netns::pin(&at)?;
            }
            // Last, so that the next agent never adopts a sandbox that lacks its namespaces
            #[expect(
                clippy::disallowed_methods,
                reason = "the name is the state of the record"
            )]
            std::fs::rename(at.join("pending.json"), at.join("sandbox.json"))?;
            Ok(statuses)
        });
        match created.await {
            Ok(statuses) => {
                let mut entry = Entry::new(record, dir.clone());
                entry.statuses = statuses;
                let (uid, network) = (entry.config.pod_uid.clone(), entry.network());
                self.table().insert(id.clone(), entry);
                self.watch(id.clone(), &dir);
                self.inner.hints.changed(&uid);
                Ok(Sandbox { id, network })
            }
            Err(e) => {
                let shim_log = std::fs::read_to_string(dir.join("shim.log")).unwrap_or_default();
                cleanup::clean_up_pod(&self.inner, &dir, &record.group).await;
                let _ = record::remove_pod(&dir);
                let why = format!("{e} {shim_log}").trim().to_owned();
                let error = Error::new(ErrorKind::Failed(why), "start the shim of", &id.0);
                Err(error.with_source(e))
            }
        }
    }

    pub(super) async fn shut_down_sandbox(&self, id: SandboxId) -> Result<()> {
        let Some(dir) = self
            .table()
            .get(&id)
            .filter(|e| e.ready)
            .map(|e| e.dir.clone())
        else {
            return Ok(());
        };
        match self
            .blocking(move || client::call(&dir, &Request::Shutdown))
            .await
        {
            Ok((Reply::Done(statuses), ..)) => self.apply_statuses(&id, statuses),
            Ok((reply, ..)) => tracing::warn!(sandbox = %id, ?reply, "cannot shut down the shim"),
            Err(e) if client::is_gone(&e) => {}
            Err(e) => tracing::warn!(sandbox = %id, error = %e, "cannot shut down the shim"),
        }
        // Kills the shim if it has not exited
        self.clean_up_after_shim(&id).await;
        Ok(())
    }

    pub(super) async fn prepare(
        &self,
        sandbox: SandboxId,
        config: ContainerConfig,
    ) -> Result<ContainerId> {
        let entry = self.table().get(&sandbox).cloned();
        let entry = entry.ok_or_else(|| not_found("create", &sandbox.0))?;
        let same = |(_, r): &(&ContainerId, &ContainerRecord)| {
            r.name == config.name && r.attempt == config.attempt
        };
        if let Some((id, _)) = entry.containers.iter().find(same) {
            return Ok(id.clone());
        }
        if !entry.ready {
            let kind = ErrorKind::WrongState("the sandbox is stopped".into());
            return Err(Error::new(kind, "create", &config.name));
        }
        if let Some(target) = &config.pid_target {
            let fail = |kind| Err(Error::new(kind, "create", &config.name));
            if !entry.containers.contains_key(target) {
                let why = format!("the target container {target} is not in this sandbox");
                return fail(ErrorKind::InvalidConfig(why));
            }
            if entry.statuses.version < 2 {
                let what = "a target container in a pod that an earlier release started";
                return fail(ErrorKind::Unsupported(what.into()));
            }
        }
        self.check(&entry, &config)
            .map_err(|kind| Error::new(kind, "create", &config.name))?;
        let backends = self.inner.backends.iter();
        let backend = backends.clone().find(|b| b.takes(&config.image));
        let backend = backend.ok_or_else(|| {
            let why = "this node has no backend for the image".into();
            let kind = ErrorKind::Image(ImageFailure::NotFound, why);
            Error::new(kind, "create", &config.image)
        })?;
        let id = self.fresh_container_id();
        let dir = entry.container_dir(&id);
        let fail = |e| Error::failed("create", &config.name, e);
        private_dir(&dir).map_err(fail)?;
        let group = if entry.record.group.as_os_str().is_empty() {
            PathBuf::new()
        } else {
            entry.record.group.join(&id.0)
        };
        let preparing = PrepareContext {
            sandbox: &entry.config,
            container: &config,
            id: &id.0,
            dir: &dir,
            pod_dir: &entry.dir,
            group: &group,
            isolated: entry.record.isolated,
            own_network: entry.record.own_network,
        };
        let has_huge_pages = config
            .resources
            .features()
            .contains(&Feature::HugepageLimits);
        let version_for_limits = if has_huge_pages { 4 } else { 1 };
        let done = match backend.prepare(&preparing).await {
            Ok(prepared)
                if prepared.min_shim_version.max(version_for_limits)
                    > entry.statuses.version.max(1) =>
            {
                Err(self.retire_old_shim(&sandbox, &entry, &config).await)
            }
            Ok(prepared) => self.write_records(&entry, &config, &dir, group.clone(), prepared),
            Err(e) => Err(e),
        };
        match done {
            Ok(record) => {
                self.change(&sandbox, |entry| {
                    entry.containers.insert(id.clone(), record);
                    true
                });
                Ok(id)
            }
            Err(e) => {
                self.release(&dir).await;
                Err(e)
            }
        }
    }

    /// Returns `resources` without the waived limits.
    pub(super) fn enforced(&self, resources: &Resources) -> Resources {
        waiver::enforced(&self.inner.capabilities.waived, resources)
    }

    /// Rejects limits whose controller this machine lacks, unless they are waived.
    pub(super) fn check_limits(&self, resources: &Resources) -> std::result::Result<(), ErrorKind> {
        // Limits are the same for every kind of image
        let is_missing = |f: &Feature| !self.inner.capabilities.supports(host_programs::SCHEME, *f);
        match self
            .enforced(resources)
            .features()
            .into_iter()
            .find(is_missing)
        {
            Some(limit) => Err(ErrorKind::Unsupported(format!(
                "the pod's {limit}, without its cgroup controller"
            ))),
            None => Ok(()),
        }
    }

    /// Rejects a container that asks for more than this machine can enforce.
    fn check(&self, entry: &Entry, config: &ContainerConfig) -> std::result::Result<(), ErrorKind> {
        let needed = &config.features() | &entry.config.features();
        self.inner.capabilities.check(&config.image, needed)?;
        let mut recursive = config.mounts.iter().filter(|m| m.recursive_read_only);
        match recursive.find(|m| m.propagation != Propagation::Private) {
            Some(mount) => Err(ErrorKind::InvalidConfig(format!(
                "recursiveReadOnly of {} excludes mountPropagation",
                mount.container_path.display()
            ))),
            None => Ok(()),
        }
    }

    /// Returns the error for a container whose restrictions the pod's shim would ignore.
    ///
    /// The sandbox is stopped, so that the agent creates one with a current shim. A new container
    /// beside running ones, such as a debugger, is not worth their restart.
    async fn retire_old_shim(
        &self,
        sandbox: &SandboxId,
        entry: &Entry,
        config: &ContainerConfig,
    ) -> Error {
        let mut statuses = entry.statuses.containers.values();
        let is_idle = !statuses.any(|status| status.state().is_running());
        let why = "the pod's shim is of an earlier release, and would ignore a device, the \
            seccompProfile or another setting";
        let kind = if is_idle || config.attempt > 0 {
            tracing::warn!(%sandbox, pod = entry.config.name, "restarting the pod: {why}");
            if let Err(e) = self.shut_down_sandbox(sandbox.clone()).await {
                return e;
            }
            ErrorKind::WrongState(format!("the sandbox was stopped: {why}"))
        } else {
            ErrorKind::Unsupported(format!("{why}; re-create the pod"))
        };
        Error::new(kind, "create", &config.name)
    }

    pub(super) fn write_records(
        &self,
        entry: &Entry,
        config: &ContainerConfig,
        dir: &Path,
        group: PathBuf,
        prepared: PreparedContainer,
    ) -> Result<ContainerRecord> {
        let signal = if config.stop_signal.is_empty() {
            &prepared.stop_signal
        } else {
            &config.stop_signal
        };
        let signal = signal_number(signal).ok_or_else(|| {
            let kind = ErrorKind::InvalidConfig(format!("unknown signal {signal}"));
            Error::new(kind, "create", &config.name)
        })?;
        let mut log = PathBuf::new();
        if !config.log_path.as_os_str().is_empty() {
            log = entry.config.log_directory.join(&config.log_path);
        }
        let launch = Launch {
            version: VERSION,
            kind: prepared.kind.clone(),
            spec: prepared.spec,
            stdin: config.stdin,
            stdin_once: config.stdin_once,
            tty: config.tty,
            log,
            group,
            limits: (&self.enforced(&config.resources)).into(),
            pid_target: config.pid_target.as_ref().map(|id| id.0.clone()),
        };
        let mut record = ContainerRecord::new(config, self.inner.env.wall().0);
        record.image_id = prepared.image_id;
        record.kind = prepared.kind;
        record.stop_signal = signal;
        record.notices = prepared.notices;
        let own_notice = waiver::notice(&self.inner.capabilities.waived, &config.resources);
        record
            .notices
            .extend(own_notice.or_else(|| entry.record.notice.clone()));
        record.writable_layer = prepared.writable_layer;
        record.anonymous_volumes = prepared.anonymous_volumes;
        record.user = prepared.user;
        let written = (|| {
            if let Some(parent) = launch.log.parent().filter(|p| !p.as_os_str().is_empty()) {
                std::fs::create_dir_all(parent)?;
            }
            store(&dir.join("launch.json"), &launch)?;
            // Written last: a directory without this record counts as incomplete
            store(&dir.join("record.json"), &record)
        })();
        written.map_err(|e| Error::failed("create", &config.name, e))?;
        Ok(record)
    }

    pub(super) async fn remove_container(&self, id: ContainerId) -> Result<()> {
        let Ok((sandbox, uid, state)) = self.locate("remove", &id) else {
            return Ok(());
        };
        if state.is_running() {
            self.stop(&id, Duration::ZERO).await?;
            let ended = self.until(&uid, |pod| {
                let running = pod.by_id(&id).is_some_and(|c| c.state.is_running());
                (!running).then_some(())
            });
            let limit = Duration::from_secs(60);
            let ended = self.inner.env.timeout(limit, ended).await;
            ended.map_err(|_| Error::new(ErrorKind::Timeout, "kill", &id.0))??;
        }
        // First, because a record that the shim has forgotten reads as a new container
        let dir = self.table().get(&sandbox).map(|e| e.container_dir(&id));
        if let Some(dir) = dir {
            self.release(&dir).await;
        }
        self.change(&sandbox, |e| e.containers.remove(&id).is_some());
        let request = Request::Forget { id: id.0.clone() };
        let alive = self.table().get(&sandbox).is_some_and(|e| e.ready);
        if alive {
            match self.call_shim("remove", &sandbox, &id.0, request).await {
                Ok(_) => {}
                Err(e) if e.kind == ErrorKind::Unavailable => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}

/// Creates the pod's cgroup with the limits for all its containers together.
pub(super) fn limit_pod(
    placement: &Placement,
    record: &SandboxRecord,
    resources: &Resources,
) -> io::Result<()> {
    let groups = [&record.group, record.limited_group()].map(|name| placement.cgroup(name));
    let [Some(sandbox), Some(limited)] = groups else {
        return Ok(());
    };
    // The sandbox's group keeps the cleanup of an earlier sandbox from removing the pod's
    sandbox.create()?;
    // Each container reports a missing CPU controller itself
    limited.limit(resources).map(drop)
}

/// Parses a signal such as `SIGTERM`, `TERM`, `15` or `SIGRTMIN+3`. Empty means `SIGTERM`.
fn signal_number(name: &str) -> Option<i32> {
    /// As glibc, Docker and containerd number it.
    const SIGRTMIN: i32 = 34;
    if name.is_empty() {
        return Some(15);
    }
    if let Ok(number) = name.parse::<i32>() {
        return (1..=LAST_SIGNAL).contains(&number).then_some(number);
    }
    let name = name.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    for (prefix, base) in [("RTMIN", SIGRTMIN), ("RTMAX", LAST_SIGNAL)] {
        let offset = match name.strip_prefix(prefix) {
            Some("") => 0,
            Some(offset) if offset.starts_with(['+', '-']) => offset.parse::<i8>().ok()?,
            _ => continue,
        };
        return Some(base + i32::from(offset)).filter(|n| (SIGRTMIN..=LAST_SIGNAL).contains(n));
    }
    let signal: nix::sys::signal::Signal = format!("SIG{name}").parse().ok()?;
    Some(signal as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_parsed_by_name_number_and_real_time_offset() {
        for (name, number) in [
            ("", Some(15)),
            ("quit", Some(3)),
            ("37", Some(37)),
            ("SIGRTMIN", Some(34)),
            ("SIGRTMIN+3", Some(37)),
            ("RTMAX-1", Some(63)),
            ("SIGRTMIN-1", None),
            ("SIGRTMAX+1", None),
            ("SIGRTMIN3", None),
            ("65", None),
        ] {
            assert_eq!(signal_number(name), number, "{name}");
        }
    }
}
