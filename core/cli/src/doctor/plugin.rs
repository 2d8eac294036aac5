//! The check that another pod network, such as Flannel, Weave Net or Calico, fits the cluster's flags.

mod installed;
#[cfg(test)]
mod tests;

use super::{
    Findings, Problem, cluster,
    ranges::{self, DEFAULT_PODS, DEFAULT_SERVICES, overlap},
    start::Start,
};
use crate::{args::NetworkKind, health::ask};
use installed::Installed;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{Api, Client, api::ListParams};
use luthier_net::NodeRanges;
use luthier_net_linux::Vxlan;
use std::{collections::BTreeMap, net::IpAddr};

/// The settings of a node, and what was found of other pod networks.
#[derive(Debug, Default)]
struct Facts {
    is_new: bool,
    uses_cni: bool,
    /// The value of `--flannel-backend`, if it is known.
    backend: Option<String>,
    /// The cluster's pod ranges. Empty if they are unknown.
    cluster: Vec<IpNet>,
    services: Vec<IpNet>,
    /// The podCIDRs of this node and of the others.
    nodes: NodeRanges,
    installed: Option<Installed>,
    /// Other programs' interfaces that have the VNI and the port of the node's tunnel.
    tunnels: Vec<String>,
    /// The addresses that plugins have given to the node's pods.
    addresses: Vec<IpAddr>,
}

pub(super) async fn check(start: &Start<'_>) -> Findings {
    start.needs_pod_network()?;
    start.needs_root()?;
    Ok(Facts::gather(start).await.problems())
}

impl Facts {
    /// Leaves out what cannot be read. Other checks report an API or a store that fails.
    async fn gather(start: &Start<'_>) -> Self {
        let mut settings = start.recorded.as_ref().cloned().unwrap_or_default();
        let mut pods = Vec::new();
        let mut of_pods = None;
        if start.is_running
            && let Ok(client) = cluster::client(start)
            && let Some(own) = own_pods(start, &client).await
        {
            settings.extend(published_settings(start, &client).await);
            of_pods = Installed::of_pods(&start.env, &client, &own).await;
            pods = own;
        }

        let mut facts = Self::of_settings(start, &settings);
        let tunnels = Vxlan::conflicting_interfaces(&start.env).await;
        facts.tunnels = tunnels.unwrap_or_default();
        facts.installed = of_pods;
        if let Some(config) = ranges::cni_config(start)
            && !ranges::puts_pods_on_lan(&config)
        {
            facts.installed = facts.installed.or(Some(Installed::of_config(config)));
            facts.addresses = pods.iter().flat_map(addresses).collect();
        }
        facts
    }

    fn of_settings(start: &Start<'_>, settings: &BTreeMap<String, String>) -> Self {
        let is_new = ranges::is_new_cluster(start);
        let ranges_of = |given: &[String], key: &str, default: &str| {
            let text = match settings.get(key) {
                _ if !given.is_empty() => given.join(","),
                Some(recorded) => recorded.clone(),
                None if is_new => default.to_owned(),
                None => String::new(),
            };
            installed::parse_ranges(text.split(','))
        };

        let network = &start.node.network;
        let is_known = is_new || !settings.is_empty();
        let backend = network
            .backend_name()
            .or_else(|| settings.get("flannel-backend").cloned())
            .or_else(|| is_known.then(|| "auto".to_owned()));
        let server = start.server;
        Self {
            is_new,
            uses_cni: network.network == Some(NetworkKind::Cni),
            backend,
            cluster: ranges_of(&server.loops.cluster_cidr, "cluster-cidr", DEFAULT_PODS),
            services: ranges_of(&server.service_cidr, "service-cidr", DEFAULT_SERVICES),
            nodes: ranges::saved_ranges(start).unwrap_or_default(),
            ..Self::default()
        }
    }

    fn problems(&self) -> Vec<Problem> {
        let mut of_ranges = Vec::new();
        if let Some(installed) = &self.installed {
            for range in &installed.ranges {
                of_ranges.extend(self.overlap_with_services(installed, *range));
                of_ranges.extend(self.mismatch_with_cluster(installed, *range));
            }
        }
        // A wrong range explains a wrong address, and has the more exact remedy.
        if of_ranges.is_empty() {
            of_ranges.extend(self.stray_address());
        }

        let others = [self.unused_network(), self.second_overlay()];
        others.into_iter().flatten().chain(of_ranges).collect()
    }

    fn unused_network(&self) -> Option<Problem> {
        let name = &self.installed.as_ref().filter(|_| !self.uses_cni)?.name;
        Some(Problem::new(
            format!("{name} runs on this node, but the built-in network attaches its pods"),
            format!("run `luthier down` and start the node with --network cni, or remove {name}"),
        ))
    }

