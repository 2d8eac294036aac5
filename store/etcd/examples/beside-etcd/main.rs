//! Benchmarks the store against etcd and the raw disk.
//!
//! Usage: `cargo xtask bench store [ROW..] [--rounds N] [--json FILE]`, where `ROW` is a substring
//! of a row's name.
//!
//! The servers run as separate processes on the local disk, and one client loads them in turn. Each
//! result is the median of its rounds. A third server, plain hyper and tonic, returns constants.
//! The etcd binary is `ETCD`, else `etcd-3.5` in `LUTHIER_TOOLS`, else `etcd` in `PATH`.

mod commits;
mod constants;
mod load;
mod members;
mod postgres;
mod report;
mod servers;
mod tails;

use load::{KEY_COUNT, ROWS};
use luthier_env::Env;
use luthier_store_etcd::EtcdServer;
use report::{Report, median};
use servers::{Kind, Server};
use std::process::ExitCode;

type BenchResult<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    // As in a real program. Without a subscriber, each h2 span is forwarded to the `log` crate.
    let _ = tracing::subscriber::set_global_default(tracing::subscriber::NoSubscriber::new());
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}", luthier_env::error_chain(&*error));
            ExitCode::FAILURE
        }
    }
}

fn run(args: &[&str]) -> BenchResult {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if matches!(args, ["--serve", role, ..] if *role != "constants") {
        runtime.worker_threads(EtcdServer::worker_threads()); // As in `luthier etcd`.
    }
    runtime.enable_all().build()?.block_on(async {
        let env = Env::real();
        match args {
            ["--serve", rest @ ..] => servers::serve(&env, rest).await,
            ["--download", url] => tails::download(&env, url).await,
            args => measure(&env, args).await,
        }
    })
}

async fn measure(env: &Env, args: &[&str]) -> BenchResult {
    let mut report = Report::new(args)?;
    rates(env, &mut report).await?;
    memory(env, &mut report).await?;
    commits::serial(env, &mut report).await?;
    commits::replicated(env, &mut report).await?;
    tails::measure(env, &mut report).await?;
    postgres::measure(env, &mut report).await?;
    report.finish()
}

async fn rates(env: &Env, report: &mut Report) -> BenchResult {
    let rows: Vec<_> = ROWS.iter().filter(|row| report.wants(row.name)).collect();
    if rows.is_empty() {
        return Ok(());
    }
    let servers = [
        Server::filled(env, Kind::Luthier, KEY_COUNT).await?,
        Server::filled(env, Kind::Etcd, KEY_COUNT).await?,
        Server::start(env, Kind::Constants).await?,
    ];
    for row in rows {
        let (mut rates, mut costs) = <([Vec<f64>; 3], [Vec<f64>; 3])>::default();
        for _ in 0..report.rounds {
            for (n, server) in servers.iter().enumerate() {
                let cpu = server.cpu()?;
                let start = env.now();
                let rate = (row.run)(env, server).await?;
                costs[n]
                    .push((server.cpu()? - cpu) / (rate * (env.now() - start).as_secs_f64()) * 1e6);
                rates[n].push(rate);
                server.wait_until_idle(env).await?;
            }
        }
        let ([ours, etcd, constants], costs) = (rates.map(median), costs.map(median));
        let values = [
            ("ours /s", ours),
            ("etcd /s", etcd),
            ("ratio", ours / etcd),
            ("constants /s", constants),
            ("share", ours / constants),
            ("our CPU µs", costs[0]),
            ("etcd CPU µs", costs[1]),
        ];
        report.row(row.name, &values);
    }
    Ok(())
}

/// Measures the resident memory of fresh servers right after loading the keys.
async fn memory(env: &Env, report: &mut Report) -> BenchResult {
    for (name, keys) in [
        ("memory, 100k keys", KEY_COUNT),
        ("memory, 1M keys", 10 * KEY_COUNT),
    ] {
        if report.wants(name) {
            let ours = Server::filled(env, Kind::Luthier, keys).await?.memory()?;
            let etcd = Server::filled(env, Kind::Etcd, keys).await?.memory()?;
            let values = [
                ("ours MB", ours),
                ("etcd MB", etcd),
                ("ratio", ours / etcd),
                ("bytes a key", ours * 1e6 / keys as f64),
            ];
            report.row(name, &values);
        }
    }
    Ok(())
}
