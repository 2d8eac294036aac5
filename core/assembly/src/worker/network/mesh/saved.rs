//! The last known peers, with which a node starts while the API is unreachable.

use luthier_net::NodeRoute;
use serde::{Deserialize, Serialize};
use std::{fs, io, path::Path};

const FILE: &str = "peers.json";
const MAGIC: &str = "luthier-mesh-peers";
const VERSION: u32 = 1;
/// The prefix of the annotations that the overlay reads.
const ANNOTATION_PREFIX: &str = "flannel.alpha.coreos.com/";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Saved {
    magic: String,
    version: u32,
    pub(super) own: Option<NodeRoute>,
    pub(super) peers: Vec<NodeRoute>,
}

impl Saved {
    pub(super) fn new(own: Option<&NodeRoute>, peers: &[NodeRoute]) -> Self {
        let trimmed = |route: &NodeRoute| {
            let mut route = route.clone();
            route
                .annotations
                .retain(|key, _| key.starts_with(ANNOTATION_PREFIX));
            route
        };
        Self {
            magic: MAGIC.to_owned(),
            version: VERSION,
            own: own.map(trimmed),
            peers: peers.iter().map(trimmed).collect(),
        }
    }

    /// Returns `None` for a file that is missing, damaged or newer. It is only a copy.
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let path = directory.join(FILE);
        let json = fs::read(&path).ok()?;
        let saved = serde_json::from_slice::<Self>(&json).ok();
        let saved = saved.filter(|saved| saved.magic == MAGIC && saved.version <= VERSION);
        if saved.is_none() {
            warn!(
                "{} is damaged or newer, so the mesh waits for the API",
                path.display()
            );
        }
        saved
    }

    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        luthier_env::replace_file(&directory.join(FILE), &serde_json::to_vec(self)?)
    }
}
