//! Gives each part that acts on a pod the services that it needs, borrowed from the [`Agent`].

use crate::{
    admission::PodChecks,
    agent::{Agent, qos::Sizing},
    containers::{
        hooks::HookRunner, images::ImagePuller, launch::Launcher, network_check::Dialer,
        sandbox::SandboxSources,
    },
    network::{Networking, dns::Resolver},
    pods::{
        files::PodFiles,
        probe_workers::Prober,
        static_pods::{ManifestContext, MirrorContext},
        storage::StorageMonitor,
    },
    volumes::Storage,
};

impl Agent {
    pub(crate) fn sizing(&self) -> Sizing<'_> {
        Sizing {
            handlers: &self.handlers,
            allocatable: &self.allocatable,
            machine: &self.machine,
            pods: &self.pods,
        }
    }

    pub(crate) fn networking(&self) -> Networking<'_> {
        Networking {
            env: &self.env,
            runtime: &*self.runtime,
            handlers: &self.handlers,
            network: &self.network,
            events: &self.events,
            addresses: &self.addresses,
            pods: &self.pods,
        }
    }

    pub(crate) fn resolver(&self) -> Resolver<'_> {
        Resolver {
            env: &self.env,
            handlers: &self.handlers,
            events: &self.events,
            dns: &self.dns,
            resolv_conf: &self.resolv_conf,
        }
    }

    pub(crate) fn storage(&self) -> Storage<'_> {
        Storage {
            env: &self.env,
            runtime: &*self.runtime,
            handlers: &self.handlers,
            events: &self.events,
            directories: &self.directories,
            pods: &self.pods,
            records: &self.records,
        }
    }

    pub(crate) fn checks(&self) -> PodChecks<'_> {
        PodChecks {
            handlers: &self.handlers,
            network: &self.network,
            directories: &self.directories,
            pods: &self.pods,
            policy: &self.policy,
            dns: &self.dns,
        }
    }

    pub(crate) fn dialer(&self) -> Dialer<'_> {
        Dialer {
            env: &self.env,
            runtime: &*self.runtime,
            network: &self.network,
            directories: &self.directories,
            addresses: &self.addresses,
            has_sockets: self.host.is_some(),
        }
    }

    pub(crate) fn hook_runner(&self) -> HookRunner<'_> {
        HookRunner {
            env: &self.env,
            runtime: &*self.runtime,
            events: &self.events,
            records: &self.records,
            dialer: self.dialer(),
        }
    }

    pub(crate) fn puller(&self) -> ImagePuller<'_> {
        ImagePuller {
            env: &self.env,
            api: self.api(),
            handlers: &self.handlers,
            events: &self.events,
            directories: &self.directories,
            credentials: &self.credentials,
        }
    }

    pub(crate) fn sandboxes(&self) -> SandboxSources<'_> {
        SandboxSources {
            env: &self.env,
            runtime: &*self.runtime,
            handlers: &self.handlers,
            directories: &self.directories,
            dns: &self.dns,
            id_ranges: &self.id_ranges,
            sizing: self.sizing(),
            resolver: self.resolver(),
        }
    }

    pub(crate) fn launcher(&self) -> Launcher<'_> {
        Launcher {
            env: &self.env,
            runtime: &*self.runtime,
            handlers: &self.handlers,
            events: &self.events,
            directories: &self.directories,
            addresses: &self.addresses,
            records: &self.records,
            node_state: &self.node_state,
            policy: &self.policy,
            dns: &self.dns,
            api_address: self.api_address,
            sizing: self.sizing(),
            storage: self.storage(),
            checks: self.checks(),
            puller: self.puller(),
        }
    }

    pub(crate) fn pod_files(&self) -> PodFiles<'_> {
        PodFiles {
            env: &self.env,
            api: self.api(),
            runtime: &*self.runtime,
            events: &self.events,
            node: &self.node,
            directories: &self.directories,
            services: &self.services,
            watches: &self.watches,
            addresses: &self.addresses,
            allocatable: &self.allocatable,
            storage: self.storage(),
        }
    }

    pub(crate) fn prober(&self) -> Prober<'_> {
        Prober {
            runtime: &*self.runtime,
            events: &self.events,
            pods: &self.pods,
            has_metrics: self.node_state.metrics.is_enabled(),
            dialer: self.dialer(),
        }
    }

    pub(crate) fn storage_monitor(&self) -> StorageMonitor<'_> {
        StorageMonitor {
            env: &self.env,
            runtime: &*self.runtime,
            events: &self.events,
            directories: &self.directories,
            pods: &self.pods,
        }
    }

    pub(super) fn manifest_context(&self) -> ManifestContext<'_> {
        ManifestContext {
            env: &self.env,
            events: &self.events,
            node: &self.node,
            directories: &self.directories,
            pods: &self.pods,
        }
    }

    pub(super) fn mirror_context(&self) -> MirrorContext {
        MirrorContext {
            env: self.env.clone(),
            client: self.client.clone(),
            events: self.events.clone(),
            node: self.node.clone(),
            pods: self.pods.clone(),
        }
    }
}
