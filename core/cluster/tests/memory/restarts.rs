//! A program that starts and stops a server and a worker many times.

use crate::heap;
use luthier::{
    ControlPlane,
    env::Env,
    runtime::{NetworkOwner, Simulated},
    testing::Result,
};
use std::{net::Ipv4Addr, path::Path, time::Duration};

const RESTARTS: usize = 4;
/// Room for tokio's pool of threads, whose size varies. A running cluster has about 8 MB.
const MAX_GROWTH_BYTES: usize = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn stopped_server_and_worker_free_their_memory() -> Result {
    let _turn = heap::exclusive();
    let dir = tempfile::tempdir()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(8)
        .enable_all()
        .build()?;

    runtime.block_on(async {
        let env = Env::real();
        // The first start and the first restart fill the static tables.
        for _ in 0..2 {
            start_and_stop(&env, dir.path()).await?;
        }
        let before = heap::live_bytes();

        for _ in 0..RESTARTS {
            start_and_stop(&env, dir.path()).await?;
        }

        let growth = heap::live_bytes().saturating_sub(before);
        assert!(growth < MAX_GROWTH_BYTES, "{growth} bytes more are live");
        Ok(())
    })
}

#[cfg(target_env = "gnu")]
#[test]
fn stop_returns_the_free_pages_between_live_blocks_to_the_system() -> Result {
    const BLOCK_BYTES: usize = 16 << 10;
    const FREED_BYTES: usize = 128 << 20;

    let _turn = heap::exclusive();
    let dir = tempfile::tempdir()?;
    let runtime = tokio::runtime::Runtime::new()?;

    // By itself, glibc returns only the free end of a heap.
    let blocks = vec![vec![1_u8; BLOCK_BYTES]; FREED_BYTES / BLOCK_BYTES];
    let _live: Vec<_> = blocks.into_iter().step_by(100).collect();
    let before = heap::resident_bytes();

    runtime.block_on(start_and_stop(&Env::real(), dir.path()))?;

    let returned = before.saturating_sub(heap::resident_bytes());
    assert!(returned > FREED_BYTES / 2, "{returned} bytes were returned");
    Ok(())
}

async fn start_and_stop(env: &Env, dir: &Path) -> Result {
    let server = ControlPlane::builder(env.clone())
        .data_dir(dir)
        .listen("127.0.0.1:0")
        .with_node_ip(Ipv4Addr::LOCALHOST)
        .start()
        .await?;
    let worker = server
        .local_worker("node-1")
        .with_runtime(Simulated::new(env.clone()).with_network(NetworkOwner::Host))
        .with_bind_address(Ipv4Addr::LOCALHOST.into())
        .start()
        .await?;
    worker.ready().await?;

    worker.stop().await;
    server.stop().await;

    // A cancelled task is dropped when the runtime next visits it.
    let metrics = tokio::runtime::Handle::current().metrics();
    let deadline = env.now() + TIMEOUT;
    while metrics.num_alive_tasks() > 0 {
        assert!(env.now() < deadline, "{:?} still run", env.stragglers());
        env.sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}
