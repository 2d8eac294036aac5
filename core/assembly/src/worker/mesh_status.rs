//! The state of a running node's mesh.

use super::network::DIRECTORY;
use luthier_net_node::mesh_status;
use std::path::Path;

impl super::Worker {
    /// Returns the path to each peer of the node that runs in the data directory `dir`, or `None`
    /// if that node does not use [the mesh](crate::OverlayKind::WireGuard).
    ///
    /// Its kubelet serves the same as JSON at `/mesh`.
    ///
    /// # Errors
    /// Fails if the node is not running, or its directory cannot be read.
    #[luthier_macros::compiled_once(Self)]
    pub async fn mesh_status(
        dir: impl AsRef<Path>,
    ) -> Result<Option<luthier_net_wireguard::MeshStatus>, crate::Error> {
        let dir = dir.as_ref().join(DIRECTORY);
        if !mesh_status::exists(&dir).unwrap_or(true) {
            return Ok(None);
        }
        let json = mesh_status::read(dir).await;
        let status = json.and_then(|json| Ok(serde_json::from_str(&json)?));
        status.map(Some).map_err(|error| {
            let message = format!("cannot read the state of the mesh: {error}");
            crate::Error::message(crate::ErrorKind::Network, message)
        })
    }
}
