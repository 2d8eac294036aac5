//! The creation of sandboxes and containers.
//!
//! Each Docker container gets a random name and counts only once its record is written. An
//! interrupted call therefore leaves at most an orphan that never ran, and no name in the way.

use crate::{
    engine::Engine,
    images::pullable_id,
    record::{
        self, ContainerRecord, NAME_LABEL, OWNER_LABEL, Progress, Record, Role, SandboxRecord,
    },
    spec,
    state::Entry,
};
use bollard::{models::ContainerCreateBody, query_parameters::CreateContainerOptions};
use luthier_env::{error_chain, lock};
use luthier_runtime::{ContainerConfig, Error, ErrorKind, ImageFailure, Result, SandboxConfig};
use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    sync::Arc,
};

/// A reserved container name, which keeps the container from being removed as an orphan.
struct Reservation<'a> {
    engine: &'a Engine,
    name: String,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        lock(&self.engine.table).creating.remove(&self.name);
    }
}

impl Engine {
    /// Creates and starts a pause container, or returns the one of this pod and attempt.
    pub(crate) async fn create_sandbox(self: &Arc<Self>, c: &SandboxConfig) -> Result<Arc<Entry>> {
        const OP: &str = "create the sandbox of";
        let uid = &c.pod_uid;
        let is_same = |e: &Entry| (&e.record.pod_uid, e.record.attempt) == (uid, c.attempt);
        if let Some(entry) = self.select(|e| e.sandbox().is_some() && is_same(e)).pop() {
            if entry.progress().start_sent {
                self.end_unless_started(&entry).await?;
            }
            if entry.progress().started.is_some() {
                return Ok(entry);
            }
            self.remove(&entry).await?;
        }
        let sandbox = self
            .sandbox_record(c)
            .map_err(|kind| Error::new(kind, OP, uid))?;
        let hostname = nix::unistd::gethostname().map_err(|e| Error::failed(OP, uid, e))?;
        let mut body = spec::sandbox(c, &self.host, &sandbox, &hostname.to_string_lossy());
        body.image = Some(self.images.pause().await?);
        let record = Record {
            pod_uid: uid.clone(),
            name: c.name.clone(),
            attempt: c.attempt,
            created: self.env.wall().0,
            cgroup: match &*c.cgroup_parent {
                "" => format!("pod{}", docker_word(uid)),
                parent => parent.to_owned(),
            },
            labels: c.labels.clone(),
            annotations: c.annotations.clone(),
            role: Role::Sandbox(sandbox),
        };
        let (entry, _reserved) = self
            .add(record, ["POD", &c.name, &c.namespace], body)
            .await?;
        let Err(error) = self.start_sandbox(&entry, c.clone()).await else {
            return Ok(entry);
        };
        if error.kind != ErrorKind::Unavailable
            && let Err(e) = self.remove(&entry).await
        {
            tracing::warn!("{}", error_chain(&e));
        }
        Err(error)
    }

    fn sandbox_record(&self, c: &SandboxConfig) -> std::result::Result<SandboxRecord, ErrorKind> {
        self.host
            .capabilities
            .check(&self.options.pause_image, c.features())?;
        if c.share_pids && c.host_pid {
            let why = "shareProcessNamespace excludes hostPID";
            return Err(ErrorKind::InvalidConfig(why.into()));
        }
        let runtime = match &*c.runtime_handler {
            name if self.host.runtimes.contains(name) => Some(name.to_owned()),
            "" | "docker" => None,
            name => {
                let why = format!("the handler {name}: Docker has no such runtime");
                return Err(ErrorKind::Unsupported(why));
            }
        };
        Ok(SandboxRecord {
            namespace: c.namespace.clone(),
            host_network: c.host_network,
            host_pid: c.host_pid,
            host_ipc: c.host_ipc,
            share_pids: c.share_pids,
            log_directory: c.log_directory.clone(),
            runtime,
        })
    }

