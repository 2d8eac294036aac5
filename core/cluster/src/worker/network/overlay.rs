//! The choice of the overlay, and of the MTU that it leaves to pods.

use super::Context;
use crate::OverlayKind;
use luthier_net::{Overlay, Result};
use luthier_net_linux::{HostGateway, Nft, NodeId, Vxlan};
use std::sync::Arc;

/// Returns the node's overlay, and the pods' MTU unless it is that of the link. Removes what an
/// earlier run with another overlay has left.
pub(super) async fn choose(
    cx: &Context,
    id: NodeId,
    nft: Option<&Nft>,
) -> Result<(Option<Arc<dyn Overlay>>, Option<u32>)> {
    let (env, mtu) = (&cx.env, cx.settings.mtu);
    let is_direct = match cx.network.overlay.unwrap_or_default() {
        OverlayKind::Auto => true,
        OverlayKind::Vxlan => false,
        OverlayKind::HostGateway => {
            Vxlan::close(env, id, nft).await?;
            return Ok((Some(Arc::new(HostGateway::new(env, id))), mtu));
        }
        OverlayKind::None => return Vxlan::purge(env, id, nft).await.map(|()| (None, mtu)),
    };
    let mut vxlan = Vxlan::new(env, id, cx.addresses.clone()).with_direct_routing(is_direct);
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
    Ok((Some(Arc::new(vxlan)), Some(mtu)))
}
