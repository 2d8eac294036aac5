//! A fixed loop that measures the machine's speed: it filters and scores all nodes for one pod,
//! without caches or framework.

use crate::{NODES, now};
use std::{hint::black_box, time::Duration};

const RUNS: usize = 400;

/// Returns the median time to compute resource fit, LeastAllocated and BalancedAllocation for one
/// pod.
pub(crate) fn run() -> Duration {
    let cpu: Vec<i64> = (0..NODES).map(|n| 4_000 + n as i64 % 7).collect();
    let memory: Vec<i64> = (0..NODES).map(|n| (32 << 30) + n as i64 % 5).collect();
    let used: Vec<(i64, i64)> = (0..NODES)
        .map(|n| (n as i64 % 3_000, (n as i64 % 30) << 30))
        .collect();
    let mut times: Vec<_> = (0..RUNS)
        .map(|run| {
            let start = now();
            black_box(best_node(black_box(&cpu), &memory, &used, run as i64));
            now() - start
        })
        .collect();
    times.sort_unstable();
    times[RUNS / 2]
}

fn best_node(cpu: &[i64], memory: &[i64], used: &[(i64, i64)], extra_cpu: i64) -> (i64, usize) {
    let mut best = (i64::MIN, 0);
    for (i, ((cpu, memory), used)) in cpu.iter().zip(memory).zip(used).enumerate() {
        let with = (used.0 + 100 + extra_cpu, used.1 + (500 << 20));
        if with.0 > *cpu || with.1 > *memory {
            continue;
        }
        let least = ((cpu - with.0) * 100 / cpu + (memory - with.1) * 100 / memory) / 2;
        let balance = |used: (i64, i64)| {
            let a = used.0 as f64 / *cpu as f64;
            let b = used.1 as f64 / *memory as f64;
            ((1.0 - ((a - b) / 2.0).abs()) * 100.0) as i64
        };
        let score = least + 50 + (50 + balance(with) - balance(*used)) / 2;
        if score > best.0 {
            best = (score, i);
        }
    }
    best
}
