//! The warning about CNI plugins that give pods addresses outside the cluster's ranges.

use super::Context;
use crate::terms::CLUSTER_CIDR;
use ipnet::IpNet;
use luthier_env::message;
use luthier_net::{AttachRequest, Attachment, NetworkPlugin, NetworkWrapper, Result, Wrapped};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

/// Returns `plugin`, which logs the first such address. The pod still starts, as in Kubernetes.
pub(super) fn warn_of(cx: &Context, plugin: Arc<dyn NetworkPlugin>) -> Arc<dyn NetworkPlugin> {
    if cx.access.ranges.pods.is_empty() || cx.network.no_proxy {
        return plugin;
    }
    Arc::new(Wrapped(StrayAddresses {
        plugin,
        cluster: cx.access.ranges.pods.clone(),
        has_warned: AtomicBool::new(false),
    }))
}

#[derive(Debug)]
struct StrayAddresses {
    plugin: Arc<dyn NetworkPlugin>,
    cluster: Vec<IpNet>,
    has_warned: AtomicBool,
}

#[async_trait::async_trait]
impl NetworkWrapper for StrayAddresses {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.plugin
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        let attachment = self.plugin.attach(request).await?;

        for address in attachment.addresses.iter().map(IpNet::addr) {
            let is_inside = self.cluster.iter().any(|range| range.contains(&address));
            if !is_inside && !self.has_warned.swap(true, Ordering::Relaxed) {
                let text = message!(
                    "the CNI plugins gave a pod the address {address}, which is outside \
                     {CLUSTER_CIDR}. Services can hide such a client behind its node's address, \
                     which NetworkPolicies do not match: give the plugins the cluster's range"
                );
                warn!("{text}");
            }
        }
        Ok(attachment)
    }
}
