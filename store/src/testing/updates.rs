use crate::{Compare, KeyRange, Put, RangeRequest, Result, Store, StoreExt, Txn};
use luthier_env::Env;
use std::{fmt, sync::Arc, time::Duration};

/// The throughput and latency of compare-and-swap updates, the transaction behind every change of a
/// Kubernetes object.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct UpdateStats {
    /// The number of concurrent clients, each with its own keys.
    pub clients: usize,
    /// The total number of updates per second.
    pub per_second: f64,
    /// The median latency.
    pub median: Duration,
    /// The 99th percentile latency.
    pub p99: Duration,
}

impl fmt::Display for UpdateStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            clients,
            per_second,
            median,
            p99,
        } = self;
        write!(
            f,
            "{clients} clients: {per_second:.0} updates/s, median {median:?}, p99 {p99:?}"
        )
    }
}

/// Runs a benchmark: fills `store` with `keys` values of 256 bytes, then updates them from
/// `clients` concurrent clients for `time`.
///
/// # Errors
///
/// The first error that the store returns.
pub async fn updates(
    env: &Env,
    store: &Arc<dyn Store>,
    keys: usize,
    clients: usize,
    time: Duration,
) -> Result<UpdateStats> {
    let name = |i: usize| format!("bench/{i:08}");
    for from in (0..keys).step_by(100) {
        let puts = (from..keys.min(from + 100)).map(|i| Put::new(name(i), vec![b'0'; 256]));
        store.txn(puts.fold(Txn::new(), Txn::then)).await?;
    }
    let end = env.now() + time;
    let client = async |n: usize| {
        let mut latencies = vec![];
        let mut next = n;
        while env.now() < end {
            let key = name(next % keys.max(1));
            next += clients;
            let seen = store
                .get(key.clone())
                .await?
                .map(|kv| kv.modified)
                .unwrap_or_default();
            let begin = env.now();
            let update = Txn::new()
                .when(Compare::modified(key.clone(), seen))
                .then(Put::new(key.clone(), vec![b'1'; 256]))
                .otherwise(RangeRequest::new(KeyRange::one(key)));
            store.txn(update).await?;
            latencies.push(env.now() - begin);
        }
        Ok(latencies)
    };
    let begin = env.now();
    let latencies = futures::future::try_join_all((0..clients).map(client)).await?;
    let spent = env.now() - begin;
    let mut latencies = latencies.concat();
    latencies.sort_unstable();
    let percentile = |part: f64| {
        latencies
            .get((latencies.len() as f64 * part) as usize)
            .copied()
            .unwrap_or_default()
    };
    Ok(UpdateStats {
        clients,
        per_second: latencies.len() as f64 / spent.as_secs_f64().max(f64::EPSILON),
        median: percentile(0.5),
        p99: percentile(0.99),
    })
}
