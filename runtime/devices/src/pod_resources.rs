//! The pod resources API, from which exporters learn which pod has which device.
//!
//! Sources: Kubernetes' `pkg/kubelet/apis/podresources/server_v1.go` and
//! `k8s.io/kubelet/pkg/apis/podresources/v1/api.proto`. There are no CPU and memory managers, so
//! their fields are empty, as with their policy `none`.

use crate::{
    device_plugins::{DevicePlugins, ListedDevice},
    dra::{Claim, DraDrivers},
    listener,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::CounterFamily;
use luthier_env::{Cancel, MonotonicTime, lock};
use luthier_kubelet::{ContainerRole, DeviceHost, pod_containers};
use luthier_macros::compiled_once;
use luthier_plugins::{Code, RpcError, Server, messages};
use std::{
    future::ready,
    sync::{Arc, Mutex},
    time::Duration,
};

const LIST: &str = "/v1.PodResourcesLister/List";
const GET: &str = "/v1.PodResourcesLister/Get";
const GET_ALLOCATABLE: &str = "/v1.PodResourcesLister/GetAllocatableResources";

/// The sustained rate is one call in this time.
const CALL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_BURST_CALLS: u32 = 10;

const fn counter(name: &'static str, help: &'static str) -> CounterFamily<1> {
    CounterFamily::new(name, help, ["server_api_version"])
}
const REQUESTS: CounterFamily<1> = counter(
    "kubelet_pod_resources_endpoint_requests_total",
    "Calls of the pod resources API",
);
const LISTS: CounterFamily<1> = counter(
    "kubelet_pod_resources_endpoint_requests_list",
    "Calls of List in the pod resources API",
);
const GETS: CounterFamily<1> = counter(
    "kubelet_pod_resources_endpoint_requests_get",
    "Calls of Get in the pod resources API",
);
const FAILED_GETS: CounterFamily<1> = counter(
    "kubelet_pod_resources_endpoint_errors_get",
    "Failed calls of Get in the pod resources API",
);
const ALLOCATABLE_GETS: CounterFamily<1> = counter(
    "kubelet_pod_resources_endpoint_requests_get_allocatable",
    "Calls of GetAllocatableResources in the pod resources API",
);

messages! {
    ListResponse {
        1 pods: Vec<PodEntry> [message, repeated],
    }
    GetRequest {
        1 name: String [string],
        2 namespace: String [string],
    }
    GetResponse {
        1 pod: Option<PodEntry> [message, optional],
    }
    AllocatableResponse {
        1 devices: Vec<Devices> [message, repeated],
    }
    PodEntry {
        1 name: String [string],
        2 namespace: String [string],
        3 containers: Vec<ContainerEntry> [message, repeated],
    }
    ContainerEntry {
        1 name: String [string],
        2 devices: Vec<Devices> [message, repeated],
        5 claims: Vec<ClaimEntry> [message, repeated],
    }
    Devices {
        1 resource: String [string],
        2 ids: Vec<String> [string, repeated],
        3 topology: Option<Topology> [message, optional],
    }
    Topology {
        // A `NUMANode` is a message with only its ID.
        1 nodes: Vec<i64> [message, repeated],
    }
    ClaimEntry {
        2 name: String [string],
        3 namespace: String [string],
        4 devices: Vec<ClaimDevice> [message, repeated],
    }
    ClaimDevice {
        // A `CDIDevice` is a message with only its name.
        1 cdi_devices: Vec<String> [message, repeated],
        2 driver: String [string],
        3 pool: String [string],
        4 name: String [string],
        5 share_id: Option<String> [string, optional],
    }
}

/// The server of the pod resources API.
#[derive(Debug)]
pub struct PodResources {
    plugins: DevicePlugins,
    drivers: DraDrivers,
    limit: Mutex<RateLimit>,
}

impl PodResources {
    /// Creates the server for the kubelet that `plugins` and `drivers` are given to.
    pub fn new(plugins: DevicePlugins, drivers: DraDrivers) -> Self {
        let limit = RateLimit {
            full_at: plugins.env().now(),
        };
        Self {
            plugins,
            drivers,
            limit: Mutex::new(limit),
        }
    }

    /// Serves at `pod-resources/kubelet.sock` in the kubelet's root directory, until `cancel`.
    #[compiled_once]
    pub async fn run(self, cancel: Cancel) {
        let env = self.plugins.env().clone();
        let directory = self.plugins.root().join("pod-resources");
        let of_list = Arc::new(self);
        let of_get = of_list.clone();
        let of_allocatable = of_list.clone();

        let server = Server::new(env.clone())
            .with_unary(LIST, move |(): ()| ready(of_list.list()))
            .with_unary(GET, move |request: GetRequest| ready(of_get.get(&request)))
            .with_unary(GET_ALLOCATABLE, move |(): ()| {
                ready(of_allocatable.allocatable())
            });
        listener::serve(&env, server, &directory, cancel).await;
    }

    fn list(&self) -> Result<ListResponse, RpcError> {
        let pods = self.admit(&LISTS)?.active_pods();
        let pods = pods.iter().map(|pod| self.describe(pod)).collect();
        Ok(ListResponse { pods })
    }

    fn get(&self, request: &GetRequest) -> Result<GetResponse, RpcError> {
        let GetRequest { name, namespace } = request;
        let Some(pod) = self.admit(&GETS)?.pod(namespace, name) else {
            self.plugins.metrics().add(&FAILED_GETS, ["v1"], 1);
            let why = format!("pod {name} in namespace {namespace} not found");
            return Err(RpcError::new(Code::Unknown, why));
        };
        let pod = Some(self.describe(&pod));
        Ok(GetResponse { pod })
    }

    fn allocatable(&self) -> Result<AllocatableResponse, RpcError> {
        self.admit(&ALLOCATABLE_GETS)?;
        let devices = device_entries(self.plugins.allocatable());
        Ok(AllocatableResponse { devices })
    }

    /// Applies the rate limit to a call, and counts it.
    fn admit(&self, calls: &CounterFamily<1>) -> Result<&dyn DeviceHost, RpcError> {
        if !lock(&self.limit).take(self.plugins.env().now()) {
            return Err(RpcError::new(
                Code::ResourceExhausted,
                "rejected by rate limit",
            ));
        }
        self.plugins.metrics().add(&REQUESTS, ["v1"], 1);
        self.plugins.metrics().add(calls, ["v1"], 1);
        let host = self.plugins.host();
        host.ok_or_else(|| RpcError::new(Code::Unavailable, "the kubelet has not started"))
    }

    fn describe(&self, pod: &Pod) -> PodEntry {
        let members = pod_containers(pod);
        let lasting = members
            .iter()
            .filter(|member| matches!(member.role, ContainerRole::Sidecar | ContainerRole::Main));
        let containers = lasting.map(|member| {
            let claims = self.drivers.claims_of(pod, &member.container);
            ContainerEntry {
                name: member.container.name.clone(),
                devices: device_entries(self.plugins.allocated(pod, &member.container)),
                claims: claims.into_iter().map(claim_entry).collect(),
            }
        });
        PodEntry {
            name: pod.metadata.name.clone().unwrap_or_default(),
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            containers: containers.collect(),
        }
    }
}

/// Returns one entry for each device and NUMA node.
fn device_entries(devices: Vec<ListedDevice>) -> Vec<Devices> {
    let mut entries = Vec::new();
    for device in devices {
        let entry = |node: Option<i64>| Devices {
            resource: device.resource.clone(),
            ids: vec![device.id.clone()],
            topology: node.map(|node| Topology { nodes: vec![node] }),
        };
        if device.numa_nodes.is_empty() {
            entries.push(entry(None));
        }
        entries.extend(device.numa_nodes.iter().map(|&node| entry(Some(node))));
    }
    entries
}

fn claim_entry(claim: Claim) -> ClaimEntry {
    let mut devices = Vec::new();
    for (driver, prepared) in claim.drivers {
        devices.extend(prepared.into_iter().map(|device| ClaimDevice {
            cdi_devices: device.cdi_devices,
            driver: driver.clone(),
            pool: device.pool,
            name: device.name,
            share_id: device.share_id,
        }));
    }
    ClaimEntry {
        name: claim.name,
        namespace: claim.namespace,
        devices,
    }
}

/// A token bucket.
#[derive(Debug)]
struct RateLimit {
    /// The time at which all tokens are back.
    full_at: MonotonicTime,
}

impl RateLimit {
    fn take(&mut self, now: MonotonicTime) -> bool {
        let full_at = self.full_at.max(now) + CALL_INTERVAL;
        let has_token = full_at - now <= CALL_INTERVAL * MAX_BURST_CALLS;
        if has_token {
            self.full_at = full_at;
        }
        has_token
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::Env;

    #[test]
    fn rate_limit_allows_a_burst_of_ten_and_then_a_call_every_ten_milliseconds() {
        let start = Env::real().now();
        let mut limit = RateLimit { full_at: start };
        let mut allowed_at = |millis| {
            let now = start + Duration::from_millis(millis);
            (0..100).filter(|_| limit.take(now)).count()
        };
        assert_eq!([0, 9, 30, 5000].map(&mut allowed_at), [10, 0, 3, 10]);
    }
}
