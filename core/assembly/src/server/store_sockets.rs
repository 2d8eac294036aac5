//! The addresses of the store's members, which nodes keep from Services.
//!
//! Agents learn them from the EndpointSlice of the API, which they watch anyway.

use super::{datastore::Choice, served::Resources};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams},
};
use luthier_env::{Env, Impact};
use luthier_net_kube::Reservations;
use luthier_store_raft::RaftStore;
use serde_json::json;
use std::{
    collections::BTreeSet,
    net::{SocketAddr, ToSocketAddrs},
    sync::Arc,
    time::Duration,
};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Each poll of an external datastore resolves its names.
const EXTERNAL_POLL_INTERVAL: Duration = Duration::from_secs(15);
const SLICE: &str = "kubernetes";

enum Members {
    Raft(Arc<RaftStore>),
    /// The hosts and ports of an external datastore.
    External(Vec<(String, u16)>),
}

/// Keeps the addresses of the members in `resources` and in the API, until the server stops.
pub(crate) fn follow(env: &Env, resources: &Resources, choice: &Choice, client: Client) {
    let (members, interval) = match (choice, resources.raft.get()) {
        _ if choice.is_external() => (
            Members::External(choice.addresses()),
            EXTERNAL_POLL_INTERVAL,
        ),
        (_, Some(raft)) => (Members::Raft(raft.clone()), POLL_INTERVAL),
        _ => return,
    };
    let sockets = resources.store_sockets.clone();
    let slices = Api::namespaced(client, "default");
    let task_env = env.clone();

    resources.spawn(env, "store sockets", async move {
        let mut failure = None;
        loop {
            // The last known members stay reserved while they cannot be read.
            let found = members.read(&task_env).await;
            if !found.is_empty() {
                sockets.set(found);
            }

            match members.publish(&slices, sockets.get()).await {
                Ok(()) => failure = None,
                Err(error) => {
                    let subject = "publishing the store's addresses for agents";
                    let new = || task_env.check("settings", subject, Impact::Advisory);
                    failure.get_or_insert_with(new).failed(error);
                }
            }
            task_env.sleep(interval).await;
        }
    });
}

impl Members {
    async fn read(&self, env: &Env) -> Vec<SocketAddr> {
        match self {
            Self::Raft(raft) => {
                let members = raft.members().await.unwrap_or_default();
                members
                    .iter()
                    .flat_map(|member| member.address.parse())
                    .collect()
            }
            Self::External(hosts) => {
                let hosts = hosts.clone();
                let resolve = move || {
                    let resolved = hosts.iter().flat_map(ToSocketAddrs::to_socket_addrs);
                    resolved.flatten().collect()
                };
                env.blocking(resolve).await.unwrap_or_default()
            }
        }
    }

    async fn publish(
        &self,
        slices: &Api<EndpointSlice>,
        mut sockets: Vec<SocketAddr>,
    ) -> kube::Result<()> {
        sockets.retain(|socket| !socket.ip().is_loopback());
        if sockets.is_empty() {
            return Ok(());
        }
        let Some(slice) = slices.get_opt(SLICE).await? else {
            return Ok(());
        };

        let published = slice.annotations().get(Reservations::STORE_ANNOTATION);
        let mut wanted = BTreeSet::from_iter(sockets.iter().map(SocketAddr::to_string));
        // Each server may have been given other hosts of the datastore.
        if let (Self::External(_), Some(published)) = (self, published) {
            wanted.extend(published.split(',').map(str::to_owned));
        }
        let wanted = Vec::from_iter(wanted).join(",");
        if published == Some(&wanted) {
            return Ok(());
        }

        let annotations = json!({ Reservations::STORE_ANNOTATION: wanted });
        let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
        slices
            .patch(SLICE, &PatchParams::default(), &patch)
            .await
            .map(drop)
    }
}
