//! Runs the loops of the node's overlay, and replaces it when the cluster turns encryption on or
//! off. Other changes of the overlay wait for the node's restart.

use crate::worker::network::{Context, Loops, encryption};
use crate::{ClusterNetwork, OverlayKind, data_dir::write_atomically, published, unencrypted};
use futures::StreamExt;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use luthier_core::{Options, Runner};
use luthier_env::{Cancel, Check, Env, Impact, error_chain};
use luthier_kube::{Informers, ObjectKey, ObjectsExt};
use luthier_net_kube::{MeshView, Routes};
use luthier_net_node::NodeNetwork;
use std::{collections::BTreeMap, future::pending, path::PathBuf, time::Duration};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The cluster's published settings.
type Values = BTreeMap<String, String>;

pub(super) struct Changeover {
    env: Env,
    informers: Informers,
    name: String,
    data_dir: PathBuf,
    network: NodeNetwork,
    view: MeshView,
    /// The pod ranges that the cluster has recorded, if any.
    recorded_ranges: Vec<IpNet>,
    /// The overlay that the node has, or is trying to open.
    kind: OverlayKind,
    /// The overlay that the node was given for a cluster without encryption.
    own_kind: Option<OverlayKind>,
    can_encrypt: bool,
    is_in_server: bool,
}

impl Changeover {
    pub(super) fn new(cx: &Context, network: NodeNetwork, view: MeshView) -> Self {
        let own_kind = cx.settings.own_network().overlay;
        Self {
            env: cx.env.clone(),
            informers: cx.informers.clone(),
            name: cx.name.clone(),
            data_dir: cx.data.path().to_owned(),
            network,
            view,
            recorded_ranges: cx.access.ranges.pods.clone(),
            kind: cx.network.overlay.unwrap_or_default(),
            own_kind: own_kind.filter(|kind| *kind != OverlayKind::WireGuard),
            can_encrypt: encryption::obstacle(&cx.settings).is_none(),
            is_in_server: cx.access.certificates.connection().is_none(),
        }
    }

    pub(super) async fn run(mut self, stop: Cancel) {
        let env = self.env.clone();
        let mut failure = None::<Check>;
        loop {
            let loops = Loops::spawn(&env, "overlay", self.loops());
            let has_failed = failure.is_some();
            let retry = async {
                if !has_failed {
                    pending::<()>().await;
                }
                env.sleep(RETRY_INTERVAL).await;
            };
            let next = luthier_env::select! {
                () = stop.cancelled() => None,
                kind = self.next_kind() => Some(kind),
                () = retry => Some(self.kind),
            };
            loops.stop().await;
            let Some(kind) = next else { return };

            // Not cancelled: `purge` must not overtake it.
            self.kind = kind;
            match self.network.change_overlay(kind).await {
                Ok(()) => {
                    info!("pod traffic between nodes now uses {}", kind.name());
                    failure = None;
                }
                Err(error) => {
                    let new = || env.check("overlay", "changing over", Impact::Unhealthy);
                    failure.get_or_insert_with(new).failed(error_chain(&error));
                }
            }
        }
    }

    /// Returns the loops that keep the routes to other nodes.
    fn loops(&self) -> Runner {
        let mut runner = Runner::new(self.env.clone());
        let Some(overlay) = self.network.overlay() else {
            return runner;
        };

        let mut routes = Routes::new(&self.informers, &self.name, overlay)
            .with_cluster_ranges(self.recorded_ranges.clone());
        if self.network.is_encrypted() {
            routes = routes.for_mesh(self.view.clone());
        }
        self.network.add_overlay_upkeep(&mut runner);
        runner.add(routes, Options::default());
        runner
    }

    /// Waits until the cluster has turned encryption on or off, and returns the overlay to use.
    async fn next_kind(&self) -> OverlayKind {
        let values = if self.kind == OverlayKind::WireGuard {
            self.turned_off().await
        } else {
            self.turned_on().await
        };

        // An agent may start again while the API is unreachable.
        let file = self.data_dir.join(published::CACHE_FILE);
        if !self.is_in_server
            && let Err(error) = write_atomically(&file, &serde_json::json!(values).to_string())
        {
            warn!("a start without the API would use the earlier overlay: {error}");
        }

        if published::is_encrypted(&values) {
            return OverlayKind::WireGuard;
        }
        let of_cluster = ClusterNetwork::from_values(&values)
            .ok()
            .and_then(|n| n.overlay);
        self.own_kind.or(of_cluster).unwrap_or_default()
    }

    /// The servers mark the Node, which the node watches anyway. So a cluster without the mesh needs
    /// no further watch or request.
    async fn turned_on(&self) -> Values {
        if !self.can_encrypt {
            return pending().await;
        }
        let nodes = self.informers.all::<Node>();
        let nodes =
            nodes.when(|old, new| unencrypted::is_marked(old) != unencrypted::is_marked(new));
        let mut changes = nodes.subscribe().chain(futures::stream::pending());
        let own = ObjectKey::new("", &self.name);
        loop {
            if !nodes
                .get(&own)
                .is_some_and(|node| unencrypted::is_marked(&node))
            {
                changes.next().await;
                continue;
            }
            // Any writer of a Node's status can set the mark.
            match published::read(self.informers.client()).await {
                Ok(values) if published::is_encrypted(&values) => return values,
                _ => self.env.sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Settings that are missing or cannot be read leave encryption on.
    async fn turned_off(&self) -> Values {
        // Of its own, so that the watch ends with this call.
        let informers = Informers::new(self.env.clone(), self.informers.client().clone());
        let maps = published::watch(&informers);
        let mut changes = maps.subscribe().chain(futures::stream::pending());

        // A server has read its store, of which the ConfigMap may still be an earlier copy.
        let mut is_current = !self.is_in_server;
        loop {
            changes.next().await;
            let values = published::cached(&maps);
            if published::is_encrypted(&values) {
                is_current = true;
            } else if is_current && !values.is_empty() {
                return values;
            }
        }
    }
}
