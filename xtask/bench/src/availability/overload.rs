//! One tenant and one client without credentials send the largest and costliest input of each
//! route to the leader of three servers. Memory must stay within the bound of `docs/reference/limits.md`,
//! other requests must stay fast, and no leader may change.

mod fixture;
mod inputs;
mod node;
mod sender;
mod socket;

use super::{
    STEP_TIMEOUT, Size,
    client::{Client, Connection, field},
    ensure, eventually,
    network::{AGENT, HOSTS},
    servers::Servers,
};
use crate::{Outcome, measurements::Measurements};
use futures::future::join_all;
use luthier::pki::CertificateTemplate;
use sender::{Load, Sender};
use std::{sync::Arc, time::Duration};

const MAX_MEGABYTES: f64 = 1000.0;
const MAX_P99: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// A probe that fails counts with this latency.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for all that precedes and follows the load.
const SETUP_TIMEOUT: Duration = Duration::from_secs(600);
const PROBES: [(&str, &str); 2] = [
    ("/livez", "/livez"),
    (
        "another user's get",
        "/api/v1/namespaces/default/serviceaccounts/tenant",
    ),
];
const LEASE: &str =
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager";

pub(super) async fn run(servers: &mut Servers, results: &mut Measurements, size: &Size) -> Outcome {
    let env = servers.env.clone();
    let limit = Duration::from_secs(size.seconds) + SETUP_TIMEOUT;
    env.timeout(limit, measure(servers, results, size)).await?
}

async fn measure(servers: &mut Servers, results: &mut Measurements, size: &Size) -> Outcome {
    let env = servers.env.clone();
    let admin = servers.serve(0, "--cluster-init").await?;
    servers.join(1, 0).await?;
    servers.join(2, 0).await?;
    let host = servers.leader().await?;

    let sender = Sender {
        client: Client::with_user(&env, &servers.data(0), None)?,
        token: fixture::create(&admin, host).await?,
        host,
    };
    node::start(servers, &admin, host).await?;
    let mut loads = inputs::all(&sender).await?;
    loads.retain(|load| load.name.contains(size.load.as_deref().unwrap_or("")));
    ensure(!loads.is_empty(), "--load matches the name of no load")?;
    for load in &loads {
        eprintln!("checking {} ...", load.name);
        let verified = sender.verify(load).await;
        verified.map_err(|why| format!("{}: {why}", load.name))?;
    }

    let changes = servers.leader_changes().await?;
    let term = lease_term(&admin, host).await?;
    let other = CertificateTemplate::client("other");
    let other = Client::with_user(&env, &servers.data(0), Some(other))?;
    let duration = Duration::from_secs(size.seconds);

    // Each load has a task, because futures of one task share its budget, and can starve each other.
    let sender = Arc::new(sender);
    let loads: Vec<Arc<Load>> = loads.into_iter().map(Arc::new).collect();
    let mut tasks = Vec::new();
    for load in &loads {
        let sender = sender.clone();
        let load = load.clone();
        tasks.push(env.spawn(load.name, async move { sender.repeat(&load).await }));
    }
    let latencies = env
        .blocking(move || probe_all(&other, host, duration))
        .await??;
    drop(tasks);

    loads.iter().for_each(|load| load.print_outcomes());
    let starved = loads.iter().filter(|load| load.is_starved());
    results.violations("overload: loads without any response", starved.count());
    for ((name, _), mut times) in PROBES.into_iter().zip(latencies) {
        times.sort_unstable();
        let p99 = times[times.len() * 99 / 100];
        results.time(format!("overload: {name}, p99"), p99);
        results.time(format!("overload: {name}, slowest"), times[times.len() - 1]);
        results.violations(
            format!("overload: {name}, p99 above {MAX_P99:?}"),
            usize::from(p99 > MAX_P99),
        );
    }

    let peak = servers.peak_megabytes(AGENT)?;
    results.add("overload: peak memory of the agent", peak, "MB");
    let mut too_large = usize::from(peak > MAX_MEGABYTES);
    for host in HOSTS {
        let peak = servers.peak_megabytes(host)?;
        results.add(
            format!("overload: peak memory of server {host}"),
            peak,
            "MB",
        );
        too_large += usize::from(peak > MAX_MEGABYTES);
    }
    results.violations(
        format!("overload: processes above {MAX_MEGABYTES} MB"),
        too_large,
    );

    let changes = env
        .timeout(STEP_TIMEOUT, servers.leader_changes())
        .await??
        - changes;
    results.violations("overload: changes of the Raft leader", changes);
    let is_lost = lease_term(&admin, host).await? != term;
    results.violations(
        "overload: changes of the controllers' leader",
        usize::from(is_lost),
    );
    Ok(())
}

/// Returns the time at which the controllers' leader was elected.
async fn lease_term(admin: &Client, host: usize) -> Outcome<String> {
    eventually(&admin.env, async || {
        let lease = admin.connect(host).await?.get(LEASE).await?;
        Ok(field(&lease, "acquireTime")?.to_owned())
    })
    .await
}

/// Runs the probes on a runtime of their own, so that sending the load does not delay them.
fn probe_all(client: &Client, host: usize, duration: Duration) -> Outcome<Vec<Vec<Duration>>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let probes = PROBES.map(|(_, path)| probe(client, host, path, duration));
    Ok(runtime.block_on(join_all(probes)))
}

async fn probe(client: &Client, host: usize, path: &str, duration: Duration) -> Vec<Duration> {
    let env = &client.env;
    let end = env.now() + duration;
    let mut idle: Option<Connection> = None;
    let mut times = Vec::new();
    while env.now() < end {
        let start = env.now();
        let get = async {
            let mut connection = match idle.take() {
                Some(connection) => connection,
                None => client.connect(host).await?,
            };
            connection.get(path).await?;
            Outcome::Ok(connection)
        };
        let got = env.timeout(PROBE_TIMEOUT, get).await;
        let mut took = env.now() - start;
        match got.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(connection) => idle = Some(connection),
            Err(why) => {
                eprintln!("probe of {path}: {why}");
                took = PROBE_TIMEOUT;
            }
        }

        // The probes that were due meanwhile count too, or a long stall would be one sample.
        times.extend(std::iter::successors(Some(took), |left| {
            left.checked_sub(PROBE_INTERVAL)
        }));
        env.sleep_until(start + PROBE_INTERVAL).await;
    }
    times
}
