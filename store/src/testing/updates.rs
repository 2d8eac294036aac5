use crate::{Compare, KeyRange, Put, RangeRequest, Result, Store, StoreExt, Txn};
use luthier_env::Env;
use std::{fmt, sync::Arc, time::Duration};

/// How fast a store takes the transaction that every change of a Kubernetes object is: compare the revision, then put.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct UpdateStats {
    /// How many wrote at once, each its own keys.
    pub clients: usize,
    /// Updates in a second, of all together.
    pub per_second: f64,
    /// How long half of them took at most.
    pub median: Duration,
    /// How long 99 of 100 took at most.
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

/// Fills `store` with `keys` keys of 256 bytes, then has `clients` update them for `time`.
///
/// # Errors
/// The first of the store.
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
        let (mut took, mut next) = (vec![], n);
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
            took.push(env.now() - begin);
        }
        Ok(took)
    };
    let begin = env.now();
    let took = futures::future::try_join_all((0..clients).map(client)).await?;
    let spent = env.now() - begin;
    let mut took = took.concat();
    took.sort_unstable();
    let at = |part: f64| {
        took.get((took.len() as f64 * part) as usize)
            .copied()
            .unwrap_or_default()
    };
    Ok(UpdateStats {
        clients,
        per_second: took.len() as f64 / spent.as_secs_f64().max(f64::EPSILON),
        median: at(0.5),
        p99: at(0.99),
    })
}
