//! Masters in network namespaces, under load and under faults. Every bar here is a claim: a run that misses one fails.

mod client;
mod failover;
mod growth;
mod ledger;
mod load;
mod masters;
mod network;

use crate::{Outcome, figures::Figures};
use clap::{Args, value_parser};
use futures::future::{FutureExt, LocalBoxFuture};
use luthier::env::Env;
use luthier_lab::Network;
use masters::Masters;
use std::time::Duration;

/// A scenario by its name, with what it shows.
pub(crate) struct Scenario(
    pub(crate) &'static str,
    pub(crate) &'static str,
    pub(crate) for<'a> fn(&'a mut Masters, &'a mut Figures, &'a Size) -> LocalBoxFuture<'a, Outcome>,
);

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario(
        "failover",
        "three masters under load: killed, wiped, cut off, frozen (needs root)",
        |m, f, size| failover::run(m, f, size).boxed_local(),
    ),
    Scenario(
        "growth",
        "the data of `luthier up` on one master, three, and one (needs root)",
        |m, f, size| growth::run(m, f, size).boxed_local(),
    ),
];

#[derive(Args, Debug)]
pub(crate) struct Size {
    /// Updates a second in `failover`; `growth` makes a tenth of them
    #[arg(long, default_value_t = 2000, value_parser = value_parser!(u32).range(100..))]
    rate: u32,
    /// How often `failover` kills the leader
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..))]
    kills: u32,
    /// ConfigMaps in `growth`
    #[arg(long, default_value_t = 200_000)]
    keys: usize,
}

/// What anything here may take; far more than it should.
const LIMIT: Duration = Duration::from_secs(60);

impl Scenario {
    /// Runs on the calling thread alone, which leaves the machine's network for good.
    pub(crate) fn run(&self, figures: &mut Figures, size: &Size) -> Outcome {
        let network = Network::enter(network::HOSTS.len())?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            let (mut masters, mut claims) = (Masters::new(network)?, Figures::default());
            let ran = self.2(&mut masters, &mut claims, size).await;
            ran.and(figures.require(claims))
                .inspect_err(|_| masters.print_logs())
        })
    }
}

/// Asks until there is an answer. A timeout names the last error.
async fn eventually<T>(env: &Env, mut ask: impl AsyncFnMut() -> Outcome<T>) -> Outcome<T> {
    let mut last = "no answer".into();
    let answer = env.timeout(LIMIT, async {
        loop {
            match ask().await {
                Ok(answer) => return answer,
                Err(why) => last = why,
            }
            env.sleep(Duration::from_millis(50)).await;
        }
    });
    answer
        .await
        .map_err(|_| format!("after {LIMIT:?}: {last}").into())
}

fn ensure(holds: bool, otherwise: impl Into<String>) -> Outcome {
    holds.then_some(()).ok_or_else(|| otherwise.into().into())
}
