//! Attaches pods with CNI plugins, alongside the built-in node-level network.

use super::{CNI_DIRECTORY, Context};
use crate::DataDir;
use luthier_env::Env;
use luthier_net::{NetworkPlugin, Result};
use luthier_net_cni::{Cni, CniOptions};
use std::sync::Arc;

pub(super) async fn open(cx: &Context) -> Result<Arc<dyn NetworkPlugin>> {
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
    Ok(Arc::new(Cni::open(&cx.env, options).await?))
}

/// Deletes every attachment that CNI plugins have made for this data directory.
pub(super) async fn purge(env: &Env, data: &DataDir) -> Result<()> {
    Cni::purge(env, &CniOptions::new(data.join(CNI_DIRECTORY))).await
}
