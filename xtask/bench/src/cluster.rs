//! The `cluster` benchmark: a whole control plane under load, beside Kubernetes.
//!
//! [`DESCRIPTION`] has the load, the phases and the figures. The load follows
//! `clusterloader2/testing/load` of kubernetes/perf-tests, with these differences:
//!
//! - Objects are created as fast as the server accepts them, not at ten pods a second.
//! - Jobs complete at once. None has 250 pods, so that nearly all pods keep running.
//! - An update also rolls Deployments and StatefulSets, and deletion is by namespace.
//! - There are no persistent volumes, and no kube-proxy watches from each node.
//! - Nodes read a pod's ConfigMap and Secret without watching them, report one status for a pod,
//!   request no tokens, and write no Events.
//!
//! The driver shares the machine with the system. It runs on one thread, reads its sockets in
//! batches, decodes only the fields that it needs, and learns of progress from watches.

mod client;
mod comparison;
pub(crate) mod differential;
mod driver;
mod latencies;
mod manifests;
mod mounts;
mod node;
mod object;
mod observed;
mod phases;
mod plan;
mod protobuf;
mod report;
mod restart;
mod watch;

use crate::{
    Outcome,
    measurements::Measurements,
    systems::{self, Parts, Product, System},
};
use clap::{Args, builder::RangedU64ValueParser};
use driver::Driver;
use luthier::env::Env;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use phases::Phase;
use plan::{Plan, Shape};
use report::Report;
use std::{collections::BTreeSet, time::Duration};

/// The end of `--help`.
pub(crate) const DESCRIPTION: &str = "\
The benchmark `cluster`:
  Runs `luthier server` on Raft, then kube-apiserver, etcd, kube-controller-manager and
  kube-scheduler with raised rate limits. Data goes to $TMPDIR, which should be on a disk.

  A node is a client with its own certificate, HTTP/2 connection, Lease and watch of its pods. It
  reports a pod as Ready or Succeeded, reads its ConfigMap and Secret unless another of its pods has
  them, and removes it once it is deleted. It uses protobuf, as do the driver's watches and lists.

  In each namespace, a quarter of the pods are in groups of 250, a quarter in groups of 30, and the
  rest in groups of 5. One group of 30 and one of 5 are StatefulSets, and one of each are Jobs. The
  others are Deployments with a ConfigMap and a Secret; every second one has a Service. One
  DaemonSet adds a pod for each node.

  A phase ends when pods, statuses and EndpointSlices are as expected:
    nodes    registers the nodes
    create   creates the load, and lists all pods three times meanwhile
    rest     does nothing for 10 s
    probe    lists all pods three times, and times up to 200 new pods until their nodes see them
    scale    gives each Deployment and StatefulSet between half and 1.5 times its pods
    update   rolls the DaemonSet, and every tenth Deployment and StatefulSet of each size
    restart  kills Luthier with SIGKILL, times the first new pod of a Deployment until it is bound,
             and counts the other objects that change, except Leases and Events; left out beside
             Kubernetes, so that both systems begin `delete` after the same work
    delete   deletes the namespaces

  CPU time and memory are sums over the system's processes. The resident sets are sampled every
  250 ms, and the kernel's high-water mark makes Luthier's overall peak exact. CPU time for a pod is
  divided by the pods that the phase creates, replaces or deletes. Added memory for a pod is the
  rise during `create`. A p99 is that of the slowest pair of verb and resource, as clients see it,
  with retries and up to 2 ms of the driver's. Ratios are Kubernetes' figure divided by Luthier's.
  The run fails if a phase exceeds --phase-seconds.

  With several sizes, as in --nodes 50,500,5000, each runs on a new system. Growth is a figure for a
  pod divided by that of the size before. --service-endpoints and --jobs apply to the largest size,
  and in proportion to the others.";

/// The descriptors that the driver or a server needs besides one for each node.
const SPARE_DESCRIPTORS: usize = 256;
/// The driver's pause when it has no work. Frames gather meanwhile, as in the buffers of a network,
/// so that the servers do not wake the driver for each, and one read gets several.
const IDLE_PAUSE: Duration = Duration::from_millis(2);

