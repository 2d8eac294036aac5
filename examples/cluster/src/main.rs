//! The `luthier` command, which runs a cluster or any of its components.

mod agent;
mod args;
mod cni;
mod components;
mod down;
mod etcd;
mod explain;
mod failure;
mod image;
mod kubeconfig;
mod machine;
mod member;
mod node;
mod progress;
mod server;
mod snapshot;
mod test_server;
mod token;
mod up;

use args::{Cli, Command};
use clap::Parser;
use failure::{Context, Outcome};
use std::{io::IsTerminal, process::ExitCode};

/// The log filter used when `LUTHIER_LOG` is unset. Targets match by prefix, so `luthier` covers
/// every Luthier crate. kube's client is silenced because it logs each failed request; the health
/// checks report those failures with a rate limit.
const DEFAULT_LOG_FILTER: &str =
    "error,luthier=warn,luthier_env::health=info,kube_client::client=off";

fn main() -> ExitCode {
    // Each pod's shim is this binary, re-executed. In a shim, this call does not return.
    luthier::run_if_asked();
    if cni::is_requested() {
        return cni::run();
    }
    let cli = Cli::parse();
    if matches!(cli.command, Some(Command::Cni)) {
        return cni::run();
    }
    let filter = tracing_subscriber::EnvFilter::try_from_env("LUTHIER_LOG");
    let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    tracing_subscriber::fmt()
        .with_ansi(std::io::stderr().is_terminal() && !no_color)
        .with_env_filter(filter.unwrap_or_else(|_| DEFAULT_LOG_FILTER.into()))
        .with_writer(std::io::stderr)
        .init();
    // Fails only if a provider is already installed.
    let _ = rustls::crypto::CryptoProvider::clone(&luthier::pki::provider()).install_default();
    let workers = match cli.command {
        Some(Command::Etcd(_)) => luthier::store_etcd::EtcdServer::worker_threads(),
        _ => 2,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .enable_all()
        .build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(run(cli));
            runtime.shutdown_background();
            result
        }
        Err(e) => Err(format!("cannot start the async runtime: {e}").into()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("luthier: {why}");
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: Cli) -> Outcome {
    match cli.command {
        None => Box::pin(run(Cli::parse_from(["luthier", "up"]))).await,
        Some(Command::Up(args)) => up::run(args).await,
        Some(Command::Server(args)) => up::serve(args).await,
        Some(Command::Agent(args)) => agent::run(args).await,
        Some(Command::TestServer(args)) => test_server::run(args).await,
        Some(Command::Controllers(args)) => components::controllers(args).await,
        Some(Command::Scheduler(args)) => components::scheduler(args).await,
        Some(Command::Explain(command)) => explain::explain(command).await,
        Some(Command::Simulate(command)) => explain::simulate_drain(command).await,
        Some(Command::Etcd(args)) => etcd::run(args).await,
        Some(Command::Token(command)) => token::run(command).await,
        Some(Command::Member(command)) => member::run(command).await,
        Some(Command::Snapshot(command)) => snapshot::run(command).await,
        Some(Command::Image(command)) => image::run(command),
        Some(Command::Cni) => unreachable!("`main` runs it, outside the async runtime"),
        Some(Command::Check(args)) => member::check(&args.dir).await,
        Some(Command::Down(args)) => down::run(&args.data.data_dir).await,
    }
}
