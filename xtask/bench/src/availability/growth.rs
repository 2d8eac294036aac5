//! The `growth` scenario: a cluster started by `luthier up` grows to three servers, then shrinks to
//! one that is not the original.

use super::{
    Size,
    checker::WRITERS,
    client::{Client, field},
    ensure,
    load::Load,
    network::HOSTS,
    servers::Servers,
};
use crate::{Outcome, measurements::Measurements};
use futures::future::try_join_all;
use http::Method;
use std::hash::{DefaultHasher, Hasher};

/// The cluster keeps ConfigMaps in its own namespaces, and some of them change when a server joins.
const NAMESPACE: &str = r#"{"metadata":{"name":"growth"}}"#;
const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/growth/configmaps";

pub(super) async fn run(
    servers: &mut Servers,
    measurements: &mut Measurements,
    size: &Size,
) -> Outcome {
    let env = servers.env.clone();
    let client = servers.start(0, "up --runtime process").await?;
    let started = env.now();
    fill(&client, size.keys).await?;
    measurements.time(
        format!("growth: {} keys written", size.keys),
        env.now() - started,
    );
    let written = digest(&client, 0, size.keys).await?;

    let load = Load::start(client.clone(), 0, size.rate / 10).await?;
    load.settle().await?;
    let mut differing = 0;
    let mut before = &HOSTS[..1];
    for hosts in [&HOSTS[..2], &HOSTS[..], &HOSTS[1..], &HOSTS[2..]] {
        let step = format!("growth: {} to {} servers", before.len(), hosts.len());
        let (started, newest) = (env.now(), hosts[hosts.len() - 1]);
        if hosts.len() > before.len() {
            servers.join(newest, before[0]).await?;
            load.spread(hosts).await?;
        } else {
            load.spread(hosts).await?;
            servers.remove(before[0], newest).await?;
        }
        servers.listed(newest, hosts.len()).await?;
        measurements.time(&step, env.now() - started);
        differing += usize::from(digest(&client, newest, size.keys).await? != written);
        load.settle().await?;
        measurements.time(
            format!("{step}, longest pause"),
            load.checker().take_pause(),
        );
        before = hosts;
    }
    measurements.violations("growth: lists of all keys that differ", differing);
    measurements.violations("growth: requests failed", load.checker().failed);
    load.verify("growth", before, measurements).await
}

/// Creates a namespace, and in it `keys` ConfigMaps with 256 bytes of data each.
async fn fill(client: &Client, keys: usize) -> Outcome {
    let mut connection = client.connect(0).await?;
    connection
        .call(Method::POST, "/api/v1/namespaces", NAMESPACE.to_owned())
        .await?;

    let shares = (0..WRITERS).map(async |first| {
        let mut connection = client.connect(0).await?;
        for n in (first..keys).step_by(WRITERS) {
            let map =
                format!(r#"{{"metadata":{{"name":"key-{n}"}},"data":{{"value":"{n:0256}"}}}}"#);
            connection.call(Method::POST, CONFIG_MAPS_PATH, map).await?;
        }
        Ok(())
    });
    try_join_all(shares).await.map(drop)
}

/// Returns a hash of the ConfigMaps, as the server on `host` lists them page by page.
async fn digest(client: &Client, host: usize, keys: usize) -> Outcome<u64> {
    let mut connection = client.connect(host).await?;
    let (mut hash, mut found, mut next) = (DefaultHasher::new(), 0, Some(String::new()));
    while let Some(token) = next {
        let ours = "fieldSelector=metadata.name!%3Dkube-root-ca.crt";
        let page = connection
            .get(&format!(
                "{CONFIG_MAPS_PATH}?{ours}&limit=500&continue={token}"
            ))
            .await?;
        let (head, items) = page
            .split_once(r#""items":"#)
            .ok_or("the response is not a list")?;
        hash.write(items.as_bytes());
        found += items.matches(r#""name":"key-"#).count();
        next = field(head, "continue").ok().map(str::to_owned);
    }
    ensure(
        found == keys,
        format!("server {host} has {found} of {keys} keys"),
    )?;
    Ok(hash.finish())
}
