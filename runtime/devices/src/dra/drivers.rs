//! The registered instances of DRA drivers, and their connections.
//!
//! Source: Kubernetes' `pkg/kubelet/cm/dra/plugin/dra_plugin_manager.go`.

use super::{Manager, api, health::Reports};
use luthier_apimachinery::name;
use luthier_env::{Backoff, Cancel, lock, select};
use luthier_plugins::{Client, HandlerError, Instances, Plugin};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

const FIRST_RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// Well below the time after which a driver's slices are deleted.
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(10);

pub(super) type Driver = Arc<Instance>;

#[derive(Default)]
pub(super) struct Drivers {
    pub(super) instances: Instances<Driver>,
    /// The pending deletions of ResourceSlices, by driver.
    pub(super) wipes: BTreeMap<String, Cancel>,
}

/// One process of a driver.
pub(super) struct Instance {
    pub(super) name: String,
    pub(super) client: Client,
    pub(super) service: &'static api::Service,
    pub(super) health: Mutex<Reports>,
    is_connected: AtomicBool,
    removed: Cancel,
}

impl Instance {
    pub(super) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::SeqCst)
    }
}

impl Manager {
    pub(super) fn add_driver(self: &Arc<Self>, plugin: &Plugin) -> Result<(), HandlerError> {
        // The name goes into a field selector. The API allows capitals in it.
        if !name::is_subdomain(&plugin.name.to_ascii_lowercase()) {
            return Err(format!(
                "the DRA driver name {:?} is not a DNS subdomain",
                plugin.name
            )
            .into());
        }
        let mut offered = plugin.versions.iter();
        let service = offered.find_map(|name| api::SERVICES.iter().find(|s| s.name == name));
        let Some(service) = service else {
            let supported = api::SERVICES.each_ref().map(|service| service.name);
            return Err(format!(
                "none of services supported by the plugin ({:?}) are supported by the kubelet \
                 ({supported:?})",
                plugin.versions
            )
            .into());
        };

        let driver = Arc::new(Instance {
            name: plugin.name.clone(),
            client: Client::new(self.env.clone(), &plugin.endpoint),
            service,
            health: Mutex::default(),
            is_connected: AtomicBool::new(false),
            removed: self.stop.child(),
        });
        let replaced = lock(&self.drivers).instances.insert(plugin, driver.clone());
        if let Some(replaced) = replaced {
            replaced.removed.cancel();
        }
        self.sync_wipe(&plugin.name);

        let manager = self.clone();
        let task = async move {
            select! {
                () = driver.removed.cancelled() => {}
                () = manager.stay_connected(&driver) => {}
            }
        };
        self.env.spawn("dra driver", task).detach();
        Ok(())
    }

    pub(super) fn remove_driver(self: &Arc<Self>, plugin: &Plugin) {
        let removed = lock(&self.drivers).instances.remove(plugin);
        if let Some(driver) = removed {
            driver.removed.cancel();
            self.forget_health(&driver);
            self.sync_wipe(&plugin.name);
        }
    }

    /// Returns the newest instance of a driver that is connected, or else the newest.
    pub(super) fn driver(&self, name: &str) -> Option<Driver> {
        let drivers = lock(&self.drivers);
        let connected = drivers
            .instances
            .get(name)
            .find(|driver| driver.is_connected());
        connected
            .or_else(|| drivers.instances.get(name).next())
            .cloned()
    }

    /// Keeps a connection open. Its end is the only sign of a driver that was killed, because the
    /// registration socket stays.
    async fn stay_connected(self: &Arc<Self>, driver: &Instance) {
        let mut backoff = Backoff::new(FIRST_RECONNECT_DELAY, MAX_RECONNECT_DELAY);
        loop {
            if let Ok(closed) = driver.client.connect().await {
                let since = self.env.now();
                self.set_connected(driver, true);
                select! {
                    () = closed.cancelled() => {}
                    () = self.follow_health(driver) => closed.cancelled().await,
                }
                self.forget_health(driver);
                self.set_connected(driver, false);
                if self.env.now() - since > MAX_RECONNECT_DELAY {
                    backoff.reset();
                }
            }
            self.env.sleep(backoff.next_delay()).await;
        }
    }

    fn set_connected(self: &Arc<Self>, driver: &Instance, is_connected: bool) {
        driver.is_connected.store(is_connected, Ordering::SeqCst);
        self.sync_wipe(&driver.name);
    }
}
