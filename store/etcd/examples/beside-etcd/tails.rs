//! Tail latency of writes during heavy background work.
//!
//! Four in-process writers each put keys sequentially. The control runs the same writers next to a
//! `SCHED_IDLE` busy loop, before and after the work. Snapshot receivers stand in for another
//! machine, so they run as `SCHED_IDLE` too.

use crate::{
    BenchResult,
    load::{self, MEASURE_TIME, VALUE},
    members,
    report::{Report, quantile},
    servers::{Process, temp_dir},
};
use futures::{TryStreamExt, future::try_join_all};
use luthier_env::{Cancel, Env};
use luthier_store::{Backup, Limits, Membership, Put, Store, StoreExt, Txn};
use luthier_store_etcd::{ClientOptions, EtcdServer, EtcdStore, ServerOptions};
use luthier_store_raft::{Options, RaftStore};
use std::{ffi::OsStr, process::Command, sync::Arc, time::Duration};
use tokio::net::TcpListener;

const WRITERS: u64 = 4;
const MILLION: u64 = 1_000_000;

/// The background work that runs during the writes.
#[derive(Copy, Clone, PartialEq)]
enum Work {
    Compaction,
    Checkpoint,
    Snapshot,
    CatchUp,
}

const ROWS: [(&str, Work); 4] = [
    ("tail, 1M revisions compacted", Work::Compaction),
    ("tail, checkpoint of 1 GB", Work::Checkpoint),
    ("tail, 1 GB sent to a client", Work::Snapshot),
    ("tail, 1 GB sent to a member", Work::CatchUp),
];

struct Bench {
    env: Env,
    store: Arc<RaftStore>,
    url: String,
    dir: tempfile::TempDir,
}

pub(crate) async fn measure(env: &Env, report: &mut Report) -> BenchResult {
    let rows: Vec<_> = ROWS
        .into_iter()
        .filter(|(name, _)| report.wants(name))
        .collect();
    if rows.is_empty() {
        return Ok(());
    }
    let bench = Bench::start(env).await?;
    for (name, work) in rows {
        let mut during = vec![];
        let mut control = vec![];
        let mut took = Duration::ZERO;
        // One round of the other rows is long enough for a p99.9.
        let rounds = if work == Work::Compaction {
            report.rounds
        } else {
            1
        };
        for _ in 0..rounds {
            bench.prepare(work).await?;
            control.extend(bench.write_during(bench.spin()).await?);
            let start = env.now();
            let other = temp_dir()?;
            during.extend(bench.write_during(bench.run(work, &other)).await?);
            took += (env.now() - start) / rounds;
            bench.remove_others().await?;
            control.extend(bench.write_during(bench.spin()).await?);
        }
        let tail = |all: &mut [f64]| [0.99, 0.999].map(|part| quantile(all, part));
        let (ours, control) = (tail(&mut during), tail(&mut control));
        let values = [
            ("p99 µs", ours[0]),
            ("p99 ratio", ours[0] / control[0]),
            ("p99.9 µs", ours[1]),
            ("p99.9 ratio", ours[1] / control[1]),
            ("writes", during.len() as f64),
            ("took s", took.as_secs_f64()),
        ];
        report.row(name, &values);
    }
    bench.store.close().await;
    Ok(())
}

/// Downloads a snapshot and prints its size.
pub(crate) async fn download(env: &Env, url: &str) -> BenchResult {
    let store = EtcdStore::connect(env, ClientOptions::new([url])).await?;
    let bytes = store
        .save()
        .await?
        .try_fold(0, async |bytes, part| Ok(bytes + part.len()));
    println!("{}", bytes.await?);
    Ok(())
}

impl Bench {
    async fn start(env: &Env) -> BenchResult<Self> {
        // Disable automatic compaction and checkpoints.
        let options = Options::default().with_limits(Limits::default().with_history(u64::MAX));
        let dir = temp_dir()?;
        let store = members::open(
            env,
            dir.path(),
            dir.path(),
            false,
            options.with_log(options.segment, 1 << 40),
        )
        .await?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let server = EtcdServer::new(env, store.clone(), ServerOptions::default());
        env.spawn("server", async move {
            server.serve(listener, None, Cancel::new()).await;
        })
        .detach();
        Ok(Self {
            env: env.clone(),
            store,
            url,
            dir,
        })
    }

    async fn prepare(&self, work: Work) -> BenchResult {
        let store = &self.store;
        let status = store.status().await?;
        store.compact(status.revision).await?;
        if work == Work::Compaction {
            for from in (0..MILLION).step_by(500) {
                try_join_all(
                    (from..from + 500).map(|n| store.put(load::name(n % load::KEY_COUNT), VALUE)),
                )
                .await?;
            }
        } else if status.keys < MILLION {
            for from in (0..MILLION).step_by(100) {
                let puts = (from..from + 100).map(|n| Put::new(load::name(n), &[b'0'; 1000][..]));
                store.txn(puts.fold(Txn::new(), Txn::then)).await?;
            }
        }
        Ok(())
    }

    async fn run(&self, work: Work, other: &tempfile::TempDir) -> BenchResult {
        let mut receiver = idle(std::env::current_exe()?);
        match work {
            Work::Compaction => {
                return Ok(self
                    .store
                    .compact(self.store.status().await?.revision)
                    .await?);
            }
            Work::Checkpoint => return Ok(self.store.checkpoint().await?),
            Work::Snapshot => receiver.args(["--download", &self.url]),
            Work::CatchUp => receiver
                .args(["--serve", "learner"])
                .args([other.path(), self.dir.path()]),
        };
        Process::spawn(&mut receiver)?
            .line(&self.env)
            .await
            .map(drop)
    }

    async fn remove_others(&self) -> BenchResult {
        for learner in self.store.members().await?.iter().filter(|m| !m.votes) {
            self.store.remove_member(learner.id).await?;
        }
        Ok(())
    }

    async fn spin(&self) -> BenchResult {
        let _spinner = Process::spawn(idle("sh").args(["-c", "while :; do :; done"]))?;
        self.env.sleep(MEASURE_TIME).await;
        Ok(())
    }

    /// Runs the writers during `work`, and returns each write's latency in microseconds.
    async fn write_during(&self, work: impl Future<Output = BenchResult>) -> BenchResult<Vec<f64>> {
        let stop = Cancel::new();
        let writer = |n| {
            let (env, store, stop) = (self.env.clone(), self.store.clone(), stop.clone());
            self.env.spawn("writer", async move {
                let mut took = vec![];
                let mut rng = luthier_env::Rng::new(n);
                while !stop.is_cancelled() {
                    let start = env.now();
                    store
                        .put(format!("tail/{}", rng.below(load::KEY_COUNT)), VALUE)
                        .await?;
                    took.push((env.now() - start).as_secs_f64() * 1e6);
                }
                Ok(took)
            })
        };
        let writers: Vec<_> = (0..WRITERS).map(writer).collect();
        let done = work.await;
        stop.cancel();
        let took: BenchResult<Vec<_>> = try_join_all(writers).await?.into_iter().collect();
        Ok(done.and(took)?.concat())
    }
}

fn idle(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("chrt");
    command.args(["--idle", "0"]).arg(program);
    command
}
