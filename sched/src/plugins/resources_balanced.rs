use super::shares::{BATCH, Gather, Share, float, floor, shares};
use crate::{NodeId, PodInfo, Scope, ScorePlugin, Snapshot};
use std::{iter::zip, sync::Arc};

/// Prefers nodes on which the pod brings the use of cpu and memory closer together, so that neither is left over alone.
#[derive(Debug)]
pub struct BalancedAllocation {
    resources: Vec<(Arc<str>, i64)>,
}

impl Default for BalancedAllocation {
    /// Over cpu and memory.
    fn default() -> Self {
        Self::new(["cpu".into(), "memory".into()])
    }
}

impl BalancedAllocation {
    /// Over the given resources, by their names in Kubernetes.
    pub fn new(resources: impl IntoIterator<Item = Arc<str>>) -> Self {
        Self {
            resources: resources.into_iter().map(|name| (name, 1)).collect(),
        }
    }
}

/// How balanced a node is once so much more is used.
fn balance_on(shares: &[Share<'_>], node: usize, more: fn(&Share<'_>) -> i64) -> i64 {
    let used = |s: &Share<'_>| (s.requested[node] + more(s)) as f64;
    let has = |s: &Share<'_>| s.allocatable[node] as f64;
    let there = shares.iter().filter(|s| s.allocatable[node] != 0);
    balance(there.map(|s| (used(s) / has(s)).min(1.0)))
}

/// [`balance`] for two resources.
fn even(a: f64, b: f64) -> i64 {
    floor((1.0 - ((a - b) / 2.0).abs()) * 100.0)
}

/// From 50 (one resource is all used, the other not at all) to 100 (all are used alike).
fn balance(fractions: impl Iterator<Item = f64> + Clone) -> i64 {
    let count = fractions.clone().count();
    let deviation = match count {
        0 | 1 => 0.0,
        2 => {
            let mut pair = fractions;
            return even(pair.next().unwrap_or(0.0), pair.next().unwrap_or(0.0));
        }
        _ => {
            let mean = fractions.clone().sum::<f64>() / count as f64;
            let squares: f64 = fractions.map(|f| (f - mean) * (f - mean)).sum();
            (squares / count as f64).sqrt()
        }
    };
    ((1.0 - deviation) * 100.0) as i64
}

impl ScorePlugin for BalancedAllocation {
    fn name(&self) -> &'static str {
        "NodeResourcesBalancedAllocation"
    }

    fn scope(&self) -> Scope {
        Scope::Load
    }

    fn stands_alone(&self) -> bool {
        true
    }

    /// Pods that ask for nothing would all be drawn to the same node.
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> bool {
        let shares = shares(pod, cluster, &self.resources, false);
        shares.iter().any(|s| s.wanted > 0)
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        let shares = shares(pod, cluster, &self.resources, false);
        // Neither balance is below 50 or above 100, so the sum is not negative
        let points = |with: i64, without: i64| 50 + ((50 + with - without) as u64 / 2) as i64;
        let (mut first, mut second) = (Gather::new(), Gather::new());
        for (nodes, out) in nodes.chunks(BATCH).zip(out.chunks_mut(BATCH)) {
            if let [a, b] = &shares[..]
                && let Some(of_a) = first.columns(a, nodes)
                && let Some(of_b) = second.columns(b, nodes)
            {
                // The same as below, in a loop that the compiler vectorises
                let part =
                    |(has, used): (&i64, &i64), more| (float(used + more) / float(*has)).min(1.0);
                let columns = zip(zip(of_a.0, of_a.1), zip(of_b.0, of_b.1));
                for (out, (x, y)) in zip(out, columns) {
                    let with = even(part(x, a.wanted), part(y, b.wanted));
                    *out = points(with, even(part(x, 0), part(y, 0)));
                }
            } else {
                for (out, node) in zip(out, nodes) {
                    let with = balance_on(&shares, node.index(), |s| s.wanted);
                    *out = points(with, balance_on(&shares, node.index(), |_| 0));
                }
            }
        }
    }
}
