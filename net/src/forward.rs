//! The traits' implementations for `Arc` and `Box`.

use crate::{
    AddressRequest, Announcer, AttachKey, AttachRequest, AttachTarget, Attachment, Capabilities,
    Ipam, Lease, NetworkPlugin, NodeRanges, NodeRoute, Overlay, PolicyDataplane, PolicyDelta,
    PolicyState, Result, ServiceDataplane, ServiceDelta, ServiceState,
};
use async_trait::async_trait;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

macro_rules! forward {
    ($($pointer:ty),*) => {$(
        #[async_trait]
        impl<T: NetworkPlugin + ?Sized> NetworkPlugin for $pointer {
            fn capabilities(&self) -> Capabilities {
                (**self).capabilities()
            }
            async fn status(&self) -> Result<()> {
                (**self).status().await
            }
            async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
                (**self).attach(request).await
            }
            async fn check(&self, attachment: &Attachment) -> Result<()> {
                (**self).check(attachment).await
            }
            async fn detach(
                &self,
                key: &AttachKey,
                place: Option<&AttachTarget>,
                attachment: Option<&Attachment>,
            ) -> Result<()> {
                (**self).detach(key, place, attachment).await
            }
            async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
                (**self).gc(live).await
            }
            async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
                (**self).configure(ranges).await
            }
            async fn teardown(&self) -> Result<()> {
                (**self).teardown().await
            }
        }

        #[async_trait]
        impl<T: Ipam + ?Sized> Ipam for $pointer {
            async fn allocate(&self, key: &AttachKey, wanted: &AddressRequest) -> Result<Lease> {
                (**self).allocate(key, wanted).await
            }
            async fn release(&self, key: &AttachKey) -> Result<()> {
                (**self).release(key).await
            }
            async fn retain(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
                (**self).retain(live).await
            }
        }

        #[async_trait]
        impl<T: Overlay + ?Sized> Overlay for $pointer {
            fn mtu(&self, underlay: u32) -> u32 {
                (**self).mtu(underlay)
            }
            async fn configure(&self, own: &NodeRoute) -> Result<BTreeMap<String, Option<String>>> {
                (**self).configure(own).await
            }
            async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()> {
                (**self).reconcile(peers).await
            }
            async fn teardown(&self) -> Result<()> {
                (**self).teardown().await
            }
        }

        #[async_trait]
        impl<T: ServiceDataplane + ?Sized> ServiceDataplane for $pointer {
            fn isolates_failures(&self) -> bool {
                (**self).isolates_failures()
            }
            async fn blocked_ports(&self) -> Vec<crate::BlockedPort> {
                (**self).blocked_ports().await
            }
            async fn apply(&self, delta: &ServiceDelta) -> Result<()> {
                (**self).apply(delta).await
            }
            async fn resync(&self, full: &ServiceState) -> Result<()> {
                (**self).resync(full).await
            }
            async fn verify(&self) -> Result<()> {
                (**self).verify().await
            }
            async fn set_node_addresses(&self, addresses: &crate::NodeAddresses) -> Result<()> {
                (**self).set_node_addresses(addresses).await
            }
            async fn clear(&self) -> Result<()> {
                (**self).clear().await
            }
        }

        #[async_trait]
        impl<T: PolicyDataplane + ?Sized> PolicyDataplane for $pointer {
            async fn apply(&self, delta: &PolicyDelta) -> Result<()> {
                (**self).apply(delta).await
            }
            async fn resync(&self, full: &PolicyState) -> Result<()> {
                (**self).resync(full).await
            }
            async fn verify(&self) -> Result<()> {
                (**self).verify().await
            }
            async fn clear(&self) -> Result<()> {
                (**self).clear().await
            }
        }

        #[async_trait]
        impl<T: Announcer + ?Sized> Announcer for $pointer {
            async fn subnets(&self) -> Result<Vec<IpNet>> {
                (**self).subnets().await
            }
            async fn announce(&self, addresses: &BTreeSet<IpAddr>) -> Result<()> {
                (**self).announce(addresses).await
            }
        }
    )*};
}
forward!(Arc<T>, Box<T>);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemoryIpam, Simulated};

    #[tokio::test]
    async fn plugin_and_ipam_work_behind_arc_and_box() {
        let ipam: Box<dyn Ipam> = Box::new(MemoryIpam::new(["10.0.0.0/24".parse().unwrap()]));
        let plugin: Arc<dyn NetworkPlugin> = Arc::new(Simulated::new(Arc::new(ipam)));
        let boxed: Box<dyn NetworkPlugin> = Box::new(plugin.clone());
        let key = AttachKey::new("net", "pod", "eth0");
        let request = AttachRequest::new(key.clone(), AttachTarget::Simulated("pod".into()));
        boxed.attach(&request).await.unwrap();
        assert_eq!(plugin.gc(&BTreeSet::new()).await.unwrap(), [key]);
    }
}
