//! The logs of runs: their place, their rotation, and their removal some time after a run's end.

use super::{Containers, DriverError, OwnedTask};
use luthier_containers::logs::{LogFile, LogOptions, LogReader, LogStream, Rotation, rotate_all};
use luthier_env::{Env, Impact, error_chain};
use luthier_runtime::{
    ContainerConfig, ContainerRuntime, ContainerRuntimeExt, PodStatus, SandboxConfig, SandboxStatus,
};
use std::{collections::BTreeSet, fs, io, path::PathBuf, sync::Arc, time::Duration};

/// The name of a log in its run's folder. Nothing of another name is ever removed.
const FILE_NAME: &str = "fleet-run.log";
/// The annotation of a sandbox with its log directory, which a runtime does not report.
const FOLDER_ANNOTATION: &str = "fleet/log-directory";
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// The place and the bounds of the logs that [`Containers`] keeps.
#[derive(Clone, Debug)]
pub struct LogSettings {
    directory: PathBuf,
    rotation: Rotation,
    max_ended_runs: usize,
}

impl LogSettings {
    /// Keeps each run's log in a folder of `directory`, which no other agent may use.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            rotation: Rotation::default(),
            max_ended_runs: 32,
        }
    }

    /// Sets the bounds on one run's log. The default is five files of 10 MiB.
    #[must_use]
    pub fn with_rotation(mut self, rotation: Rotation) -> Self {
        self.rotation = rotation;
        self
    }

    /// Sets the number of ended runs whose logs are kept. The default is the last 32.
    #[must_use]
    pub fn with_max_ended_runs(mut self, runs: usize) -> Self {
        self.max_ended_runs = runs;
        self
    }
}

#[derive(Debug)]
pub(super) struct Logs {
    directory: Arc<Directory>,
    reader: LogReader,
    _upkeep: OwnedTask,
}

/// The logs on the machine's disk, or on the runtime's memory disk if it has one.
#[derive(Debug)]
struct Directory {
    env: Env,
    runtime: Arc<dyn ContainerRuntime>,
    settings: LogSettings,
}

impl Containers {
    /// Keeps the output of each container that starts from now on. A task of `env` rotates full
    /// logs and removes old ones every 10 s, also while no server is reachable.
    ///
    /// Work that sets its own `log_directory` or `log_path` keeps that log, and manages it itself.
    #[must_use]
    pub fn with_logs(mut self, env: &Env, settings: LogSettings) -> Self {
        let directory = Arc::new(Directory {
            env: env.clone(),
            runtime: self.runtime.clone(),
            settings,
        });
        self.logs = Some(Arc::new(Logs {
            reader: LogReader::new(env).with_memory_disk(self.runtime.memory_disk().cloned()),
            _upkeep: OwnedTask(env.spawn("logs", directory.clone().keep_up())),
            directory,
        }));
        self
    }

    /// Returns the IDs of the runs that have a log on this agent, ended ones included.
    ///
    /// # Errors
    /// The driver keeps no logs, or their directory cannot be read.
    pub async fn logged_runs(&self) -> io::Result<Vec<String>> {
        self.kept_logs()?.directory.blocking(Directory::runs).await
    }

    /// Returns the output of the run [`id`](crate::fleet::Work::run_id). A stream that follows it
    /// ends with the run.
    ///
    /// # Errors
    /// - [`Unsupported`](io::ErrorKind::Unsupported) without [`with_logs`](Self::with_logs).
    /// - [`InvalidInput`](io::ErrorKind::InvalidInput) if `id` does not have the form of a run's ID.
    /// - [`NotFound`](io::ErrorKind::NotFound) if the run has no log on this agent.
    pub async fn read_log(&self, id: &str, options: LogOptions) -> io::Result<LogStream> {
        let logs = self.kept_logs()?;
        let log = logs.directory.log(id)?;
        // A memory disk has no file before the first output.
        if let Some(disk) = self.runtime.memory_disk()
            && disk.read(log.path()).is_none()
            && self
                .runtime
                .view(id)
                .await
                .is_ok_and(|pod| pod.containers.is_empty())
        {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("{id} has no log"),
            ));
        }

        let runtime = self.runtime.clone();
        let run = id.to_owned();
        let ended = async move {
            let has_ended = |pod: &PodStatus| {
                let mut containers = pod.containers.iter();
                containers.all(|c| c.state.exit().is_some()).then_some(())
            };
            if let Err(error) = runtime.until(&run, has_ended).await {
                tracing::warn!(
                    run,
                    error = error_chain(&error),
                    "cannot follow a log further"
                );
            }
        };
        let opened = logs.reader.read(log, options, ended).await;
        opened.map_err(|e| io::Error::new(e.kind(), format!("cannot open the log of {id}: {e}")))
    }

    fn kept_logs(&self) -> io::Result<&Logs> {
        let why = "the driver keeps no logs; call Containers::with_logs";
        self.logs
            .as_deref()
            .ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, why))
    }
}

/// Returns whether a sandbox has another log directory than `wanted` has from the driver.
pub(super) fn has_moved(sandbox: &SandboxStatus, wanted: &SandboxConfig) -> bool {
    sandbox.annotations.get(FOLDER_ANNOTATION) != wanted.annotations.get(FOLDER_ANNOTATION)
}

