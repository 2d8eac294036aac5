//! `cargo xtask bench`: runs benchmarks in a release build, and prints each measurement.

mod api;
mod availability;
mod churn;
mod cluster;
mod inprocess;
mod measurements;
mod net;
mod nodes;
mod objects;
mod pods;
mod process;
mod requests;
mod scheduling;
mod server;
mod systems;
mod test_cluster;
mod test_server;
mod up;

use availability::{SCENARIOS, Scenario, Size};
use clap::{Parser, builder::PossibleValue};
use futures::future::{BoxFuture, FutureExt};
use measurements::Measurements;
use scheduling::Transport;
use std::process::ExitCode;

/// The result of a step whose failure ends the benchmark.
type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A benchmark: its name, description and entry point.
struct Bench(
    &'static str,
    &'static str,
    for<'a> fn(&'a mut Measurements, Option<&'a str>) -> BoxFuture<'a, Outcome>,
);

const BENCHES: &[Bench] = &[
    Bench(
        "inprocess",
        "an embedded cluster, without sockets",
        |f, _| inprocess::run(f).boxed(),
    ),
    Bench(
        "nodes",
        "a thousand simulated nodes in one process",
        |f, _| nodes::run(f).boxed(),
    ),
    Bench(
        "up",
        "`luthier up`: start time, idle memory, CPU and disk writes",
        |f, _| up::idle(f).boxed(),
    ),
    Bench(
        "test-cluster",
        "`TestCluster` with real containers: the time to a Ready node and to a Ready pod",
        |f, _| test_cluster::run(f).boxed(),
    ),
    Bench(
        "test-server",
        "`luthier test-server`: start time, beside kube-apiserver with etcd if they are on the PATH",
        |f, _| test_server::run(f).boxed(),
    ),
    Bench(
        "host-pods",
        "from apply to Ready, with `host:` programs",
        |f, _| up::pods(f).boxed(),
    ),
    Bench(
        "requests",
        "writes a second, long lists, many watchers",
        |f, _| requests::run(f).boxed(),
    ),
    Bench(
        "api-scale",
        "the API server with 10,000 and 100,000 pods: write, page, delivery, restart",
        |f, _| api::scale::run(f).boxed(),
    ),
    Bench(
        "api-flood",
        "leases and another user's requests while one account floods the server with lists",
        |f, _| api::flood::run(f).boxed(),
    ),
    Bench(
        "api-rules",
        "a custom resource with ten CEL rules, beside kube-apiserver with etcd if they are on the PATH",
        |f, _| api::rules::run(f).boxed(),
    ),
    Bench(
        "binding",
        "the scheduler through the API, 5,000 nodes",
        |f, only| scheduling::run(f, only, Transport::Process).boxed(),
    ),
    Bench(
        "binding-https",
        "the same against `luthier up`",
        |f, only| scheduling::run(f, only, Transport::Https).boxed(),
    ),
];

const NET: (&str, &str) = (
    "net",
    "pod networks, Services, policies and DNS, beside their peers (needs root)",
);

const PODS: (&str, &str) = (
    "pods",
    "pod start, deletion, memory and idle CPU, beside Kubernetes' kubelet (needs root)",
);

const CLUSTER: (&str, &str) = (
    "cluster",
    "a whole control plane under the load test of Kubernetes' SIG Scalability, beside Kubernetes",
);

const CHURN: (&str, &str) = (
    "churn",
    "memory of `luthier up` over hours of Jobs, namespaces, CRDs and dropped streams (needs root)",
);

const API_PEER: (&str, &str) = (
    "api-peer",
    "CPU time of gets, writes and lists, and memory of a pod, beside kube-apiserver with etcd",
);

/// Run benchmarks on this machine. LUTHIER, or xtask's `--luthier FILE`, selects another binary
#[derive(Debug, Parser)]
#[command(args_conflicts_with_subcommands = true)]
#[command(bin_name = "cargo xtask bench", after_long_help = cluster::DESCRIPTION)]
struct Args {
    #[command(subcommand)]
    test: Option<Test>,
    /// Benchmarks to run; by default, all that do not need root, except `cluster` and `api-peer`
    #[arg(value_parser = names())]
    names: Vec<String>,
    /// Run only this scheduler workload, or this part of `net`
    #[arg(long, value_name = "NAME")]
    workload: Option<String>,
    /// Also write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<String>,
    #[command(flatten)]
    size: Size,
    #[command(flatten)]
    pod_sizes: pods::Sizes,
    #[command(flatten)]
    api_rounds: api::peer::Rounds,
    #[command(flatten)]
    churn: churn::Length,
    #[command(flatten)]
    cluster: cluster::Options,
}

