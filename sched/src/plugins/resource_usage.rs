//! Resource utilization and fast arithmetic for the resource score plugins.
//!
//! Source: `pkg/scheduler/framework/plugins/noderesources/resource_allocation.go`.

use crate::{NodeId, PodInfo, ResourceColumns, Resources, Snapshot};
use std::sync::Arc;

pub(super) fn amount_of(resources: &Resources, name: &str) -> i64 {
    match name {
        "cpu" => resources.cpu,
        "memory" => resources.memory,
        "ephemeral-storage" => resources.ephemeral_storage,
        other => resources.others.get(other).copied().unwrap_or(0),
    }
}

/// The inputs for scoring one resource.
pub(super) struct ResourceUsage<'a> {
    pub(super) allocatable: &'a [i64],
    /// The requests of the pods on each node.
    pub(super) requested: &'a [i64],
    /// The request of the incoming pod.
    pub(super) wanted: i64,
    pub(super) weight: i64,
}

/// The columns of the resources that a device class provides, which replace the snapshot's.
pub(super) type DeviceColumns<'a> = Vec<(&'a Arc<str>, ResourceColumns)>;

/// Counts the devices of the named resources that the pod requests, on those of `nodes` that have
/// the resource only through a device class.
///
/// Source: `calculateDRAResourceTotals` in `pkg/scheduler/framework/plugins/noderesources`.
pub(super) fn device_columns<'a>(
    pod: &'a PodInfo,
    cluster: &'a Snapshot,
    weights: &[(Arc<str>, i64)],
    nodes: &[NodeId],
) -> DeviceColumns<'a> {
    let mut all = vec![];
    for (resource, class) in cluster.devices().extended_resources(pod) {
        if weights.iter().all(|(name, _)| name != resource) {
            continue;
        }
        let mut columns = cluster.other(resource).cloned().unwrap_or_default();
        columns.allocatable.resize(cluster.slots(), 0);
        columns.requested.resize(cluster.slots(), 0);
        for &node in nodes.iter().filter(|node| cluster.lacks(resource, **node)) {
            let info = cluster.info(node);
            let counts = info.and_then(|info| cluster.devices().count(class, info));
            let (total, allocated) = counts.unwrap_or_default();
            columns.allocatable[node.index()] = total as i64;
            columns.requested[node.index()] = allocated as i64;
        }
        all.push((resource, columns));
    }
    all
}

/// Returns the columns of the named resources. A resource other than CPU, memory and ephemeral
/// storage is included only if the pod requests it.
pub(super) fn usages<'a>(
    pod: &PodInfo,
    cluster: &'a Snapshot,
    devices: &'a [(&Arc<str>, ResourceColumns)],
    weights: &[(Arc<str>, i64)],
    non_zero: bool,
) -> Vec<ResourceUsage<'a>> {
    let (cpu, memory) = cluster.floors();
    let asked = if non_zero { &pod.floor } else { &pod.requests };
    let usage = |(name, weight): &(Arc<str>, i64)| {
        let wanted = amount_of(asked, name);
        let amounts = match &**name {
            "cpu" => cluster.cpu(),
            "memory" => cluster.memory(),
            "ephemeral-storage" => cluster.ephemeral_storage(),
            other if wanted > 0 => match devices.iter().find(|(own, _)| *own == name) {
                Some((_, columns)) => columns,
                None => cluster.other(other)?,
            },
            _ => return None,
        };
        Some(ResourceUsage {
            allocatable: &amounts.allocatable,
            requested: match &**name {
                "cpu" if non_zero => cpu,
                "memory" if non_zero => memory,
                _ => &amounts.requested,
            },
            wanted,
            weight: *weight,
        })
    };
    weights.iter().filter_map(usage).collect()
}

/// The number of nodes that are scored in one batch.
pub(super) const BATCH_NODES: usize = 64;
/// The exclusive limit for amounts that are divided as floats. [`percent`] explains why that is
/// exact.
const MAX_EXACT_AMOUNT: i64 = 1 << 45;
/// Adding this to a float rounds off its fraction and leaves the integer in the low bits of the
/// mantissa.
const TWO_POW_52: f64 = (1_u64 << 52) as f64;

/// A buffer that makes the amounts of a batch of nodes contiguous.
pub(super) struct GatherBuffer([i64; BATCH_NODES], [i64; BATCH_NODES]);

impl GatherBuffer {
    pub(super) fn new() -> Self {
        Self([0; BATCH_NODES], [0; BATCH_NODES])
    }

