//! Gives each of the node's loops, and the server, the services that it needs of the [`Agent`].

use crate::{
    agent::Agent,
    node::{
        NodeContext, eviction::EvictionContext, image_gc::ImageCollector,
        runtime_health::RuntimeMonitor, shutdown::NodeShutdown, stats::StatsCollector,
    },
    pods::QosGroups,
    server::ServerContext,
};

impl Agent {
    pub(crate) fn qos_groups(&self) -> QosGroups<'_> {
        QosGroups {
            env: &self.env,
            runtime: &*self.runtime,
            node: &self.node,
            allocatable: &self.allocatable,
            machine: &self.machine,
            options: &self.options,
            pods: &self.pods,
        }
    }

    pub(crate) fn runtime_monitor(&self) -> RuntimeMonitor {
        RuntimeMonitor {
            env: self.env.clone(),
            runtime: self.runtime.clone(),
            node: self.node.clone(),
            node_state: self.node_state.clone(),
        }
    }

    pub(crate) fn stats_collector(&self) -> StatsCollector {
        StatsCollector {
            env: self.env.clone(),
            runtime: self.runtime.clone(),
            node: self.node.clone(),
            directories: self.directories.clone(),
            machine: self.machine.clone(),
            options: self.options.clone(),
            pods: self.pods.clone(),
            node_state: self.node_state.clone(),
            stats: self.stats.clone(),
            started: self.started,
            host: self.host,
        }
    }

    pub(crate) fn image_collector(&self) -> ImageCollector {
        ImageCollector {
            env: self.env.clone(),
            runtime: self.runtime.clone(),
            events: self.events.clone(),
            node: self.node.clone(),
            options: self.options.clone(),
            pods: self.pods.clone(),
            node_state: self.node_state.clone(),
        }
    }

    pub(crate) fn node_shutdown(&self) -> NodeShutdown<'_> {
        NodeShutdown {
            env: &self.env,
            events: &self.events,
            node: &self.node,
            options: &self.options,
            pods: &self.pods,
            node_state: &self.node_state,
        }
    }

    pub(crate) fn eviction_context(&self) -> EvictionContext {
        EvictionContext {
            env: self.env.clone(),
            runtime: self.runtime.clone(),
            events: self.events.clone(),
            node: self.node.clone(),
            directories: self.directories.clone(),
            machine: self.machine.clone(),
            options: self.options.clone(),
            pods: self.pods.clone(),
            node_state: self.node_state.clone(),
            host: self.host,
            stats_collector: self.stats_collector(),
            image_collector: self.image_collector(),
        }
    }

    pub(crate) fn node_context(&self) -> NodeContext {
        NodeContext {
            env: self.env.clone(),
            client: self.client.clone(),
            runtime: self.runtime.clone(),
            network: self.network.clone(),
            events: self.events.clone(),
            node: self.node.clone(),
            addresses: self.addresses.clone(),
            allocatable: self.allocatable.clone(),
            machine: self.machine.clone(),
            node_state: self.node_state.clone(),
            runtime_monitor: self.runtime_monitor(),
            devices: self.pods.config.devices.clone(),
        }
    }

    pub(crate) fn server_context(&self) -> ServerContext {
        ServerContext {
            env: self.env.clone(),
            client: self.client.clone(),
            runtime: self.runtime.clone(),
            node: self.node.clone(),
            directories: self.directories.clone(),
            machine: self.machine.clone(),
            options: self.options.clone(),
            pods: self.pods.clone(),
            records: self.records.clone(),
            node_state: self.node_state.clone(),
            dns: self.dns.clone(),
            resolv_conf: self.resolv_conf.clone(),
            pages: self.pages.clone(),
            started: self.started,
            host: self.host,
            stats_collector: self.stats_collector(),
        }
    }
}
