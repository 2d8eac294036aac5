//! The `luthier` command: a whole cluster, or any part of one.

mod admin_socket;
mod agent;
mod args;
mod ask;
mod data_dir;
mod datastore;
mod down;
mod etcd;
mod image;
mod keys;
mod kubeconfig;
mod machine;
mod master;
mod member;
mod monitoring;
mod network;
mod parts;
mod peers;
mod progress;
mod registry;
mod settings;
mod snapshot;
mod storage;
mod token;
mod up;
mod worker;

use args::{Cli, Command};
use clap::Parser;
use std::{io::IsTerminal, process::ExitCode};

/// Why a command ended, in words for the one who typed it.
type Outcome<T = ()> = Result<T, String>;

/// The log filter, unless `LUTHIER_LOG` is set. A target is a prefix, so `luthier` covers all our
/// crates. kube's client logs each failed request, which the health checks report rate-limited.
const LOGGED: &str = "error,luthier=warn,luthier_env::health=info,kube_client::client=off";

fn main() -> ExitCode {
    // Pods are held by this program too, started anew as a shim for each.
    luthier_runtime_oci::run_if_asked();
    let cli = Cli::parse();
    let filter = tracing_subscriber::EnvFilter::try_from_env("LUTHIER_LOG");
    let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    tracing_subscriber::fmt()
        .with_ansi(std::io::stderr().is_terminal() && !no_color)
        .with_env_filter(filter.unwrap_or_else(|_| LOGGED.into()))
        .with_writer(std::io::stderr)
        .init();
    // Fails only where it is installed already
    let _ = rustls::crypto::CryptoProvider::clone(&luthier::pki::provider()).install_default();
    let workers = match cli.command {
        Some(Command::Etcd(_)) => luthier_store_etcd::EtcdServer::worker_threads(),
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
        Err(e) => Err(format!("no threads to run on: {e}")),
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
        None => up::run(Cli::parse_from(["luthier", "up"]).up()).await,
        Some(Command::Up(args)) => up::run(args).await,
        Some(Command::Server(args)) => up::serve(args).await,
        Some(Command::Agent(args)) => agent::run(args).await,
        Some(Command::Controllers(args)) => parts::controllers(args).await,
        Some(Command::Scheduler(args)) => parts::scheduler(args).await,
        Some(Command::Explain(what)) => ask::explain(what).await,
        Some(Command::Simulate(what)) => ask::what_if(what).await,
        Some(Command::Etcd(args)) => etcd::run(args).await,
        Some(Command::Token(command)) => token::run(command).await,
        Some(Command::Member(command)) => member::run(command).await,
        Some(Command::Snapshot(command)) => snapshot::run(command).await,
        Some(Command::Image(command)) => image::run(command),
        Some(Command::Check(args)) => member::check(&args.dir).await,
        Some(Command::Down(args)) => down::run(&args.data.data_dir).await,
    }
}
