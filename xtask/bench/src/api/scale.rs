//! The `api-scale` benchmark: the growth of costs with the number of pods, and a restart.

use super::{FLAGS, PODS, call, call_each, create_pods, open, start};
use crate::{
    Outcome, availability::client::field, measurements::Measurements, objects::STEP_TIMEOUT,
    process::Up,
};
use futures::future::try_join_all;
use http_body_util::BodyExt;
use kube::{Client, client::Body};
use luthier::env::Env;
use std::{io::BufRead, time::Duration};

const SIZES: [usize; 2] = [10_000, 100_000];
const WRITES: usize = 10_000;
const PAGES: u32 = 200;
const WATCHERS: usize = 200;
const WATCHED_WRITES: usize = 500;
const ROWS: [&str; 3] = ["status patch", "page of 500", "delivery to a watcher"];

pub(crate) async fn run(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let (mut up, client) = start(&env).await?;
    let (mut pods, mut costs) = (0, Vec::new());
    for size in SIZES {
        create_pods(&client, pods..size).await?;
        pods = size;
        measurements.add(format!("{pods} pods: memory"), up.memory("VmRSS")?, "MB");
        let before = up.cpu()?;
        patch(&client, pods, WRITES, "write").await?;
        let write = (up.cpu()? - before) / WRITES as u32;
        let page = page(&up, &client, pods).await?;
        let delivery = env
            .timeout(STEP_TIMEOUT, delivery(&up, &client, pods, write))
            .await??;
        let all = [write, page, delivery];
        for (row, cost) in ROWS.iter().zip(all) {
            measurements.add(
                format!("{pods} pods: CPU for a {row}"),
                cost.as_secs_f64() * 1e6,
                "µs",
            );
        }
        costs.push(all);
    }
    for (i, row) in ROWS.iter().enumerate() {
        measurements.ratio(
            format!("growth of a {row}"),
            costs[1][i].div_duration_f64(costs[0][i]),
        );
    }
    drop(client);
    up.restart(&env, FLAGS)?;
    let client = up.client(&env).await?;
    call(&client, "GET", "/readyz", String::new()).await?;
    let first = call(&client, "GET", &format!("{PODS}?limit=1"), String::new()).await?;
    measurements.time(format!("{pods} pods: restart"), env.now() - up.started);
    if !first.contains(&format!(r#""remainingItemCount":{}"#, pods - 1)) {
        return Err("pods are missing after the restart".into());
    }
    up.end()
}

/// Changes `count` pods, evenly spread over all.
async fn patch(client: &Client, pods: usize, count: usize, message: &str) -> Outcome {
    let body = format!(r#"{{"status":{{"message":"{message} {pods}"}}}}"#);
    call_each(client, "PATCH", 0..count, &|n| {
        (
            format!("{PODS}/pod-{}/status", n * pods / count),
            body.clone(),
        )
    })
    .await
}

/// Returns the cost of a page and of one write, which makes the list's revision a past one.
async fn page(up: &Up, client: &Client, pods: usize) -> Outcome<Duration> {
    let (before, mut token) = (up.cpu()?, String::new());
    for n in 0..PAGES {
        let page = call(
            client,
            "GET",
            &format!("{PODS}?limit=500&continue={token}"),
            String::new(),
        )
        .await?;
        let (head, _) = page.split_once(r#""items""#).ok_or("a page has no items")?;
        token = field(head, "continue").unwrap_or_default().into();
        patch(client, pods, 1, &format!("page {n}")).await?;
    }
    Ok((up.cpu()? - before) / PAGES)
}

/// Returns the cost of one event for one watcher, without that of the write.
async fn delivery(up: &Up, client: &Client, pods: usize, write: Duration) -> Outcome<Duration> {
    let path = format!("{PODS}?watch=1&sendInitialEvents=false&resourceVersionMatch=NotOlderThan");
    let mut watches = Vec::new();
    for _ in 0..WATCHERS {
        watches.push(receive(open(client, "GET", &path, String::new()).await?));
    }
    let before = up.cpu()?;
    futures::future::try_join(
        patch(client, pods, WATCHED_WRITES, "watch"),
        try_join_all(watches),
    )
    .await?;
    let cost = (up.cpu()? - before).saturating_sub(write * WATCHED_WRITES as u32);
    Ok(cost / (WATCHERS * WATCHED_WRITES) as u32)
}

async fn receive(mut watch: Body) -> Outcome {
    let mut events = 0;
    while events < WATCHED_WRITES {
        let frame = watch.frame().await.ok_or("a watch ended")??;
        let data = frame.into_data().unwrap_or_default();
        let mut rest = &data[..];
        while rest.skip_until(b'\n')? > 0 {
            events += usize::from(!rest.is_empty() || data.ends_with(b"\n"));
        }
    }
    Ok(())
}
