//! Follows the sockets in the registration directory.
//!
//! Source: Kubernetes' `pkg/kubelet/pluginmanager/pluginwatcher/plugin_watcher.go`. Here an event
//! is only a reason to list the directory again, so a lost or reordered event does no harm.

#[cfg(target_os = "linux")]
mod changes;
#[cfg(not(target_os = "linux"))]
#[path = "watcher/without_linux.rs"]
mod changes;
mod scan;

use crate::registration::{Handlers, PluginHandler, Registration};
use changes::Changes;
use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use luthier_env::{Cancel, Env, select};
use luthier_macros::compiled_once;
use scan::{Socket, scan};
use std::{
    collections::BTreeMap,
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The time between listings while the directory cannot be watched.
const FALLBACK_PERIOD: Duration = Duration::from_secs(5);

/// Registers the plugins whose sockets are in a directory or its subdirectories.
///
/// Names that begin with a dot are ignored. Each socket is handled on its own, so a plugin that
/// hangs delays no other. While nothing changes, the watcher does not wake.
pub struct Watcher {
    env: Env,
    directory: PathBuf,
    handlers: Handlers,
}

/// A socket whose registration is running.
struct Tracked {
    socket: Socket,
    removed: Cancel,
}

impl Watcher {
    /// Creates a watcher of `directory`, which is created if it is missing.
    pub fn new(env: Env, directory: impl Into<PathBuf>) -> Self {
        Self {
            env,
            directory: directory.into(),
            handlers: Handlers::new(),
        }
    }

    /// Sets the handler for the plugins of a type, such as [`CSI_PLUGIN`](crate::CSI_PLUGIN).
    #[must_use]
    pub fn with_handler(mut self, kind: &str, handler: Arc<dyn PluginHandler>) -> Self {
        self.handlers.insert(kind.into(), handler);
        self
    }

    /// Runs until `cancel`.
    #[compiled_once]
    pub async fn run(self, cancel: Cancel) {
        let handlers = Arc::new(self.handlers);
        let mut listing = Listing::new(self.directory);
        let mut tracked = BTreeMap::<PathBuf, Tracked>::new();
        let mut registrations = FuturesUnordered::<BoxFuture<'static, PathBuf>>::new();

        loop {
            // After a failed listing nothing is known to be gone.
            if let Some(mut sockets) = listing.list() {
                for (path, known) in &tracked {
                    // A socket that replaced another is tracked once that one has deregistered.
                    if !sockets
                        .remove(path)
                        .is_some_and(|now| now.is(&known.socket))
                    {
                        known.removed.cancel();
                    }
                }
                for (path, socket) in sockets {
                    let removed = Cancel::new();
                    let registration =
                        Registration::new(self.env.clone(), path.clone(), handlers.clone());
                    let run = registration.run(removed.clone());
                    tracked.insert(path.clone(), Tracked { socket, removed });
                    registrations.push(Box::pin(async move {
                        run.await;
                        path
                    }));
                }
            }

            select! {
                () = cancel.cancelled() => return,
                Some(path) = registrations.next() => {
                    tracked.remove(&path);
                }
                () = listing.changed(&self.env) => {}
            }
        }
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

/// The content of the directory, and the notifications of its changes.
struct Listing {
    directory: PathBuf,
    /// `None` while the directory is not watched in full.
    changes: Option<Changes>,
    /// The problem that was logged last.
    problem: Option<String>,
}

impl Listing {
    fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            changes: None,
            problem: None,
        }
    }

    fn list(&mut self) -> Option<BTreeMap<PathBuf, Socket>> {
        let mut changes: io::Result<_> = self.changes.take().map_or_else(Changes::new, Ok);
        let scanned = scan(&self.directory, &mut |directory: &Path| {
            let watched = changes
                .as_ref()
                .map_or(Ok(()), |open| open.watch(directory));
            if let Err(error) = watched {
                changes = Err(error);
            }
        });

        let problem = match (&scanned, &changes) {
            (Err(error), _) => Some(format!("cannot be listed: {error}")),
            (_, Err(error)) => Some(format!("is polled, because inotify failed: {error}")),
            (Ok(found), _) if found.is_truncated => Some("has too many entries".into()),
            _ => None,
        };
        if let Some(text) = problem.as_ref().filter(|_| problem != self.problem) {
            tracing::warn!("the plugin directory {} {text}", self.directory.display());
        }
        self.problem = problem;

        let found = scanned.ok()?;
        self.changes = changes.ok();
        Some(found.sockets)
    }

    async fn changed(&mut self, env: &Env) {
        if let Some(changes) = &self.changes
            && changes.next().await.is_ok()
        {
            return;
        }
        self.changes = None;
        env.sleep(FALLBACK_PERIOD).await;
    }
}
