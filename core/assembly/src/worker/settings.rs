//! The settings of a worker, and the checks that need no cluster.

use super::{BuiltInRuntime, parts::Parts};
use crate::{
    ClusterNetwork, Defaults, Error, ErrorKind,
    machine::check_external,
    terms::{
        CLUSTER_DOMAIN, EXTERNAL_ADDRESS, MAX_PODS, NETWORK_BRIDGE, NETWORK_CNI, NETWORK_HOST,
        NETWORK_MACVLAN, NETWORK_PTP, RESOLV_CONF,
    },
};
use k8s_openapi::api::core::v1::Taint;
use luthier_env::{Term, message};
use luthier_net::ServiceDataplane;
use luthier_runtime::{ContainerRuntime, Shim};
use std::{collections::BTreeMap, fmt, net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

/// A built-in pod network.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NetworkKind {
    /// A routed veth pair for each pod, routes to other nodes, ClusterIPs, cluster DNS and
    /// NetworkPolicy. Requires root, the feature `net-linux` and a runtime that creates network
    /// namespaces.
    Ptp,
    /// Pods use the host's network, and a userspace proxy serves NodePorts. The host's network
    /// configuration is not changed.
    Host,
    /// As [`Ptp`](Self::Ptp), with the pods of a node on one Linux bridge.
    Bridge,
    /// As [`Ptp`](Self::Ptp), with a macvlan interface on the node's link for each pod.
    /// NetworkPolicies are not enforced.
    Macvlan,
    /// As [`Ptp`](Self::Ptp), with pods attached by
    /// [CNI plugins](super::Builder::with_cni_conf_dir). NetworkPolicies are left to them. Also
    /// requires the feature `net-cni`.
    Cni,
}

impl NetworkKind {
    /// Returns the variant that selects this network.
    pub(super) fn option(self) -> Term {
        match self {
            Self::Ptp => NETWORK_PTP,
            Self::Host => NETWORK_HOST,
            Self::Bridge => NETWORK_BRIDGE,
            Self::Macvlan => NETWORK_MACVLAN,
            Self::Cni => NETWORK_CNI,
        }
    }
}

/// A step of a worker's start, for [`with_progress`](super::Builder::with_progress). It displays as
/// a line for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The worker begins to join, and waits for the server if necessary.
    #[non_exhaustive]
    Joining {
        /// The server's URL.
        server: String,
    },
    /// The worker has its client certificate.
    #[non_exhaustive]
    Joined {
        /// The server's URL.
        server: String,
        /// The name of the Node.
        node: String,
    },
    /// Something that pods on this node lack, with the reason.
    Note(String),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joining { server } => write!(f, "joining {server}"),
            Self::Joined { server, node } => write!(f, "joined {server} as {node}"),
            Self::Note(text) => f.write_str(text),
        }
    }
}

/// A built-in runtime, or the embedder's.
pub(super) enum RuntimeChoice {
    BuiltIn(BuiltInRuntime),
    Own(Arc<dyn ContainerRuntime>),
}

