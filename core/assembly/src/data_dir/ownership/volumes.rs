//! The ownership of local volumes, whose content proves nothing.

use super::{Ownership, candidates, matching};
use crate::data_dir::proof::Proof;
#[cfg(any(feature = "worker", feature = "etcd"))]
use crate::{DataDir, data_dir::layout::VOLUMES};
use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read},
};

const CHUNK_BYTES: u64 = 1 << 20;
/// More than the longest name of a file.
const OVERLAP_BYTES: usize = 512;

#[cfg(any(feature = "worker", feature = "etcd"))]
impl DataDir {
    /// Returns a function that records a volume which Luthier has created, if it is in `storage`.
    /// The function does not keep the directory locked.
    pub(crate) fn recorder(&self) -> impl Fn(&std::path::Path) + Send + Sync + use<> {
        let held = std::sync::Arc::downgrade(&self.lock);
        let storage = self.join(VOLUMES);
        move |path: &std::path::Path| {
            let resolved = storage.canonicalize().unwrap_or_else(|_| storage.clone());
            let inside = path
                .strip_prefix(resolved)
                .or_else(|_| path.strip_prefix(&storage));
            if let (Ok(inside), Some(held)) = (inside, held.upgrade()) {
                let mut ownership = luthier_env::lock(&held.ownership);
                ownership
                    .record
                    .owned
                    .insert(format!("{VOLUMES}/{}", inside.display()));
                ownership.save();
            }
        }
    }
}

impl Ownership {
    /// Adds the volumes that an earlier release has created. The store has the path of each, and
    /// the UID in its name, which is its claim's. A volume from another cluster lacks the second.
    pub(super) fn adopt_stored(&mut self) -> io::Result<()> {
        let mut unknown = candidates(&self.root);
        unknown.retain(|c| {
            matches!(c.proof, Proof::Stored)
                && !self.owns(&c.path)
                && !self.record.foreign.contains(&c.path)
        });
        if unknown.is_empty() {
            return Ok(());
        }

        let mut missing = BTreeSet::from_iter(unknown.iter().flat_map(|c| name_and_uid(&c.path)));
        let files = ["store/state-#", "store/log-#"].map(|files| matching(&self.root, files));
        let paths = files.iter().flatten().map(|path| self.root.join(path));
        for path in paths.filter(|path| path.is_file()) {
            let file = File::open(path)?;
            let mut chunk = Vec::new();
            while !missing.is_empty() && (&file).take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
                for word in chunk
                    .split(|byte| b"\"/".contains(byte))
                    .flat_map(str::from_utf8)
                {
                    missing.remove(word);
                }
                chunk.drain(..chunk.len().saturating_sub(OVERLAP_BYTES));
            }
        }

        for found in &unknown {
            if !name_and_uid(&found.path)
                .iter()
                .any(|word| missing.contains(word))
            {
                self.record.owned.insert(found.path.clone());
            }
        }
        Ok(())
    }
}

/// Takes a path such as `storage/pvc-UID_NAMESPACE_CLAIM`.
fn name_and_uid(path: &str) -> [&str; 2] {
    let name = path.rsplit('/').next().unwrap_or(path);
    let uid = name.trim_start_matches("pvc-").split('_').next();
    [name, uid.unwrap_or(name)]
}
