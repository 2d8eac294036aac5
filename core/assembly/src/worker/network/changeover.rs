//! Runs the loops of the node's overlay, and replaces it when the cluster turns encryption on or
//! off. Other changes of the overlay wait for the node's restart.

use super::{
    Context, Loops, encryption,
    overlay::{NodeOverlay, PodMtu},
    uplink,
};
use crate::{ClusterNetwork, OverlayKind, data_dir::write_atomically, published, unencrypted};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use luthier_env::{Cancel, Check, Impact, error_chain};
use luthier_kube::{Informers, ObjectKey, ObjectsExt};
use luthier_net::Result;
use luthier_net_linux::PodNetwork;
use std::{collections::BTreeMap, future::pending, time::Duration};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The cluster's published settings.
type Values = BTreeMap<String, String>;

pub(super) struct Changeover {
    overlay: NodeOverlay,
    engine: PodNetwork,
    /// The overlay that the node has, or is trying to open.
    kind: OverlayKind,
    /// The overlay that the node was given for a cluster without encryption.
    own_kind: Option<OverlayKind>,
    can_encrypt: bool,
    is_in_server: bool,
}

impl Changeover {
    pub(super) fn new(cx: &Context, overlay: NodeOverlay, engine: PodNetwork) -> Self {
        let own_kind = cx.settings.own_network().overlay;
        Self {
            overlay,
            engine,
            kind: cx.network.overlay.unwrap_or_default(),
            own_kind: own_kind.filter(|kind| *kind != OverlayKind::WireGuard),
            can_encrypt: encryption::obstacle(&cx.settings).is_none(),
            is_in_server: cx.access.certificates.connection().is_none(),
        }
    }

    pub(super) async fn run(mut self, stop: Cancel) {
        let env = self.overlay.inputs.env.clone();
        let mut failure = None::<Check>;
        loop {
            let loops = Loops::spawn(&env, "overlay", self.overlay.loops(&self.engine));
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
            match self.change().await {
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

    async fn change(&self) -> Result<()> {
        let inputs = &self.overlay.inputs;
        let PodMtu { bytes, .. } = self.overlay.open(self.kind).await?;
        let addresses = inputs.addresses.get();
        let link = uplink::link_mtu(&inputs.env, &addresses).await;
        let mtu = bytes.or(link).unwrap_or(self.engine.mtu());

        // The overlay is in place, and the pod network repairs itself.
        let applied = self.engine.set_uplink(addresses, mtu).await;
        if let Err(error) = self.engine.resize_pods().await.and(applied) {
            warn!("pods may keep an MTU other than {mtu}: {error}");
        }
        Ok(())
    }

    /// Waits until the cluster has turned encryption on or off, and returns the overlay to use.
    async fn next_kind(&self) -> OverlayKind {
        let values = if self.kind == OverlayKind::WireGuard {
            self.turned_off().await
        } else {
            self.turned_on().await
        };

        // An agent may start again while the API is unreachable.
        let file = self.overlay.inputs.data_dir.join(published::CACHE_FILE);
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
        let inputs = &self.overlay.inputs;
        let nodes = inputs.informers.all::<Node>();
        let nodes =
            nodes.when(|old, new| unencrypted::is_marked(old) != unencrypted::is_marked(new));
        let mut changes = nodes.subscribe().chain(futures::stream::pending());
        let own = ObjectKey::new("", &inputs.name);
        loop {
            if !nodes
                .get(&own)
                .is_some_and(|node| unencrypted::is_marked(&node))
            {
                changes.next().await;
                continue;
            }
            // Any writer of a Node's status can set the mark.
            match published::read(inputs.informers.client()).await {
                Ok(values) if published::is_encrypted(&values) => return values,
                _ => inputs.env.sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Settings that are missing or cannot be read leave encryption on.
    async fn turned_off(&self) -> Values {
        let inputs = &self.overlay.inputs;
        // Of its own, so that the watch ends with this call.
        let informers = Informers::new(inputs.env.clone(), inputs.informers.client().clone());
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
