//! The faults of a history, and their random schedule.

use crate::{
    cluster::{API, Cluster, MASTERS, NODES},
    lock,
    model::SharedModel,
    user::pick,
};
use luthier::env::{Env, MonotonicTime, Rng};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

/// Resources whose watches can go stale.
const RESOURCES: [&str; 10] = [
    "configmaps",
    "controllerrevisions",
    "deployments",
    "jobs",
    "nodes",
    "persistentvolumeclaims",
    "pods",
    "pods",
    "replicasets",
    "statefulsets",
];

/// A fault that lasts for some time. Numbers are masters, strings are clients.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The client cannot reach any API server.
    Partition(String),
    /// Some of the client's requests and responses are lost.
    Loss(String),
    /// The client's watches of one resource deliver nothing.
    StaleWatch(String, String),
    StorePartition(usize),
    /// Some transactions end as indeterminate, half of them after they committed.
    StoreLoss(usize),
    /// The API server's cache falls behind the store.
    StaleStoreWatch(usize),
}

/// The end time of each fault. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct Faults {
    env: Env,
    ends: Arc<Mutex<BTreeMap<Fault, MonotonicTime>>>,
}

impl Faults {
    pub(crate) fn new(env: Env) -> Self {
        Self {
            env,
            ends: Arc::default(),
        }
    }

    pub(crate) fn is_active(&self, fault: &Fault) -> bool {
        self.end_of(fault).is_some()
    }

    /// Waits until `fault` is not active.
    pub(crate) async fn ended(&self, fault: &Fault) {
        while let Some(end) = self.end_of(fault) {
            self.env.sleep_until(end).await;
        }
    }

    fn end_of(&self, fault: &Fault) -> Option<MonotonicTime> {
        let end = lock(&self.ends).get(fault).copied();
        end.filter(|end| *end > self.env.now())
    }

    /// Activates `fault` until `end`, and mirrors it in the network if it is a fault of a link.
    fn begin(&self, cluster: &Cluster, fault: Fault, end: MonotonicTime) {
        let end = self.end_of(&fault).map_or(end, |earlier| earlier.max(end));
        lock(&self.ends).insert(fault.clone(), end);
        let (Fault::Partition(client) | Fault::Loss(client)) = fault.clone() else {
            return;
        };
        let (network, is_partition) = (cluster.network(), matches!(fault, Fault::Partition(_)));
        let set = move |active: bool| {
            for (from, to) in [(&*client, API), (API, &*client)] {
                network.set(from, to, |link| match is_partition {
                    true => link.cut = active,
                    false => link.loss = if active { 0.4 } else { 0.0 },
                });
            }
        };
        set(true);
        let this = self.clone();
        let heal = async move {
            this.ended(&fault).await;
            set(false);
        };
        self.env.spawn("heal", heal).detach();
    }
}

/// Injects faults at random until `end`, when all have ended. Returns their number.
pub(crate) async fn inject_until(
    env: &Env,
    cluster: &mut Cluster,
    model: &SharedModel,
    end: MonotonicTime,
) -> u64 {
    let mut rng = env.rng("faults");
    // Calm histories let workloads progress, stormy ones overlap their faults.
    let max_gap_millis = *pick(&mut rng, &[6_000, 15_000, 40_000]);
    let mut count = 0;
    loop {
        let next = env.now() + Duration::from_millis(rng.below(max_gap_millis));
        env.sleep_until(next.min(end)).await;
        if next >= end {
            return count;
        }
        let max_millis = *pick(&mut rng, &[2_000, 15_000, 60_000]);
        let until = end.min(env.now() + Duration::from_millis(rng.below(max_millis)));
        let text = inject(&mut rng, cluster, until);
        lock(model).trace(format_args!("FAULT {text} for {:?}", until - env.now()));
        count += 1;
    }
}

fn inject(rng: &mut Rng, cluster: &mut Cluster, until: MonotonicTime) -> String {
    let master = rng.below(MASTERS as u64) as usize;
    let node = rng.below(NODES as u64) as usize;
    let clients = Cluster::client_names(master, node);
    let client = pick(rng, &clients).clone();
    let fault = match rng.below(16) {
        0..=1 => {
            let power_cut = rng.below(8) == 0;
            cluster.restart_master(master, power_cut, until);
            return format!("crash of master {master} (power cut: {power_cut})");
        }
        2 => {
            (0..MASTERS).for_each(|master| cluster.restart_master(master, false, until));
            return "crash of all masters".to_owned();
        }
        3..=4 => {
            let reboot = rng.below(2) == 0;
            cluster.restart_node(node, reboot, until);
            return format!("crash of node {node} (reboot: {reboot})");
        }
        5..=6 => Fault::Partition(client),
        7..=8 => Fault::Loss(client),
        9..=12 => Fault::StaleWatch(clients[0].clone(), (*pick(rng, &RESOURCES)).to_owned()),
        13 => Fault::StorePartition(master),
        14 => Fault::StoreLoss(master),
        _ => Fault::StaleStoreWatch(master),
    };
    let text = format!("{fault:?}");
    cluster.faults().begin(cluster, fault, until);
    text
}
