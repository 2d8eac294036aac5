//! Members that are partitioned, paused or sent a snapshot.

use super::{Fallible, cluster::Cluster};
use futures::{FutureExt, StreamExt};
use luthier_env::Disk;
use luthier_store::{
    ErrorKind, Put, RangeRequest, Revision, Store, StoreExt, Txn, WatchRequest, WatchStream,
};
use luthier_store_etcd::proto::{AuthManagementRequest, auth_client::AuthClient};
use std::{io, time::Duration};

impl Cluster {
    async fn assert_members_agree(&self) -> Fallible {
        let first = self.store(0).list("").await?;
        for i in [1, 2] {
            assert_eq!(self.store(i).list("").await?, first, "member {i}");
        }
        Ok(())
    }

    fn checkpoints(&self, i: usize) -> Fallible<Vec<String>> {
        let mut names = self.members[i].disk.list()?;
        names.retain(|name| name.starts_with("state-"));
        Ok(names)
    }
}

/// Returns the revisions of the changes that a watch yields without waiting.
fn ready(watch: &mut WatchStream) -> Fallible<Vec<Revision>> {
    let items = std::iter::from_fn(|| watch.next().now_or_never()?);
    items.map(|item| Ok(item?.revision)).collect()
}

#[tokio::test]
async fn auth_enable_is_rejected_and_members_stay_consistent() -> Fallible {
    luthier_lab::pace_clock!();
    let mut cluster = Cluster::new().await?;
    let server = cluster.serve(0).await;
    let enabled = AuthClient::new(server.channel())
        .auth_enable(AuthManagementRequest::default())
        .await;
    assert_eq!(enabled.unwrap_err().code(), tonic::Code::FailedPrecondition);
    cluster.power_cycle(2, 0).await?;
    server.connect().await.put("k", "v").await?;
    cluster.assert_members_agree().await
}

#[tokio::test(start_paused = true)]
async fn watch_does_not_go_back_when_member_installs_snapshot() -> Fallible {
    let cluster = Cluster::new().await?;
    let mut watch = cluster.store(2).watch(WatchRequest::new("k")).await?;
    let before = cluster.store(2).put("k", "before").await?;
    assert_eq!(ready(&mut watch)?, [before]);
    cluster.isolate(2);
    let missed = cluster.write_past_log().await?;
    cluster.reconnect(2);
    let after = cluster.store(0).put("k", "after").await?;
    cluster.assert_members_agree().await?;
    assert_eq!(ready(&mut watch)?, [missed, after]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn future_watch_gets_no_old_events_from_snapshot() -> Fallible {
    let cluster = Cluster::new().await?;
    cluster.isolate(2);
    let seen = cluster.write_past_log().await?;
    let mut watch = cluster
        .store(2)
        .watch(WatchRequest::new("k").with_after(seen))
        .await?;
    let new = cluster.write_past_log().await?;
    assert!(cluster.revision(2).await? < seen);
    cluster.reconnect(2);
    cluster.assert_members_agree().await?;
    assert_eq!(ready(&mut watch)?, [new]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn snapshots_in_quick_succession_are_installed() -> Fallible {
    let mut cluster = Cluster::new().await?;
    for round in 0..3 {
        let before = cluster.checkpoints(2)?;
        cluster.isolate(2);
        // Exceed the longer log that a leader retains until the previous snapshot is confirmed.
        for _ in 0..9 {
            cluster.write_past_log().await?;
        }
        cluster.reconnect(2);
        cluster.assert_members_agree().await?;
        assert_ne!(cluster.checkpoints(2)?, before, "round {round}");
    }
    cluster.power_cycle(2, 0).await?;
    cluster.assert_members_agree().await
}

#[tokio::test(start_paused = true)]
async fn crash_during_snapshot_install_leaves_files_readable() -> Fallible {
    let mut outcomes = [false; 2];
    for step in 0..40 {
        let mut cluster = Cluster::new().await?;
        cluster.isolate(2);
        let last = cluster.write_past_log().await?;
        cluster.members[2]
            .disk
            .fail_after(step, io::ErrorKind::Other);
        cluster.reconnect(2);
        cluster.env.sleep(Duration::from_secs(1)).await;
        outcomes[usize::from(cluster.revision(2).await.is_ok_and(|at| at == last))] = true;
        // Twice, so that the second start reads what the first wrote.
        for _ in 0..2 {
            cluster.power_cycle(2, step).await?;
            cluster.store(2).put("k", "again").await?;
        }
        cluster.assert_members_agree().await?;
    }
    assert_eq!(
        outcomes, [true; 2],
        "crashes came both before and after the snapshot was installed"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn txn_reading_compacted_revision_writes_on_no_member() -> Fallible {
    let mut cluster = Cluster::new().await?;
    let store = cluster.store(1);
    let (old, oldest) = (store.put("k", "1").await?, store.put("k", "2").await?);
    store.compact(oldest).await?;
    let txn = Txn::new()
        .then(Put::new("k", "3"))
        .then(RangeRequest::new("k").with_revision(old));
    assert_eq!(
        store.txn(txn).await.unwrap_err().kind(),
        &ErrorKind::Compacted { oldest }
    );
    cluster.power_cycle(1, 0).await?;
    assert_eq!(cluster.revision(1).await?, oldest);
    cluster.assert_members_agree().await
}

/// The leader is paused at each stage of an earlier read, whose acknowledgements arrive when it
/// resumes.
#[tokio::test(start_paused = true)]
async fn paused_leader_serves_no_stale_read() -> Fallible {
    for stage in 0..4 {
        let cluster = Cluster::new().await?;
        let leader = &cluster.members[0];
        let env = &cluster.env;
        leader.store.put("k", "old").await?;
        let _ = env
            .timeout(Duration::from_millis(stage), leader.store.get("k"))
            .await;
        leader.process.freeze();
        env.sleep(Duration::from_millis(10)).await;
        cluster.isolate(0);
        let new = cluster.store(1).put("k", "new").await?;
        leader.process.thaw();
        assert_eq!(
            leader.store.get("k").await.unwrap_err().kind(),
            &ErrorKind::Unavailable
        );
        cluster.reconnect(0);
        assert_eq!(
            leader.store.get("k").await?.map(|kv| kv.modified),
            Some(new)
        );
    }
    Ok(())
}
