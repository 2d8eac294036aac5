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
const RESOURCES: [&str; 11] = [
    "configmaps",
    "controllerrevisions",
    "deployments",
    "jobs",
    "nodes",
    "persistentvolumeclaims",
    "persistentvolumes",
    "pods",
    "pods",
    "replicasets",
    "statefulsets",
];

/// The source of a history's random faults.
pub(crate) struct Injector {
    env: Env,
    rng: Rng,
    model: SharedModel,
    max_gap_millis: u64,
    next: MonotonicTime,
    /// The time at which all faults have ended.
    end: MonotonicTime,
    count: u64,
}

impl Injector {
    pub(crate) fn new(env: &Env, model: SharedModel, end: MonotonicTime) -> Self {
        let mut rng = env.rng("faults");
        // Calm histories let workloads progress, stormy ones overlap their faults.
        let max_gap_millis = *pick(&mut rng, &[6_000, 15_000, 40_000]);
        let next = env.now() + Duration::from_millis(rng.below(max_gap_millis));
        Self {
            env: env.clone(),
            rng,
            model,
            max_gap_millis,
            next,
            end,
            count: 0,
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Injects faults until `pause`. They may last beyond it.
    pub(crate) async fn inject_until(&mut self, cluster: &mut Cluster, pause: MonotonicTime) {
        loop {
            self.env.sleep_until(self.next.min(pause)).await;
            let now = self.env.now();
            if now >= pause {
                return;
            }

            let max_millis = *pick(&mut self.rng, &[2_000, 15_000, 60_000]);
            let length = Duration::from_millis(self.rng.below(max_millis));
            let until = self.end.min(now + length);
            let text = inject(&mut self.rng, cluster, until);
            lock(&self.model).trace(format_args!("FAULT {text} for {:?}", until - now));

            self.count += 1;
            self.next = now + Duration::from_millis(self.rng.below(self.max_gap_millis));
        }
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
