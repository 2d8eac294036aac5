//! The health that drivers report for their devices, and its form in a pod's status.
//!
//! Sources: `pkg/kubelet/cm/dra/healthinfo.go` and `pkg/kubelet/cm/dra/manager.go`.

use super::{
    Manager, api,
    claims::{Claims, container_claims},
    drivers::{Drivers, Instance},
};
use k8s_openapi::api::core::v1::{Container, Pod, ResourceHealth, ResourceStatus};
use luthier_env::{MonotonicTime, lock, select};
use luthier_plugins::{Code, RpcError};
use std::{collections::BTreeMap, time::Duration};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Keeps a driver's timeout from overflowing the clock.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
const RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_DEVICES: usize = 65_536;
/// The limit of the API.
const MAX_MESSAGE_BYTES: usize = 1024;

/// The last report of each device, by pool and name, until it expires.
#[derive(Debug, Default)]
pub(super) struct Reports(BTreeMap<(String, String), Report>);

#[derive(Clone, Debug)]
struct Report {
    health: &'static str,
    message: String,
    expires: MonotonicTime,
}

impl Reports {
    /// Returns whether the health or the message of a device has changed.
    fn update(&mut self, report: api::HealthReport, now: MonotonicTime) -> bool {
        let mut has_changed = false;
        for reported in report.devices {
            let id = reported.device.unwrap_or_default();
            let key = (id.pool, id.name);
            if self.0.len() >= MAX_DEVICES && !self.0.contains_key(&key) {
                continue;
            }

            let timeout = match u64::try_from(reported.timeout_seconds) {
                Ok(seconds @ 1..) => MAX_TIMEOUT.min(Duration::from_secs(seconds)),
                _ => DEFAULT_TIMEOUT,
            };
            let new = Report {
                health: match reported.health {
                    api::HEALTHY => "Healthy",
                    api::UNHEALTHY => "Unhealthy",
                    _ => "Unknown",
                },
                message: truncate(reported.message),
                expires: now + timeout,
            };
            let old = self.0.get(&key);
            has_changed |=
                old.is_none_or(|old| old.health != new.health || old.message != new.message);
            self.0.insert(key, new);
        }
        has_changed
    }

    /// Returns whether a report has expired.
    fn expire(&mut self, now: MonotonicTime) -> bool {
        let before = self.0.len();
        self.0.retain(|_, report| report.expires > now);
        self.0.len() < before
    }

    fn next_expiry(&self) -> Option<MonotonicTime> {
        self.0.values().map(|report| report.expires).min()
    }
}

impl Manager {
    /// Follows a driver's reports. Returns only if the driver does not offer them.
    pub(super) async fn follow_health(&self, driver: &Instance) {
        let mut has_warned = false;
        loop {
            match self.watch_health(driver).await {
                Err(error) if error.code == Code::Unimplemented => return,
                // One warning for each outage: the attempts after it have no reports to lose.
                Err(error) if !has_warned || !lock(&driver.health).0.is_empty() => {
                    tracing::warn!("lost the device health of {}: {error}", driver.name);
                    has_warned = true;
                }
                Err(error) => tracing::debug!("still no device health of {}: {error}", driver.name),
                Ok(()) => {}
            }
            self.forget_health(driver);
            self.env.sleep(RETRY_DELAY).await;
        }
    }

    pub(super) fn forget_health(&self, driver: &Instance) {
        let forgotten = std::mem::take(&mut *lock(&driver.health));
        if !forgotten.0.is_empty() {
            self.update_pods(driver);
        }
    }

    async fn watch_health(&self, driver: &Instance) -> Result<(), RpcError> {
        let mut reports = driver
            .client
            .stream::<api::HealthReport>(api::WATCH_HEALTH, &())
            .await?;
        loop {
            let expiry = lock(&driver.health).next_expiry();
            let expiry = expiry.unwrap_or_else(|| self.env.now() + MAX_TIMEOUT);
            let report = select! {
                report = reports.message() => match report? {
                    Some(report) => report,
                    None => return Ok(()),
                },
                () = self.env.sleep_until(expiry) => api::HealthReport::default(),
            };

            let now = self.env.now();
            let has_changed = lock(&driver.health).update(report, now);
            let has_expired = lock(&driver.health).expire(now);
            if has_changed || has_expired {
                self.update_pods(driver);
            }
        }
    }

    fn update_pods(&self, driver: &Instance) {
        let pods = self
            .claims
            .lock()
            .pods(|claim| claim.drivers.contains_key(&driver.name));
        self.host.health_changed(&pods);
    }
}

/// Returns the health of the devices of each claim that a container names.
pub(super) fn statuses(
    claims: &Claims,
    drivers: &Drivers,
    pod: &Pod,
    container: &Container,
) -> Vec<ResourceStatus> {
    let mut statuses = Vec::new();
    for used in container_claims(pod, container) {
        let (Some(entry), Some(claim)) = (used.entry, claims.prepared_for(pod, used.claim_name))
        else {
            continue;
        };

        // By ID, because the API rejects duplicates.
        let mut devices = BTreeMap::new();
        for (driver, device) in claim.devices(used.request) {
            let health = device_health(drivers, driver, device);
            devices.entry(health.resource_id.clone()).or_insert(health);
        }
        if !devices.is_empty() {
            statuses.push(ResourceStatus {
                name: match used.request {
                    "" => format!("claim:{entry}"),
                    request => format!("claim:{entry}/{request}"),
                },
                resources: Some(devices.into_values().collect()),
            });
        }
    }
    statuses
}

fn device_health(drivers: &Drivers, driver: &str, device: &api::Device) -> ResourceHealth {
    let key = (device.pool.clone(), device.name.clone());
    let mut instances = drivers.instances.get(driver);
    let report = instances.find_map(|instance| lock(&instance.health).0.get(&key).cloned());

    let path = || format!("{driver}/{}/{}", device.pool, device.name);
    ResourceHealth {
        resource_id: device.cdi_devices.first().cloned().unwrap_or_else(path),
        health: Some(
            report
                .as_ref()
                .map_or("Unknown", |report| report.health)
                .to_owned(),
        ),
        message: report
            .map(|report| report.message)
            .filter(|message| !message.is_empty()),
    }
}

fn truncate(mut message: String) -> String {
    if message.len() > MAX_MESSAGE_BYTES {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES - 3));
        message.push_str("...");
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::Env;

    fn report(message: &str, timeout_seconds: i64) -> api::HealthReport {
        let device = api::DeviceHealth {
            device: None,
            health: api::UNHEALTHY,
            timeout_seconds,
            message: message.to_owned(),
        };
        api::HealthReport {
            devices: vec![device],
        }
    }

    #[test]
    fn report_expires_after_its_timeout_and_a_repeated_one_is_no_change() {
        let now = Env::real().now();
        let mut reports = Reports::default();
        assert!(reports.update(report("hot", -1), now));
        assert_eq!(reports.next_expiry(), Some(now + DEFAULT_TIMEOUT));

        assert!(!reports.update(report("hot", 5), now));
        assert!(!reports.expire(now + Duration::from_secs(4)));
        assert!(reports.expire(now + Duration::from_secs(5)));
    }

    #[test]
    fn long_message_is_cut_between_characters() {
        let message = truncate("°".repeat(600));
        assert_eq!(message, "°".repeat(510) + "...");
    }
}
