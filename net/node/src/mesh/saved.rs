//! The last known peers, with which a node starts while the API is unreachable.

use luthier_env::{Check, Env, Impact, lock};
use luthier_net::NodeRoute;
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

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
    fn read(directory: &Path) -> Option<Self> {
        let path = directory.join(FILE);
        let json = fs::read(&path).ok()?;
        let saved = serde_json::from_slice::<Self>(&json).ok();
        let saved = saved.filter(|saved| saved.magic == MAGIC && saved.version <= VERSION);
        if saved.is_none() {
            tracing::warn!(
                "{} is damaged or newer, so the mesh waits for the API",
                path.display()
            );
        }
        saved
    }

    fn write(&self, directory: &Path) -> io::Result<()> {
        luthier_env::replace_file(&directory.join(FILE), &serde_json::to_vec(self)?)
    }
}

/// The file with the peers. While it cannot be written, the check `mesh-peers` fails.
#[derive(Debug)]
pub(super) struct SavedFile {
    env: Env,
    directory: PathBuf,
    content: Mutex<Option<Saved>>,
    check: Check,
}

impl SavedFile {
    pub(super) fn open(env: &Env, directory: &Path) -> Self {
        let subject = "saving the mesh's peers for a start without the API";
        let check = env.check("mesh-peers", subject, Impact::Advisory);
        Self {
            env: env.clone(),
            directory: directory.to_owned(),
            content: Mutex::new(Saved::read(directory)),
            // The next attempt comes only with the next reconcile.
            check: check.with_grace(Duration::ZERO),
        }
    }

    pub(super) fn content(&self) -> Option<Saved> {
        lock(&self.content).clone()
    }

    /// Writes `next`, unless the file has it.
    pub(super) async fn save(&self, next: Saved) {
        if lock(&self.content).as_ref() == Some(&next) {
            return self.check.passed();
        }

        let directory = self.directory.clone();
        let write = move || next.write(&directory).map(|()| next);
        let written = self.env.blocking(write).await;
        match written.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(saved) => {
                *lock(&self.content) = Some(saved);
                self.check.passed();
            }
            Err(error) => {
                let path = self.directory.join(FILE);
                self.check.failed(format!("{}: {error}", path.display()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn check_fails_until_the_peers_are_written() {
        let env = Env::simulated(1);
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("mesh");
        fs::write(&directory, "not a directory").unwrap();
        let file = SavedFile::open(&env, &directory);

        file.save(Saved::new(None, &[])).await;
        let failure = env.health().failure("mesh-peers").unwrap();
        assert!(failure.contains(FILE), "{failure}");

        fs::remove_file(&directory).unwrap();
        fs::create_dir(&directory).unwrap();
        file.save(Saved::new(None, &[])).await;
        assert_eq!(env.health().failure("mesh-peers"), None);
        assert_eq!(Saved::read(&directory), Some(Saved::new(None, &[])));
    }
}
