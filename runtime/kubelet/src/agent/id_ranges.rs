//! The host IDs of pods with a user namespace (`hostUsers: false`).
//!
//! A pod's range is recorded in `pods/<uid>/userns` before its sandbox exists, and is removed with
//! that directory.
//!
//! Source: `pkg/kubelet/userns/userns_manager.go`.

use crate::agent::directories::Directories;
use luthier_env::{Env, lock};
use luthier_runtime::IdRange;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
    sync::Mutex,
};

const IDS_PER_POD: u32 = 1 << 16;
/// The pool lies inside the range that systemd sets aside for containers, above the subordinate
/// IDs that `useradd` hands out, and below 2^31, where some programs see negative numbers.
const FIRST_HOST_ID: u32 = 1 << 30;
const RANGE_COUNT: u32 = 12_288;
const FILE_NAME: &str = "userns";
/// The record is this magic and version, then the first host ID.
const RECORD_PREFIX: &str = "luthier-userns 1 ";

/// The first host ID of each pod that has a range, by pod UID.
#[derive(Debug, Default)]
pub(crate) struct IdRanges(Mutex<BTreeMap<String, u32>>);

impl IdRanges {
    /// Reads the records below the agent's root directory. One that cannot be read is skipped with
    /// a warning, and its pod gets a new range with its next sandbox. A newer one is an error,
    /// because another pod could get its range.
    pub(crate) fn load(root: &Path) -> io::Result<Self> {
        let mut all = BTreeMap::new();
        for entry in fs::read_dir(root.join("pods"))
            .into_iter()
            .flatten()
            .flatten()
            .filter(|entry| entry.path().is_dir())
        {
            let path = entry.path().join(FILE_NAME);
            luthier_env::refuse_newer_format(&path, RECORD_PREFIX)?;
            match read_record(&path) {
                Ok(first) => drop(all.insert(entry.file_name().to_string_lossy().into(), first)),
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => {
                    tracing::warn!(path = %path.display(), "skipping the ID range: {e}; recreate its pod");
                }
            }
        }
        Ok(Self(Mutex::new(all)))
    }

    pub(crate) fn release(&self, pod_uid: &str) {
        lock(&self.0).remove(pod_uid);
    }

    fn reserve(&self, pod_uid: &str) -> Option<u32> {
        let mut all = lock(&self.0);
        if let Some(first) = all.get(pod_uid) {
            return Some(*first);
        }
        // Nodes that share a kernel cannot see each other's ranges. Starting at a hash of the UID
        // (FNV-1a) makes it unlikely that they choose the same one.
        let mix = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        let start = pod_uid.bytes().fold(0x811c_9dc5, mix) % RANGE_COUNT;
        let taken: BTreeSet<u32> = all.values().copied().collect();
        let first = (start..start + RANGE_COUNT)
            .map(|index| FIRST_HOST_ID + index % RANGE_COUNT * IDS_PER_POD)
            .find(|first| !taken.contains(first))?;
        all.insert(pod_uid.to_owned(), first);
        Some(first)
    }
}

/// Returns the pod's range, allocating and recording one if it has none.
pub(crate) async fn allocate(
    env: &Env,
    directories: &Directories,
    id_ranges: &IdRanges,
    pod_uid: &str,
) -> Result<IdRange, String> {
    let first = id_ranges.reserve(pod_uid);
    let first = first.ok_or_else(|| format!("all {RANGE_COUNT} user ID ranges are in use"))?;
    if let Some(directory) = directories.pod_dir(pod_uid) {
        let guard = directories.lock(pod_uid).await;
        let write = move || {
            let _guard = guard;
            write_record(&directory, first)
                .map_err(|e| format!("cannot record the ID range in {}: {e}", directory.display()))
        };
        env.blocking(write).await.map_err(|e| e.to_string())??;
    }
    Ok(IdRange::new(first, IDS_PER_POD))
}

fn read_record(path: &Path) -> io::Result<u32> {
    let text = fs::read_to_string(path)?;
    let first = text.strip_prefix(RECORD_PREFIX);
    first
        .and_then(|first| first.trim().parse::<u32>().ok())
        .filter(|first| *first > 0 && first.is_multiple_of(IDS_PER_POD))
        .ok_or_else(|| io::Error::other("the record is damaged or of a newer version"))
}

fn write_record(directory: &Path, first: u32) -> io::Result<()> {
    let path = directory.join(FILE_NAME);
    if read_record(&path).is_ok_and(|recorded| recorded == first) {
        return Ok(());
    }
    fs::create_dir_all(directory)?;
    luthier_env::replace_file(&path, format!("{RECORD_PREFIX}{first}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_aligned_distinct_and_stable_until_released() {
        let ranges = IdRanges::default();
        let reserve = |i: u32| ranges.reserve(&format!("pod-{i}")).unwrap();
        let all: BTreeSet<u32> = (0..1000).map(reserve).collect();
        assert_eq!(all.len(), 1000);
        assert!(
            all.iter()
                .all(|id| id % 65536 == 0 && (1 << 30..1 << 31).contains(id))
        );
        assert_eq!((0..1000).map(reserve).collect::<BTreeSet<_>>(), all);
        ranges.release("pod-7");
        assert_eq!(lock(&ranges.0).len(), 999);
    }

    #[test]
    fn recorded_range_survives_a_restart_and_is_not_given_to_another_pod() {
        let root = tempfile::tempdir().unwrap();
        let preferred = IdRanges::default().reserve("new").unwrap();
        write_record(&root.path().join("pods/old"), preferred).unwrap();
        fs::create_dir(root.path().join("pods/damaged")).unwrap();
        fs::write(
            root.path().join("pods/damaged/userns"),
            "luthier-userns 1 0",
        )
        .unwrap();
        let ranges = IdRanges::load(root.path()).unwrap();
        assert_ne!(ranges.reserve("new"), Some(preferred));
        assert_eq!(ranges.reserve("old"), Some(preferred));
        assert!(ranges.reserve("damaged") >= Some(FIRST_HOST_ID));

        fs::write(root.path().join("pods/old/userns"), "luthier-userns 2 x").unwrap();
        assert!(IdRanges::load(root.path()).is_err());
    }
}
