//! The choice of the overlay, and of the MTU that it leaves to pods.

use super::{Context, uplink};
use crate::OverlayKind;
use luthier_core::{Options, Runner};
use luthier_env::{Env, error_chain};
use luthier_net::{Overlay, Result};
use luthier_net_kube::Routes;
use luthier_net_linux::{HostGateway, Nft, NodeId, PodNetwork, Vxlan};
use std::{sync::Arc, time::Duration};

/// The pause between two updates of masquerading, in which changes of paths add up.
const MASQUERADE_PAUSE: Duration = Duration::from_millis(200);

/// The node's overlay.
#[derive(Clone, Debug)]
pub(super) enum Chosen {
    Vxlan(Arc<Vxlan>),
    HostGateway(Arc<HostGateway>),
    Own(Arc<dyn Overlay>),
    None,
}

/// Returns the node's overlay, and the pods' MTU unless it is that of the link. Removes what an
/// earlier run with another overlay has left.
pub(super) async fn choose(
    cx: &Context,
    id: NodeId,
    nft: Option<&Nft>,
) -> Result<(Chosen, Option<u32>)> {
    let (env, mtu) = (&cx.env, cx.settings.mtu);
    if let Some(own) = &cx.settings.parts.overlay {
        Vxlan::purge(env, id, nft).await?;
        let link = uplink::link_mtu(env, &cx.addresses).await;
        let mtu = mtu.or(link.map(|link| own.mtu(link)));
        return Ok((Chosen::Own(own.clone()), mtu));
    }

    let vxlan = Vxlan::new(env, id, cx.addresses.clone()).with_changing_addresses();
    let mut vxlan = match cx.network.overlay.unwrap_or_default() {
        OverlayKind::Auto => vxlan.with_probed_routing(),
        OverlayKind::Vxlan => vxlan,
        OverlayKind::HostGateway => {
            Vxlan::close(env, id, nft).await?;
            let routes = Arc::new(HostGateway::new(env, id));
            return Ok((Chosen::HostGateway(routes), mtu));
        }
        OverlayKind::None => {
            Vxlan::purge(env, id, nft).await?;
            return Ok((Chosen::None, mtu));
        }
    };

    if let Some(nft) = nft {
        vxlan = vxlan.with_nft(nft.clone());
    }
    let mtu = match mtu {
        Some(mtu) => {
            vxlan = vxlan.with_mtu(mtu);
            mtu
        }
        None => vxlan.pod_mtu().await?,
    };
    Ok((Chosen::Vxlan(Arc::new(vxlan)), Some(mtu)))
}

impl Chosen {
    pub(super) fn overlay(&self) -> Option<Arc<dyn Overlay>> {
        match self {
            Self::Vxlan(vxlan) => Some(vxlan.clone()),
            Self::HostGateway(routes) => Some(routes.clone()),
            Self::Own(own) => Some(own.clone()),
            Self::None => None,
        }
    }

    /// Adds the loops that keep the routes to other nodes, and the masquerading that follows them.
    pub(super) fn add_loops(&self, cx: &Context, engine: &PodNetwork, runner: &mut Runner) {
        if let Some(overlay) = self.overlay() {
            let routes = Routes::new(&cx.informers, &cx.name, overlay);
            runner.add(routes, Options::default());
        }

        if let Self::Vxlan(vxlan) = self.clone() {
            let engine = engine.clone();
            runner.service("masquerading", |env, stop| async move {
                luthier_env::select! {
                    () = stop.cancelled() => {}
                    () = follow_paths(&env, &vxlan, &engine) => {}
                }
            });
        }
    }
}

/// A pod's packets to a node behind the tunnel must be masqueraded at once: a link that checks
/// addresses drops them otherwise, and conntrack keeps that choice for the whole connection.
async fn follow_paths(env: &Env, vxlan: &Vxlan, engine: &PodNetwork) {
    loop {
        vxlan.paths_changed().await;
        // The engine's own repair tries again, and reports a failure that lasts.
        if let Err(error) = engine.resync().await {
            debug!("{}", error_chain(&error));
        }
        env.sleep(MASQUERADE_PAUSE).await;
    }
}
