//! `cargo xtask bench`: figures of this machine, in a release build, beside the bars that some of them have to clear.

mod availability;
mod figures;
mod inprocess;
mod net;
mod nodes;
mod objects;
mod process;
mod requests;
mod scheduling;
mod up;

use availability::{SCENARIOS, Scenario, Size};
use clap::{Parser, builder::PossibleValue};
use figures::Figures;
use futures::future::{BoxFuture, FutureExt};
use scheduling::Through;
use std::process::ExitCode;

/// What can go wrong here ends the run.
type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A benchmark by its name, with what it measures.
struct Bench(
    &'static str,
    &'static str,
    for<'a> fn(&'a mut Figures, Option<&'a str>) -> BoxFuture<'a, Outcome>,
);

const BENCHES: &[Bench] = &[
    Bench("inprocess", "a cluster as a library: no socket", |f, _| {
        inprocess::run(f).boxed()
    }),
    Bench(
        "nodes",
        "a thousand simulated nodes in one process",
        |f, _| nodes::run(f).boxed(),
    ),
    Bench(
        "up",
        "`luthier up`: its start, and what it takes idle",
        |f, _| up::idle(f).boxed(),
    ),
    Bench(
        "pods",
        "from apply to Ready, with programs of the host",
        |f, _| up::pods(f).boxed(),
    ),
    Bench(
        "requests",
        "writes a second, long lists, many watchers",
        |f, _| requests::run(f).boxed(),
    ),
    Bench(
        "binding",
        "the scheduler through the API, 5,000 nodes",
        |f, only| scheduling::run(f, only, Through::Process).boxed(),
    ),
    Bench(
        "binding-https",
        "the same against `luthier up`",
        |f, only| scheduling::run(f, only, Through::Https).boxed(),
    ),
];

const NET: (&str, &str) = (
    "net",
    "pod start, Services beside kube-proxy, DNS beside CoreDNS (needs root)",
);

/// Figures of this machine. LUTHIER names another build of `luthier` to measure.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask bench")]
struct Args {
    /// What to run; without a name, all that need no root
    #[arg(value_parser = names())]
    names: Vec<String>,
    /// Only this workload of the scheduler, or this part of `net`
    #[arg(long, value_name = "NAME")]
    workload: Option<String>,
    /// Write the figures there too
    #[arg(long, value_name = "FILE")]
    json: Option<String>,
    #[command(flatten)]
    size: Size,
}

fn names() -> Vec<PossibleValue> {
    let scenarios = SCENARIOS.iter().map(|s| (s.0, s.1));
    let all = BENCHES.iter().map(|b| (b.0, b.1)).chain(scenarios);
    let all = all.chain([NET]);
    all.map(|(name, about)| PossibleValue::new(name).help(about))
        .collect()
}

fn main() -> ExitCode {
    let args = Args::parse();
    let named = |name: &str| args.names.iter().any(|n| n == name);
    let _ = rustls::crypto::CryptoProvider::clone(&luthier::pki::provider()).install_default();
    // As root a node sets up interfaces and nftables, which must not be the machine's own.
    if nix::unistd::geteuid().is_root()
        && let Err(why) = luthier_lab::isolate()
    {
        eprintln!("{why}");
        return ExitCode::FAILURE;
    }
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut figures = Figures::default();
    let mut code = ExitCode::SUCCESS;
    let mut ended = |name: &str, outcome: Outcome| {
        if let Err(why) = outcome {
            eprintln!("{name}: {why}");
            code = ExitCode::FAILURE;
        }
    };
    for Bench(name, about, run) in BENCHES {
        if args.names.is_empty() || named(name) {
            eprintln!("{name}: {about} ...");
            ended(
                name,
                runtime.block_on(run(&mut figures, args.workload.as_deref())),
            );
        }
    }
    if named(NET.0) {
        eprintln!("{}: {} ...", NET.0, NET.1);
        ended(NET.0, net::run(&mut figures, args.workload.as_deref()));
    }
    for scenario @ Scenario(name, about, _) in SCENARIOS {
        if named(name) {
            eprintln!("{name}: {about} ...");
            ended(name, scenario.run(&mut figures, &args.size));
        }
    }
    println!("{figures}");
    if let Some(file) = &args.json {
        ended(
            file,
            std::fs::write(file, figures.json()).map_err(Into::into),
        );
    }
    code
}
