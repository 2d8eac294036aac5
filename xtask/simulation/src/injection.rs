//! Chooses faults and applies them to a cluster.

use crate::{
    cluster::{Cluster, MASTERS, NODES},
    faults::Fault,
    lock,
    model::SharedModel,
    random::pick,
};
use luthier::env::{Env, MonotonicTime, Rng};
use std::time::Duration;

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
    cluster.faults().begin(cluster.network(), fault, until);
    text
}
