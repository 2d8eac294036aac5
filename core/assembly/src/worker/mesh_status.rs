//! The socket on which a node reports the state of its mesh, as JSON. It is read on demand, so a
//! change of a path costs the API no write.

use std::{
    fs::File,
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};
use tokio::{io::AsyncReadExt, net::UnixStream};

/// Returns the directory of the mesh's state, which exists while a node uses the mesh.
pub(super) fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("network/mesh")
}

/// Returns whether `directory` exists, unless a purge has left it with only the user's files.
#[cfg(feature = "net-wireguard")]
pub(super) fn has_state(directory: &Path) -> io::Result<bool> {
    let names = luthier_fstree::names(directory)?;
    let has_own = names
        .iter()
        .filter_map(|name| name.to_str())
        .any(is_own_file);
    Ok(has_own || (names.is_empty() && directory.exists()))
}

#[cfg(feature = "net-wireguard")]
pub(super) fn is_own_file(name: &str) -> bool {
    matches!(
        luthier_fstree::final_name(name),
        "wireguard-key.json" | "peers.json" | "status.sock"
    )
}

/// Returns the socket's path through its open directory, because such paths have 108 bytes at most.
pub(super) fn socket(directory: &File) -> String {
    format!("/proc/self/fd/{}/status.sock", directory.as_raw_fd())
}

/// Asks the node that runs in `data_dir`. Fails with `NotFound` if it does not use the mesh.
pub(super) async fn read(data_dir: PathBuf) -> io::Result<String> {
    let directory = File::open(directory(&data_dir))?;
    let mut stream = UnixStream::connect(socket(&directory)).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;

    // Anything else is the reason why there is no status.
    if response.starts_with('{') {
        Ok(response)
    } else {
        Err(io::Error::other(response))
    }
}

#[cfg(feature = "net-wireguard")]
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
        let dir = dir.as_ref().to_owned();
        if !has_state(&directory(&dir)).unwrap_or(true) {
            return Ok(None);
        }
        let json = read(dir).await;
        let status = json.and_then(|json| Ok(serde_json::from_str(&json)?));
        status.map(Some).map_err(|error| {
            let message = format!("cannot read the state of the mesh: {error}");
            crate::Error::message(crate::ErrorKind::Network, message)
        })
    }
}
