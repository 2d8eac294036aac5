//! The socket on which a node reports the state of its mesh, as JSON. It is read on demand, so a
//! change of a path costs the servers no write.

use std::{
    fs::File,
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};
use tokio::{io::AsyncReadExt, net::UnixStream};

/// Returns the directory of the mesh's state, which exists while a node uses the mesh.
pub(crate) fn directory(network_dir: &Path) -> PathBuf {
    network_dir.join("mesh")
}

/// Returns whether the network with the directory `network_dir` uses the mesh, running or not.
pub fn exists(network_dir: &Path) -> io::Result<bool> {
    // A purge leaves the directory if it has files of the user's.
    let directory = directory(network_dir);
    let names = luthier_fstree::names(&directory)?;
    let has_own = names
        .iter()
        .filter_map(|name| name.to_str())
        .any(is_own_file);
    Ok(has_own || (names.is_empty() && directory.exists()))
}

pub(crate) fn is_own_file(name: &str) -> bool {
    matches!(
        luthier_fstree::final_name(name),
        "wireguard-key.json" | "peers.json" | "status.sock"
    )
}

/// Returns the socket's path through its open directory, because such paths have 108 bytes at most.
pub(crate) fn socket(directory: &File) -> String {
    format!("/proc/self/fd/{}/status.sock", directory.as_raw_fd())
}

/// Asks the node that runs in `network_dir`. Fails with `NotFound` if it does not use the mesh.
pub async fn read(network_dir: PathBuf) -> io::Result<String> {
    let directory = File::open(directory(&network_dir))?;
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