/// The settings of a builder. `None` stands for the default.
#[derive(Default)]
pub(super) struct Settings {
    pub(super) labels: BTreeMap<String, String>,
    pub(super) taints: Vec<Taint>,
    pub(super) external_addresses: Vec<IpAddr>,
    pub(super) max_pods: Option<u32>,
    pub(super) kubelet_port: Option<u16>,
    /// The only addresses of the kubelet's port, if there are any.
    pub(super) kubelet_addresses: Vec<IpAddr>,
    /// The one address of the kubelet's port and of host ports.
    pub(super) bind_address: Option<IpAddr>,
    pub(super) no_tunnels: bool,
    pub(super) unsafe_sysctls: Vec<String>,
    pub(super) runtime: Option<RuntimeChoice>,
    pub(super) handlers: BTreeMap<String, RuntimeChoice>,
    pub(super) pause_image: Option<String>,
    pub(super) shim: Option<Shim>,
    pub(super) deny_host_programs: bool,
    pub(super) inherits_limits: Option<bool>,
    /// Whether only the defaults of 0.1.0 have set `no_firewall_rules`.
    #[cfg(any(feature = "docker", feature = "net-linux"))]
    pub(super) has_old_firewall_default: bool,
    #[cfg(feature = "oci")]
    pub(super) registries: Option<luthier_runtime_oci::Registries>,
    pub(super) network: Option<NetworkKind>,
    pub(super) parts: Parts,
    pub(super) dataplane: Option<Arc<dyn ServiceDataplane>>,
    pub(super) cluster_dns: Option<IpAddr>,
    pub(super) cluster_network: Option<ClusterNetwork>,
    pub(super) no_firewall_rules: bool,
    #[cfg(feature = "rootless")]
    pub(super) no_published_ports: bool,
    pub(super) mtu: Option<u32>,
    pub(super) node_port_addresses: Option<luthier_net_kube::NodePortAddresses>,
    pub(super) cni_conf_dir: Option<PathBuf>,
    pub(super) cni_bin_dirs: Vec<PathBuf>,
    pub(super) cni_timeout: Option<Duration>,
    pub(super) domain: Option<String>,
    pub(super) resolv_conf: Option<PathBuf>,
    pub(super) storage_path: Option<PathBuf>,
    pub(super) wants_standard_paths: bool,
    pub(super) listeners: Vec<Box<dyn Fn(Event) + Send + Sync>>,
    /// Whether load balancers also answer at 127.0.0.1.
    #[cfg(feature = "rootless")]
    pub(super) has_loopback_balancers: bool,
    /// Whether an unknown CNI plugin counts as using the podCIDRs even without an overlay.
    #[cfg(feature = "net-cni")]
    pub(super) presumes_pod_ranges: bool,
    /// Whether the kubelet tries its standard port before a free one.
    pub(super) prefers_standard_port: bool,
    /// Whether the runtime's settings are ignored, and not rejected, where they cannot apply.
    pub(super) ignores_inapplicable: bool,
    /// Whether the record of runtimes also names an own runtime and an own network.
    pub(super) records_own_parts: bool,
}

impl Settings {
    /// Fills in the settings whose defaults differ from the latest.
    pub(super) fn under(mut self, own: Defaults, of_network: Defaults) -> Self {
        if own < Defaults::V0_1_1 {
            self.inherits_limits.get_or_insert(true);
        }
        #[cfg(feature = "rootless")]
        {
            self.has_loopback_balancers = own >= Defaults::V0_1_2 && self.bind_address.is_none();
        }
        #[cfg(feature = "net-cni")]
        {
            self.presumes_pod_ranges = own < Defaults::V0_1_2;
        }

        if of_network < own {
            self.note(format!(
                "node ports and the firewall follow the cluster's defaults, those of {of_network} \
                 (docs/operate/defaults.md)"
            ));
        }
        if of_network < Defaults::V0_1_1 {
            #[cfg(any(feature = "docker", feature = "net-linux"))]
            {
                self.has_old_firewall_default = !self.no_firewall_rules;
            }
            self.no_firewall_rules = true;
            self.node_port_addresses
                .get_or_insert(luthier_net_kube::NodePortAddresses::PrimaryAndLocalhost);
        }
        self
    }

    pub(super) fn report(&self, event: Event) {
        match &event {
            Event::Note(note) if self.listeners.is_empty() => warn!("{note}"),
            _ => debug!("{event}"),
        }
        for listener in &self.listeners {
            listener(event.clone());
        }
    }

    pub(super) fn note(&self, text: impl Into<String>) {
        self.report(Event::Note(text.into()));
    }

    /// Returns the runtimes that were given, the default first.
    pub(super) fn runtimes(&self) -> impl Iterator<Item = &RuntimeChoice> {
        self.runtime.iter().chain(self.handlers.values())
    }

    pub(super) fn own_runtimes(&self) -> impl Iterator<Item = &Arc<dyn ContainerRuntime>> {
        self.runtimes().filter_map(|choice| match choice {
            RuntimeChoice::Own(own) => Some(own),
            RuntimeChoice::BuiltIn(_) => None,
        })
    }

