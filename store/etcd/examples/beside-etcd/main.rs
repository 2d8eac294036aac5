//! How fast the store is, beside etcd and beside the disk: `cargo xtask bench store [ROW..] [--rounds N] [--json FILE]`.
//!
//! Servers run as processes of their own on this machine's disk, with the same client, in turn; a figure is the median of its
//! rounds. A third server, plain hyper and tonic, answers with constants and keeps nothing. etcd is what `ETCD` names, or `etcd-3.5`
//! in `LUTHIER_TOOLS`, or `etcd` on the path. `ROW` is a part of a row's name.

mod commits;
mod constants;
mod load;
mod members;
mod report;
mod servers;
mod tails;

use load::{KEYS, ROWS};
use luthier_env::Env;
use luthier_store_etcd::EtcdServer;
use report::{Report, median};
use servers::{Kind, Server};
use std::process::ExitCode;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Of the server that answers constants: where the client is the limit, that is enough.
const SHARE: f64 = 0.8;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    // as in any real program: without a subscriber, each span of h2 is offered to the `log` crate
    let _ = tracing::subscriber::set_global_default(tracing::subscriber::NoSubscriber::new());
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &[&str]) -> Outcome {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if matches!(args, ["--serve", what, ..] if *what != "constants") {
        runtime.worker_threads(EtcdServer::worker_threads()); // as `luthier etcd`
    }
    runtime.enable_all().build()?.block_on(async {
        let env = Env::real();
        match args {
            ["--serve", what @ ..] => servers::serve(&env, what).await,
            ["--download", url] => tails::download(&env, url).await,
            args => measure(&env, args).await,
        }
    })
}

async fn measure(env: &Env, args: &[&str]) -> Outcome {
    let mut report = Report::new(args)?;
    rates(env, &mut report).await?;
    memory(env, &mut report).await?;
    commits::serial(env, &mut report).await?;
    commits::replicated(env, &mut report).await?;
    tails::measure(env, &mut report).await?;
    report.finish()
}

async fn rates(env: &Env, report: &mut Report) -> Outcome {
    let rows: Vec<_> = ROWS.iter().filter(|row| report.wants(row.name)).collect();
    if rows.is_empty() {
        return Ok(());
    }
    let servers = [
        Server::filled(env, Kind::Ours, KEYS).await?,
        Server::filled(env, Kind::Etcd, KEYS).await?,
        Server::start(env, Kind::Constants).await?,
    ];
    for row in rows {
        let (mut rates, mut costs) = <([Vec<f64>; 3], [Vec<f64>; 3])>::default();
        for _ in 0..report.rounds {
            for (n, server) in servers.iter().enumerate() {
                let (cpu, begun) = (server.cpu()?, env.now());
                let rate = (row.run)(env, server).await?;
                costs[n]
                    .push((server.cpu()? - cpu) / (rate * (env.now() - begun).as_secs_f64()) * 1e6);
                rates[n].push(rate);
                server.settled(env).await?;
            }
        }
        let ([ours, etcd, constants], costs) = (rates.map(median), costs.map(median));
        let figures = [
            ("ours /s", ours),
            ("etcd /s", etcd),
            ("ratio", ours / etcd),
            ("constants /s", constants),
            ("share", ours / constants),
            ("our CPU µs", costs[0]),
            ("etcd CPU µs", costs[1]),
        ];
        report.row(
            row.name,
            &figures,
            ours >= (row.bar * etcd).min(SHARE * constants),
        );
    }
    Ok(())
}

/// Of new servers, right after the keys were written.
async fn memory(env: &Env, report: &mut Report) -> Outcome {
    for (name, keys) in [("memory, 100k keys", KEYS), ("memory, 1M keys", 10 * KEYS)] {
        if report.wants(name) {
            let ours = Server::filled(env, Kind::Ours, keys).await?.memory()?;
            let etcd = Server::filled(env, Kind::Etcd, keys).await?.memory()?;
            let figures = [
                ("ours MB", ours),
                ("etcd MB", etcd),
                ("ratio", ours / etcd),
                ("bytes a key", ours * 1e6 / keys as f64),
            ];
            report.row(name, &figures, 3.0 * ours <= etcd);
        }
    }
    Ok(())
}
