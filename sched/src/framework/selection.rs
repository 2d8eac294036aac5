//! Samples the nodes to score and selects the winner.
//!
//! Sampling limits only scoring, and filters see all nodes. If all of a pod's scores are cached,
//! the best of all nodes is chosen, because that is cheaper than sampling.
//!
//! Source: `pkg/scheduler/schedule_one.go`.

use crate::{NodeId, NodeSet, PodInfo, Snapshot, node_set::bits};

/// The rule for choosing among nodes that share the highest score.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TieBreak {
    /// The lowest [`NodeId`], which is usually the node that was added first.
    First,
    /// The first node in name order.
    Name,
    /// A node chosen by a hash of the pod's UID. Pods spread, and decisions are repeatable.
    #[default]
    Random,
}

/// Clusters with fewer nodes are scored in full (`minFeasibleNodesToFind`).
const MIN_NODES_TO_SCORE: usize = 100;

/// Returns how many of `nodes` nodes to score. A `percent` of 0 selects kube-scheduler's adaptive
/// default.
pub(super) fn num_nodes_to_score(nodes: usize, percent: usize) -> usize {
    if nodes < MIN_NODES_TO_SCORE {
        return nodes;
    }
    let percent = match percent {
        0 => 50_usize.saturating_sub(nodes / 125).max(5),
        configured => configured,
    };
    (nodes * percent / 100).max(MIN_NODES_TO_SCORE)
}

/// Returns a pseudo-random number that depends only on the pod, so that a dry run on a fork changes
/// no later decision.
pub(super) fn uid_hash(pod: &PodInfo) -> usize {
    // FNV-1a
    let hash = pod.uid.0.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |h, b| {
        (h ^ u64::from(b)).wrapping_mul(0x100_0000_01b3)
    });
    (hash >> 16) as usize
}

/// Writes `count` evenly spaced `nodes` to `ids`, so that the sample covers all zones however the
/// nodes are numbered.
pub(super) fn sample(pod: &PodInfo, nodes: &NodeSet, count: usize, ids: &mut Vec<NodeId>) {
    ids.clear();
    let all = nodes.len();
    if count >= all {
        for (block, word) in nodes.words().iter().enumerate() {
            let first = block as u32 * 64;
            match *word {
                u64::MAX => ids.extend((first..first + 64).map(NodeId)),
                0 => {}
                word => ids.extend(bits(word).map(|bit| NodeId(first + bit as u32))),
            }
        }
        return;
    }
    let seed = uid_hash(pod);
    let mut error = seed % all;
    for (block, word) in nodes.words().iter().enumerate().filter(|(_, w)| **w != 0) {
        // Bresenham's algorithm: take enough nodes from each word to stay on course for `count`.
        error += word.count_ones() as usize * count;
        let wanted = error / all;
        error %= all;
        // Start at a different bit in each word, and take consecutive nodes from there.
        let rotation = (seed + block * 7) as u32 % 64;
        let mut rest = word.rotate_right(rotation);
        let mut taken = 0_u64;
        for _ in 0..wanted {
            taken |= rest & rest.wrapping_neg();
            rest &= rest.wrapping_sub(1);
        }
        taken = taken.rotate_left(rotation);
        while taken != 0 {
            ids.push(NodeId(block as u32 * 64 + taken.trailing_zeros()));
            taken &= taken - 1;
        }
    }
}

/// Returns the node of `ids` with the highest score in `totals`.
pub(super) fn best(
    pod: &PodInfo,
    cluster: &Snapshot,
    ids: &[NodeId],
    totals: &[i64],
    ties: TieBreak,
) -> Option<NodeId> {
    let mut max_score = *totals.first()?;
    let mut count = 0;
    for total in totals {
        if *total > max_score {
            std::hint::cold_path();
            (max_score, count) = (*total, 0);
        }
        count += usize::from(*total == max_score);
    }
    let mut all = ids.iter().zip(totals);
    let best = match ties {
        TieBreak::First => all.find(|(_, t)| **t == max_score),
        TieBreak::Name => all
            .filter(|(_, t)| **t == max_score)
            .min_by_key(|(id, _)| cluster.name(**id)),
        TieBreak::Random => {
            // Count down without branching on each tie, because that branch is unpredictable.
            let mut left = uid_hash(pod) % count + 1;
            all.find(|(_, t)| {
                left -= usize::from(**t == max_score);
                left == 0
            })
        }
    };
    best.map(|(id, _)| *id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_has_requested_size_and_is_evenly_spread() {
        let nodes = NodeSet::first(5000);
        for pod in ["a", "b", "c"] {
            let mut ids = vec![];
            sample(&PodInfo::new(pod), &nodes, 500, &mut ids);
            assert!((500..=501).contains(&ids.len()));
            assert!(ids.is_sorted());
            for part in 0..10 {
                let here = ids.iter().filter(|id| id.0 / 500 == part).count();
                assert!((40..=60).contains(&here), "{here}");
            }
        }
    }
}
