//! The entry points that run a simulation.

use crate::Network;
use luthier_env::{Env, first_panic};
use std::panic::resume_unwind;

/// The environment and network of a running simulation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Sim {
    /// The root environment. Call [`Env::node`] for each simulated machine.
    pub env: Env,
    /// The network between the nodes.
    pub network: Network,
}

/// Runs `history` in a new simulation on a fresh thread, and returns its result.
///
/// # Panics
/// If `history` panics, prints the seed and resumes the panic.
pub fn run<T: Send>(seed: u64, history: impl AsyncFnOnce(Sim) -> T + Send) -> T {
    on_new_thread(seed, move || simulate(seed, history))
}

/// Runs `history` as [`run`] does, and also returns the message of the first panic of any task.
///
/// The runtime catches task panics, which would otherwise look like injected crashes. The first
/// call extends the process-wide panic hook.
///
/// # Panics
/// Panics if `history` itself panics.
pub fn run_reporting_panics<T: Send>(
    seed: u64,
    history: impl AsyncFnOnce(Sim) -> T + Send,
) -> (T, Option<String>) {
    on_new_thread(seed, move || first_panic(|| simulate(seed, history)))
}

fn simulate<T>(seed: u64, history: impl AsyncFnOnce(Sim) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    runtime
        .expect("building a runtime without I/O should not fail")
        .block_on(async {
            let env = Env::simulated(seed);
            let network = Network::new(env.node("network", None));
            let result = history(Sim {
                env: env.clone(),
                network,
            })
            .await;
            env.kill();
            result
        })
}

fn on_new_thread<T: Send>(seed: u64, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| {
        eprintln!("simulation failed with seed {seed}");
        resume_unwind(panic)
    })
}
