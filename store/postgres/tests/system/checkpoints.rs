//! The bound on the tables' size.

use crate::{connect, until, value};
use luthier_lab::postgres::{Postgres, Proxy, url_of};
use luthier_store::{Store, StoreExt};

const MEBIBYTE: usize = 1 << 20;
const TABLE_BYTES: &str = "SELECT sum(pg_total_relation_size(oid)) FROM pg_class
                           WHERE relnamespace = 'luthier'::regnamespace AND relkind = 'r'";
const CHECKPOINT_SESSIONS: &str =
    "SELECT count(*) - 1 FROM pg_stat_activity WHERE application_name = 'luthier'";

/// Writes `mebibytes` to the journal, and leaves the state small.
async fn churn(server: &Postgres, store: &dyn Store, mebibytes: usize) {
    for written in 1..=mebibytes {
        let revision = store.put("busy", vec![b'x'; MEBIBYTE]).await.unwrap();
        store.compact(revision).await.unwrap();
        if written % 8 == 0 {
            let is_idle = async || server.sql(CHECKPOINT_SESSIONS) == "0";
            until("a checkpoint has ended", is_idle).await;
        }
    }
}

#[tokio::test]
async fn tables_stay_level_and_a_server_behind_the_journal_loads_the_checkpoint() {
    let server = Postgres::start();
    server.configure("autovacuum", "off");
    let proxy = Proxy::start(server.address());
    let lagging = connect(&url_of(&[proxy.address()])).await;
    proxy.block(true);
    let store = connect(&server.url()).await;
    store.put("old", "v").await.unwrap();

    churn(&server, &store, 200).await;

    let bytes: usize = server.sql(TABLE_BYTES).parse().unwrap();
    assert!(bytes < 100 * MEBIBYTE, "the tables have {bytes} bytes");
    proxy.block(false);
    assert_eq!(value(&lagging, "old").await.unwrap(), "v");
    let revision = lagging.put("new", "v").await.unwrap();
    assert_eq!(store.status().await.unwrap().revision, revision);
}

#[tokio::test]
async fn checkpoint_that_its_writer_has_abandoned_is_replaced() {
    let server = Postgres::start();
    let store = connect(&server.url()).await;
    server.sql(
        "INSERT INTO luthier.checkpoints VALUES (7, 1, false, now() - interval '1 min');
         INSERT INTO luthier.chunks VALUES (7, 0, 'half')",
    );

    churn(&server, &store, 32).await;

    until("one new checkpoint is left", async || {
        server.sql("SELECT is_complete AND pos > 1 FROM luthier.checkpoints") == "t"
    })
    .await;
    let status = store.status().await.unwrap();
    let reopened = connect(&server.url()).await.status().await.unwrap();
    assert_eq!(reopened.revision, status.revision);
}
