//! Databases that go back in time.

use crate::{connect, value, within_patience};
use futures::StreamExt;
use luthier_env::error_chain;
use luthier_lab::{
    output,
    postgres::{Postgres, Proxy, url_of},
};
use luthier_store::{ErrorKind, Revision, Store, StoreExt, WatchRequest};

/// Checks that `store` has the older data, and treats the revision `lost` as one that it never had.
async fn assert_goes_on_without(store: &dyn Store, lost: Revision) {
    assert_eq!(value(store, "k").await.unwrap(), "kept");
    assert!(store.skipped_revisions().contains(lost));

    let resumed = store.watch(WatchRequest::new("k").with_after(lost)).await;
    let error = resumed.err().expect("the watch should be refused");
    assert!(matches!(error.kind(), ErrorKind::Compacted { .. }));
    assert!(store.put("k", "new").await.unwrap() > lost);
}

async fn assert_fails(store: &dyn Store) {
    let text = error_chain(&within_patience(store.failed()).await);
    assert!(text.contains("went back in time"), "{text}");
    store.put("k", "v").await.unwrap_err();
    store.get("k").await.unwrap_err();
}

#[tokio::test]
async fn files_that_are_restored_while_no_server_runs_reuse_no_revision() {
    let mut server = Postgres::start();
    let store = connect(&server.url()).await;
    store.put("k", "kept").await.unwrap();
    let backup = server.copy();
    let mut lost = store.put("k", "lost").await.unwrap();
    drop(store);

    // The second restore must not repeat what the first one went on with.
    for _ in 0..2 {
        server.kill();
        server.restore(&backup);
        server.resume();

        let store = connect(&server.url()).await;
        assert_goes_on_without(&store, lost).await;
        lost = store.put("k", "lost again").await.unwrap();
    }
}

#[tokio::test]
async fn dump_that_is_restored_into_the_running_database_reuses_no_revision() {
    let server = Postgres::start();
    let store = connect(&server.url()).await;
    store.put("k", "kept").await.unwrap();
    let dump = server.path("dump");
    output(server.command("pg_dump").args(["-Fc", "-f"]).arg(&dump)).unwrap();
    let lost = store.put("k", "lost").await.unwrap();
    drop(store);

    let mut restore = server.command("pg_restore");
    output(restore.args(["--clean", "-d", "app"]).arg(&dump)).unwrap();

    assert_goes_on_without(&connect(&server.url()).await, lost).await;
}

#[tokio::test]
async fn server_fails_even_if_another_has_written_past_its_position() {
    let mut server = Postgres::start();
    let proxies = [(); 2].map(|()| Proxy::start(server.address()));
    let ahead = connect(&url_of(&[proxies[0].address()])).await;
    let behind = connect(&url_of(&[proxies[1].address()])).await;
    behind.put("k", "kept").await.unwrap();
    let backup = server.copy();
    proxies[1].block(true);
    let lost = ahead.put("k", "lost").await.unwrap();
    let request = WatchRequest::new("k").with_after(lost);
    let mut moved_watch = behind.watch(request).await.unwrap();

    proxies[0].block(true);
    server.kill();
    server.restore(&backup);
    server.resume();
    proxies[1].block(false);
    for _ in 0..3 {
        assert!(behind.put("other", "v").await.unwrap() > lost);
    }
    proxies[0].block(false);

    assert_fails(&ahead).await;
    let end = within_patience(moved_watch.next()).await.unwrap();
    assert!(matches!(
        end.unwrap_err().kind(),
        ErrorKind::Compacted { .. }
    ));
    assert_goes_on_without(&behind, lost).await;
}

#[tokio::test]
async fn loss_that_only_a_server_sees_makes_the_next_one_skip() {
    let server = Postgres::start();
    let store = connect(&server.url()).await;
    store.put("k", "kept").await.unwrap();
    let lost = store.put("k", "lost").await.unwrap();

    server.sql("DELETE FROM luthier.journal WHERE pos = (SELECT max(pos) FROM luthier.journal)");

    assert_fails(&store).await;
    assert_goes_on_without(&connect(&server.url()).await, lost).await;
}

#[tokio::test]
async fn server_fails_when_another_store_takes_the_place_of_its_own() {
    let server = Postgres::start();
    let proxy = Proxy::start(server.address());
    let store = connect(&url_of(&[proxy.address()])).await;
    proxy.block(true);
    crate::until("the cut", async || proxy.connections() > 1).await;

    server.sql("DROP SCHEMA luthier CASCADE");
    connect(&server.url()).await;
    proxy.block(false);

    let text = error_chain(&within_patience(store.failed()).await);
    assert!(text.contains("another store"), "{text}");
}
