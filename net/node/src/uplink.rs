//! Keeps the pod network in step with the node's addresses and the MTU of their link.
//!
//! The overlay and the Service dataplane are not here: they follow what the node has published.

use crate::{
    address::Latest,
    overlay::{NodeOverlay, link_mtu},
};
use luthier_env::{Cancel, Env};
use luthier_net_linux::{LinkAnnouncer, PodNetwork as Engine};
use std::{net::IpAddr, sync::Arc, time::Duration};

/// The interval at which the link's MTU is read. DHCP can change it and leave the address.
const MTU_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Uplink {
    pub(super) addresses: Latest<Vec<IpAddr>>,
    pub(super) engine: Engine,
    pub(super) overlay: NodeOverlay,
    pub(super) announcer: Option<Arc<LinkAnnouncer>>,
    /// The pods' MTU, if it was given.
    pub(super) mtu: Option<u32>,
}

impl Uplink {
    /// Runs until `stop`. `known` are the addresses that the parts were created with.
    pub(super) async fn follow(self, env: Env, mut known: Vec<IpAddr>, stop: Cancel) {
        loop {
            let addresses = luthier_env::select! {
                () = stop.cancelled() => return,
                changed = self.addresses.other_than(&known) => changed,
                () = env.sleep(MTU_INTERVAL) => known.clone(),
            };
            let old_mtu = self.engine.mtu();
            let mtu = self.pod_mtu(&env, &addresses).await.unwrap_or(old_mtu);
            if addresses == known && mtu == old_mtu {
                continue;
            }

            if let Some(announcer) = &self.announcer {
                announcer.set_node_addresses(addresses.clone());
            }
            if let Err(error) = self.engine.set_uplink(addresses.clone(), mtu).await {
                tracing::warn!("the pod network cannot follow the node's link: {error}");
            }
            if self.engine.mtu() != old_mtu {
                tracing::warn!(
                    "new pods get the MTU {mtu}; running pods keep {old_mtu} until they are deleted"
                );
            }
            known = addresses;
        }
    }

    /// Returns the MTU for new pods, or `None` if it is to stay: a node on loopback has no link to
    /// go by, and the pod network's own resync reports why links cannot be listed.
    async fn pod_mtu(&self, env: &Env, addresses: &[IpAddr]) -> Option<u32> {
        if self.mtu.is_some() {
            return self.mtu;
        }
        let link = link_mtu(env, addresses).await?;
        Some(self.overlay.overlay().map_or(link, |o| o.mtu(link)))
    }
}
