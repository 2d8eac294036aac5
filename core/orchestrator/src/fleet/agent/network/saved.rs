//! The files with which an agent's network starts while no server is reachable.

use crate::fleet::{
    error::{Error, ErrorKind, Result},
    network::Layout,
};
use luthier_env::{Env, replace_file};
use luthier_net_node::{NodeId, Topology};
use serde::{Deserialize, Serialize};
use std::{fs, io, os::unix::fs::DirBuilderExt, path::Path};

const ID_FILE: &str = "id";
pub(super) const FILE: &str = "fleet.json";
const MAGIC: &str = "luthier-fleet-network";
const VERSION: u32 = 1;

/// The network as the servers last described it.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Saved {
    magic: String,
    version: u32,
    pub(super) layout: Layout,
    pub(super) topology: Topology,
}

impl Saved {
    pub(super) fn new(layout: Layout, topology: Topology) -> Self {
        Self {
            magic: MAGIC.to_owned(),
            version: VERSION,
            layout,
            topology,
        }
    }

    /// Returns `None` for a file that is missing, damaged or newer. It is only a copy.
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let path = directory.join(FILE);
        let saved = serde_json::from_slice::<Self>(&fs::read(&path).ok()?).ok();
        let saved = saved.filter(|saved| saved.magic == MAGIC && saved.version <= VERSION);
        if saved.is_none() {
            tracing::warn!(
                "{} is damaged or newer, so the network waits for a server",
                path.display()
            );
        }
        saved
    }

    pub(super) async fn write(&self, env: &Env, directory: &Path) -> Result<()> {
        write(env, directory, FILE, serde_json::json!(self).to_string()).await
    }
}

/// Returns the ID in the names of the network's interfaces and tables, if it has one yet.
pub(super) fn read_id(directory: &Path) -> Result<Option<NodeId>> {
    let path = directory.join(ID_FILE);
    let id = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.and_then(|text| text.trim().parse().map_err(io::Error::other)),
    };
    id.map(Some).map_err(|error| failed("read", &path, error))
}

pub(super) async fn read_or_create_id(env: &Env, directory: &Path) -> Result<NodeId> {
    if let Some(id) = read_id(directory)? {
        return Ok(id);
    }
    let mut bytes = [0; 4];
    env.secret("network ID", &mut bytes);
    let id = NodeId::new(u32::from_le_bytes(bytes));
    write(env, directory, ID_FILE, id.to_string()).await?;
    Ok(id)
}

async fn write(env: &Env, directory: &Path, name: &'static str, text: String) -> Result<()> {
    let owned = directory.to_owned();
    let written = env.blocking(move || {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&owned)?;
        replace_file(&owned.join(name), text.as_bytes())
    });
    let written = written
        .await
        .unwrap_or_else(|panic| Err(io::Error::other(panic)));
    written.map_err(|error| failed("write", &directory.join(name), error))
}

pub(super) fn failed(op: &'static str, path: &Path, cause: io::Error) -> Error {
    Error::new(ErrorKind::Failed, op, path.display().to_string(), cause)
}
