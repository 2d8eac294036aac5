//! The creation of a store, and the databases that are refused.

use crate::{connect, refusal, value};
use luthier_env::{Env, error_chain};
use luthier_lab::postgres::{PASSWORD, Postgres};
use luthier_store::{MemoryStore, Store, StoreExt};
use luthier_store_postgres::{PostgresOptions, PostgresStore};

/// Lists all relations and functions that are not PostgreSQL's own, by their schemas.
const SCHEMAS_IN_USE: &str = "SELECT string_agg(DISTINCT name::text, ' ') FROM (
    SELECT relnamespace::regnamespace AS name FROM pg_class WHERE oid >= 16384
    UNION SELECT pronamespace::regnamespace FROM pg_proc WHERE oid >= 16384) found
    WHERE name::text <> 'pg_toast'";

#[tokio::test]
async fn servers_that_start_together_share_one_store_in_its_own_schema() {
    let server = Postgres::start();
    let url = server.url();

    let stores = futures::future::join_all((0..5).map(|_| connect(&url))).await;
    stores[0].put("k", "v").await.unwrap();

    for store in &stores {
        assert_eq!(value(store, "k").await.unwrap(), "v");
    }
    assert_eq!(server.sql(SCHEMAS_IN_USE), "luthier");
    let other = connect(&format!("{url}?schema=other")).await;
    assert_eq!(value(&other, "k").await, None);
}

#[tokio::test]
async fn user_without_the_right_to_create_schemas_uses_an_empty_one() {
    let server = Postgres::start();
    server.sql("ALTER DATABASE app OWNER TO postgres");
    assert!(
        refusal(&server.url())
            .await
            .contains("CREATE SCHEMA luthier AUTHORIZATION")
    );

    server.sql("CREATE SCHEMA luthier AUTHORIZATION app");

    connect(&server.url()).await.put("k", "v").await.unwrap();
}

#[tokio::test]
async fn table_of_kine_is_refused_by_name_and_left_alone() {
    let server = Postgres::start();
    server.sql("CREATE TABLE kine (id bigserial, name text); INSERT INTO kine VALUES (1, 'a')");

    let text = refusal(&server.url()).await;
    assert!(text.contains("kine's table public.kine"), "{text}");
    assert_eq!(server.sql(SCHEMAS_IN_USE), "public");
    let text = refusal(&format!("{}?schema=public", server.url())).await;
    assert!(text.contains("has other tables (kine)"), "{text}");

    connect(&format!("{}?schema=luthier", server.url())).await;
    connect(&server.url()).await;
    assert_eq!(server.sql("SELECT * FROM kine"), "1|a");
}

#[tokio::test]
async fn unusable_database_is_refused_with_the_cause() {
    let server = Postgres::start();
    let url = server.url();
    connect(&url).await.put("k", "v").await.unwrap();
    let assert_refused = async |url: &str, cause: &str| {
        let text = refusal(url).await;
        assert!(text.contains(cause), "{text}");
    };

    let wrong_password = url.replace(PASSWORD, &format!("{PASSWORD}x"));
    assert_refused(&wrong_password, "password authentication failed").await;
    assert_refused(&format!("{url}2"), "\"app2\" does not exist").await;
    let serializable = "options=-c%20default_transaction_isolation%3Dserializable";
    assert_refused(&format!("{url}?{serializable}"), "ALTER ROLE app SET").await;

    server.sql("UPDATE luthier.store SET format = 2");
    assert_refused(&url, "have format 2").await;
    server.sql("UPDATE luthier.store SET format = 1; DELETE FROM luthier.journal WHERE pos = 1");
    assert_refused(&url, "entry 1 of its journal is missing").await;
    server.sql("DELETE FROM luthier.chunks");
    assert_refused(&url, "its checkpoint is damaged").await;
}

#[tokio::test]
async fn restored_state_is_whole_and_replaces_no_store() {
    let (env, server) = (Env::real(), Postgres::start());
    let options: PostgresOptions = server.url().parse().unwrap();
    let source = MemoryStore::new(&env);
    let revision = source.put("k", "saved").await.unwrap();
    let state = source.machine().state();
    let went_on = source.put("k", "later").await.unwrap();
    PostgresStore::read(&env, &options).await.unwrap_err();

    PostgresStore::restore(&env, &options, &state)
        .await
        .unwrap();

    let store = connect(&server.url()).await;
    assert_eq!(store.get("k").await.unwrap().unwrap().modified, revision);
    assert!(store.put("k", "new").await.unwrap() > went_on);
    let again = PostgresStore::restore(&env, &options, &state).await;
    assert!(error_chain(&again.unwrap_err()).contains("has a store already"));
    let read = PostgresStore::read(&env, &options).await.unwrap();
    assert_eq!(read.status(), store.status().await.unwrap());
}

#[tokio::test]
async fn tables_of_format_1_open_whole() {
    let server = Postgres::start();
    server.sql(&format!("SET ROLE app; {}", include_str!("format-1.sql")));

    let store = connect(&server.url()).await;

    assert_eq!(value(&store, "in-checkpoint").await.unwrap(), "1");
    assert_eq!(value(&store, "in-journal").await.unwrap(), "2");
    store.put("new", "3").await.unwrap();
}