    /// Returns the allocatable and requested amounts of `nodes`, which must be in ascending order.
    ///
    /// Returns `None` if a node lacks the resource, or an amount is negative or beyond
    /// [`MAX_EXACT_AMOUNT`].
    pub(super) fn columns<'a>(
        &'a mut self,
        usage: &ResourceUsage<'a>,
        nodes: &[NodeId],
    ) -> Option<(&'a [i64], &'a [i64])> {
        let span = nodes.first()?.index()..nodes.last()?.index() + 1;
        let (allocatable, used) = if span.len() == nodes.len() {
            (&usage.allocatable[span.clone()], &usage.requested[span])
        } else {
            for ((allocatable, used), node) in self.0.iter_mut().zip(&mut self.1).zip(nodes) {
                *allocatable = usage.allocatable[node.index()];
                *used = usage.requested[node.index()];
            }
            (&self.0[..nodes.len()], &self.1[..nodes.len()])
        };
        let each = allocatable.iter().zip(used);
        let bits = each.fold(usage.wanted, |bits, (allocatable, used)| {
            bits | allocatable.wrapping_sub(1) | used
        });
        (0..MAX_EXACT_AMOUNT)
            .contains(&bits)
            .then_some((allocatable, used))
    }
}

/// Converts an integer in `0..2^52` to a float. Unlike a cast, this is vectorised on baseline
/// x86-64.
pub(super) fn float(n: i64) -> f64 {
    f64::from_bits(n as u64 | TWO_POW_52.to_bits()) - TWO_POW_52
}

/// Returns `part` as a percentage of `whole`, rounded down. Requires `0 <= part <= whole` and
/// `whole > 0`.
pub(super) fn percent(part: i64, whole: i64) -> i64 {
    // Float division takes a third of the time of integer division, and is exact below 2^45: the
    // quotient is at most 100, a non-integer quotient is at least 2^-45 below the next integer, and
    // the rounding error is at most 2^-47.
    if whole < MAX_EXACT_AMOUNT {
        floor(part as f64 * 100.0 / whole as f64)
    } else {
        (i128::from(part) * 100 / i128::from(whole)) as i64
    }
}

/// Rounds down a number from 0 to 2^51. A cast is slower because it also handles values outside
/// that range.
pub(super) fn floor(x: f64) -> i64 {
    let near = x + TWO_POW_52;
    let above = i64::from(near - TWO_POW_52 > x);
    near.to_bits() as i64 - TWO_POW_52.to_bits() as i64 - above
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        NodeInfo, ScorePlugin,
        plugins::{BalancedAllocation, NodeResourcesFit},
    };
    use luthier_env::Rng;

    #[test]
    fn batched_scores_match_scalar_formulas() {
        let mut rng = Rng::new(1);
        let mut below = |most: i64| rng.below(most as u64) as i64;
        let pod_requesting =
            |cpu, memory| PodInfo::new("p").with_requests(Resources::new(cpu, memory));
        let mut cluster = Snapshot::default();
        let mut expected = vec![];
        let wanted = [100, 1 << 28];
        for n in 0..2_000 {
            // Some nodes are too large for the float path, and some are overcommitted.
            let unit = if n % 500 == 7 { 1 << 50 } else { 1 << 30 };
            let allocatable = [1_000 * (1 + below(8)), unit * (1 + below(16))];
            let used = allocatable.map(|allocatable| allocatable / 200 * (1 + below(220)));
            let resources = Resources::new(allocatable[0], allocatable[1]);
            let node = cluster.set_node(NodeInfo::new(format!("n{n}")).with_allocatable(resources));
            cluster.place(&pod_requesting(used[0], used[1]).into(), node);
            let free =
                |r: usize| (allocatable[r] - used[r] - wanted[r]).max(0) * 100 / allocatable[r];
            let balance = |more: [i64; 2]| {
                let part = |r: usize| ((used[r] + more[r]) as f64 / allocatable[r] as f64).min(1.0);
                ((1.0 - ((part(0) - part(1)) / 2.0).abs()) * 100.0) as i64
            };
            expected.push((
                (free(0) + free(1)) / 2,
                50 + (50 + balance(wanted) - balance([0, 0])) / 2,
            ));
        }
        let pod = pod_requesting(wanted[0], wanted[1]);
        for step in [1, 3] {
            let nodes: Vec<_> = cluster.nodes().iter().step_by(step).collect();
            let (mut fit, mut balanced) = (vec![0; nodes.len()], vec![0; nodes.len()]);
            NodeResourcesFit::default().score(&pod, &cluster, &nodes, &mut fit);
            BalancedAllocation::default().score(&pod, &cluster, &nodes, &mut balanced);
            for (i, node) in nodes.iter().enumerate() {
                assert_eq!((fit[i], balanced[i]), expected[node.index()], "{node:?}");
            }
        }
    }

    #[test]
    fn percent_matches_integer_division() {
        let mut rng = Rng::new(1);
        for _ in 0..200_000 {
            let whole = 1 + (rng.next_u64() >> (19 + rng.below(44))) as i64;
            let near = rng.below(101) as i64 * whole / 100 + rng.below(3) as i64 - 1;
            for part in [near.clamp(0, whole), rng.below(whole as u64) as i64] {
                let exact = i128::from(part) * 100 / i128::from(whole);
                assert_eq!(i128::from(percent(part, whole)), exact, "{part} of {whole}");
            }
        }
    }
}