#[derive(Debug, clap::Subcommand)]
enum Test {
    /// Compare the controllers with Kubernetes' on generated histories
    DifferentialControllers(cluster::differential::Options),
}

fn names() -> Vec<PossibleValue> {
    let scenarios = SCENARIOS.iter().map(|s| (s.0, s.1));
    let all = BENCHES.iter().map(|b| (b.0, b.1)).chain(scenarios);
    let all = all.chain([API_PEER, CHURN, CLUSTER, NET, PODS]);
    all.map(|(name, about)| PossibleValue::new(name).help(about))
        .collect()
}

fn main() -> ExitCode {
    let args = Args::parse();
    let named = |name: &str| args.names.iter().any(|n| n == name);
    let _ = rustls::crypto::CryptoProvider::clone(&luthier::pki::provider()).install_default();
    // As root a node sets up interfaces and nftables, which must not be the machine's own.
    if luthier_lab::is_root()
        && let Err(why) = luthier_lab::isolate()
    {
        eprintln!("{why}");
        return ExitCode::FAILURE;
    }
    let runtime = tokio::runtime::Runtime::new().expect("the tokio runtime should start");
    let mut measurements = Measurements::default();
    let mut code = ExitCode::SUCCESS;
    let mut ended = |name: &str, outcome: Outcome| {
        if let Err(why) = outcome {
            eprintln!("{name}: {}", luthier::core::error_chain(&*why));
            code = ExitCode::FAILURE;
        }
    };
    if let Some(Test::DifferentialControllers(options)) = &args.test {
        ended(
            "differential-controllers",
            cluster::differential::run(options),
        );
        return code;
    }
    for Bench(name, about, run) in BENCHES {
        if args.names.is_empty() || named(name) {
            eprintln!("{name}: {about} ...");
            ended(
                name,
                runtime.block_on(run(&mut measurements, args.workload.as_deref())),
            );
        }
    }
    if named(API_PEER.0) {
        eprintln!("{}: {} ...", API_PEER.0, API_PEER.1);
        let comparison = api::peer::run(&mut measurements, &args.api_rounds);
        ended(API_PEER.0, runtime.block_on(comparison));
    }
    if named(CLUSTER.0) {
        eprintln!("{}: {} ...", CLUSTER.0, CLUSTER.1);
        ended(CLUSTER.0, cluster::run(&mut measurements, &args.cluster));
    }
    if named(CHURN.0) {
        eprintln!("{}: {} ...", CHURN.0, CHURN.1);
        ended(CHURN.0, churn::run(&mut measurements, &args.churn));
    }
    if named(PODS.0) {
        eprintln!("{}: {} ...", PODS.0, PODS.1);
        let outcome = match pods::missing() {
            None => pods::run(&mut measurements, &args.pod_sizes),
            Some(why) => {
                eprintln!("SKIPPED the comparison: {why}; running host-pods");
                runtime.block_on(up::pods(&mut measurements))
            }
        };
        ended(PODS.0, outcome);
    }
    if named(NET.0) {
        eprintln!("{}: {} ...", NET.0, NET.1);
        ended(NET.0, net::run(&mut measurements, args.workload.as_deref()));
    }
    for scenario @ Scenario(name, about, _) in SCENARIOS {
        if named(name) {
            eprintln!("{name}: {about} ...");
            ended(name, scenario.run(&mut measurements, &args.size));
        }
    }
    println!("{measurements}");
    if let Some(file) = &args.json {
        ended(
            file,
            std::fs::write(file, measurements.json()).map_err(Into::into),
        );
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differential_commands_in_the_manual_parse() {
        let commands = luthier_lab::manual::invocations("cargo xtask differential-controllers");
        assert!(!commands.is_empty());
        for command in commands {
            let start = ["", "differential-controllers"].map(str::to_owned);
            let args = Args::try_parse_from(start.into_iter().chain(command.words)).unwrap();
            assert!(args.test.is_some());
        }
    }

    #[test]
    fn bench_commands_in_the_manual_parse() {
        let mut commands = luthier_lab::manual::invocations("cargo xtask bench");
        // xtask passes these to other programs.
        let is_standalone = |name: &String| {
            [
                "controller",
                "explore",
                "fleet",
                "sched",
                "store",
                "wireguard",
            ]
            .contains(&name.as_str())
        };
        commands.retain(|command| !command.words.first().is_some_and(is_standalone));
        assert!(!commands.is_empty());
        for command in commands {
            Args::try_parse_from([vec![String::new()], command.words].concat()).unwrap();
        }
    }
}
