//! Moves the calls of a network plugin into the node's network.

use crate::namespace::in_node;
use luthier_net::{
    AttachKey, AttachRequest, AttachTarget, Attachment, NetworkPlugin, NetworkWrapper, NodeRanges,
    Result, Wrapped,
};
use std::{collections::BTreeSet, sync::Arc};

/// Returns a plugin whose calls run in the node's network, whichever thread makes them.
pub fn plugin_in_node(plugin: Arc<dyn NetworkPlugin>) -> Arc<dyn NetworkPlugin> {
    Arc::new(Wrapped(InNode(plugin)))
}

#[derive(Debug)]
struct InNode(Arc<dyn NetworkPlugin>);

#[async_trait::async_trait]
impl NetworkWrapper for InNode {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.0
    }

    async fn status(&self) -> Result<()> {
        let plugin = self.0.clone();
        in_node(async move { plugin.status().await }).await
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        let plugin = self.0.clone();
        let request = request.clone();
        in_node(async move { plugin.attach(&request).await }).await
    }

    async fn check(&self, attachment: &Attachment) -> Result<()> {
        let plugin = self.0.clone();
        let attachment = attachment.clone();
        in_node(async move { plugin.check(&attachment).await }).await
    }

    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> Result<()> {
        let plugin = self.0.clone();
        let key = key.clone();
        let place = place.cloned();
        let attachment = attachment.cloned();
        in_node(async move {
            plugin
                .detach(&key, place.as_ref(), attachment.as_ref())
                .await
        })
        .await
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        let plugin = self.0.clone();
        let live = live.clone();
        in_node(async move { plugin.gc(&live).await }).await
    }

    async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
        let plugin = self.0.clone();
        let ranges = ranges.clone();
        in_node(async move { plugin.configure(&ranges).await }).await
    }

    async fn teardown(&self) -> Result<()> {
        let plugin = self.0.clone();
        in_node(async move { plugin.teardown().await }).await
    }
}
