//! The store on PostgreSQL, beside etcd and beside plain inserts into the same database.

use crate::{
    BenchResult,
    load::{self, KEY_COUNT, MEASURE_TIME, VALUE},
    report::{Report, median, quantile},
    servers::{Kind, Server},
};
use futures::{StreamExt, future::try_join_all};
use luthier_env::{Env, Rng};
use luthier_lab::{output, postgres::Postgres};
use luthier_store::{Store, StoreExt, WatchRequest};
use luthier_store_postgres::PostgresStore;
use std::time::Duration;

const CLIENTS: u64 = 64;
const WATCHED_WRITES: usize = 500;
const UPDATES: u64 = 1_000_000;
const UPDATED_KEYS: u64 = 10_000;
/// The number of times that the tables are measured in each half of the updates.
const SAMPLES: u64 = 25;

pub(crate) async fn measure(env: &Env, report: &mut Report) -> BenchResult {
    puts(env, report).await?;
    watch_delay(env, report).await?;
    table_size(env, report).await
}

async fn puts(env: &Env, report: &mut Report) -> BenchResult {
    const NAME: &str = "postgres: put, 64 clients";
    if !report.wants(NAME) {
        return Ok(());
    }
    let database = Postgres::start();
    database.sql("CREATE TABLE plain (id bigserial PRIMARY KEY, value text)");
    let value = String::from_utf8_lossy(VALUE);
    let insert = format!("INSERT INTO plain (value) VALUES ('{value}')");
    let script = database.write("insert.sql", &insert);
    let ours = Server::filled(env, Kind::Postgres(&database.url()), KEY_COUNT).await?;
    let etcd = Server::filled(env, Kind::Etcd, KEY_COUNT).await?;

    let mut rates: [Vec<f64>; 3] = Default::default();
    for _ in 0..report.rounds {
        for (index, server) in [&ours, &etcd].into_iter().enumerate() {
            rates[index].push(load::load(env, server, CLIENTS, load::put).await?);
            server.wait_until_idle(env).await?;
        }

        let mut pgbench = database.command("pgbench");
        pgbench.args(["--no-vacuum", "--protocol=prepared", "--jobs=2"]);
        pgbench.arg(format!("--client={CLIENTS}"));
        pgbench.arg(format!("--time={}", MEASURE_TIME.as_secs()));
        let printed = output(pgbench.arg("--file").arg(&script))?;
        let rate = printed
            .split("tps = ")
            .nth(1)
            .and_then(|it| it.split(' ').next());
        rates[2].push(rate.ok_or("pgbench has printed no rate")?.parse()?);
    }

    let [ours, etcd, pgbench] = rates.map(median);
    let values = [
        ("ours /s", ours),
        ("etcd /s", etcd),
        ("ratio", ours / etcd),
        ("pgbench /s", pgbench),
        ("to pgbench", ours / pgbench),
    ];
    report.row(NAME, &values);
    Ok(())
}

/// Measures the time from the start of a write until a watch of another server has it.
async fn watch_delay(env: &Env, report: &mut Report) -> BenchResult {
    const NAME: &str = "postgres: watch, other server";
    if !report.wants(NAME) {
        return Ok(());
    }
    let database = Postgres::start();
    let writer = PostgresStore::connect(env, database.url().parse()?).await?;
    let reader = PostgresStore::connect(env, database.url().parse()?).await?;
    let mut watch = reader.watch(WatchRequest::new("k")).await?;

    let mut rng = Rng::new(1);
    let mut delays = Vec::new();
    for _ in 0..WATCHED_WRITES {
        // Writes must not fall in step with the reader's polls.
        env.sleep(Duration::from_micros(rng.below(50_000))).await;
        let start = env.now();
        writer.put("k", VALUE).await?;
        watch.next().await.ok_or("the watch has ended")??;
        delays.push((env.now() - start).as_secs_f64() * 1e3);
    }
    let values = [
        ("median ms", quantile(&mut delays, 0.5)),
        ("p99 ms", quantile(&mut delays, 0.99)),
    ];
    report.row(NAME, &values);
    Ok(())
}

async fn table_size(env: &Env, report: &mut Report) -> BenchResult {
    const NAME: &str = "postgres: tables, 1M updates";
    const TABLE_BYTES: &str = "SELECT sum(pg_total_relation_size(oid)) FROM pg_class
                               WHERE relnamespace = 'luthier'::regnamespace AND relkind = 'r'";
    if !report.wants(NAME) {
        return Ok(());
    }
    let database = Postgres::start();
    let store = &PostgresStore::connect(env, database.url().parse()?).await?;

    let mut megabytes = Vec::new();
    for sample in 0..2 * SAMPLES {
        let client = async |index: u64| {
            let mut rng = Rng::new(sample * CLIENTS + index);
            for _ in 0..UPDATES.div_ceil(2 * SAMPLES * CLIENTS) {
                store
                    .put(load::name(rng.below(UPDATED_KEYS)), VALUE)
                    .await?;
            }
            Ok::<_, luthier_store::Error>(())
        };
        try_join_all((0..CLIENTS).map(client)).await?;
        megabytes.push(database.sql(TABLE_BYTES).parse::<f64>()? / 1e6);
    }

    // The tables never shrink, so each value is also the peak so far.
    let after = |tenths: usize| megabytes[megabytes.len() * tenths / 10 - 1];
    let values = [
        ("MB at 400k", after(4)),
        ("at 600k", after(6)),
        ("at 800k", after(8)),
        ("at 1M", after(10)),
        ("state MB", store.status().await?.bytes as f64 / 1e6),
    ];
    report.row(NAME, &values);
    Ok(())
}
