//! Lost replies, restarts and failovers.

use crate::{connect, until, value, within_patience};
use futures::{FutureExt, StreamExt};
use luthier_env::Env;
use luthier_lab::postgres::{PgBouncer, Postgres, Proxy, url_of};
use luthier_store::{ErrorKind, KeyRange, Put, RangeRequest, Store, StoreExt, Txn, WatchRequest};
use std::time::Duration;

const WAITING_FOR_STANDBY: &str = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

#[tokio::test]
async fn write_whose_reply_is_lost_is_applied_once_and_succeeds() {
    let server = Postgres::start();
    let proxy = Proxy::start(server.address());
    let store = connect(&url_of(&[proxy.address()])).await;

    for version in 1..=5 {
        proxy.lose_replies(1);
        let revision = store.put("k", "v").await.unwrap();

        let kv = store.get("k").await.unwrap().unwrap();
        assert_eq!((kv.version, kv.modified), (version, revision));
        assert_eq!(proxy.replies_to_lose(), 0);
    }
}

#[tokio::test]
async fn first_attempt_that_commits_after_the_second_has_no_effect() {
    let server = Postgres::start();
    let store = connect(&server.url()).await;
    store.put("k", "v").await.unwrap();

    let repeated = server.sql(
        "SELECT count(*) FROM luthier.journal earlier, luthier.journal own,
             luthier.append(earlier.pos, earlier.id, own.id, own.commands)
         WHERE earlier.pos < own.pos",
    );

    assert_eq!(repeated, "0");
    assert_eq!(store.get("k").await.unwrap().unwrap().version, 1);
}

#[tokio::test]
async fn watch_and_lease_outlast_a_restart_behind_a_pooler() {
    let mut server = Postgres::start();
    let pooler = PgBouncer::start(&server);
    let (writer, reader) = (connect(&pooler.url()).await, connect(&pooler.url()).await);
    let mut watch = reader.watch(WatchRequest::new("k")).await.unwrap();
    let leases = writer.leases().unwrap();
    let ttl = Duration::from_secs(4);
    let lease = leases.grant(ttl, None).await.unwrap().id;

    server.kill();
    Env::real().sleep(ttl).await;
    server.resume();

    let put = Put::new("k", "v").with_lease(lease);
    let revision = writer.txn(Txn::new().then(put)).await.unwrap().revision;
    let changes = within_patience(watch.next()).await.unwrap().unwrap();
    assert_eq!(changes.revision, revision);

    // The other server expires what this one has granted.
    drop(writer);
    until("the lease ends", async || {
        value(&reader, "k").await.is_none()
    })
    .await;
}

#[tokio::test]
async fn lease_that_is_renewed_outlasts_a_time_in_which_only_reads_work() {
    let (env, server) = (Env::real(), Postgres::start());
    let (holder, _idle) = (connect(&server.url()).await, connect(&server.url()).await);
    let leases = holder.leases().unwrap();
    let ttl = Duration::from_secs(4);
    let lease = leases.grant(ttl, None).await.unwrap().id;

    server.sql("ALTER TABLE luthier.journal ADD CONSTRAINT full_disk CHECK (false) NOT VALID");
    env.sleep(ttl + Duration::from_secs(2)).await;
    server.sql("ALTER TABLE luthier.journal DROP CONSTRAINT full_disk");
    env.sleep(Duration::from_secs(1)).await;

    leases.keep_alive(lease).await.unwrap();
}

#[tokio::test]
async fn write_during_a_long_outage_is_unavailable_and_never_applied() {
    let server = Postgres::start();
    let proxy = Proxy::start(server.address());
    let store = connect(&url_of(&[proxy.address()])).await;
    proxy.block(true);
    until("the store has tried to connect again", async || {
        proxy.connections() > 1
    })
    .await;

    let (write, read) = tokio::join!(store.put("k", "v"), store.get("k"));
    proxy.block(false);

    assert_eq!(*write.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(*read.unwrap_err().kind(), ErrorKind::Unavailable);
    store.put("other", "v").await.unwrap();
    assert_eq!(value(&store, "k").await, None);
    assert!(store.failed().now_or_never().is_none());
}

#[tokio::test]
async fn commit_that_the_standby_lacks_is_neither_acknowledged_nor_served() {
    let mut primary = Postgres::start();
    let mut standby = primary.start_synchronous_standby();
    primary.configure("synchronous_commit", "local");
    let url = url_of(&[primary.address(), standby.address()]);
    let (writer, reader) = (connect(&url).await, connect(&url).await);
    let mut write = writer.put("k", "v");
    standby.kill();

    // The cancellation ends the wait with a success, and makes the entry visible to all.
    let cancel = async {
        let is_waiting = async || !primary.sql(WAITING_FOR_STANDBY).is_empty();
        until("the commit waits", is_waiting).await;
        let first = primary.sql(WAITING_FOR_STANDBY);
        primary.sql(&format!("SELECT pg_cancel_backend({first})"));
        until("a server confirms the entry", async || {
            let now = primary.sql(WAITING_FOR_STANDBY);
            !now.is_empty() && now != first
        })
        .await;
    };
    luthier_env::select! {
        result = &mut write => panic!("the write ended without a standby: {result:?}"),
        () = cancel => {}
    }
    for store in [&writer, &reader] {
        let all = RangeRequest::new(KeyRange::all()).with_stale();
        assert_eq!(store.range(all).await.unwrap().kvs, []);
    }

    primary.kill();
    standby.resume_as_standby();
    standby.promote();

    write.await.unwrap();
    assert_eq!(reader.get("k").await.unwrap().unwrap().version, 1);
}
