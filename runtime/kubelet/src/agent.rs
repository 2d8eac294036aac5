//! The configuration, clients and caches that the parts of a kubelet share.

pub(crate) mod api;
pub(crate) mod capacity;
pub(crate) mod config;
pub(crate) mod counters;
pub(crate) mod device_manager;
pub(crate) mod devices;
pub(crate) mod directories;
pub(crate) mod events;
pub(crate) mod fetch;
pub(crate) mod id_ranges;
pub(crate) mod local_node;
pub(crate) mod mailbox;
pub(crate) mod node_state;
pub(crate) mod pages;
pub(crate) mod pod_manager;
pub(crate) mod pod_network;
pub(crate) mod probe_runs;
pub(crate) mod qos;
pub(crate) mod records;
pub(crate) mod runtime_calls;
pub(crate) mod runtime_class;
pub(crate) mod stats_cache;
pub(crate) mod timed_runtime;
pub(crate) mod timings;
pub(crate) mod volume_plugin;
pub(crate) mod watches;
pub(crate) mod worker_handle;
pub(crate) mod write_limit;

use crate::{
    agent::{capacity::ResourceTracker, node_state::NodeState, stats_cache::StatsCache},
    settings::{
        addresses::NodeAddresses,
        credentials::ImageCredentials,
        machine::{Host, Machine},
        options::KubeletOptions,
    },
    spec::quantity::ResourceList,
};
use api::ApiServer;
use config::{ClusterDns, Policy, ResolvConf};
use directories::Directories;
use events::Events;
use id_ranges::IdRanges;
use k8s_openapi::api::core::v1::Service;
use kube::Client;
use local_node::LocalNode;
use luthier_env::{Env, WallTime};
use luthier_kube::Objects;
use luthier_runtime::ContainerRuntime;
use pod_manager::PodManager;
use pod_network::PodNetwork;
use records::RecordStore;
use runtime_class::RuntimeHandlers;
use std::{
    fmt,
    net::SocketAddr,
    sync::{Arc, Mutex},
};
use watches::VolumeWatches;

/// All services of one kubelet.
///
/// Only the composition and the pod workers hold it. Any other function takes the services that it
/// uses as arguments, or a context of them that `pods/parts.rs` or `kubelet/parts.rs` builds.
#[derive(Clone)]
pub(crate) struct Agent {
    pub(crate) env: Env,
    pub(crate) client: Client,
    pub(crate) runtime: Arc<dyn ContainerRuntime>,
    pub(crate) handlers: RuntimeHandlers,
    pub(crate) host: Option<Host>,
    /// The pod network, used if the runtime leaves networking to the agent.
    pub(crate) network: Arc<PodNetwork>,
    pub(crate) events: Events,
    pub(crate) services: Objects<Service>,
    pub(crate) node: LocalNode,
    pub(crate) addresses: NodeAddresses,
    pub(crate) directories: Directories,
    /// The node's allocatable resources.
    pub(crate) allocatable: ResourceList,
    pub(crate) machine: Arc<Machine>,
    pub(crate) options: Arc<KubeletOptions>,
    pub(crate) credentials: Arc<ImageCredentials>,
    pub(crate) pods: Arc<PodManager>,
    pub(crate) records: Arc<RecordStore>,
    pub(crate) node_state: Arc<NodeState>,
    pub(crate) stats: Arc<StatsCache>,
    /// The agent's start time.
    pub(crate) started: WallTime,
    pub(crate) policy: Policy,
    pub(crate) tracker: Arc<Mutex<ResourceTracker>>,
    pub(crate) dns: ClusterDns,
    pub(crate) resolv_conf: ResolvConf,
    pub(crate) pages: pages::Pages,
    pub(crate) id_ranges: Arc<IdRanges>,
    pub(crate) watches: VolumeWatches,
    /// The API server address to give to pods in place of the `kubernetes` Service's.
    pub(crate) api_address: Option<SocketAddr>,
}

impl fmt::Debug for Agent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Agent")
            .field("name", &self.node.name)
            .field("runtime", &self.runtime)
            .finish_non_exhaustive()
    }
}

impl Agent {
    pub(crate) fn api(&self) -> ApiServer<'_> {
        ApiServer {
            env: &self.env,
            client: &self.client,
        }
    }
}
