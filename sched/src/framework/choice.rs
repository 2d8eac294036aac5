use crate::{NodeId, NodeSet, PodInfo, Snapshot, node_set::bits};

/// Which node is taken when several have the most points.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TieBreak {
    /// The one that came into the cluster first, more or less: the lowest [`NodeId`].
    First,
    /// The first by name.
    Name,
    /// Any, drawn by the pod's uid: pods spread, and a question that is asked again gets the same answer.
    #[default]
    Random,
}

/// Fewer nodes than this are all rated.
const LEAST: usize = 100;

/// How many nodes are rated of so many, if `percent` of them are enough. 0 leaves it to the size of the cluster, as kube-scheduler does.
pub(super) fn enough(nodes: usize, percent: usize) -> usize {
    if nodes < LEAST {
        return nodes;
    }
    let percent = match percent {
        0 => 50_usize.saturating_sub(nodes / 125).max(5),
        said => said,
    };
    (nodes * percent / 100).max(LEAST)
}

/// A number that depends on the pod alone, so that trying something on a fork changes no later answer.
pub(super) fn draw(pod: &PodInfo) -> usize {
    // FNV-1a
    let hash = pod.uid.0.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |h, b| {
        (h ^ u64::from(b)).wrapping_mul(0x100_0000_01b3)
    });
    (hash >> 16) as usize
}

/// Puts `count` of `nodes` into `ids`, at even distances, so that they are of all zones however the nodes are numbered.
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
    let seed = draw(pod);
    let mut error = seed % all;
    for (block, word) in nodes.words().iter().enumerate().filter(|(_, w)| **w != 0) {
        // Bresenham's line: of each 64 nodes as many as keep the sum on the way to `count`
        error += word.count_ones() as usize * count;
        let wanted = error / all;
        error %= all;
        // They begin at another node each time, and are taken in their order
        let turn = (seed + block * 7) as u32 % 64;
        let (mut rest, mut taken) = (word.rotate_right(turn), 0_u64);
        for _ in 0..wanted {
            taken |= rest & rest.wrapping_neg();
            rest &= rest.wrapping_sub(1);
        }
        taken = taken.rotate_left(turn);
        while taken != 0 {
            ids.push(NodeId(block as u32 * 64 + taken.trailing_zeros()));
            taken &= taken - 1;
        }
    }
}

/// The best of `ids`, whose points are in `totals`.
pub(super) fn best(
    pod: &PodInfo,
    cluster: &Snapshot,
    ids: &[NodeId],
    totals: &[i64],
    ties: TieBreak,
) -> Option<NodeId> {
    let (mut most, mut count) = (*totals.first()?, 0);
    for total in totals {
        if *total > most {
            std::hint::cold_path();
            (most, count) = (*total, 0);
        }
        count += usize::from(*total == most);
    }
    let mut all = ids.iter().zip(totals);
    let best = match ties {
        TieBreak::First => all.find(|(_, t)| **t == most),
        TieBreak::Name => all
            .filter(|(_, t)| **t == most)
            .min_by_key(|(id, _)| cluster.name(**id)),
        TieBreak::Random => {
            // Counts down without a branch on each tie, which could not be predicted
            let mut left = draw(pod) % count + 1;
            all.find(|(_, t)| {
                left -= usize::from(**t == most);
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
    fn a_sample_has_its_size_and_is_spread_over_all() {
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
