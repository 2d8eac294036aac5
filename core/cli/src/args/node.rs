//! The flags of a node's network, storage and registries.

use super::InvalidValue;
use crate::Failure;
use clap::{Args, ValueEnum};
use luthier_assembly::{ClusterNetwork, OverlayKind};
use luthier_net_kube::NodePortAddresses;
use std::{net::IpAddr, path::PathBuf, time::Duration};

#[derive(Args, Clone, Debug)]
pub(crate) struct NetworkArgs {
    /// Pod network plugin [default: ptp with the oci runtime, otherwise none]
    #[arg(long, value_enum, env = "LUTHIER_NETWORK")]
    pub(crate) network: Option<NetworkKind>,
    /// Directory with the network configuration for --network cni [default: /etc/cni/net.d]
    #[arg(long, value_name = "DIR")]
    pub(crate) cni_conf_dir: Option<PathBuf>,
    /// Directories with the plugins for --network cni, comma-separated [default: /opt/cni/bin,
    /// /usr/lib/cni, /usr/libexec/cni]
    #[arg(long, value_name = "DIRS", value_delimiter = ',')]
    pub(crate) cni_bin_dir: Vec<PathBuf>,
    /// Time after which a plugin of --network cni is killed [default: 25s]
    #[arg(long, value_name = "TIME", value_parser = super::positive_duration)]
    pub(crate) cni_timeout: Option<Duration>,
    /// MTU of new pods [default: that of the node's link, less the overlay's headers]
    #[arg(long, value_name = "BYTES")]
    pub(crate) mtu: Option<u32>,
    /// Transport of pod traffic between nodes. A server's value is saved in the cluster [default:
    /// auto]
    #[arg(long, value_name = "BACKEND", value_enum, alias = "overlay")]
    flannel_backend: Option<Backend>,
    /// Accepted for k3s' command lines: wireguard-native always uses --node-external-ip
    #[arg(long)]
    flannel_external_ip: bool,
    /// Addresses on which node ports answer: comma-separated CIDRs, or `primary` for the node's
    /// own [default: all addresses of the machine]
    #[arg(long, value_name = "CIDRS")]
    pub(crate) nodeport_addresses: Option<NodePortAddresses>,
    /// Leave Services to another program, such as kube-proxy. On a server, saved in the cluster
    #[arg(long)]
    pub(crate) disable_kube_proxy: bool,
    /// Leave NetworkPolicies to another program. On a server, saved in the cluster
    #[arg(long)]
    disable_network_policy: bool,
    /// Leave this machine's firewall alone, instead of opening it for the cluster's traffic
    #[arg(long)]
    pub(crate) disable_firewall_rules: bool,
    /// IP addresses of the cluster DNS, comma-separated, one per IP family. A server's value is
    /// saved in the cluster [default: the tenth address of each Service range]
    #[arg(long, value_name = "IP", value_parser = dns_address, value_delimiter = ',')]
    cluster_dns: Vec<IpAddr>,
    /// Cluster DNS domain. Saved in the cluster [default for a new cluster: cluster.local]
    #[arg(long, value_name = "NAME", value_parser = domain)]
    pub(crate) cluster_domain: Option<String>,
    /// Resolver configuration for names outside the cluster [default: /etc/resolv.conf]
    #[arg(long, value_name = "FILE", value_parser = readable)]
    pub(crate) resolv_conf: Option<PathBuf>,
}

impl NetworkArgs {
    /// Returns whether another program must route pod traffic between nodes.
    pub(crate) fn leaves_routes_to_others(&self) -> bool {
        self.flannel_backend == Some(Backend::None)
    }

    /// Returns the value of `--flannel-backend`, if it is given.
    pub(crate) fn backend_name(&self) -> Option<String> {
        let value = clap::ValueEnum::to_possible_value(&self.flannel_backend?)?;
        Some(value.get_name().to_owned())
    }

    pub(crate) fn is_mesh(&self) -> bool {
        self.flannel_backend == Some(Backend::WireguardNative)
    }

