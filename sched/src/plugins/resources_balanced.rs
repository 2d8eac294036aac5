//! Source: `pkg/scheduler/framework/plugins/noderesources/balanced_allocation.go`.

use super::resource_usage::{
    BATCH_NODES, GatherBuffer, ResourceUsage, device_columns, float, floor, usages,
};
use crate::{NodeId, PodInfo, Scope, ScorePlugin, Snapshot};
use std::{iter::zip, sync::Arc};

/// A score plugin that prefers nodes on which the pod makes CPU and memory utilization more even,
/// so that neither is stranded.
#[doc(alias = "NodeResourcesBalancedAllocation")]
#[derive(Debug)]
pub struct BalancedAllocation {
    resources: Vec<(Arc<str>, i64)>,
}

impl Default for BalancedAllocation {
    /// Balances CPU and memory.
    fn default() -> Self {
        Self::new(["cpu".into(), "memory".into()])
    }
}

impl BalancedAllocation {
    /// Creates a plugin that balances the resources with the given Kubernetes names.
    pub fn new(resources: impl IntoIterator<Item = Arc<str>>) -> Self {
        Self {
            resources: resources.into_iter().map(|name| (name, 1)).collect(),
        }
    }
}

/// Returns the balance of `node` after adding `extra` to the requests of each resource.
fn balance_on(
    usages: &[ResourceUsage<'_>],
    node: usize,
    extra: fn(&ResourceUsage<'_>) -> i64,
) -> i64 {
    let used = |s: &ResourceUsage<'_>| (s.requested[node] + extra(s)) as f64;
    let allocatable = |s: &ResourceUsage<'_>| s.allocatable[node] as f64;
    let present = usages.iter().filter(|s| s.allocatable[node] != 0);
    balance(present.map(|s| (used(s) / allocatable(s)).min(1.0)))
}

/// Computes [`balance`] for two resources.
fn balance_of_two(a: f64, b: f64) -> i64 {
    floor((1.0 - ((a - b) / 2.0).abs()) * 100.0)
}

/// Returns a value from 50 (one resource is fully used, the other unused) to 100 (all are used
/// equally).
fn balance(fractions: impl Iterator<Item = f64> + Clone) -> i64 {
    let count = fractions.clone().count();
    let deviation = match count {
        0 | 1 => 0.0,
        2 => {
            let mut pair = fractions;
            return balance_of_two(pair.next().unwrap_or(0.0), pair.next().unwrap_or(0.0));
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

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Load
    }

    fn stands_alone(&self) -> bool {
        true
    }

    /// Skips pods without requests, which would otherwise all prefer the same node.
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> bool {
        let devices = device_columns(pod, cluster, &self.resources, &[]);
        let usages = usages(pod, cluster, &devices, &self.resources, false);
        usages.iter().any(|s| s.wanted > 0)
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        let devices = device_columns(pod, cluster, &self.resources, nodes);
        let usages = usages(pod, cluster, &devices, &self.resources, false);
        // Both balances are in `50..=100`, so the sum is not negative.
        let score = |with: i64, without: i64| 50 + ((50 + with - without) as u64 / 2) as i64;
        let (mut first, mut second) = (GatherBuffer::new(), GatherBuffer::new());
        for (nodes, out) in nodes.chunks(BATCH_NODES).zip(out.chunks_mut(BATCH_NODES)) {
            if let [a, b] = &usages[..]
                && let Some(of_a) = first.columns(a, nodes)
                && let Some(of_b) = second.columns(b, nodes)
            {
                // The same computation as below, in a loop that the compiler vectorises.
                let fraction = |(allocatable, used): (&i64, &i64), extra| {
                    (float(used + extra) / float(*allocatable)).min(1.0)
                };
                let columns = zip(zip(of_a.0, of_a.1), zip(of_b.0, of_b.1));
                for (out, (x, y)) in zip(out, columns) {
                    let with = balance_of_two(fraction(x, a.wanted), fraction(y, b.wanted));
                    *out = score(with, balance_of_two(fraction(x, 0), fraction(y, 0)));
                }
            } else {
                for (out, node) in zip(out, nodes) {
                    let with = balance_on(&usages, node.index(), |s| s.wanted);
                    *out = score(with, balance_on(&usages, node.index(), |_| 0));
                }
            }
        }
    }
}
