use crate::Network;
use luthier_env::{Env, first_panic};
use std::panic::resume_unwind;

/// What a simulation is given.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct World {
    /// Time, chance and tasks. Fork a node of it for each machine.
    pub env: Env,
    /// What lies between nodes.
    pub network: Network,
}

/// Runs `history` in a world of its own, on a thread that nothing of another run has touched, and returns its result.
///
/// # Panics
/// When `history` does; the seed is printed first.
pub fn run<T: Send>(seed: u64, history: impl AsyncFnOnce(World) -> T + Send) -> T {
    on_new_thread(seed, move || simulate(seed, history))
}

/// Runs `history` as [`run`] does, and also returns the message of the first panic of any task.
///
/// The runtime catches a task's panic, so without this it looks like one more crash. The first
/// call adds to the panic hook of the process.
///
/// # Panics
/// When `history` itself does.
pub fn run_reporting_panics<T: Send>(
    seed: u64,
    history: impl AsyncFnOnce(World) -> T + Send,
) -> (T, Option<String>) {
    on_new_thread(seed, move || first_panic(|| simulate(seed, history)))
}

fn simulate<T>(seed: u64, history: impl AsyncFnOnce(World) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    runtime
        .expect("a runtime without I/O asks nothing of the system")
        .block_on(async {
            let env = Env::simulated(seed);
            let network = Network::new(env.node("network", None));
            let result = history(World {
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
