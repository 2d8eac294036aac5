//! Keeps the cache of static pods in line with the manifests.
//!
//! A file that is invalid, unreadable or still changing keeps the pod that it last defined. Each
//! pod is saved in its directory, so that this also holds across restarts of the agent.
//!
//! Source: `pkg/kubelet/config/file.go`.

use super::manifest;
use crate::{
    agent::{
        directories::Directories, events::Events, local_node::LocalNode, pod_manager::PodManager,
    },
    lifecycle::status::time,
    spec::{is_static_uid, is_terminal, uid_of},
    volumes::{self, record},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::Cache;
use luthier_env::{Check, Env, Impact, lock};
use luthier_kube::{ObjectKey, key_of};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The time between two scans. A change takes effect when two scans in a row agree.
const SCAN_PERIOD: Duration = Duration::from_secs(1);
const MAX_MANIFEST_BYTES: u64 = 1 << 20;
/// The file in a static pod's directory that holds its manifest's name and the pod.
const SAVED_FILE: &str = "static-pod";

/// The content of each file or the reason why it cannot be read, by file name.
type Scan = BTreeMap<String, Result<Vec<u8>, String>>;

/// The services that turn manifests into static pods, and save them.
#[derive(Copy, Clone)]
pub(crate) struct ManifestContext<'a> {
    pub(crate) env: &'a Env,
    pub(crate) events: &'a Events,
    pub(crate) node: &'a LocalNode,
    pub(crate) directories: &'a Directories,
    pub(crate) pods: &'a PodManager,
}

/// Follows the manifests at `path` for as long as it is polled.
pub(super) async fn follow(context: ManifestContext<'_>, path: PathBuf) {
    let mut manifests = Manifests::new(context, &path);
    let mut previous = None;
    let is_fresh = !manifests.restore().await;
    loop {
        let at = path.clone();
        let scanned = context.env.blocking(move || scan(&at)).await;
        match scanned.map_err(io::Error::other).and_then(|result| result) {
            Ok(files) => {
                // With no pod to lose, the first scan needs no confirmation.
                if let Some(previous) = previous.as_ref().or(is_fresh.then_some(&files)) {
                    manifests.read(&files, previous);
                }
                previous = Some(files);
                let faults = manifests.apply().await;
                manifests.report(faults);
            }
            Err(e) => manifests.report([format!("cannot read the directory: {e}")].into()),
        }
        if !context.pods.statics.is_synced() {
            context.pods.statics.set_synced();
        }
        context.env.sleep(SCAN_PERIOD).await;
    }
}

struct Manifests<'a> {
    context: ManifestContext<'a>,
    path: &'a Path,
    files: BTreeMap<String, File>,
    /// The file name and the version of each pod that is saved on disk.
    saved: BTreeMap<ObjectKey, (String, Arc<Pod>)>,
    reported: BTreeSet<String>,
    check: Check,
}

#[derive(Default)]
struct File {
    /// The content that was last parsed.
    content: Option<Result<Vec<u8>, String>>,
    /// The pod of the last valid content.
    pod: Option<Pod>,
    faults: Vec<String>,
}

impl<'a> Manifests<'a> {
    fn new(context: ManifestContext<'a>, path: &'a Path) -> Self {
        let subject = path.display().to_string();
        Self {
            context,
            path,
            files: BTreeMap::new(),
            saved: BTreeMap::new(),
            reported: BTreeSet::new(),
            check: context.env.check("static-pods", subject, Impact::Advisory),
        }
    }

    /// Loads the pods that an earlier agent saved. Returns whether there were any.
    async fn restore(&mut self) -> bool {
        let Some(root) = self.context.directories.root.clone() else {
            return false;
        };
        let loaded = self.context.env.blocking(move || load_saved(&root)).await;
        for (name, pod) in loaded.unwrap_or_default() {
            let shared = Arc::new(pod.clone());
            self.context
                .pods
                .statics
                .put_arc(key_of(&pod), shared.clone());
            self.saved.insert(key_of(&pod), (name.clone(), shared));
            self.files.entry(name).or_default().pod = Some(pod);
        }
        !self.files.is_empty()
    }

    /// Takes over the changes on which both scans agree.
    fn read(&mut self, scan: &Scan, previous: &Scan) {
        self.files
            .retain(|name, _| scan.contains_key(name) || previous.contains_key(name));
        for (name, content) in scan {
            let file = self.files.entry(name.clone()).or_default();
            if previous.get(name) != Some(content) || file.content.as_ref() == Some(content) {
                continue;
            }
            file.content = Some(content.clone());
            match content
                .clone()
                .and_then(|bytes| manifest::parse(&bytes, &self.context.node.name))
            {
                Ok((pod, warnings)) => (file.pod, file.faults) = (Some(pod), warnings),
                Err(fault) => file.faults = vec![fault],
            }
        }
    }