#[derive(Args, Debug)]
#[command(next_help_heading = "Options of `cluster`")]
pub(crate) struct Options {
    /// Number of nodes, or several numbers, comma-separated
    #[arg(long, default_value = "100", value_delimiter = ',', value_parser = between(1, 16_000))]
    nodes: Vec<usize>,
    /// Pods for each node, besides that of the DaemonSet
    #[arg(long, default_value_t = 30, value_parser = between(1, 60))]
    pods_per_node: usize,
    /// Number of namespaces [default: one for each 100 nodes]
    #[arg(long, value_parser = between(1, 10_000))]
    namespaces: Option<usize>,
    /// Put this many of the pods into one Deployment behind one Service
    #[arg(long, default_value_t = 0, value_name = "PODS", value_parser = between(0, 1_000_000))]
    service_endpoints: usize,
    /// Put this many of the pods into Jobs of one pod, all in one namespace
    #[arg(long, default_value_t = 0, value_parser = between(0, 1_000_000))]
    jobs: usize,
    /// Systems to measure, comma-separated [default: both, if Kubernetes is installed]
    #[arg(long, value_delimiter = ',')]
    systems: Vec<Product>,
    /// Phases to leave out, comma-separated
    #[arg(long, value_delimiter = ',', value_name = "PHASES")]
    skip: Vec<Phase>,
    /// Time limit of each phase
    #[arg(long, default_value_t = 1800, value_parser = clap::value_parser!(u64).range(1..))]
    phase_seconds: u64,
}

fn between(least: u64, most: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(least..=most)
}

/// Measures each size and system in turn. The failure of one does not keep others from running.
pub(crate) fn run(measurements: &mut Measurements, options: &Options) -> Outcome {
    let sizes = BTreeSet::from_iter(options.nodes.iter().copied());
    let largest = Shape {
        nodes: *sizes.last().ok_or("--nodes is empty")?,
        pods_per_node: options.pods_per_node,
        namespaces: options.namespaces,
        service_endpoints: options.service_endpoints,
        jobs: options.jobs,
    };
    let plans = sizes
        .iter()
        .map(|&nodes| Plan::new(&largest.reduced_to(nodes)));
    let plans = plans.collect::<Outcome<Vec<_>>>()?;
    raise_descriptor_limit(largest.nodes)?;

    let mut products = options.systems.clone();
    if products.is_empty() {
        products = systems::installed(Parts::All);
    }
    let mut phases = Phase::ALL.to_vec();
    phases.retain(|phase| !options.skip.contains(phase));
    if products.contains(&Product::Kubernetes) {
        phases.retain(|phase| *phase != Phase::Restart);
    }
    let limit = Duration::from_secs(options.phase_seconds);

    let mut reports = Vec::new();
    let mut failures = Vec::new();
    for plan in &plans {
        eprintln!("  {} nodes, {} pods", plan.nodes, plan.pods());
        for &product in &products {
            let runtime = runtime()?;
            let mut report = Report::new(product, plan.nodes, plan.pods());
            if let Err(why) = runtime.block_on(measure(&mut report, plan, &phases, limit)) {
                let why = luthier::core::error_chain(&*why);
                failures.push(format!("{product}, {} nodes: {why}", plan.nodes));
            }
            reports.push(report);
        }
    }

    comparison::publish(measurements, &reports);
    if failures.is_empty() {
        return Ok(());
    }
    Err(failures.join("\n").into())
}

async fn measure(report: &mut Report, plan: &Plan, phases: &[Phase], limit: Duration) -> Outcome {
    let env = Env::real();
    let system = System::start(&env, report.product, Parts::All).await?;
    let driver = Driver::start(&env, system, plan).await?;

    for &phase in phases {
        report.measure(&driver, phase, limit).await?;
    }
    report.finish();
    Ok(())
}

/// Returns the driver's runtime for one system. Dropping it ends the nodes and watches.
fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_park(pause)
        .build()
}

#[expect(
    clippy::disallowed_methods,
    reason = "a timer would wake for each socket"
)]
fn pause() {
    std::thread::sleep(IDLE_PAUSE);
}

/// Raises the soft limit on open files, which the servers inherit.
fn raise_descriptor_limit(nodes: usize) -> Outcome {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let needed = nodes + SPARE_DESCRIPTORS;
    if hard < needed as u64 {
        let fault = format!("{nodes} nodes need {needed} open files, but the hard limit is {hard}");
        return Err(format!("{fault}; raise it with `ulimit -Hn`").into());
    }
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?)
}