    async fn start_sandbox(self: &Arc<Self>, entry: &Arc<Entry>, c: SandboxConfig) -> Result<()> {
        const OP: &str = "start the sandbox of";
        let uid = &entry.record.pod_uid;
        let sandbox = entry.clone();
        let prepare = move |engine: &Self| {
            let of_node = || fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
            let file = sandbox.directory.join("resolv.conf");
            fs::write(&file, c.dns.map_or_else(of_node, |dns| dns.render()))?;
            fs::set_permissions(file, Permissions::from_mode(0o644))?;
            fs::create_dir_all(&c.log_directory)?;
            engine.cgroups.apply(&sandbox.record.cgroup, &c.resources)
        };
        self.blocking(OP, uid, prepare).await?;
        self.start(entry).await?;
        if !entry.is_running() {
            let why = format!("the pause image {} has exited", self.options.pause_image);
            return Err(Error::new(ErrorKind::CannotRun(why), OP, uid));
        }
        Ok(())
    }

    /// Creates a container, or returns the one of this name and attempt.
    pub(crate) async fn create(
        self: &Arc<Self>,
        sandbox_id: &str,
        c: &ContainerConfig,
    ) -> Result<Arc<Entry>> {
        let error = |kind| Error::new(kind, "create", &c.name);
        let invalid = |why| error(ErrorKind::InvalidConfig(why));
        let sandbox = self.find("create a container in", sandbox_id)?;
        let pod = sandbox
            .sandbox()
            .ok_or_else(|| error(ErrorKind::NotFound))?;
        let members = self.members(&sandbox);
        let is_same = |r: &Record| (&r.name, r.attempt) == (&c.name, c.attempt);
        if let Some(entry) = members.iter().find(|entry| is_same(&entry.record)) {
            return Ok(entry.clone());
        }
        self.host
            .capabilities
            .check(&c.image, c.features())
            .map_err(error)?;
        if !self.refresh(&sandbox).await?.is_running() {
            return Err(error(ErrorKind::WrongState(
                "the sandbox is not ready".into(),
            )));
        }
        if let Some(target) = &c.pid_target
            && !members.iter().any(|e| e.id == target.0 && e.is_running())
        {
            let why = format!("the target {target} is not a running container of the pod");
            return Err(error(ErrorKind::WrongState(why)));
        }
        let wanted = if c.image_id.is_empty() {
            &c.image
        } else {
            &c.image_id
        };
        let missing = || error(ErrorKind::Image(ImageFailure::NotFound, wanted.clone()));
        let image = self.images.inspect(wanted).await?.ok_or_else(missing)?;
        let image_id = pullable_id(&image, &c.image);
        let defaults = image.config.unwrap_or_default();
        let context = spec::Context {
            host: &self.host,
            sandbox_id,
            sandbox: pod,
            resolv_conf: sandbox.directory.join("resolv.conf"),
            image_user: defaults.user.as_deref().unwrap_or_default(),
        };
        let with_devices = self.with_cdi_edits(c, context.image_user).await;
        let with_devices = with_devices.map_err(error)?;
        let mut body = spec::container(&with_devices, &context).map_err(invalid)?;
        body.image = image.id;
        let user = spec::known_user(&with_devices.user, context.image_user);
        let mut signals = [c.stop_signal.clone()]
            .into_iter()
            .chain(defaults.stop_signal);
        let floor = self.host.min_oom_score_adj;
        let clamped = c.resources.oom_score_adj.filter(|wanted| *wanted < floor);
        let notice = clamped.map(|wanted| {
            format!("oom_score_adj is {floor}, because {wanted} needs CAP_SYS_RESOURCE")
        });
        let record = Record {
            pod_uid: sandbox.record.pod_uid.clone(),
            name: c.name.clone(),
            attempt: c.attempt,
            created: self.env.wall().0,
            cgroup: sandbox.record.cgroup.clone(),
            labels: c.labels.clone(),
            annotations: c.annotations.clone(),
            role: Role::Container(ContainerRecord {
                sandbox: sandbox.id.clone(),
                image: c.image.clone(),
                image_id,
                log: spec::log_path(c, pod).map_err(invalid)?,
                stop_signal: signals.find(|s| !s.is_empty()).unwrap_or("SIGTERM".into()),
                tty: c.tty,
                stdin_once: c.stdin_once,
                oom_group: c.resources.oom_group,
                swap_limit: c.resources.swap_limit,
                notices: Vec::from_iter(notice),
                user,
            }),
        };
        let names = [&*c.name, &sandbox.record.name, &pod.namespace];
        Ok(self.add(record, names, body).await?.0)
    }

