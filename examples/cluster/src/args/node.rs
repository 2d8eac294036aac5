//! The flags of a node's network, storage and registries.

use clap::{Args, ValueEnum};
use std::{net::IpAddr, path::PathBuf};

#[derive(Args, Clone, Debug)]
pub(crate) struct NetworkArgs {
    /// Pod network plugin [default: ptp as root with the oci runtime, otherwise none]
    #[arg(long, value_enum, env = "LUTHIER_NETWORK")]
    pub(crate) network: Option<NetworkKind>,
    /// IP address of the cluster DNS [default: the tenth address of the Service range]
    #[arg(long, value_name = "IP", value_parser = dns_address)]
    pub(crate) cluster_dns: Option<IpAddr>,
    /// Cluster DNS domain. Saved in the cluster [default for a new cluster: cluster.local]
    #[arg(long, value_name = "NAME", value_parser = domain)]
    pub(crate) cluster_domain: Option<String>,
    /// Resolver configuration for names outside the cluster [default: /etc/resolv.conf]
    #[arg(long, value_name = "FILE", value_parser = readable)]
    pub(crate) resolv_conf: Option<PathBuf>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NetworkKind {
    /// Per-pod IP addresses, ClusterIPs and cluster DNS; requires root
    Ptp,
    /// Pods use the host network and a userspace proxy serves NodePorts; the host's network
    /// configuration is not changed
    None,
}

fn dns_address(text: &str) -> Result<IpAddr, String> {
    let address: IpAddr = text.parse().map_err(|_| "expected an IP address")?;
    if address.is_unspecified() || address.is_multicast() {
        return Err("expected a unicast address".to_owned());
    }
    Ok(address)
}

fn domain(text: &str) -> Result<String, String> {
    let domain = text.trim_end_matches('.').to_ascii_lowercase();
    luthier::net_dns::Zone::new(&domain).map_err(|e| luthier::env::error_chain(&e))?;
    Ok(domain)
}

fn readable(text: &str) -> Result<PathBuf, String> {
    std::fs::read(text).map_err(|e| e.to_string())?;
    std::path::absolute(text).map_err(|e| e.to_string())
}

/// An optional component, named as in k3s.
#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Component {
    /// The StorageClass local-path and its provisioner
    LocalStorage,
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
