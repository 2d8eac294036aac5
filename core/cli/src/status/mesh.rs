//! The section on the WireGuard mesh. Each node is asked through its kubelet.

use super::screen::Section;
use crate::{Outcome, health::ask, mesh::describe};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::{Api, Client, ResourceExt, api::ListParams};
use luthier_env::Env;
use luthier_net_wireguard::{MeshStatus, PeerPath};

/// The number of paths grows with the square of the nodes.
const MAX_NODES_ASKED: u32 = 32;

/// Returns `None` for a cluster without the mesh.
pub(super) async fn section(env: &Env, client: &Client) -> Option<Outcome<Section>> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), "kube-public");
    let settings = ask(env, maps.get("luthier-settings")).await.ok()?.data?;
    if settings.get("flannel-backend")? != "wireguard-native" {
        return None;
    }
    Some(paths(env, client).await)
}

async fn paths(env: &Env, client: &Client) -> Outcome<Section> {
    let nodes = Api::<Node>::all(client.clone());
    let params = ListParams::default().limit(MAX_NODES_ASKED);
    let page = ask(env, nodes.list_metadata(&params)).await?;
    let names = Vec::from_iter(page.items.iter().map(ResourceExt::name_any));
    let statuses = join_all(names.iter().map(|name| status_of(env, client, name))).await;

    let mut silent = Vec::new();
    let mut lines = Vec::<(PeerPath, String)>::new();
    for (name, status) in names.iter().zip(statuses) {
        match status {
            Ok(status) => lines.extend(status.peers.iter().map(|peer| {
                let line = format!("{name} to {}: {}", peer.node, describe(peer, env.wall()));
                (peer.path, line)
            })),
            Err(why) => silent.push(format!("{name}: unknown: {why}")),
        }
    }

    let with = |wanted: PeerPath| lines.iter().filter(move |(path, _)| *path == wanted);
    let order = [PeerPath::None, PeerPath::Relayed, PeerPath::Direct];
    let counts = order
        .iter()
        .rev()
        .map(|path| format!("{} {path}", with(*path).count()));
    let mut summary = format!("paths: {}", Vec::from_iter(counts).join(", "));
    if page
        .metadata
        .continue_
        .is_some_and(|token| !token.is_empty())
    {
        summary += &format!(", of the first {} nodes", names.len());
    }

    let mut details = silent;
    details.extend(
        order
            .into_iter()
            .flat_map(with)
            .map(|(_, line)| line.clone()),
    );
    Ok(Section { summary, details })
}

async fn status_of(env: &Env, client: &Client, node: &str) -> Outcome<MeshStatus> {
    let request = http::Request::get(format!("/api/v1/nodes/{node}/proxy/mesh")).body(Vec::new())?;
    ask(env, client.request(request)).await
}
