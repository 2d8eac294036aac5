//! `cargo xtask bench`: figures of this machine, in a release build, beside the bars that some of them have to clear.

mod figures;
mod inprocess;
mod nodes;
mod objects;
mod process;
mod requests;
mod scheduling;
mod up;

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

fn main() -> ExitCode {
    let mut args: Vec<String> = std::env::args().skip(1).collect();
    let mut option = |name: &str| {
        args.iter().position(|a| a == name).map(|at| {
            args.remove(at);
            if at < args.len() {
                args.remove(at)
            } else {
                String::new()
            }
        })
    };
    let (json, workload) = (option("--json"), option("--workload"));
    let known = |name: &String| BENCHES.iter().any(|b| b.0 == name);
    if !args.iter().all(known) || json.as_ref().is_some_and(String::is_empty) {
        eprintln!("usage: cargo xtask bench [NAME..] [--workload NAME] [--json FILE]\n");
        for Bench(name, about, _) in BENCHES {
            eprintln!("  {name:14} {about}");
        }
        return ExitCode::from(2);
    }
    let _ = rustls::crypto::CryptoProvider::clone(&luthier::pki::provider()).install_default();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut figures = Figures::default();
    let mut code = ExitCode::SUCCESS;
    for Bench(name, about, run) in BENCHES {
        if !args.is_empty() && !args.iter().any(|a| a == name) {
            continue;
        }
        eprintln!("{name}: {about} ...");
        if let Err(why) = runtime.block_on(run(&mut figures, workload.as_deref())) {
            eprintln!("{name}: {why}");
            code = ExitCode::FAILURE;
        }
    }
    println!("{figures}");
    if let Some(file) = json
        && let Err(why) = std::fs::write(&file, figures.json())
    {
        eprintln!("{file}: {why}");
        code = ExitCode::FAILURE;
    }
    code
}