    /// Returns the configuration with the edits of its CDI devices, unless the daemon applies them.
    async fn with_cdi_edits(
        &self,
        c: &ContainerConfig,
        image_user: &str,
    ) -> std::result::Result<ContainerConfig, ErrorKind> {
        let config = c.clone();
        if self.host.has_cdi || config.requested_cdi_devices().is_empty() {
            return Ok(config);
        }

        let of_image = |field| image_user.split(':').nth(field)?.parse::<u32>().ok();
        let uid = c.user.uid.or(of_image(0)).unwrap_or(0);
        let gid = c.user.gid.or(of_image(1)).unwrap_or(0);
        let spec_dirs = self.options.cdi_spec_dirs.clone();
        let nodes = self.options.cdi_nodes();
        let expressed = self.env.blocking(move || {
            let edits = spec_dirs.edits(&config, uid, gid)?;
            edits.express(&config, Some(&nodes))
        });
        let plain = expressed.await;
        let plain = plain.map_err(|e| ErrorKind::Failed(e.to_string()))??;

        // The edits may need features of their own
        self.host.capabilities.check(&c.image, plain.features())?;
        Ok(plain)
    }

    /// Creates a Docker container and its entry. `names` are those of container, pod and namespace.
    async fn add<'a>(
        self: &'a Arc<Self>,
        record: Record,
        names: [&str; 3],
        mut body: ContainerCreateBody,
    ) -> Result<(Arc<Entry>, Reservation<'a>)> {
        let mut random = [0; 4];
        self.env.secret("docker name", &mut random);
        let (words, random) = (names.map(docker_word).join("_"), u32::from_le_bytes(random));
        let name = format!("luthier_{words}_{}_{random:08x}", record.attempt);
        let labels = [
            (OWNER_LABEL, &*self.options.owner),
            (NAME_LABEL, &name),
            ("io.kubernetes.container.name", names[0]),
            ("io.kubernetes.pod.name", names[1]),
            ("io.kubernetes.pod.namespace", names[2]),
            ("io.kubernetes.pod.uid", &record.pod_uid),
        ];
        body.labels = Some(labels.map(|(key, value)| (key.into(), value.into())).into());
        let parent = self.cgroups.docker_parent(&record.cgroup);
        body.host_config.get_or_insert_default().cgroup_parent = Some(parent);
        let options = CreateContainerOptions {
            name: Some(name.clone()),
            ..Default::default()
        };
        lock(&self.table).creating.insert(name.clone());
        let reservation = Reservation { engine: self, name };
        let request = self.client.api.create_container(Some(options), body);
        let id = self.client.call("create", names[0], request).await?.id;
        let directory = self.options.directory.join("containers").join(&id);
        let entry = Arc::new(Entry::new(id, directory, record, Progress::default()));
        // Not on another thread: a retry must not overtake the writes of a call that was dropped
        self.store(&entry)
            .map_err(|e| Error::failed("create", names[0], e))?;
        lock(&self.table).insert(entry.clone());
        self.hints.changed(&entry.record.pod_uid);
        Ok((entry, reservation))
    }

    /// Creates a container's empty log and its record.
    fn store(&self, entry: &Entry) -> io::Result<()> {
        fs::create_dir(&entry.directory)?;
        self.with_log(entry, &mut lock(&entry.log), |_| Ok(()))
            .and_then(|()| record::store(&entry.directory.join("record.json"), &entry.record))
            .or_else(|e| luthier_fstree::remove(&entry.directory).and(Err(e)))
    }
}

/// Replaces the characters that Docker does not allow in a name.
fn docker_word(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-")
}
