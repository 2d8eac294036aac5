//! A simulated node: its options, its Node object and its agent.

use super::{
    Result,
    report::{described, failure},
    shared::{Boot, Shared},
};
use ipnet::Ipv4Net;
use k8s_openapi::{
    api::core::v1::{Node, NodeSpec, Taint},
    apimachinery::pkg::api::resource::Quantity,
};
use kube::api::ObjectMeta;
use luthier_apiserver::Identity;
use luthier_controllers::LocalDirectories;
use luthier_core::{Options, Runner};
use luthier_kube::Informers;
use luthier_kubelet::{Kubelet, Machine};
use luthier_net::MemoryIpam;
use luthier_runtime::{NetworkOwner, Simulated};
use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc};

pub(super) const MAX_NODES: usize = 5000;
/// Each pod needs an address from the node's range.
const MAX_PODS: u32 = 1000;
const POD_PREFIX_BITS: u8 = 22;
const FIRST_POD_RANGE: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);
const FIRST_NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
/// Nothing answers there, but without an address every pod gets the warning `MissingClusterDNS`.
const CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);

/// The name, labels, taints and capacity of a node, for
/// [`Builder::with_node`](super::Builder::with_node).
///
/// A node has 16 CPUs, 64 GiB of memory and room for 110 pods unless its capacity is set.
#[derive(Clone, Debug)]
#[must_use]
pub struct NodeOptions {
    pub(super) name: String,
    labels: Vec<(String, String)>,
    taints: Vec<Taint>,
    capacity: Vec<(String, String)>,
}

impl NodeOptions {
    /// Creates the options of a node named `name`.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            labels: vec![],
            taints: vec![],
            capacity: vec![],
        }
    }

    /// Adds a label. It may be one that only an administrator can set, such as a role.
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.push((key.into(), value.into()));
        self
    }

    /// Adds a taint. `effect` is `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub fn with_taint(mut self, key: &str, value: &str, effect: &str) -> Self {
        self.taints.push(Taint {
            key: key.to_owned(),
            value: Some(value.to_owned()).filter(|value| !value.is_empty()),
            effect: effect.to_owned(),
            ..Taint::default()
        });
        self
    }

    /// Sets the capacity of `cpu`, `memory`, `ephemeral-storage`, `pods` (at most 1000),
    /// `hugepages-SIZE` or an extended resource to a quantity, such as `500m` or `8Gi`.
    pub fn with_capacity(
        mut self,
        resource: impl Into<String>,
        quantity: impl Into<String>,
    ) -> Self {
        self.capacity.push((resource.into(), quantity.into()));
        self
    }

    /// Checks the options, and returns the machine that they describe.
    pub(super) fn machine(&self) -> Result<Machine, String> {
        let invalid = |why: String| format!("node {:?}: {why}", self.name);
        for pairs in [&self.labels, &self.capacity] {
            let mut seen = BTreeMap::new();
            for (key, value) in pairs {
                if let Some(earlier) = seen.insert(key, value).filter(|earlier| *earlier != value) {
                    return Err(invalid(format!("{key} is both {earlier:?} and {value:?}")));
                }
            }
        }
        let mut machine = Machine::simulated(16_000, 64 << 30, 110);
        for (resource, quantity) in &self.capacity {
            set_capacity(&mut machine, resource, quantity)
                .map_err(|why| invalid(format!("capacity {resource}={quantity}: {why}")))?;
        }
        Ok(machine)
    }

    /// Returns the Node as an administrator registers it. `index` is its position in the cluster.
    pub(super) fn object(&self, index: usize) -> Node {
        let range = pod_range(index).to_string();
        Node {
            metadata: ObjectMeta {
                name: Some(self.name.clone()),
                labels: Some(self.labels.iter().cloned().collect()),
                ..ObjectMeta::default()
            },
            spec: Some(NodeSpec {
                pod_cidr: Some(range.clone()),
                pod_cidrs: Some(vec![range]),
                taints: Some(self.taints.clone()),
                ..NodeSpec::default()
            }),
            status: None,
        }
    }
}

