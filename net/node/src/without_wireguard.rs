//! The replacement of `mesh.rs` in a build without the feature `wireguard`.

use crate::{mesh_status, options::Inputs};
use luthier_core::Runner;
use luthier_env::Env;
use luthier_net::{Error, ErrorKind, Overlay, Result};
use luthier_net_linux::{Nft, NodeId};
use std::{path::Path, sync::Arc};

#[derive(Debug)]
pub(super) enum Mesh {}

impl Mesh {
    pub(super) async fn open(_: &Inputs) -> Result<(Self, u32)> {
        Err(unsupported("open"))
    }

    pub(super) fn overlay(self: Arc<Self>) -> Arc<dyn Overlay> {
        match *self {}
    }

    pub(super) fn add_services(self: Arc<Self>, _: &mut Runner) {
        match *self {}
    }
}

/// Fails if another program has left a mesh, which this one cannot remove.
pub(super) async fn purge(_: &Env, _: NodeId, _: Option<&Nft>, network_dir: &Path) -> Result<bool> {
    if mesh_status::directory(network_dir).exists() {
        return Err(unsupported("remove"));
    }
    Ok(false)
}

fn unsupported(op: &'static str) -> Error {
    let why = "it needs the feature `net-wireguard` of luthier";
    Error::new(ErrorKind::Unsupported(why.into()), op, "the WireGuard mesh")
}