    /// Returns the reason why the flags of the mesh cannot take effect, if there is one.
    pub(crate) fn mesh_conflict(&self) -> Option<Failure> {
        let is_mesh = self.flannel_backend? == Backend::WireguardNative;
        let is_bypassed = !matches!(
            self.network,
            None | Some(NetworkKind::Ptp | NetworkKind::Bridge)
        );
        if is_mesh && is_bypassed {
            Some(Failure::of(
                &["flannel-backend", "network"],
                "--flannel-backend wireguard-native requires --network ptp or bridge: other \
                 pods can bypass the mesh",
            ))
        } else if !is_mesh && self.flannel_external_ip {
            Some(Failure::of(
                &["flannel-external-ip", "flannel-backend"],
                "--flannel-external-ip requires --flannel-backend wireguard-native",
            ))
        } else {
            None
        }
    }

    /// Returns the flags that a server gives to the whole cluster.
    pub(crate) fn shared(&self) -> ClusterNetwork {
        let dns = self.cluster_dns.iter().copied();
        let mut network = dns.fold(ClusterNetwork::default(), ClusterNetwork::with_dns);
        if let Some(backend) = self.flannel_backend {
            network = network.with_overlay(match backend {
                Backend::Auto => OverlayKind::Auto,
                Backend::Vxlan => OverlayKind::Vxlan,
                Backend::HostGw => OverlayKind::HostGateway,
                Backend::WireguardNative => OverlayKind::WireGuard,
                Backend::None => OverlayKind::None,
            });
        }
        if self.disable_kube_proxy {
            network = network.without_service_proxy();
        }
        if self.disable_network_policy {
            network = network.without_network_policy();
        }
        network
    }
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
enum Backend {
    /// Plain routes where a probe shows that the link carries pod addresses, otherwise VXLAN
    Auto,
    /// VXLAN to every node, on UDP port 8472
    Vxlan,
    /// Plain routes; all nodes must share a link
    HostGw,
    /// An encrypted mesh on UDP port 51820, also across NAT; for the whole cluster
    WireguardNative,
    /// No routes; the node network or a CNI plugin carries pod traffic
    None,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NetworkKind {
    /// A routed veth pair for each pod, with ClusterIPs, cluster DNS and NetworkPolicy
    Ptp,
    /// As ptp, with the pods of a node on one bridge
    Bridge,
    /// As ptp, with a macvlan interface on the node's link for each pod; no NetworkPolicy
    Macvlan,
    /// As ptp, with pods attached by CNI plugins, to which NetworkPolicy is left
    Cni,
    /// Pods use the host network and a userspace proxy serves NodePorts; the host's network
    /// configuration is not changed
    None,
}

fn dns_address(text: &str) -> Result<IpAddr, InvalidValue> {
    let address: IpAddr = text.parse().map_err(|_| "expected an IP address")?;
    if address.is_unspecified() || address.is_multicast() {
        return Err("expected a unicast address".into());
    }
    Ok(address)
}

fn domain(text: &str) -> Result<String, InvalidValue> {
    let domain = text.trim_end_matches('.').to_ascii_lowercase();
    luthier_net_dns::Zone::new(&domain).map_err(InvalidValue::caused)?;
    Ok(domain)
}

fn readable(text: &str) -> Result<PathBuf, InvalidValue> {
    std::fs::read(text).map_err(InvalidValue::caused)?;
    std::path::absolute(text).map_err(InvalidValue::caused)
}

/// An optional component, named as in k3s.
#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Component {
    /// The StorageClass local-path and its provisioner
    #[value(aliases = ["local-path", "local-path-provisioner"])]
    LocalStorage,
    /// Addresses for LoadBalancer Services; saved in the cluster
    Servicelb,
    /// The built-in metrics.k8s.io API
    MetricsServer,
    // The parts of k3s that Luthier lacks, and names on which k3s's flag has no effect either.
    Ccm,
    CloudController,
    Coredns,
    Flannel,
    HelmController,
    KubeProxy,
    NetworkPolicy,
    Runtimes,
    Traefik,
    TraefikCrd,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct StorageArgs {
    /// Directory for this node's local-path volumes [default: `storage` in the data directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) default_local_storage_path: Option<PathBuf>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct RegistryArgs {
    /// Registry configuration file in k3s format: mirrors, credentials and TLS [default:
    /// registries.yaml in the data directory]
    #[arg(long, value_name = "FILE")]
    pub(crate) private_registry: Option<PathBuf>,
    /// Do not fall back to a registry's default endpoint if it has mirrors
    #[arg(long)]
    pub(crate) disable_default_registry_endpoint: bool,
}
