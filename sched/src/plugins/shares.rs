//! How much of each resource is used, for the scores that look at it.

use crate::{NodeId, PodInfo, Resources, Snapshot};
use std::sync::Arc;

pub(super) fn amount_of(resources: &Resources, name: &str) -> i64 {
    match name {
        "cpu" => resources.cpu,
        "memory" => resources.memory,
        "ephemeral-storage" => resources.ephemeral_storage,
        other => resources.others.get(other).copied().unwrap_or(0),
    }
}

/// One resource, as a score looks at it.
pub(super) struct Share<'a> {
    pub(super) allocatable: &'a [i64],
    /// By the pods that are there.
    pub(super) requested: &'a [i64],
    /// By the pod that is to come.
    pub(super) wanted: i64,
    pub(super) weight: i64,
}

/// The columns of the named resources. Those that only some nodes have count for pods that ask for them alone.
pub(super) fn shares<'a>(
    pod: &PodInfo,
    cluster: &'a Snapshot,
    weights: &[(Arc<str>, i64)],
    with_floors: bool,
) -> Vec<Share<'a>> {
    let (cpu, memory) = cluster.floors();
    let asked = if with_floors {
        &pod.floor
    } else {
        &pod.requests
    };
    let share = |(name, weight): &(Arc<str>, i64)| {
        let wanted = amount_of(asked, name);
        let amounts = match &**name {
            "cpu" => cluster.cpu(),
            "memory" => cluster.memory(),
            "ephemeral-storage" => cluster.ephemeral_storage(),
            other if wanted > 0 => cluster.other(other)?,
            _ => return None,
        };
        Some(Share {
            allocatable: &amounts.allocatable,
            requested: match &**name {
                "cpu" if with_floors => cpu,
                "memory" if with_floors => memory,
                _ => &amounts.requested,
            },
            wanted,
            weight: *weight,
        })
    };
    weights.iter().filter_map(share).collect()
}

/// So many nodes are scored at a time.
pub(super) const BATCH: usize = 64;
/// Amounts below it are divided as floating-point numbers; [`percent`] says why they may be.
const EXACT: i64 = 1 << 45;
/// Beside this there is no room for a fraction, and a whole number stands in the lowest bits.
const LARGE: f64 = (1_u64 << 52) as f64;

/// Room to lay the amounts of a batch of nodes side by side.
pub(super) struct Gather([i64; BATCH], [i64; BATCH]);

impl Gather {
    pub(super) fn new() -> Self {
        Self([0; BATCH], [0; BATCH])
    }

    /// What is allocatable and what is requested on `nodes`, which ascend. `None`: one has nothing of the resource, or an amount is negative
    /// or beyond [`EXACT`].
    pub(super) fn columns<'a>(
        &'a mut self,
        share: &Share<'a>,
        nodes: &[NodeId],
    ) -> Option<(&'a [i64], &'a [i64])> {
        let span = nodes.first()?.index()..nodes.last()?.index() + 1;
        let (has, used) = if span.len() == nodes.len() {
            (&share.allocatable[span.clone()], &share.requested[span])
        } else {
            for ((has, used), node) in self.0.iter_mut().zip(&mut self.1).zip(nodes) {
                *has = share.allocatable[node.index()];
                *used = share.requested[node.index()];
            }
            (&self.0[..nodes.len()], &self.1[..nodes.len()])
        };
        let each = has.iter().zip(used);
        let bits = each.fold(share.wanted, |bits, (has, used)| {
            bits | has.wrapping_sub(1) | used
        });
        (0..EXACT).contains(&bits).then_some((has, used))
    }
}

/// A number from 0 to below 2^52. A cast says the same, but is not vectorised on baseline x86-64.
pub(super) fn float(n: i64) -> f64 {
    f64::from_bits(n as u64 | LARGE.to_bits()) - LARGE
}

/// `part` of `whole` in percent, rounded down. Neither is negative, and `part` is no more than `whole`, which is not 0.
pub(super) fn percent(part: i64, whole: i64) -> i64 {
    // A division of floating-point numbers takes a third of the time of one of integers. Below 2^45 it is as exact: the quotient is at most 100, and when it is no
    // whole number it is at least 2^-45 below the next, while it is rounded by at most 2^-47.
    if whole < EXACT {
        floor(part as f64 * 100.0 / whole as f64)
    } else {
        (i128::from(part) * 100 / i128::from(whole)) as i64
    }
}

/// The whole part of a number from 0 to 2^51. A cast says the same, and has to think of all other numbers for it.
pub(super) fn floor(x: f64) -> i64 {
    let near = x + LARGE;
    let above = i64::from(near - LARGE > x);
    near.to_bits() as i64 - LARGE.to_bits() as i64 - above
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
    fn batches_are_scored_by_the_plain_formulas() {
        let mut chance = Rng::new(1);
        let mut below = |most: i64| chance.below(most as u64) as i64;
        let asking = |cpu, memory| PodInfo::new("p").with_requests(Resources::new(cpu, memory));
        let (mut cluster, mut expected) = (Snapshot::default(), vec![]);
        let wanted = [100, 1 << 28];
        for n in 0..2_000 {
            // Some nodes are too large for floating point, and some are overcommitted
            let unit = if n % 500 == 7 { 1 << 50 } else { 1 << 30 };
            let has = [1_000 * (1 + below(8)), unit * (1 + below(16))];
            let used = has.map(|has| has / 200 * (1 + below(220)));
            let room = Resources::new(has[0], has[1]);
            let node = cluster.set_node(NodeInfo::new(format!("n{n}")).with_allocatable(room));
            cluster.place(&asking(used[0], used[1]).into(), node);
            let free = |r: usize| (has[r] - used[r] - wanted[r]).max(0) * 100 / has[r];
            let balance = |more: [i64; 2]| {
                let part = |r: usize| ((used[r] + more[r]) as f64 / has[r] as f64).min(1.0);
                ((1.0 - ((part(0) - part(1)) / 2.0).abs()) * 100.0) as i64
            };
            expected.push((
                (free(0) + free(1)) / 2,
                50 + (50 + balance(wanted) - balance([0, 0])) / 2,
            ));
        }
        let pod = asking(wanted[0], wanted[1]);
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
    fn a_percentage_is_that_of_integers() {
        let mut chance = Rng::new(1);
        for _ in 0..200_000 {
            let whole = 1 + (chance.next_u64() >> (19 + chance.below(44))) as i64;
            let near = chance.below(101) as i64 * whole / 100 + chance.below(3) as i64 - 1;
            for part in [near.clamp(0, whole), chance.below(whole as u64) as i64] {
                let exact = i128::from(part) * 100 / i128::from(whole);
                assert_eq!(i128::from(percent(part, whole)), exact, "{part} of {whole}");
            }
        }
    }
}
