//! Benchmarks the scheduler: throughput on one core with the workloads of scheduler_perf, memory
//! use in a large cluster, and the duration of simulations.
//!
//! Run it with `cargo xtask bench sched [NAME..] [--nodes N] [--json FILE]`.
//! `xtask/bench/README.md` explains the workloads.

mod calibration;
mod memory;
mod simulations;
mod throughput;
mod workloads;

use std::{error::Error, time::Instant};
use workloads::{WORKLOADS, Workload};

/// The cluster size of the table with latencies and ratios.
const NODES: usize = 5_000;
/// The duration of the calibration loop on the reference machine. It scales kube-scheduler's
/// times, which were measured there, to this machine.
const REFERENCE_CALIBRATION_US: f64 = 65.0;

#[expect(clippy::disallowed_methods, reason = "it measures real time")]
fn now() -> Instant {
    Instant::now()
}

fn micros(since: Instant) -> f64 {
    (now() - since).as_secs_f64() * 1e6
}

/// The benchmark results, which are printed as they are measured and collected for the JSON file.
#[derive(Default)]
struct Report {
    /// The members of the JSON object.
    json: Vec<String>,
}

fn main() -> Result<(), Box<dyn Error>> {
    let (mut names, mut sizes, mut json) = (vec![], vec![500, NODES, 50_000], None);
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        match &*arg {
            "--nodes" => {
                let nodes = args.next().and_then(|n| n.parse().ok());
                let nodes = nodes.filter(|n| (500..=1_000_000).contains(n));
                sizes = vec![nodes.ok_or("--nodes requires a number from 500 to 1000000")?];
            }
            "--json" => json = Some(args.next().ok_or("--json requires a file name")?),
            _ => names.push(arg),
        }
    }
    let known = WORKLOADS.iter().map(|w| w.name);
    let known: Vec<_> = known.chain(["simulate", "memory"]).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(format!(
            "unknown workload {name}: expected one of {}",
            known.join(" ")
        )
        .into());
    }
    let wanted = |name: &str| names.is_empty() || names.iter().any(|n| n == name);

    let mut report = Report::default();
    // Measure memory first, before other benchmarks leave freed memory in the heap.
    if wanted("memory") {
        report.memory()?;
    }
    let workloads: Vec<_> = WORKLOADS.iter().filter(|w| wanted(w.name)).collect();
    if !workloads.is_empty() {
        report.workloads(&workloads, &sizes);
    }
    if wanted("simulate") {
        report.simulations();
    }
    if let Some(file) = json {
        std::fs::write(file, format!("{{\n  {}\n}}\n", report.json.join(",\n  ")))?;
    }
    Ok(())
}

impl Report {
    fn memory(&mut self) -> Result<(), Box<dyn Error>> {
        let memory::Memory {
            per_node,
            per_pod,
            caches,
            total,
        } = memory::measure()?;
        let nodes = memory::NODES;
        let pods = memory::PODS;
        let gb = total as f64 / 1e9;
        println!("memory, {nodes} nodes with {pods} pods: {gb:.2} GB");
        let mb = caches / 1_000_000;
        println!("{per_node} bytes per node, {per_pod} bytes per pod, {mb} MB of caches\n");
        self.json.push(format!(
            r#""bytes": {total}, "bytes_per_node": {per_node}, "bytes_per_pod": {per_pod}"#
        ));
        Ok(())
    }

    fn workloads(&mut self, workloads: &[&Workload], sizes: &[usize]) {
        let calibration = calibration::run().as_secs_f64() * 1e6;
        println!(
            "calibration loop: {calibration:.1} us, {REFERENCE_CALIBRATION_US} on the reference machine\n"
        );
        if sizes.contains(&NODES) {
            let headers = ["pods/s", "p50 us", "p99 us", "x threshold", "x algorithm"];
            row(&format!("{NODES} nodes"), headers);
        }
        let (mut json, mut costs) = (vec![], vec![]);
        for workload in workloads {
            for nodes in sizes {
                let throughput::Throughput {
                    rate,
                    p50,
                    p99,
                    digest,
                } = throughput::measure(workload, *nodes);
                let name = workload.name;
                costs.push(format!("{:.1}", 1e6 / rate));
                json.push(format!(
                    r#"{{"name": "{name}", "nodes": {nodes}, "rate": {rate:.0}, "p50_us": {p50:.2}, "p99_us": {p99:.2}, "digest": {digest}}}"#
                ));
                if *nodes != NODES {
                    continue;
                }
                // The estimated time of kube-scheduler's algorithm, scaled to this machine's speed.
                let upstream_ms = workload
                    .upstream_ms
                    .map(|ms| ms * calibration / REFERENCE_CALIBRATION_US);
                let whole = |n: Option<f64>| n.map_or("-".into(), |n| format!("{n:.0}"));
                let cells = [
                    whole(Some(rate)),
                    format!("{p50:.1}"),
                    format!("{p99:.1}"),
                    whole(
                        workload
                            .upstream_threshold
                            .map(|threshold| rate / threshold),
                    ),
                    whole(upstream_ms.map(|ms| rate * ms / 1e3)),
                ];
                row(name, cells);
            }
        }
        println!();
        row("us per pod, by nodes", sizes);
        for (workload, costs) in workloads.iter().zip(costs.chunks(sizes.len())) {
            row(workload.name, costs);
        }
        println!();
        let json = json.join(",\n    ");
        self.json.push(format!(r#""kernel_us": {calibration:.1}"#));
        self.json.push(format!("\"workloads\": [\n    {json}\n  ]"));
    }

    fn simulations(&mut self) {
        println!("simulate, {NODES} nodes with {} pods", simulations::PODS);
        let json = simulations::measure().map(|(name, ms)| {
            row(name, [format!("{ms:.1} ms")]);
            format!(r#""{name}": {ms:.2}"#)
        });
        println!();
        let json = json.join(", ");
        self.json.push(format!(r#""simulate_ms": {{{json}}}"#));
    }
}

fn row(head: &str, cells: impl IntoIterator<Item = impl std::fmt::Display>) {
    let cells: String = cells.into_iter().map(|c| format!("{c:>12}")).collect();
    println!("{head:26}{cells}");
}
