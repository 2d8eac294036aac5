//! The kinds of the core group, and the Events of `events.k8s.io`.

mod advertiser;
mod binding;
pub(crate) mod claim;
mod component_status;
mod config_map;
mod endpoints;
mod event;
mod eviction;
mod limit_range;
mod namespace;
pub(crate) mod node;
pub(crate) mod pod;
mod quota;
mod replication_controller;
pub(crate) mod resources;
mod secret;
pub(crate) mod service;
mod service_account;
pub(crate) mod volume;

use crate::{extend::Extensions, loopback::LoopbackPolicy};
pub(crate) use advertiser::{Advertiser, is_own_endpoints, servers_without_revocation};
use ipnet::IpNet;
pub(crate) use service::ServiceRanges;
use std::net::IpAddr;

/// The settings of the cluster that the rules of Services and endpoints depend on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    pub(crate) ranges: ServiceRanges,
    /// The cluster IPs of the other family, in a dual-stack cluster.
    pub(crate) secondary_range: Option<IpNet>,
    /// Whether endpoints and external IPs may be loopback addresses.
    pub(crate) loopback: LoopbackPolicy,
    /// The addresses of the cluster DNS, which only the Service `kube-dns` may have.
    pub(crate) dns: Vec<IpAddr>,
}

impl Settings {
    /// Returns the range of cluster IPs of each IP family, the primary one first.
    fn service_ranges(&self) -> impl Iterator<Item = IpNet> {
        std::iter::once(self.ranges.addresses).chain(self.secondary_range)
    }
}

pub(crate) fn install(extensions: &mut Extensions, settings: &Settings) {
    extensions.add_builtin("", "componentstatuses", &component_status::resource);
    extensions.add_builtin("", "configmaps", &config_map::resource);
    extensions.add_builtin("", "endpoints", &|kind| endpoints::resource(kind, settings));
    extensions.add_builtin("", "limitranges", &limit_range::resource);
    extensions.add_builtin("", "namespaces", &namespace::resource);
    extensions.add_builtin("", "nodes", &node::resource);
    extensions.add_builtin("", "persistentvolumeclaims", &claim::resource);
    extensions.add_builtin("", "persistentvolumes", &volume::resource);
    extensions.add_builtin("", "pods", &pod::resource);
    extensions.add_builtin("", "podtemplates", &pod::template::resource);
    extensions.add_builtin(
        "",
        "replicationcontrollers",
        &replication_controller::resource,
    );
    extensions.add_builtin("", "resourcequotas", &quota::resource);
    extensions.add_builtin("", "secrets", &secret::resource);
    extensions.add_builtin("", "serviceaccounts", &service_account::resource);
    extensions.add_builtin("", "services", &|kind| service::resource(kind, settings));
    extensions.add_task(service::repair::run);
    binding::install(extensions);
    event::install(extensions);
    eviction::install(extensions);
}
