//! The memory and CPU time of a node's processes.

use crate::{
    Outcome,
    process::{cpu_time, megabytes},
};
use std::{fs, time::Duration};

/// Returns the shims of the node with this id, and the process that forks them.
pub(super) fn shims(node_id: &str) -> impl Iterator<Item = u32> {
    let run_dir = format!("\0/run/luthier/{node_id}");
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let own = processes.filter(move |process| {
        let line = fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
        line.starts_with("luthier-") && line.contains(&run_dir)
    });
    own.filter_map(|process| process.file_name().to_str()?.parse().ok())
}

/// Returns the sum of the proportional set sizes in megabytes, in which a shared page counts once.
pub(super) fn memory(pids: &[u32]) -> Outcome<f64> {
    let of = |pid| {
        megabytes(
            &fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?,
            "Pss",
        )
    };
    pids.iter().map(of).sum()
}

pub(super) fn cpu(pids: &[u32]) -> Outcome<Duration> {
    pids.iter().map(|pid| cpu_time(*pid, true)).sum()
}