impl Logs {
    /// Directs a container's output to its run's log, unless the work has chosen a place.
    pub(super) fn configure(
        &self,
        sandbox: &mut SandboxConfig,
        container: &mut ContainerConfig,
    ) -> io::Result<()> {
        let chosen = [&sandbox.log_directory, &container.log_path];
        if chosen.iter().all(|path| path.as_os_str().is_empty()) {
            sandbox.log_directory = self.directory.folder(&sandbox.pod_uid)?;
            container.log_path = FILE_NAME.into();
            let folder = sandbox.log_directory.display().to_string();
            sandbox
                .annotations
                .insert(FOLDER_ANNOTATION.to_owned(), folder);
        }
        Ok(())
    }

    /// Removes the folder of a run that never had a container.
    pub(super) async fn remove_if_empty(&self, id: &str) {
        if self.directory.runtime.memory_disk().is_none() {
            let id = id.to_owned();
            // It fails for every run that has a log.
            let _ = self
                .directory
                .blocking(move |all| fs::remove_dir(all.folder(&id)?))
                .await;
        }
    }
}

impl Directory {
    async fn keep_up(self: Arc<Self>) {
        let check = self.env.check("logs", "the logs of runs", Impact::Advisory);
        let mut ended = Vec::new();
        loop {
            self.env.sleep(UPKEEP_INTERVAL).await;
            match self.tidy(&mut ended).await {
                Ok(()) => check.passed(),
                Err(error) => check.failed(error_chain(&*error)),
            }
        }
    }

    /// Removes and rotates logs. `ended` has the ended runs with a log, in the order of their ends.
    async fn tidy(self: &Arc<Self>, ended: &mut Vec<String>) -> Result<(), DriverError> {
        // The logs are listed first, so a run that starts meanwhile is not taken for ended.
        let mut logged = self.blocking(Self::runs).await?;
        let pods = self
            .env
            .timeout(LIST_TIMEOUT, self.runtime.views())
            .await??;

        let live = BTreeSet::from_iter(pods.iter().map(|pod| &pod.pod_uid));
        ended.retain(|id| !live.contains(id));
        let known = BTreeSet::from_iter(ended.iter());
        logged.retain(|id| !live.contains(id) && !known.contains(id));
        ended.append(&mut logged);

        let excess = ended.len().saturating_sub(self.settings.max_ended_runs);
        let oldest = Vec::from_iter(ended.drain(..excess));
        self.blocking(move |all| oldest.iter().try_for_each(|id| all.remove(id)))
            .await?;

        // A memory disk bounds its files itself.
        if self.runtime.memory_disk().is_none() {
            self.rotate(&pods).await?;
        }
        Ok(())
    }

    /// Rotates every full log, and returns the first failure.
    async fn rotate(&self, pods: &[PodStatus]) -> Result<(), DriverError> {
        let mut running = Vec::new();
        for pod in pods {
            if let Some(container) = pod.containers.iter().find(|c| c.state.is_running())
                && let Ok(log) = self.log(&pod.pod_uid)
            {
                running.push((container.id.clone(), log));
            }
        }
        let policy = self.settings.rotation;
        let full = self.env.blocking(move || {
            running.retain(|(_, log)| log.needs_rotation(policy));
            running
        });
        Ok(rotate_all(&self.env, &*self.runtime, full.await?, policy).await?)
    }

    /// Returns the runs with a log, in the order of their last output if that is known. Blocks.
    fn runs(&self) -> io::Result<Vec<String>> {
        let root = std::path::absolute(&self.settings.directory)?;
        if let Some(disk) = self.runtime.memory_disk() {
            let mut runs = disk.list(&root).unwrap_or_default();
            runs.retain(|id| {
                let names = disk.list(root.join(id)).unwrap_or_default();
                names.iter().any(|name| name == FILE_NAME)
            });
            return Ok(runs);
        }

        let entries = match fs::read_dir(&root) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(io::Error::new(e.kind(), format!("{}: {e}", root.display()))),
        };
        let mut runs = Vec::new();
        for entry in entries {
            let entry = entry?;
            if entry.file_type().is_ok_and(|kind| kind.is_dir())
                && let Ok(id) = entry.file_name().into_string()
                && let Ok(log) = self.log(&id)
                && let Some(newest) = log.files().pop()
            {
                runs.push((newest.metadata().and_then(|file| file.modified()).ok(), id));
            }
        }
        runs.sort();
        Ok(runs.into_iter().map(|(_, id)| id).collect())
    }

    /// Removes a run's log. Blocks.
    fn remove(&self, id: &str) -> io::Result<()> {
        let log = self.log(id)?;
        if let Some(disk) = self.runtime.memory_disk() {
            disk.remove(log.path());
        } else {
            log.remove();
            // A folder with someone else's files stays.
            let _ = fs::remove_dir(self.folder(id)?);
        }
        Ok(())
    }

    fn log(&self, id: &str) -> io::Result<LogFile> {
        Ok(LogFile::new(self.folder(id)?.join(FILE_NAME)))
    }

    /// Returns an absolute path, because the runtime may have another working directory.
    fn folder(&self, id: &str) -> io::Result<PathBuf> {
        if id.is_empty() || !id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
            let why = format!("{id:?} is not a run's ID: expected letters, digits and hyphens");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        Ok(std::path::absolute(&self.settings.directory)?.join(id))
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let directory = self.clone();
        let done = self.env.blocking(move || work(&directory));
        done.await.map_err(io::Error::other)?
    }
}
