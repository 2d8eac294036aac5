//! An agent's record of the latest update that its driver has had for each run.
//!
//! It is durable before the driver is called, so a restored store learns of each update that it lacks.

use super::state_file::StateFile;
use crate::fleet::work::State;
use luthier_env::{Disk, Env, lock};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io, mem,
    sync::{Arc, Mutex},
};

const FILE: &str = "luthier-updates.json";
const STATE: StateFile = StateFile {
    name: FILE,
    magic: "luthier-fleet-updates",
    version: 1,
    max_bytes: 16 << 20,
};
/// The version of a run whose record is damaged. It is later than that of any backup.
const UNKNOWN: u64 = u64::MAX;

pub(super) struct Versions {
    env: Env,
    disk: Arc<dyn Disk>,
    known: Mutex<Known>,
    /// The runs of the last save. It is held during a save, even if the caller has gone.
    saved: Arc<tokio::sync::Mutex<BTreeMap<String, u64>>>,
}

struct Known {
    runs: BTreeMap<String, u64>,
    phase: Phase,
}

enum Phase {
    Read,
    Unreadable,
    /// The file's runs were compared with a list of the driver.
    Adopted,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    runs: BTreeMap<String, u64>,
}

impl Versions {
    pub(super) fn open(env: &Env, disk: Arc<dyn Disk>) -> Self {
        let (runs, phase) = match STATE.read::<Saved>(&*disk) {
            Ok(saved) => (saved.runs, Phase::Read),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (BTreeMap::new(), Phase::Read),
            Err(error) => {
                tracing::warn!(%error, "cannot read {FILE}, so a restore would replace the present runs");
                (BTreeMap::new(), Phase::Unreadable)
            }
        };
        Self {
            env: env.clone(),
            disk,
            known: Mutex::new(Known { runs, phase }),
            saved: Arc::default(),
        }
    }

    /// Takes the runs of an earlier process from the driver's first list, and ignores later lists.
    pub(super) fn adopt(&self, listed: &BTreeMap<String, State>) {
        let mut known = lock(&self.known);
        match mem::replace(&mut known.phase, Phase::Adopted) {
            Phase::Read => known.runs.retain(|id, _| listed.contains_key(id)),
            Phase::Unreadable => {
                known.runs = listed.keys().map(|id| (id.clone(), UNKNOWN)).collect();
            }
            Phase::Adopted => {}
        }
    }

    pub(super) fn get(&self, id: &str) -> Option<u64> {
        let known = lock(&self.known);
        match known.phase {
            Phase::Unreadable => Some(UNKNOWN),
            Phase::Read | Phase::Adopted => known.runs.get(id).copied(),
        }
    }

    /// Forgets a run that was stopped. The next save drops it from the file.
    pub(super) fn forget(&self, id: &str) {
        lock(&self.known).runs.remove(id);
    }

    /// Saves that a run is about to get `version`. Concurrent calls share a write.
    pub(super) async fn record(&self, id: &str, version: u64) -> io::Result<()> {
        let version = version.max(self.get(id).unwrap_or(0));
        lock(&self.known).runs.insert(id.to_owned(), version);

        let mut saved = self.saved.clone().lock_owned().await;
        if saved.get(id) == Some(&version) {
            return Ok(());
        }
        let runs = lock(&self.known).runs.clone();
        let next = Saved { runs };

        let disk = self.disk.clone();
        let write = move || -> io::Result<()> {
            STATE.write(&*disk, &next)?;
            *saved = next.runs;
            Ok(())
        };
        let written = self.env.blocking(write).await.map_err(io::Error::other)?;
        written.map_err(|e| io::Error::new(e.kind(), format!("cannot save {FILE}: {e}")))
    }
}
