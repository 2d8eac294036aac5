//! Measures the update throughput of the memory store and the Raft store.
//!
//! Usage: `cargo run --release -p luthier-store-raft --example updates`.

use luthier_env::Env;
use luthier_store::{MemoryStore, Result, Store, testing::updates};
use luthier_store_raft::{Options, RaftStore};
use std::{sync::Arc, time::Duration};

#[tokio::main(flavor = "multi_thread", worker_threads = 1)]
async fn main() -> Result<()> {
    let env = Env::real();
    let dir = tempfile::tempdir_in(".").expect("the working directory is not writable");
    let raft = Arc::new(RaftStore::open(&env, dir.path(), Options::default()).await?);
    let stores: [(&str, Arc<dyn Store>); 2] = [
        ("memory", Arc::new(MemoryStore::new(&env))),
        ("raft", raft.clone()),
    ];
    for (name, store) in stores {
        for clients in [1, 64] {
            let rate = updates(&env, &store, 100_000, clients, Duration::from_secs(3)).await?;
            println!("{name}: {rate}");
        }
    }
    raft.close().await;
    Ok(())
}