    /// Returns whether the default runtime is the embedder's, whose pods may need nothing of this
    /// machine's network.
    pub(super) fn has_own_runtime(&self) -> bool {
        matches!(self.runtime, Some(RuntimeChoice::Own(_)))
    }

    pub(super) fn uses_cri(&self) -> bool {
        self.runtimes()
            .any(|choice| matches!(choice, RuntimeChoice::BuiltIn(BuiltInRuntime::Cri(_))))
    }

    /// Returns the settings that this node uses instead of the cluster's.
    pub(super) fn own_network(&self) -> ClusterNetwork {
        let network = self.cluster_network.clone().unwrap_or_default();
        (self.cluster_dns.into_iter()).fold(network, ClusterNetwork::with_dns)
    }

    /// Rejects values that no node can use.
    pub(super) fn check(&self) -> Result<(), Error> {
        #[cfg(feature = "rootless")]
        if self.no_published_ports && !crate::rootless::is_active() {
            return Err(invalid(
                "`without_published_ports` applies only after `DataDir::enter_namespaces`",
            ));
        }
        if self.max_pods == Some(0) {
            return Err(invalid(message!("{MAX_PODS}: expected at least 1")));
        }
        if let Some(dns) = self.cluster_dns
            && (dns.is_unspecified() || dns.is_multicast())
        {
            return Err(invalid(format!(
                "`with_cluster_dns`: {dns} is not a unicast address"
            )));
        }
        check_external(&self.external_addresses, EXTERNAL_ADDRESS).map_err(invalid)?;
        self.own_network().check()?;
        let is_label = |label: &str| {
            let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_');
            (1..=63).contains(&label.len()) && label.bytes().all(is_allowed)
        };
        if let Some(domain) = &self.domain
            && !domain.split('.').all(is_label)
        {
            return Err(invalid(message!(
                "{CLUSTER_DOMAIN}: `{domain}` is not a DNS name such as cluster.local"
            )));
        }
        if let Some(path) = &self.resolv_conf
            && let Err(e) = std::fs::read(path)
        {
            return Err(invalid(message!("{RESOLV_CONF}: {}: {e}", path.display())));
        }
        Ok(())
    }
}

pub(super) fn invalid(message: impl fmt::Display) -> Error {
    Error::message(ErrorKind::Config, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_net_kube::NodePortAddresses;

    #[cfg(feature = "rootless")]
    #[test]
    fn upgraded_or_bound_node_takes_no_loopback_port_for_a_load_balancer() {
        for (defaults, bind_address, expected) in [
            (Defaults::V0_1_2, None, true),
            (Defaults::V0_1_1, None, false),
            (Defaults::V0_1_2, Some(IpAddr::from([192, 0, 2, 1])), false),
        ] {
            let settings = Settings {
                bind_address,
                ..Settings::default()
            };
            assert_eq!(
                settings.under(defaults, defaults).has_loopback_balancers,
                expected
            );
        }
    }

    #[test]
    fn worker_without_settings_opens_nothing_new_under_the_defaults_of_0_1_0() {
        let old = Settings::default().under(Defaults::V0_1_0, Defaults::V0_1_0);
        assert!(old.no_firewall_rules);
        assert_eq!(old.inherits_limits, Some(true));
        assert_eq!(
            old.node_port_addresses,
            Some(NodePortAddresses::PrimaryAndLocalhost)
        );

        let new = Settings::default().under(Defaults::V0_1_1, Defaults::V0_1_1);
        assert!(!new.no_firewall_rules);
        assert_eq!(new.inherits_limits, None);
        assert_eq!(new.node_port_addresses, None);
    }

    #[test]
    #[cfg(feature = "net-cni")]
    fn upgraded_node_still_presumes_that_an_unknown_plugin_uses_pod_ranges() {
        let under = |defaults| Settings::default().under(defaults, defaults);

        assert!(under(Defaults::V0_1_1).presumes_pod_ranges);
        assert!(!under(Defaults::V0_1_2).presumes_pod_ranges);
    }
}
