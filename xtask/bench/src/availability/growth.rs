//! The data directory of `luthier up` grows to three masters, and shrinks to one that is not the first.

use super::{
    Size,
    client::{Client, field},
    ensure,
    ledger::WRITERS,
    load::Load,
    masters::Masters,
    network::HOSTS,
};
use crate::{Outcome, figures::Figures};
use futures::future::try_join_all;
use http::Method;
use std::hash::{DefaultHasher, Hasher};

const MAPS: &str = "/api/v1/namespaces/kube-public/configmaps";
/// Milliseconds without an acknowledged write that a step may cost.
const PAUSE: f64 = 1000.0;

pub(super) async fn run(masters: &mut Masters, figures: &mut Figures, size: &Size) -> Outcome {
    let env = masters.env.clone();
    let client = masters.start(0, "up --runtime process").await?;
    let begun = env.now();
    fill(&client, size.keys).await?;
    figures.time(
        format!("growth: {} keys written", size.keys),
        env.now() - begun,
        None,
    );
    let written = digest(&client, 0, size.keys).await?;

    let load = Load::start(client.clone(), 0, size.rate / 10).await?;
    load.settle().await?;
    let mut differing = 0;
    let mut before = &HOSTS[..1];
    for hosts in [&HOSTS[..2], &HOSTS[..], &HOSTS[1..], &HOSTS[2..]] {
        let step = format!("growth: {} to {} masters", before.len(), hosts.len());
        let (begun, newest) = (env.now(), hosts[hosts.len() - 1]);
        if hosts.len() > before.len() {
            masters.join(newest, before[0]).await?;
            load.spread(hosts).await?;
        } else {
            load.spread(hosts).await?;
            masters.remove(before[0], newest).await?;
        }
        masters.listed(newest, hosts.len()).await?;
        figures.time(&step, env.now() - begun, None);
        differing += usize::from(digest(&client, newest, size.keys).await? != written);
        load.settle().await?;
        figures.time(
            format!("{step}, longest pause"),
            load.ledger().take_pause(),
            Some(PAUSE),
        );
        before = hosts;
    }
    figures.never("growth: lists of all keys that differ", differing);
    figures.never("growth: requests failed", load.ledger().failed);
    load.judge("growth", before, figures).await
}

/// Makes ConfigMaps with 256 bytes of data each.
async fn fill(client: &Client, keys: usize) -> Outcome {
    let shares = (0..WRITERS).map(async |first| {
        let mut connection = client.connect(0).await?;
        for n in (first..keys).step_by(WRITERS) {
            let map =
                format!(r#"{{"metadata":{{"name":"key-{n}"}},"data":{{"value":"{n:0256}"}}}}"#);
            connection.call(Method::POST, MAPS, map).await?;
        }
        Ok(())
    });
    try_join_all(shares).await.map(drop)
}

/// A hash of them as one master lists them, page by page.
async fn digest(client: &Client, host: usize, keys: usize) -> Outcome<u64> {
    let mut connection = client.connect(host).await?;
    let (mut hash, mut found, mut next) = (DefaultHasher::new(), 0, Some(String::new()));
    while let Some(token) = next {
        let ours = "fieldSelector=metadata.name!%3Dkube-root-ca.crt";
        let page = connection
            .get(&format!("{MAPS}?{ours}&limit=500&continue={token}"))
            .await?;
        let (head, items) = page.split_once(r#""items":"#).ok_or("no list")?;
        hash.write(items.as_bytes());
        found += items.matches(r#""name":"key-"#).count();
        next = field(head, "continue").ok().map(str::to_owned);
    }
    ensure(
        found == keys,
        format!("master {host} has {found} of {keys} keys"),
    )?;
    Ok(hash.finish())
}
