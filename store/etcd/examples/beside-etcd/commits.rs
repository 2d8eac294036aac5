//! Commit throughput, compared with raw `fdatasync` calls.

use crate::{
    BenchResult,
    load::{self, KEY_COUNT, MEASURE_TIME, VALUE},
    report::{Report, median},
    servers::{Kind, Server, temp_dir},
};
use luthier_env::{Env, Rng};
use luthier_store::StoreExt;
use luthier_store_etcd::proto::{MemberListRequest, cluster_client::ClusterClient};
use luthier_store_raft::{Options, RaftStore};
use std::{os::unix::fs::FileExt, time::Duration};

/// Disk speed can vary by half between seconds, so the store and raw syncs alternate in this many
/// short turns.
const TURNS: u32 = 20;

/// Measures a single in-process writer.
pub(crate) async fn serial(env: &Env, report: &mut Report) -> BenchResult {
    const NAME: &str = "serial commits, in process";
    if !report.wants(NAME) {
        return Ok(());
    }
    let dir = temp_dir()?;
    let mut rng = Rng::new(1);
    let store = RaftStore::open(env, dir.path(), Options::default()).await?;
    let (mut ours, mut bare) = (vec![], vec![]);
    let mut syncs = bare_syncs()?;
    for _ in 0..report.rounds * TURNS {
        let put = async || {
            Ok(store
                .put(load::name(rng.below(KEY_COUNT)), VALUE)
                .await
                .map(drop)?)
        };
        ours.push(rate(env, MEASURE_TIME / TURNS, put).await?);
        bare.push(rate(env, MEASURE_TIME / TURNS, &mut syncs).await?);
    }
    store.close().await;
    // Use the mean: a median would drop the turns that create a WAL segment.
    let [ours, bare] = [ours, bare].map(|all| all.iter().sum::<f64>() / all.len() as f64);
    report.row(
        NAME,
        &[
            ("ours /s", ours),
            ("fdatasync /s", bare),
            ("ratio", ours / bare),
        ],
    );
    Ok(())
}

/// Compares puts over gRPC to the leader of three members and to a single member.
pub(crate) async fn replicated(env: &Env, report: &mut Report) -> BenchResult {
    const NAME: &str = "three members, 64 clients";
    if !report.wants(NAME) {
        return Ok(());
    }
    let alone = Server::filled(env, Kind::Luthier, KEY_COUNT).await?;
    let leader = Server::filled(env, Kind::First, KEY_COUNT).await?;
    let follower = Kind::Joins(leader.dir());
    let _followers = [
        Server::start(env, follower).await?,
        Server::start(env, follower).await?,
    ];
    let mut cluster = ClusterClient::new(leader.channels[0].clone());
    while cluster
        .member_list(MemberListRequest::default())
        .await?
        .get_ref()
        .members
        .iter()
        .any(|m| m.is_learner)
    {
        env.sleep(Duration::from_millis(50)).await;
    }
    let mut rates = <[Vec<f64>; 3]>::default();
    for _ in 0..report.rounds {
        for (server, rates) in [&leader, &alone].into_iter().zip(&mut rates) {
            rates.push(load::load(env, server, 64, load::put).await?);
            server.wait_until_idle(env).await?;
        }
        rates[2].push(rate(env, MEASURE_TIME, bare_syncs()?).await?);
    }
    let [three, one, bare] = rates.map(median);
    let values = [
        ("three /s", three),
        ("one /s", one),
        ("ratio", three / one),
        ("fdatasync /s", bare),
    ];
    report.row(NAME, &values);
    Ok(())
}

/// Returns a closure that writes one sector to a preallocated file and calls `fdatasync`.
fn bare_syncs() -> BenchResult<impl AsyncFnMut() -> BenchResult> {
    const SIZE: u64 = 16 << 20;
    let file = tempfile::tempfile_in(".")?;
    (0..SIZE)
        .step_by(4096)
        .try_for_each(|at| file.write_all_at(&[0; 4096], at))?;
    file.sync_all()?;
    let mut at = 0;
    Ok(async move || {
        at = (at + 512) % SIZE;
        file.write_all_at(&[1; 512], at)?;
        Ok(file.sync_data()?)
    })
}

async fn rate(
    env: &Env,
    time: Duration,
    mut step: impl AsyncFnMut() -> BenchResult,
) -> BenchResult<f64> {
    let start = env.now();
    let mut done = 0;
    while env.now() < start + time {
        step().await?;
        done += 1;
    }
    Ok(done as f64 / (env.now() - start).as_secs_f64())
}
