//! Joins a plugin that is not built in to the built-in node-level network.

use luthier_net::{NetworkPlugin, NetworkWrapper, NodeRanges, Result};
use std::sync::Arc;

/// A plugin that is configured, ready and torn down together with the node-level network:
/// forwarding, masquerading and the routes to Services.
#[derive(Debug)]
pub(super) struct BesideNode {
    pub(super) plugin: Arc<dyn NetworkPlugin>,
    pub(super) node: Arc<dyn NetworkPlugin>,
}

#[async_trait::async_trait]
impl NetworkWrapper for BesideNode {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.plugin
    }

    async fn status(&self) -> Result<()> {
        self.node.status().await?;
        self.plugin.status().await
    }

    async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
        // A plugin that routed the Service ranges too would conflict with the node's routes.
        let mut of_plugin = ranges.clone();
        of_plugin.services.clear();

        let plugin = self.plugin.configure(&of_plugin).await;
        self.node.configure(ranges).await.and(plugin)
    }

    async fn teardown(&self) -> Result<()> {
        let plugin = self.plugin.teardown().await;
        plugin.and(self.node.teardown().await)
    }
}
