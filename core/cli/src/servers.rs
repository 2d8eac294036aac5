//! The servers of a cluster, whether or not it has a member list.

use crate::{
    Outcome,
    health::{Health, ask},
};
use k8s_openapi::api::core::v1::{Endpoints, Node};
use kube::{Api, Client, ResourceExt, api::ListParams};
use luthier_assembly::admin::{Member, Members};
use luthier_env::Env;

const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The health check that only a server with the Raft store has.
const RAFT_CHECK: &str = "store-quorum";

#[derive(Debug)]
pub(crate) enum Servers {
    /// The members of the Raft store.
    Members(Vec<Member>),
    /// The name of the only server, which has not opened its peer port.
    Single(String),
    /// The names of the running servers of a cluster whose store is not Raft.
    WithoutRaft(Vec<String>),
}

impl Servers {
    pub(crate) async fn read(env: &Env, client: &Client) -> Outcome<Self> {
        let members = Members::new(env.clone(), client.clone()).list().await?;
        if !members.is_empty() {
            return Ok(Self::Members(members));
        }

        let names = names(env, client).await?;
        if !Health::read(env, client).await?.has(RAFT_CHECK) {
            return Ok(Self::WithoutRaft(names));
        }
        let name = names.into_iter().next();
        Ok(Self::Single(name.unwrap_or_else(|| "-".to_owned())))
    }
}

/// Returns the node name of each running server, or the address of one that has no Node.
async fn names(env: &Env, client: &Client) -> Outcome<Vec<String>> {
    let endpoints = Api::<Endpoints>::namespaced(client.clone(), "default");
    let endpoints = ask(env, endpoints.get_opt("kubernetes")).await?;
    let subsets = endpoints.and_then(|all| all.subsets).unwrap_or_default();
    let addresses = subsets.into_iter().filter_map(|subset| subset.addresses);
    let addresses = Vec::from_iter(addresses.flatten().map(|address| address.ip));

    let nodes = Api::<Node>::all(client.clone());
    let of_servers = ListParams::default().labels(SERVER_LABEL);
    let nodes = ask(env, nodes.list(&of_servers)).await?.items;
    // A server may advertise another address than its node's.
    if addresses.len() <= 1 && nodes.len() == 1 {
        return Ok(vec![nodes[0].name_any()]);
    }

    let name_of = |ip: String| {
        let node = nodes.iter().find(|node| has_address(node, &ip));
        node.map_or(ip, ResourceExt::name_any)
    };
    Ok(addresses.into_iter().map(name_of).collect())
}

fn has_address(node: &Node, ip: &str) -> bool {
    let addresses = node
        .status
        .iter()
        .filter_map(|status| status.addresses.as_ref());
    addresses.flatten().any(|own| own.address == ip)
}
