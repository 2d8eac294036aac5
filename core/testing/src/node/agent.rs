//! The machine of a simulated node, and the kubelet that runs on it.

use super::{NodeOptions, pod_range};
use crate::{
    Result,
    images::NodeImages,
    report::{described, failure},
    shared::{Boot, Shared},
};
use futures::StreamExt;
use k8s_openapi::{
    api::core::v1::{Namespace, Node},
    apimachinery::pkg::api::resource::Quantity,
};
use kube::{Client, ResourceExt};
use luthier_apiserver::Identity;
use luthier_controllers::LocalDirectories;
use luthier_core::{Delta, Options, Runner};
use luthier_kube::{Informers, ObjectKey};
use luthier_kubelet::{Kubelet, Machine};
use luthier_net::MemoryIpam;
use luthier_runtime::{NetworkOwner, Simulated, wrap_images};
use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc};

/// Each pod needs an address from the node's range.
const MAX_PODS: u32 = 1000;
const FIRST_NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
/// Nothing answers there, but without an address every pod gets the warning `MissingClusterDNS`.
const CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
/// The prefix of the annotations in which the `local-path` provisioner gives a Node its tasks.
const VOLUME_TASK_PREFIX: &str = "local-path.luthier.dev/";

/// Starts the node at `index` with no containers, and returns once its agent has registered.
pub(crate) async fn start(shared: &Arc<Shared>, index: usize, boot: &Boot) -> Result {
    let (options, env) = (&shared.plan.nodes[index], &boot.env);
    let name = &options.name;
    let (programs, pulls) = (shared.scripts.clone(), shared.scripts.clone());
    let runtime = Simulated::new(env.clone())
        .with_network(NetworkOwner::Agent)
        .with_shell()
        .with_environment_pool(shared.environments.clone())
        .with_programs(move |container| programs.program(container.image.as_str()))
        .with_pull_failures(move |image| pulls.pull_failure(image));
    shared.update_boot(name, boot, |boot| boot.runtime = Some(runtime.clone()));
    let scripts = shared.scripts.clone();
    let runtime = wrap_images(runtime, |pulled| NodeImages { pulled, scripts })?;

    let identity = Identity::new(format!("system:node:{name}")).group("system:nodes");
    let master = shared.state().boots.get(&shared.plan.masters[0]).cloned();
    let (api, caches) = master.and_then(|m| m.api.zip(m.caches)).unzip();
    let client = match api {
        Some(api) => api.client(identity),
        None => shared.client(name, identity),
    };
    let address = Ipv4Addr::from_bits(FIRST_NODE_ADDRESS.to_bits() + index as u32);
    let addresses = Arc::new(MemoryIpam::new([pod_range(index).into()]));
    let mut builder = Kubelet::builder(env.clone(), client.clone(), runtime)
        .node_name(name)
        .addresses([address.into()])
        .cluster_dns([CLUSTER_DNS.into()], "cluster.local")
        .labels(options.own_labels())
        .taints(options.taints.clone())
        .machine(options.machine()?)
        .network(Arc::new(luthier_net::Simulated::new(addresses)))
        .stable_network();
    if let Some((informers, watches)) = caches.clone() {
        builder = builder
            .namespaces(informers.all::<Namespace>())
            .informers(informers)
            .volume_watches(watches)
            .write_limit(shared.pod_writes.clone());
        env.health().share_log_limit(shared.env.health());
    }
    let started = builder.start().await;
    let kubelet = started.map_err(|e| failure(format!("{name}: {}", described(&e))))?;
    shared.update_boot(name, boot, |boot| boot.kubelet = Some(Arc::new(kubelet)));

    // The controller has a watch of its own, which most of a large cluster's nodes never need.
    let is_needed = caches.is_none_or(|(informers, _)| {
        let node = informers.all::<Node>().get(&ObjectKey::new("", name));
        node.is_some_and(|node| has_volume_task(&node))
    });
    if is_needed {
        boot.needs_storage.cancel();
    }
    let storage = run_local_storage(boot.clone(), client, name.clone());
    env.spawn("local storage", storage).detach();
    Ok(())
}

/// Runs the node's side of the `local-path` provisioner, from the time that it is needed.
async fn run_local_storage(boot: Boot, client: Client, name: String) {
    boot.needs_storage.cancelled().await;
    let mut runner = Runner::new(boot.env.clone());
    let directories = LocalDirectories::simulated(&Informers::new(boot.env.clone(), client), &name);
    runner.add(directories, Options::default());
    runner.run(boot.dead.clone()).await;
}

/// Lets each node that shares the master's caches start its local storage with its first task.
pub(crate) fn follow_volume_tasks(shared: &Arc<Shared>) {
    let master = shared.state().boots.get(&shared.plan.masters[0]).cloned();
    let Some((informers, _)) = master.and_then(|master| master.caches) else {
        return;
    };

    let mut deltas = informers.all::<Node>().subscribe();
    let hosts = shared.clone();
    let follow = async move {
        while let Some(delta) = deltas.next().await {
            if let Delta::Upsert { new, .. } = delta
                && has_volume_task(&new)
                && let Some(boot) = hosts.state().boots.get(&new.name_any())
            {
                boot.needs_storage.cancel();
            }
        }
    };
    shared.env.spawn("volume tasks", follow).detach();
}

fn has_volume_task(node: &Node) -> bool {
    let mut keys = node.annotations().keys();
    keys.any(|key| key.starts_with(VOLUME_TASK_PREFIX))
}

impl NodeOptions {
    /// Returns the labels that the kubelet may set itself.
    pub(crate) fn own_labels(&self) -> Vec<(String, String)> {
        let own = self.labels.iter().filter(|(key, _)| is_own_label(key));
        own.cloned().collect()
    }

    /// Checks the options, and returns the machine that they describe.
    pub(crate) fn machine(&self) -> Result<Machine, String> {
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
