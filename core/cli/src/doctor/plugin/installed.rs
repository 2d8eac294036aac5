//! Recognises a pod network, and its ranges, by its pod on the node or by its CNI configuration.
//!
//! The names and defaults are those of the projects' manifests: `kube-flannel.yml`,
//! `weave-daemonset-k8s.yaml` and `calico.yaml`. The pod comes first, because a network with a wrong
//! range may never get as far as writing its files.

use crate::health::ask;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod, PodSpec};
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, GroupVersionKind, ListParams},
};
use luthier_env::Env;
use luthier_net_cni::ConfigSummary;
use serde_json::Value;
use std::fs;

const FLANNEL_SUBNET_FILE: &str = "/run/flannel/subnet.env";
const WEAVE_DEFAULT_RANGE: &str = "10.32.0.0/12";
const CALICO_DEFAULT_RANGE: &str = "192.168.0.0/16";

/// A pod network other than the built-in one.
#[derive(Debug)]
pub(super) struct Installed {
    pub(super) name: String,
    /// The ranges of its pods. Empty if they are unknown.
    pub(super) ranges: Vec<IpNet>,
    /// The place in which a user changes them.
    pub(super) setting: &'static str,
    /// Whether it has tunnels or routes of its own.
    pub(super) connects_nodes: bool,
    /// Whether its pods are in the Nodes' podCIDRs, which its ranges must then contain.
    pub(super) uses_pod_cidrs: bool,
}

impl Installed {
    pub(super) async fn of_pods(env: &Env, client: &Client, pods: &[Pod]) -> Option<Self> {
        let find = |name| Daemon::find(env, client, pods, name);
        // Before Calico, which only enforces policies if it runs beside Flannel.
        if let Some(flannel) = find("kube-flannel") {
            let ranges = flannel_networks(&flannel).await;
            return Some(Self::flannel(ranges.unwrap_or_default()));
        }
        if let Some(weave) = find("weave") {
            let range = weave.variable("IPALLOC_RANGE", WEAVE_DEFAULT_RANGE).await;
            return Some(Self::weave(parse_ranges(range.as_deref())));
        }

        let calico = find("calico-node")?;
        if calico.variable("CALICO_NETWORKING_BACKEND", "bird").await? == "none" {
            return None;
        }
        let mut ranges = calico_pools(env, client).await;
        // The variable only seeds the first pool.
        if ranges.as_ref().is_some_and(Vec::is_empty) {
            let first = calico
                .variable("CALICO_IPV4POOL_CIDR", CALICO_DEFAULT_RANGE)
                .await;
            ranges = Some(parse_ranges(first.as_deref()));
        }
        Some(Self {
            uses_pod_cidrs: calico.variable("USE_POD_CIDR", "false").await? == "true",
            ..Self::calico(ranges.unwrap_or_default())
        })
    }

    pub(super) fn of_config(config: ConfigSummary) -> Self {
        let runs = |name: &str| config.programs.iter().any(|program| program == name);
        if runs("flannel") {
            let text = fs::read_to_string(FLANNEL_SUBNET_FILE).unwrap_or_default();
            let networks = text.lines().filter_map(|line| line.split_once("_NETWORK="));
            Self::flannel(parse_ranges(networks.map(|(_, range)| range)))
        } else if runs("weave-net") {
            Self::weave(config.subnets)
        } else if runs("calico-ipam") {
            Self::calico(Vec::new())
        } else {
            Self {
                name: format!("the CNI network {}", config.name),
                ranges: config.subnets,
                setting: "the subnet in its configuration",
                connects_nodes: false,
                uses_pod_cidrs: false,
            }
        }
    }

    pub(super) fn flannel(ranges: Vec<IpNet>) -> Self {
        Self {
            uses_pod_cidrs: true,
            ..Self::overlay("Flannel", "Network in its net-conf.json", ranges)
        }
    }

    pub(super) fn weave(ranges: Vec<IpNet>) -> Self {
        Self::overlay("Weave Net", "its variable IPALLOC_RANGE", ranges)
    }

    pub(super) fn calico(ranges: Vec<IpNet>) -> Self {
        Self::overlay(
            "Calico",
            "its IPPool (at first, CALICO_IPV4POOL_CIDR)",
            ranges,
        )
    }

    fn overlay(name: &str, setting: &'static str, ranges: Vec<IpNet>) -> Self {
        Self {
            name: name.to_owned(),
            ranges,
            setting,
            connects_nodes: true,
            uses_pod_cidrs: false,
        }
    }
}

/// Skips a malformed range, which its own program reports.
pub(super) fn parse_ranges<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<IpNet> {
    let texts = texts.into_iter();
    texts.filter_map(|text| text.trim().parse().ok()).collect()
}

/// A container of a pod on the node's network, with the means to read its settings.
struct Daemon<'a> {
    env: &'a Env,
    maps: Api<ConfigMap>,
    pod: &'a PodSpec,
    container: &'a Container,
}

impl<'a> Daemon<'a> {
    fn find(env: &'a Env, client: &Client, pods: &'a [Pod], name: &str) -> Option<Self> {
        pods.iter().find_map(|pod| {
            let spec = pod.spec.as_ref().filter(|s| s.host_network == Some(true))?;
            Some(Self {
                env,
                container: spec.containers.iter().find(|one| one.name == name)?,
                maps: Api::namespaced(client.clone(), pod.metadata.namespace.as_deref()?),
                pod: spec,
            })
        })
    }

    /// Returns `None` if the value cannot be read.
    async fn variable(&self, name: &str, default: &str) -> Option<String> {
        let mut variables = self.container.env.iter().flatten();
        let Some(variable) = variables.rfind(|one| one.name == name) else {
            return Some(default.to_owned());
        };
        let Some(source) = &variable.value_from else {
            return variable.value.clone();
        };
        let entry = source.config_map_key_ref.as_ref()?;
        self.config_map_entry(&entry.name, &entry.key).await
    }

    async fn config_map_entry(&self, name: &str, key: &str) -> Option<String> {
        let map = ask(self.env, self.maps.get(name)).await.ok()?;
        map.data?.remove(key)
    }
}

async fn flannel_networks(flannel: &Daemon<'_>) -> Option<Vec<IpNet>> {
    let mut volumes = flannel.pod.volumes.iter().flatten();
    let source = volumes.find_map(|volume| volume.config_map.as_ref())?;
    let text = flannel
        .config_map_entry(&source.name, "net-conf.json")
        .await?;

    let config: Value = serde_json::from_str(&text).ok()?;
    let networks = ["Network", "IPv6Network"].map(|key| config[key].as_str());
    Some(parse_ranges(networks.into_iter().flatten()))
}

/// Returns the ranges from which pods get addresses, or `None` on an agent, which may not read them.
async fn calico_pools(env: &Env, client: &Client) -> Option<Vec<IpNet>> {
    let kind = GroupVersionKind::gvk("crd.projectcalico.org", "v1", "IPPool");
    let api = Api::<DynamicObject>::all_with(client.clone(), &ApiResource::from_gvk(&kind));
    let pools = ask(env, api.list(&ListParams::default())).await.ok()?;

    let is_for_pods = |spec: &&Value| {
        let uses = spec["allowedUses"].as_array();
        spec["disabled"] != true && uses.is_none_or(|uses| uses.contains(&"Workload".into()))
    };
    let specs = pools.iter().map(|pool| &pool.data["spec"]);
    let ranges = specs
        .filter(is_for_pods)
        .filter_map(|spec| spec["cidr"].as_str());
    Some(parse_ranges(ranges))
}