    fn second_overlay(&self) -> Option<Problem> {
        let backend = self.backend.as_deref().filter(|name| *name != "none")?;
        let mut remedy = self.start_with("--flannel-backend none", "network");
        if !self.is_new {
            remedy.push_str(". Repeat the cluster's other network flags, or that start drops them");
        }

        if let Some(installed) = self.installed.as_ref().filter(|one| one.connects_nodes) {
            let name = &installed.name;
            let cause = format!(
                "both {name} and the backend {backend} connect the nodes, so their tunnels and \
                 routes clash"
            );
            return Some(Problem::new(cause, remedy));
        }
        if let Some(tunnel) = self.tunnels.first()
            && matches!(backend, "auto" | "vxlan")
        {
            return Some(Problem::new(
                format!(
                    "the interface {tunnel} has the port and the VNI of the node's VXLAN tunnel"
                ),
                format!(
                    "if it is left over, run `ip link delete {tunnel}`. To leave the tunnel to its \
                     program, {remedy}"
                ),
            ));
        }

        let own = &self.nodes.pods;
        let has_range = |one: &&IpAddr| own.iter().any(|r| r.addr().is_ipv4() == one.is_ipv4());
        let mut routable = self.addresses.iter().filter(has_range);
        let address = routable.find(|one| !covers(own, **one))?;
        let cause = format!(
            "a pod has the address {address}, but the backend {backend} routes only the Node's \
             podCIDRs to this node"
        );
        let remedy = format!(
            "let the plugin use the capability ipRanges. If it connects the nodes itself, {remedy}"
        );
        (!self.nodes.peers.is_empty()).then(|| Problem::new(cause, remedy))
    }

    fn overlap_with_services(&self, installed: &Installed, range: IpNet) -> Option<Problem> {
        let Installed { name, setting, .. } = installed;
        let services = self.services.iter().find(|one| overlap(range, **one))?;
        let restart = self.start_with("a --service-cidr outside it", "service-cidr");
        Some(Problem::new(
            format!("the range {range} of {name} overlaps the Service range {services}"),
            format!("change {setting}, or {restart}"),
        ))
    }

    fn mismatch_with_cluster(&self, installed: &Installed, range: IpNet) -> Option<Problem> {
        let Installed { name, setting, .. } = installed;
        let is_of_family = |other: &&IpNet| other.addr().is_ipv4() == range.addr().is_ipv4();

        // A dual-stack cluster keeps its other family, and their order.
        let mut fitting = self.cluster.clone();
        match fitting.iter().position(|one| is_of_family(&one)) {
            Some(index) => fitting[index] = range,
            None => fitting.push(range),
        }
        let flag = format!("--cluster-cidr {}", comma_separated(&fitting));
        let mut restart = self.start_with(&flag, "cluster-cidr");

        let cause = if installed.uses_pod_cidrs {
            if !self.is_new {
                restart.push_str(", then delete each Node and restart it, for a new podCIDR");
            }
            let ours = self.cluster.iter().chain(&self.nodes.pods);
            let outside = ours
                .filter(is_of_family)
                .find(|one| !range.contains(*one))?;
            format!("the range {range} of {name} does not contain the pod range {outside}")
        } else if self.cluster.is_empty() || self.cluster.iter().any(|one| one.contains(&range)) {
            return None;
        } else {
            self.outside_cluster(&format!("the range {range} of {name}"))
        };
        let remedy = format!("set {setting} to the cluster's range, or {restart}");
        Some(Problem::new(cause, remedy))
    }

    fn stray_address(&self) -> Option<Problem> {
        if self.cluster.is_empty() {
            return None;
        }
        let known = [&self.cluster[..], &self.nodes.pods[..]].concat();
        let address = self.addresses.iter().find(|one| !covers(&known, **one))?;
        let restart = self.start_with("the plugin's range as --cluster-cidr", "cluster-cidr");
        Some(Problem::new(
            self.outside_cluster(&format!("the address {address} of a pod")),
            format!("give the plugin the cluster's range and recreate the pods, or {restart}"),
        ))
    }

    fn outside_cluster(&self, subject: &str) -> String {
        let cluster = comma_separated(&self.cluster);
        format!(
            "{subject} is not within the cluster's range {cluster}, so Services hide such pods \
             behind their node's address"
        )
    }

    /// Returns the instruction to give the cluster `flag`, which belongs to the recorded `setting`.
    fn start_with(&self, flag: &str, setting: &str) -> String {
        if self.is_new {
            format!("start with {flag}")
        } else {
            format!(
                "restart a server with {flag} and --change-setting {setting}, then the other nodes"
            )
        }
    }
}

fn comma_separated(ranges: &[IpNet]) -> String {
    Vec::from_iter(ranges.iter().map(IpNet::to_string)).join(",")
}

fn covers(ranges: &[IpNet], address: IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(&address))
}

async fn own_pods(start: &Start<'_>, client: &Client) -> Option<Vec<Pod>> {
    let selector = format!("spec.nodeName={}", cluster::node_name(start));
    let params = ListParams::default().fields(&selector);
    let pods = Api::<Pod>::all(client.clone());
    Some(ask(&start.env, pods.list(&params)).await.ok()?.items)
}

async fn published_settings(start: &Start<'_>, client: &Client) -> BTreeMap<String, String> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), "kube-public");
    let map = ask(&start.env, maps.get("luthier-settings")).await;
    map.ok().and_then(|map| map.data).unwrap_or_default()
}

/// Returns the addresses of a pod that has not ended, unless it is on the node's network.
fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let Some(status) = &pod.status else {
        return Vec::new();
    };
    let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    if has_ended || status.pod_ip == status.host_ip {
        return Vec::new();
    }
    let listed = status.pod_ips.iter().flatten();
    listed.filter_map(|one| one.ip.parse().ok()).collect()
}