    /// Adds, deletes and saves pods. Returns the faults of all files.
    async fn apply(&mut self) -> BTreeSet<String> {
        let pods = self.context.pods;
        let env = self.context.env;
        let current = |pod: &Pod| pods.current(&key_of(pod), uid_of(pod));
        let mut faults = BTreeSet::new();
        let mut defined = Vec::new();
        for (name, file) in &self.files {
            faults.extend(file.faults.iter().map(|fault| format!("{name}: {fault}")));
            defined.extend(file.pod.as_ref().map(|pod| (name, pod)));
        }
        // A pod stays with its file, so that a backup copy does not hide changes to the original.
        defined.sort_by_key(|(name, pod)| {
            self.saved
                .get(&key_of(*pod))
                .is_none_or(|(own, _)| own != *name)
        });
        let mut wanted = BTreeMap::new();
        for (name, pod) in defined {
            let (first, _) = *wanted.entry(key_of(pod)).or_insert((name, pod));
            if first != name {
                faults.insert(format!(
                    "{name}: ignored, because {first} defines a pod of the same name"
                ));
            }
        }
        self.saved.retain(|key, _| wanted.contains_key(key));
        for pod in pods.statics.list() {
            let key = key_of(&*pod);
            let is_wanted = wanted
                .get(&key)
                .is_some_and(|(_, new)| uid_of(new) == uid_of(&pod));
            if !is_wanted && pod.metadata.deletion_timestamp.is_none() {
                pods.update_static(key, |pod| {
                    pod.metadata.deletion_timestamp = Some(time(env.wall()));
                });
            }
        }
        for (key, (name, pod)) in wanted {
            add(self.context.env, self.context.pods, pod);
            // A pod that this agent has failed gets another chance under the next.
            let live = current(pod)
                .filter(|pod| pod.metadata.deletion_timestamp.is_none() && !is_terminal(pod));
            let Some(live) = live.map(|pod| (name.clone(), pod)) else {
                continue;
            };
            if self.saved.get(&key) != Some(&live) {
                let value = json!([name, *live.1]);
                let write =
                    move |directory: &Path| record::write(&directory.join(SAVED_FILE), &value);
                match volumes::in_pod_directory(self.context.directories, uid_of(pod), write).await
                {
                    Ok(()) => drop(self.saved.insert(key, live)),
                    Err(e) => drop(faults.insert(format!("{name}: cannot save its pod: {e}"))),
                }
            }
        }
        faults
    }

    /// Logs each new fault and records it as an event of the Node.
    fn report(&mut self, faults: BTreeSet<String>) {
        let path = self.path.display();
        for fault in faults.difference(&self.reported) {
            tracing::warn!("static pods in {path}: {fault}");
            self.context
                .events
                .about_node(true, "InvalidStaticPod", format!("{path}: {fault}"));
        }
        match faults.first() {
            Some(fault) => self.check.failed(fault),
            None => self.check.passed(),
        }
        self.reported = faults;
    }
}

/// Adds a pod once nothing is left of an earlier one with its name or its UID.
fn add(env: &Env, pods: &PodManager, pod: &Pod) {
    let (key, uid) = (key_of(pod), uid_of(pod));
    let mut entries = lock(&pods.entries);
    let mut others = entries.iter().filter(|(uid, _)| is_static_uid(uid));
    if pods.statics.get(&key).is_some()
        || others.any(|(other, entry)| other == uid || entry.key.as_ref() == Some(&key))
    {
        return;
    }
    entries.entry(uid.to_owned()).or_default().key = Some(key.clone());
    let (mut pod, now) = (pod.clone(), time(env.wall()));
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert("kubernetes.io/config.seen".to_owned(), now.0.to_string());
    (pod.metadata.creation_timestamp, pod.status) = (Some(now), None);
    pods.statics.put(key, pod);
}

/// Returns the saved pods with the names of their files, oldest first.
fn load_saved(root: &Path) -> Vec<(String, Pod)> {
    let mut all: Vec<(String, Pod)> = Vec::new();
    for entry in fs::read_dir(root.join("pods"))
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.path().is_dir())
    {
        match record::read(&entry.path().join(SAVED_FILE)) {
            Ok(saved) => all.push(saved),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => tracing::warn!("cannot restore a static pod: {e}"),
        }
    }
    all.sort_by_key(|(_, pod)| pod.metadata.creation_timestamp.clone());
    all
}

/// Reads the files in a directory, or the one file at `path`. A missing path has none.
fn scan(path: &Path) -> io::Result<Scan> {
    let paths = match fs::read_dir(path) {
        Ok(entries) => entries
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<_>>()?,
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(e) if e.kind() == io::ErrorKind::NotADirectory => vec![path.to_owned()],
        Err(e) => return Err(e),
    };
    let files = paths.iter().filter_map(|file| {
        let name = file.file_name()?.to_string_lossy().into_owned();
        if name.starts_with('.') && file != path {
            return None;
        }
        let content = match fs::metadata(file) {
            Ok(found) if !found.is_file() => return None,
            Ok(found) if found.len() > MAX_MANIFEST_BYTES => {
                Err(format!("it is larger than {MAX_MANIFEST_BYTES} bytes"))
            }
            _ => fs::read(file).map_err(|e| format!("cannot read it: {e}")),
        };
        Some((name, content))
    });
    Ok(files.collect())
}
