//! The replacement of `cni.rs` in a build without the feature `net-cni`.

use super::{CNI_DIRECTORY, CniFacts, Context};
use crate::DataDir;
use luthier_env::Env;
use luthier_net::{Error, ErrorKind, NetworkPlugin, Result};
use luthier_net_node::NodeNetwork;
use std::sync::Arc;

pub(super) async fn open(
    _: &Context,
    _: &NodeNetwork,
) -> Result<(Arc<dyn NetworkPlugin>, Arc<dyn CniFacts>)> {
    Err(unsupported("run"))
}

/// Fails if another program has left attachments, which this one cannot delete.
pub(super) async fn purge(_: &Env, data: &DataDir) -> Result<()> {
    if data.join(CNI_DIRECTORY).exists() {
        Err(unsupported("clean up after"))
    } else {
        Ok(())
    }
}

fn unsupported(op: &'static str) -> Error {
    let why = "it requires the feature `net-cni` of luthier".into();
    Error::new(ErrorKind::Unsupported(why), op, "CNI plugins")
}