fn set_capacity(machine: &mut Machine, resource: &str, quantity: &str) -> Result<(), String> {
    let nano = luthier_apimachinery::quantity::parse(quantity).and_then(|q| q.checked_nano());
    let milli = nano.and_then(|nano| u64::try_from(nano.div_euclid(1_000_000)).ok());
    let milli = milli.ok_or("expected a quantity such as 4, 500m or 8Gi")?;
    match resource {
        "cpu" => machine.cpu = milli,
        "memory" => machine.memory = milli / 1000,
        "ephemeral-storage" => machine.storage = milli / 1000,
        "pods" => {
            let pods = u32::try_from(milli / 1000).ok().filter(|n| *n <= MAX_PODS);
            machine.pods = pods.ok_or(format!("expected at most {MAX_PODS}"))?;
        }
        _ if resource.contains('/') || resource.starts_with("hugepages-") => {
            let quantity = Quantity(quantity.to_owned());
            machine.extended.insert(resource.to_owned(), quantity);
        }
        _ => {
            let known = "cpu, memory, ephemeral-storage, pods, hugepages-SIZE or DOMAIN/NAME";
            return Err(format!("unknown resource, expected {known}"));
        }
    }
    Ok(())
}

fn pod_range(index: usize) -> Ipv4Net {
    let offset = (index as u32) << (32 - POD_PREFIX_BITS);
    let first = Ipv4Addr::from_bits(FIRST_POD_RANGE.to_bits() + offset);
    Ipv4Net::new_assert(first, POD_PREFIX_BITS)
}

/// Returns whether the NodeRestriction admission rule lets a kubelet set this label.
fn is_own_label(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let is_under = |root: &str| domain == root || domain.ends_with(&format!(".{root}"));
    !(is_under("kubernetes.io") || is_under("k8s.io"))
        || is_under("node.kubernetes.io")
        || matches!(
            key,
            "kubernetes.io/hostname"
                | "kubernetes.io/os"
                | "kubernetes.io/arch"
                | "topology.kubernetes.io/zone"
                | "topology.kubernetes.io/region"
        )
}

/// Starts the node at `index` with no containers, and returns once its agent has registered.
pub(super) async fn start(shared: &Arc<Shared>, index: usize, boot: &Boot) -> Result {
    let (options, env) = (&shared.plan.nodes[index], &boot.env);
    let name = &options.name;
    let (programs, pulls) = (shared.scripts.clone(), shared.scripts.clone());
    let runtime = Simulated::new(env.clone())
        .with_network(NetworkOwner::Agent)
        .with_shell()
        .with_programs(move |container| programs.program(container.image.as_str()))
        .with_pull_failures(move |image| pulls.pull_failure(image));
    shared.update_boot(name, boot, |boot| boot.runtime = Some(runtime.clone()));

    let identity = Identity::new(format!("system:node:{name}")).group("system:nodes");
    let client = shared.client(name, identity);
    let address = Ipv4Addr::from_bits(FIRST_NODE_ADDRESS.to_bits() + index as u32);
    let addresses = Arc::new(MemoryIpam::new([pod_range(index).into()]));
    let labels = options.labels.iter().filter(|(key, _)| is_own_label(key));
    let builder = Kubelet::builder(env.clone(), client.clone(), Arc::new(runtime))
        .node_name(name)
        .addresses([address.into()])
        .cluster_dns([CLUSTER_DNS.into()], "cluster.local")
        .labels(labels.cloned())
        .taints(options.taints.clone())
        .machine(options.machine()?)
        .network(Arc::new(luthier_net::Simulated::new(addresses)));
    let started = builder.start().await;
    let kubelet = started.map_err(|e| failure(format!("{name}: {}", described(&e))))?;
    shared.update_boot(name, boot, |boot| boot.kubelet = Some(Arc::new(kubelet)));

    let mut runner = Runner::new(env.clone());
    let directories = LocalDirectories::simulated(&Informers::new(env.clone(), client), name);
    runner.add(directories, Options::default());
    env.spawn("local storage", runner.run(boot.dead.clone()))
        .detach();
    Ok(())
}
