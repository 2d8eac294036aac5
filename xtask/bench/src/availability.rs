//! Availability benchmarks: servers in network namespaces, under load and injected faults. A run
//! fails if a guarantee is violated, for example if an acknowledged write is lost.

mod checker;
pub(crate) mod client;
mod failover;
mod growth;
mod load;
mod network;
mod overload;
mod servers;

use crate::{Outcome, measurements::Measurements};
use clap::{Args, value_parser};
use futures::future::{FutureExt, LocalBoxFuture};
use luthier::env::Env;
use luthier_lab::Network;
use servers::Servers;
use std::time::Duration;

/// A scenario: its name, description and entry point.
pub(crate) struct Scenario(
    pub(crate) &'static str,
    pub(crate) &'static str,
    pub(crate) ScenarioFn,
);

type ScenarioFn =
    for<'a> fn(&'a mut Servers, &'a mut Measurements, &'a Size) -> LocalBoxFuture<'a, Outcome>;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario(
        "failover",
        "three servers under load: killed, wiped, cut off, frozen (needs root)",
        |m, f, size| failover::run(m, f, size).boxed_local(),
    ),
    Scenario(
        "growth",
        "the data of `luthier up` on one server, three, and one (needs root)",
        |m, f, size| growth::run(m, f, size).boxed_local(),
    ),
    Scenario(
        "overload",
        "three servers, while two clients send the costliest input of each route (needs root)",
        |m, f, size| overload::run(m, f, size).boxed_local(),
    ),
];

#[derive(Args, Debug)]
pub(crate) struct Size {
    /// Updates per second in `failover`; `growth` uses a tenth of this rate
    #[arg(long, default_value_t = 2000, value_parser = value_parser!(u32).range(100..))]
    rate: u32,
    /// Number of times that `failover` kills the leader
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..))]
    kills: u32,
    /// Number of ConfigMaps in `growth`
    #[arg(long, default_value_t = 200_000)]
    keys: usize,
    /// Duration of the load in `overload`
    #[arg(long, default_value_t = 600, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Send only the loads of `overload` whose name contains this text
    #[arg(long, value_name = "TEXT")]
    load: Option<String>,
}

/// The timeout of any single step, far above its expected duration.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

impl Scenario {
    /// Runs the scenario on the calling thread, which permanently leaves the machine's network
    /// namespace.
    pub(crate) fn run(&self, measurements: &mut Measurements, size: &Size) -> Outcome {
        let network = Network::enter(network::AGENT + 1)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            let mut servers = Servers::new(network)?;
            let ran = self.2(&mut servers, measurements, size).await;
            ran.and(measurements.check_violations())
                .inspect_err(|_| servers.print_logs())
        })
    }
}

/// Retries `attempt` until it succeeds. On timeout, the error includes the last failure.
async fn eventually<T>(env: &Env, mut attempt: impl AsyncFnMut() -> Outcome<T>) -> Outcome<T> {
    let mut last = "no attempt completed".into();
    let result = env.timeout(STEP_TIMEOUT, async {
        loop {
            match attempt().await {
                Ok(result) => return result,
                Err(why) => last = why,
            }
            env.sleep(Duration::from_millis(50)).await;
        }
    });
    result
        .await
        .map_err(|_| format!("after {STEP_TIMEOUT:?}: {last}").into())
}

fn ensure(holds: bool, otherwise: impl Into<String>) -> Outcome {
    holds.then_some(()).ok_or_else(|| otherwise.into().into())
}
