//! The fleet's unit of work: one container of an app.

use crate::app::Container;
use luthier::fleet::{
    PodInfo, PodSelector, Policy, Resources, Restart, Spec,
    containers::{Check, ContainerConfig, ContainerSpec, Probe, ProbeType, Timing},
    network::{Protocol, Service},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The label of agents over whose values the default scheduler spreads peers.
pub(crate) const HOST_LABEL: &str = "kubernetes.io/hostname";

const PROBE_PERIOD: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Replica {
    pub(crate) app: String,
    pub(crate) version: u64,
    pub(crate) container: Container,
}

impl Spec for Replica {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        let reserve = &self.container.reserve;
        let memory_bytes = i64::from(reserve.memory_mib) << 20;
        let release = format!("{}-v{}", self.app, self.version);

        // Older replicas are about to go, so only those of one release avoid each other.
        pod.with_requests(Resources::new(reserve.cpu_millis.into(), memory_bytes))
            .with_label("release", release.as_str())
            .with_peers(PodSelector::label("release", release))
    }

    fn policy(&self) -> Policy {
        Policy::new().with_restart(Restart::Always)
    }

    fn service(&self) -> Option<Service> {
        let mut service = Service::new(&self.app);
        for port in &self.container.ports {
            service = service.with_port(Protocol::Tcp, port.published.get(), port.target.get());
        }
        Some(service)
    }
}

impl ContainerSpec for Replica {
    fn container(&self) -> ContainerConfig {
        ContainerConfig::new("main", &self.container.image)
            .with_command(self.container.command.clone())
            .with_env(Vec::from_iter(self.container.env.clone()))
    }

    fn probe(&self, probe_type: ProbeType) -> Option<Probe> {
        let health = self.container.health.as_ref()?;
        let check = match &health.path {
            Some(path) => Check::http(health.port.get(), path),
            None => Check::tcp(health.port.get()),
        };

        // A failing replica soon gets no more requests, and is restarted only much later.
        let failures = match probe_type {
            ProbeType::Readiness => 2,
            ProbeType::Liveness => 30,
            _ => 600,
        };
        let timing = Timing::default()
            .with_period(PROBE_PERIOD)
            .with_timeout(PROBE_TIMEOUT)
            .with_failure_threshold(failures);
        Some(Probe::new(check).with_timing(timing))
    }
}
