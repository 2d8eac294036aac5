//! The agent's in-memory state of its pods: its own records and the statuses reported by shims.

use super::{
    netns,
    record::{ContainerRecord, SandboxRecord},
};
use crate::{
    ContainerId, ContainerStatus, PodStatus, SandboxConfig, SandboxId, SandboxNetwork,
    SandboxStatus,
    shim::wire::{Status, Statuses},
};
use luthier_env::WallTime;
use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

#[derive(Debug, Default)]
pub(super) struct Table {
    sandboxes: BTreeMap<SandboxId, Entry>,
    /// A counter of all changes. A pod's generation is its value at that pod's last change.
    changes: u64,
    generations: BTreeMap<String, u64>,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) config: SandboxConfig,
    pub(super) record: SandboxRecord,
    pub(super) dir: PathBuf,
    pub(super) ready: bool,
    pub(super) containers: BTreeMap<ContainerId, ContainerRecord>,
    pub(super) statuses: Statuses,
    /// The lock held while cleaning up after the shim.
    pub(super) cleanup_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Entry {
    pub(super) fn new(record: SandboxRecord, dir: PathBuf) -> Self {
        Self {
            config: record.config(),
            record,
            dir,
            ready: true,
            containers: BTreeMap::new(),
            statuses: Statuses::default(),
            cleanup_lock: Arc::default(),
        }
    }

    /// Returns a container's status. A shim knows a container only from its start on, so one that
    /// was still waiting when the sandbox stopped is reported as killed here.
    pub(super) fn status(&self, id: &ContainerId) -> Status {
        match (self.statuses.containers.get(&id.0), self.containers.get(id)) {
            (Some(known), _) => known.clone(),
            // The creation time is the only one that is the same for every agent
            (None, Some(record)) if !self.ready => Status::never_started(record.created),
            (None, _) => Status::default(),
        }
    }

    pub(super) fn network(&self) -> SandboxNetwork {
        if self.record.own_network {
            SandboxNetwork::AttachTo(netns::path(&self.dir))
        } else {
            SandboxNetwork::Host
        }
    }

    pub(super) fn container_dir(&self, id: &ContainerId) -> PathBuf {
        self.dir.join("containers").join(&id.0)
    }
}

impl Table {
    pub(super) fn get(&self, id: &SandboxId) -> Option<&Entry> {
        self.sandboxes.get(id)
    }

    pub(super) fn find(&self, pod_uid: &str, attempt: u32) -> Option<&SandboxId> {
        let all = self.sandboxes.iter();
        all.filter(|(_, e)| e.config.pod_uid == pod_uid && e.config.attempt == attempt)
            .map(|(id, _)| id)
            .next()
    }

    pub(super) fn of(&self, container: &ContainerId) -> Option<(&SandboxId, &Entry)> {
        let mut all = self.sandboxes.iter();
        all.find(|(_, e)| e.containers.contains_key(container))
    }

    /// Returns the sandboxes of one pod, or of all pods.
    pub(super) fn entries(
        &self,
        pod_uid: Option<&str>,
    ) -> impl Iterator<Item = (&SandboxId, &Entry)> {
        let all = self.sandboxes.iter();
        all.filter(move |(_, e)| pod_uid.is_none_or(|uid| e.config.pod_uid == uid))
    }

    pub(super) fn insert(&mut self, id: SandboxId, entry: Entry) {
        let uid = entry.config.pod_uid.clone();
        self.sandboxes.insert(id, entry);
        self.changed(&uid);
    }

    pub(super) fn remove(&mut self, id: &SandboxId) -> Option<Entry> {
        let entry = self.sandboxes.remove(id)?;
        self.changed(&entry.config.pod_uid);
        if self.entries(Some(&entry.config.pod_uid)).next().is_none() {
            self.generations.remove(&entry.config.pod_uid);
        }
        Some(entry)
    }

    /// Applies `f` to a sandbox, if it exists. If `f` returns true, advances the pod's generation
    /// and returns its UID.
    pub(super) fn change(
        &mut self,
        id: &SandboxId,
        f: impl FnOnce(&mut Entry) -> bool,
    ) -> Option<String> {
        let entry = self.sandboxes.get_mut(id)?;
        let uid = entry.config.pod_uid.clone();
        f(entry).then(|| {
            self.changed(&uid);
            uid
        })
    }

    fn changed(&mut self, pod_uid: &str) {
        self.changes += 1;
        self.generations.insert(pod_uid.to_owned(), self.changes);
    }

    pub(super) fn view(&self, pod_uid: &str) -> PodStatus {
        let mut view = PodStatus::new(pod_uid);
        view.generation = *self.generations.get(pod_uid).unwrap_or(&self.changes);
        for (id, entry) in self.entries(Some(pod_uid)) {
            let c = &entry.config;
            let created = WallTime(entry.record.created);
            let mut s = SandboxStatus::new(id.clone(), c.attempt, entry.network(), created);
            s.ready = entry.ready;
            s.namespace.clone_from(&c.namespace);
            s.name.clone_from(&c.name);
            s.labels.clone_from(&c.labels);
            s.annotations.clone_from(&c.annotations);
            view.sandboxes.push(s);
            for (cid, record) in &entry.containers {
                view.containers
                    .push(container_view(id, cid, record, entry.status(cid)));
            }
        }
        view.sandboxes.sort_by_key(|s| s.attempt);
        view.containers.sort_by_key(|c| c.created);
        view
    }

    pub(super) fn pods(&self) -> Vec<String> {
        self.generations.keys().cloned().collect()
    }
}

fn container_view(
    sandbox: &SandboxId,
    id: &ContainerId,
    record: &ContainerRecord,
    status: Status,
) -> ContainerStatus {
    let mut view = ContainerStatus::new(
        id.clone(),
        sandbox.clone(),
        &record.name,
        record.attempt,
        WallTime(record.created),
    );
    view.image.clone_from(&record.image);
    view.image_id.clone_from(&record.image_id);
    view.labels.clone_from(&record.labels);
    view.annotations.clone_from(&record.annotations);
    view.state = status.state();
    view.writable_layer.clone_from(&record.writable_layer);
    view.anonymous_volumes.clone_from(&record.anonymous_volumes);
    view.user.clone_from(&record.user);
    view.notices.clone_from(&record.notices);
    view.notices.extend(status.notices);
    view
}
