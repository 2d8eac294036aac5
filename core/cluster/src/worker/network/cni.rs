//! Attaches pods with CNI plugins, alongside the built-in node-level network.

use super::{CNI_DIRECTORY, Context};
use crate::DataDir;
use luthier_env::Env;
use luthier_net::{NetworkPlugin, NetworkWrapper, NodeRanges, Result, Wrapped};
use luthier_net_cni::{Cni, CniOptions};
use std::sync::Arc;

/// CNI plugins that are configured, ready and torn down together with the node-level network:
/// forwarding, masquerading and the routes to Services.
#[derive(Debug)]
struct BesideNode {
    plugins: Cni,
    node: Arc<dyn NetworkPlugin>,
}

#[async_trait::async_trait]
impl NetworkWrapper for BesideNode {
    fn inner(&self) -> &dyn NetworkPlugin {
        &self.plugins
    }

    async fn status(&self) -> Result<()> {
        self.node.status().await?;
        self.plugins.status().await
    }

    async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
        let plugins = self.plugins.configure(ranges).await;
        self.node.configure(ranges).await.and(plugins)
    }

    async fn teardown(&self) -> Result<()> {
        let plugins = self.plugins.teardown().await;
        plugins.and(self.node.teardown().await)
    }
}

pub(super) async fn open(
    cx: &Context,
    node: Arc<dyn NetworkPlugin>,
) -> Result<Arc<dyn NetworkPlugin>> {
    let settings = &cx.settings;
    let mut options =
        CniOptions::new(cx.data.join(CNI_DIRECTORY)).with_shared_network(settings.uses_cri());
    if let Some(dir) = &settings.cni_conf_dir {
        options = options.with_conf_dir(dir);
    }
    if !settings.cni_bin_dirs.is_empty() {
        options = options.with_bin_dirs(&settings.cni_bin_dirs);
    }
    if let Some(limit) = settings.cni_timeout {
        options = options.with_timeout(limit);
    }
    let plugins = Cni::open(&cx.env, options).await?;
    Ok(Arc::new(Wrapped(BesideNode { plugins, node })))
}

/// Deletes every attachment that CNI plugins have made for this data directory.
pub(super) async fn purge(env: &Env, data: &DataDir) -> Result<()> {
    Cni::purge(env, &CniOptions::new(data.join(CNI_DIRECTORY))).await
}
