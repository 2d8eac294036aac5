//! The runtime's containers in memory, and the pod statuses derived from them.

use crate::{
    logs::LogCopier,
    record::{self, ContainerRecord, Progress, Record, Role, SandboxRecord},
};
use futures::future::{BoxFuture, Shared};
use luthier_env::{Cancel, MonotonicTime, WallTime, lock};
use luthier_runtime::{
    ContainerId, ContainerStatus, PodStatus, Result, SandboxId, SandboxNetwork, SandboxStatus,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

/// A Docker container of this runtime: a sandbox, or a container of a pod.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) id: String,
    pub(crate) directory: PathBuf,
    pub(crate) record: Record,
    pub(crate) progress: Mutex<Progress>,
    /// The log's copier. Its lock also orders the changes of `progress`, and is held during I/O.
    pub(crate) log: Mutex<Option<LogCopier>>,
    /// The start under way. It runs on a task, so that dropping its caller does not interrupt it.
    pub(crate) start: Mutex<Option<Shared<BoxFuture<'static, Result<()>>>>>,
    /// The end of the grace period, once the stop signal has been sent.
    pub(crate) kill_at: Mutex<Option<MonotonicTime>>,
    /// Cancelled once `progress` has an exit.
    pub(crate) exited: Cancel,
}

impl Entry {
    pub(crate) fn new(id: String, directory: PathBuf, record: Record, progress: Progress) -> Self {
        let exited = Cancel::new();
        if progress.exit.is_some() {
            exited.cancel();
        }
        Self {
            id,
            directory,
            record,
            progress: Mutex::new(progress),
            log: Mutex::default(),
            start: Mutex::default(),
            kill_at: Mutex::default(),
            exited,
        }
    }

    fn load(id: String, directory: PathBuf) -> io::Result<Option<Self>> {
        let progress = record::load(&directory.join("progress.json"))?.unwrap_or_default();
        let record = record::load(&directory.join("record.json"))?;
        Ok(record.map(|record| Self::new(id, directory, record, progress)))
    }

    pub(crate) fn progress(&self) -> Progress {
        lock(&self.progress).clone()
    }

    pub(crate) fn is_running(&self) -> bool {
        lock(&self.progress).is_running()
    }

    /// Returns whether the container has not been started, and no start is under way.
    pub(crate) fn is_abandoned(&self) -> bool {
        let is_starting = lock(&self.start).is_some();
        !is_starting && lock(&self.progress).started.is_none()
    }

    pub(crate) fn sandbox(&self) -> Option<&SandboxRecord> {
        match &self.record.role {
            Role::Sandbox(sandbox) => Some(sandbox),
            Role::Container(_) => None,
        }
    }

    pub(crate) fn container(&self) -> Option<&ContainerRecord> {
        match &self.record.role {
            Role::Container(container) => Some(container),
            Role::Sandbox(_) => None,
        }
    }

    /// Returns the network of a sandbox.
    pub(crate) fn network(&self) -> SandboxNetwork {
        if self.sandbox().is_some_and(|s| s.host_network) {
            SandboxNetwork::Host
        } else {
            SandboxNetwork::AttachTo(self.progress().network_namespace)
        }
    }

    fn add_to(&self, pod: &mut PodStatus) {
        let id = self.id.clone();
        let record = &self.record;
        let progress = self.progress();
        let attempt = record.attempt;
        let created = WallTime(record.created);
        match &record.role {
            // Not listed before its start has an outcome, because `ready` may only turn false
            Role::Sandbox(_) if progress.started.is_none() && progress.exit.is_none() => {}
            Role::Sandbox(sandbox) => {
                let mut status =
                    SandboxStatus::new(SandboxId(id), attempt, self.network(), created);
                status.namespace = sandbox.namespace.clone();
                status.name = record.name.clone();
                status.ready = progress.is_running();
                status.labels = record.labels.clone();
                status.annotations = record.annotations.clone();
                pod.sandboxes.push(status);
            }
            Role::Container(container) => {
                let (id, sandbox) = (ContainerId(id), SandboxId(container.sandbox.clone()));
                let mut status = ContainerStatus::new(id, sandbox, &record.name, attempt, created);
                status.image = container.image.clone();
                status.image_id = container.image_id.clone();
                status.state = progress.state();
                status.notices = container.notices.clone();
                status.user = container.user.clone();
                status.writable_layer = progress.writable_layer;
                status.labels = record.labels.clone();
                status.annotations = record.annotations.clone();
                pod.containers.push(status);
            }
        }
    }
}

/// All entries of the runtime.
#[derive(Debug, Default)]
pub(crate) struct Table {
    pub(crate) entries: BTreeMap<String, Arc<Entry>>,
    /// The names of Docker containers that are being created, and have no entry yet.
    pub(crate) creating: BTreeSet<String>,
    generations: BTreeMap<String, u64>,
    changes: u64,
}

impl Table {
    /// Reads the records in `directory`, and removes those that are incomplete. Blocks.
    pub(crate) fn load(directory: &Path) -> io::Result<Self> {
        let mut table = Self::default();
        for file in fs::read_dir(directory)? {
            let file = file?;
            if !file.file_type()?.is_dir() || !luthier_fstree::is_generated_name(file.file_name()) {
                continue;
            }
            let id = file.file_name().to_string_lossy().into_owned();
            match Entry::load(id, file.path()) {
                Ok(Some(entry)) => table.insert(Arc::new(entry)),
                Ok(None) => luthier_fstree::remove(file.path())?,
                Err(e) if e.kind() == io::ErrorKind::InvalidData => {
                    tracing::warn!("removing a Docker container whose record is damaged: {e}");
                    luthier_fstree::remove(file.path())?;
                }
                Err(e) => return Err(e),
            }
        }
        Ok(table)
    }

    pub(crate) fn insert(&mut self, entry: Arc<Entry>) {
        self.entries.insert(entry.id.clone(), entry.clone());
        self.touch(&entry.record.pod_uid);
    }

    /// Advances a pod's generation.
    pub(crate) fn touch(&mut self, pod_uid: &str) {
        self.changes += 1;
        if self.select(|e| e.record.pod_uid == pod_uid).is_empty() {
            self.generations.remove(pod_uid);
        } else {
            self.generations.insert(pod_uid.to_owned(), self.changes);
        }
    }

    pub(crate) fn select(&self, is: impl Fn(&Entry) -> bool) -> Vec<Arc<Entry>> {
        self.entries.values().filter(|e| is(e)).cloned().collect()
    }

    pub(crate) fn pod(&self, uid: &str) -> PodStatus {
        let mut pod = PodStatus::new(uid);
        pod.generation = self.generations.get(uid).copied().unwrap_or(self.changes);
        for entry in self.select(|e| e.record.pod_uid == uid) {
            entry.add_to(&mut pod);
        }
        pod.sandboxes.sort_by_key(|s| s.attempt);
        pod.containers.sort_by_key(|c| c.created);
        pod
    }

    pub(crate) fn pods(&self) -> Vec<PodStatus> {
        self.generations.keys().map(|uid| self.pod(uid)).collect()
    }
}
