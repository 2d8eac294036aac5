//! The services and the state that all operations of one node share.

use crate::{
    driver::{Driver, Registry},
    error::{Error, Result},
    files::Damaged,
    state::Volumes,
};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use kube::Client;
use luthier_core::MetricRecorder;
use luthier_env::{Backoff, Cancel, Env, error_chain, lock, select};
use luthier_kube::{ApiError, Informers, ObjectKey, Objects, Recorder, rules::VolumeId};
use luthier_runtime::KeyedLocks;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{Mutex, OnceLock},
    time::Duration,
};
use tokio::sync::Notify;

pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which an operation waits for its driver, which may start beside the pod.
const REGISTRATION_WAIT: Duration = Duration::from_secs(5);

pub(crate) struct Host {
    pub(crate) env: Env,
    pub(crate) client: Client,
    pub(crate) node_name: String,
    pub(crate) root: PathBuf,
    /// The path under which drivers see `root`.
    pub(crate) visible_root: PathBuf,
    pub(crate) metrics: MetricRecorder,
    pub(crate) volumes: Volumes,
    /// The files that could not be read at the start.
    pub(crate) damaged: Damaged,
    pub(crate) shared: Shared,
}

/// The parts of a [`Host`] that start empty.
#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) registry: Mutex<Registry>,
    /// Notified, for all waiters, when a driver comes or goes.
    pub(crate) registry_changed: Notify,
    /// The watched Node's `volumesAttached`.
    pub(crate) attached: Mutex<BTreeSet<String>>,
    /// Notified, for all waiters, when `attached` changes.
    pub(crate) attached_changed: Notify,
    /// Notified, for one waiter, when the Node or the CSINode may need a write.
    pub(crate) node_outdated: Notify,
    /// Notified, for one waiter, when a volume without users is left to unstage.
    pub(crate) volume_idle: Notify,
    /// Held from a read of the Node to the write that depends on it.
    pub(crate) node_writes: tokio::sync::Mutex<()>,
    pub(crate) stopped: Cancel,
    volume_locks: KeyedLocks,
    driver_objects: OnceLock<Objects<CSIDriver>>,
    events: OnceLock<Recorder>,
}

impl Host {
    /// Returns a path below the root directory as drivers see it.
    pub(crate) fn visible(&self, path: &Path) -> String {
        self.visible_root.join(path).display().to_string()
    }

    pub(crate) fn events(&self) -> &Recorder {
        let create = || Recorder::new(&self.env, self.client.clone(), "kubelet", &self.node_name);
        self.shared.events.get_or_init(create)
    }

    /// Returns the newest instance of a driver.
    pub(crate) fn registered(&self, name: &str) -> Option<Driver> {
        lock(&self.shared.registry)
            .instances
            .get(name)
            .next()
            .cloned()
    }

    /// Returns the newest instance of a driver, after a short wait if there is none.
    pub(crate) async fn driver(&self, name: &str) -> Result<Driver> {
        let registered = async {
            loop {
                let changed = self.shared.registry_changed.notified();
                if let Some(driver) = self.registered(name) {
                    return driver;
                }
                changed.await;
            }
        };
        let driver = self.env.timeout(REGISTRATION_WAIT, registered).await;
        driver.map_err(|_| Error::NotRegistered(name.to_owned()))
    }

    /// Returns the cache of CSIDrivers. Its watch starts with the first call.
    pub(crate) fn driver_objects(&self) -> &Objects<CSIDriver> {
        let start = || Informers::new(self.env.clone(), self.client.clone()).all::<CSIDriver>();
        self.shared.driver_objects.get_or_init(start)
    }

    /// Returns the spec of a driver's CSIDriver, if it has one.
    pub(crate) async fn settings(&self, name: &str) -> Result<Option<CSIDriverSpec>> {
        let objects = self.driver_objects();
        let ready = async {
            objects.ready().await;
            Ok(())
        };
        self.api("list the CSIDrivers", ready).await?;
        Ok(self.cached_settings(name))
    }

    /// Returns the files that still cannot be read.
    pub(crate) async fn still_damaged(&self) -> Result<Damaged> {
        let damaged = self.damaged.clone();
        self.on_disk(move |_| Ok(damaged.remaining())).await
    }

    pub(crate) fn cached_settings(&self, name: &str) -> Option<CSIDriverSpec> {
        let object = self.driver_objects().get(&ObjectKey::new("", name))?;
        Some(object.spec.clone())
    }

    /// Awaits a request to the API with a timeout. `action` completes "cannot ...".
    pub(crate) async fn api<T>(
        &self,
        action: &str,
        request: impl Future<Output = kube::Result<T>>,
    ) -> Result<T> {
        let response = self.env.timeout(REQUEST_TIMEOUT, Box::pin(request)).await;
        let is_conflict = matches!(&response, Ok(Err(e)) if e.is_conflict());
        let message = match response {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(kube::Error::Api(status))) => status.message.clone(),
            Ok(Err(other)) => error_chain(&other),
            Err(_) => format!("no response from the API within {REQUEST_TIMEOUT:?}"),
        };
        Err(Error::Api {
            action: action.to_owned(),
            message,
            is_conflict,
        })
    }

    /// Runs blocking work, which gets the root directory.
    pub(crate) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let root = self.root.clone();
        let done = self.env.blocking(move || work(&root)).await;
        done.unwrap_or(Err(Error::Stopped))
    }

    /// Runs an operation on a volume when no other does.
    ///
    /// Once it has begun, it runs to its end even if this future is dropped. Otherwise a pod's
    /// teardown could overtake a call that the driver is still working on.
    pub(crate) async fn exclusively<T: Send + 'static>(
        &self,
        id: &VolumeId,
        operation: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let turn = self.shared.volume_locks.acquire(&id.to_string()).await;
        let stopped = self.shared.stopped.cancelled();
        let task = self.env.spawn("csi operation", async move {
            let _turn = turn;
            select! {
                () = stopped => Err(Error::Stopped),
                result = operation => result,
            }
        });
        task.await.unwrap_or(Err(Error::Stopped))
    }
}
