//! The addresses of the store's members, which a node in this process keeps from Services.

use super::served::Resources;
use luthier_env::Env;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Keeps the addresses of the Raft members in `resources`, until the server stops.
pub(crate) fn follow(env: &Env, resources: &Resources) {
    let Some(raft) = resources.raft.get().cloned() else {
        return;
    };
    let sockets = resources.store_sockets.clone();
    let clock = env.clone();
    resources.spawn(env, "store sockets", async move {
        loop {
            // The last known members stay reserved while the store does not respond.
            if let Ok(members) = raft.members().await {
                let addresses = members
                    .iter()
                    .filter_map(|member| member.address.parse().ok());
                sockets.set(addresses.collect());
            }
            clock.sleep(POLL_INTERVAL).await;
        }
    });
}
