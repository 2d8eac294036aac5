//! Commits beside what the disk can do.

use crate::{
    Outcome,
    load::{self, KEYS, TIME, VALUE},
    report::{Report, median},
    servers::{Kind, Server, folder},
};
use luthier_env::{Env, Rng};
use luthier_store::StoreExt;
use luthier_store_etcd::proto::{MemberListRequest, cluster_client::ClusterClient};
use luthier_store_raft::{Options, RaftStore};
use std::{os::unix::fs::FileExt, time::Duration};

/// The speed of a disk can change by half from one second to the next, so store and bare syncs take short turns.
const TURNS: u32 = 20;

/// One writer in the store's own process.
pub(crate) async fn serial(env: &Env, report: &mut Report) -> Outcome {
    const NAME: &str = "serial commits, in process";
    if !report.wants(NAME) {
        return Ok(());
    }
    let (dir, mut rng) = (folder()?, Rng::new(1));
    let store = RaftStore::open(env, dir.path(), Options::default()).await?;
    let (mut ours, mut bare) = (vec![], vec![]);
    let mut syncs = bare_syncs()?;
    for _ in 0..report.rounds * TURNS {
        let put = async || {
            Ok(store
                .put(load::name(rng.below(KEYS)), VALUE)
                .await
                .map(drop)?)
        };
        ours.push(rate(env, TIME / TURNS, put).await?);
        bare.push(rate(env, TIME / TURNS, &mut syncs).await?);
    }
    store.close().await;
    // a median would leave out the turns in which a segment is made
    let [ours, bare] = [ours, bare].map(|all| all.iter().sum::<f64>() / all.len() as f64);
    report.row(
        NAME,
        &[
            ("ours /s", ours),
            ("fdatasync /s", bare),
            ("ratio", ours / bare),
        ],
        ours >= 0.8 * bare,
    );
    Ok(())
}

/// Puts over gRPC to the leader of three members, and to a member that is alone.
pub(crate) async fn replicated(env: &Env, report: &mut Report) -> Outcome {
    const NAME: &str = "three members, 64 clients";
    if !report.wants(NAME) {
        return Ok(());
    }
    let alone = Server::filled(env, Kind::Ours, KEYS).await?;
    let leader = Server::filled(env, Kind::First, KEYS).await?;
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
            server.settled(env).await?;
        }
        rates[2].push(rate(env, TIME, bare_syncs()?).await?);
    }
    let [three, one, bare] = rates.map(median);
    let figures = [
        ("three /s", three),
        ("one /s", one),
        ("ratio", three / one),
        ("fdatasync /s", bare),
    ];
    report.row(NAME, &figures, three >= 0.5 * one);
    Ok(())
}

/// Appends of one sector to a file of zeros, each with an fdatasync.
fn bare_syncs() -> Outcome<impl AsyncFnMut() -> Outcome> {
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

async fn rate(env: &Env, time: Duration, mut step: impl AsyncFnMut() -> Outcome) -> Outcome<f64> {
    let (begun, mut done) = (env.now(), 0);
    while env.now() < begun + time {
        step().await?;
        done += 1;
    }
    Ok(done as f64 / (env.now() - begun).as_secs_f64())
}
