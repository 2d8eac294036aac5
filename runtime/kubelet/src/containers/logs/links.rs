//! The links through which collectors find the logs of containers, as in `/var/log/containers`.
//!
//! Sources: `pkg/kubelet/kuberuntime/legacy.go`, and `evictPodLogsDirectories` in
//! `pkg/kubelet/kuberuntime/kuberuntime_gc.go`.

use luthier_runtime::ContainerId;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

const SUFFIX: &str = ".log";
const MAX_NAME_BYTES: usize = 255;
/// The length of a container's ID in the patterns with which collectors parse a link's name.
const ID_DIGITS: usize = 64;

/// One link to the current log file of a container's run.
#[derive(Debug)]
pub(crate) struct Link {
    name: String,
    /// Relative to the directory with the logs of all pods.
    target: PathBuf,
}

impl Link {
    /// Returns the link for the run `attempt` of a container.
    pub(crate) fn new(
        [namespace, pod, uid]: [&str; 3],
        container: &str,
        attempt: u32,
        id: &ContainerId,
    ) -> Self {
        // Earlier releases gave their containers shorter IDs.
        let mut name = format!("{pod}_{namespace}_{container}-{:0<ID_DIGITS$}", id.0);
        while name.len() + SUFFIX.len() > MAX_NAME_BYTES {
            name.pop();
        }
        Self {
            name: name + SUFFIX,
            target: format!("{namespace}_{pod}_{uid}/{container}/{attempt}.log").into(),
        }
    }

    /// Creates the link in `directory`, in place of another with its name. It blocks.
    pub(crate) fn create(&self, directory: &Path, visible_logs: &Path) -> io::Result<()> {
        let (path, target) = (directory.join(&self.name), visible_logs.join(&self.target));
        match fs::read_link(&path) {
            Ok(old) if old == target => return Ok(()),
            // A name that was truncated is the same for all runs.
            Ok(_) => fs::remove_file(&path)?,
            Err(_) => {}
        }
        match symlink(&target, &path) {
            // A container's start and the periodic check may meet.
            Err(_) if fs::read_link(&path).is_ok_and(|found| found == target) => Ok(()),
            created => created,
        }
    }
}

/// Creates the `wanted` links, of which a later one wins over one with the same name, and removes
/// those whose log is gone. It blocks.
pub(super) fn reconcile(directory: &Path, visible_logs: &Path, wanted: &[Link]) -> io::Result<()> {
    let wanted = BTreeMap::from_iter(wanted.iter().map(|link| (link.name.as_str(), link)));
    let targets = BTreeSet::from_iter(wanted.values().map(|link| visible_logs.join(&link.target)));

    let mut result = Ok(());
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if wanted.contains_key(&*entry.file_name().to_string_lossy()) {
            continue;
        }
        // A second link to a log would make a collector send it twice.
        if let Ok(target) = fs::read_link(entry.path())
            && target.starts_with(visible_logs)
            && (targets.contains(&target) || fs::symlink_metadata(&target).is_err())
        {
            result = result.and(fs::remove_file(entry.path()));
        }
    }

    for link in wanted.values() {
        result = result.and(link.create(directory, visible_logs));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(pod: &str, attempt: u32, id: &str) -> Link {
        Link::new(["ns", pod, "uid"], "main", attempt, &ContainerId(id.into()))
    }

    #[test]
    fn name_has_an_id_of_64_digits_and_fits_the_file_system() {
        let id = "a".repeat(64);
        assert_eq!(link("web", 2, &id).name, format!("web_ns_main-{id}.log"));
        assert_eq!(
            link("web", 2, &id).target,
            Path::new("ns_web_uid/main/2.log")
        );
        assert_eq!(
            link("web", 2, "ab").name,
            format!("web_ns_main-ab{}.log", "0".repeat(62))
        );
        assert_eq!(
            link(&"p".repeat(253), 2, &id).name,
            "p".repeat(251) + ".log"
        );
    }

    #[test]
    fn links_follow_restarts_and_last_as_long_as_their_logs() {
        let dir = tempfile::tempdir().unwrap();
        let (links, logs) = (dir.path().join("containers"), dir.path().join("pods"));
        fs::create_dir_all(logs.join("ns_web_uid/main")).unwrap();
        fs::create_dir(&links).unwrap();
        symlink("/absent", links.join("foreign")).unwrap();
        let log = |attempt: u32| logs.join(format!("ns_web_uid/main/{attempt}.log"));
        let targets_after = |wanted: &[Link]| {
            reconcile(&links, &logs, wanted).unwrap();
            let entries = fs::read_dir(&links).unwrap();
            let mut all = Vec::from_iter(entries.map(|e| e.unwrap().path().read_link().unwrap()));
            all.retain(|target| target != Path::new("/absent"));
            all.sort();
            all
        };

        // During a rotation the log of a running container is missing.
        assert_eq!(targets_after(&[link("web", 0, "a")]), [log(0)]);
        fs::write(log(0), "").unwrap();
        assert_eq!(targets_after(&[link("web", 0, "b")]), [log(0)]);
        assert_eq!(targets_after(&[link("web", 1, "c")]), [log(0), log(1)]);

        fs::remove_file(log(0)).unwrap();
        assert!(targets_after(&[]).is_empty());
        assert!(links.join("foreign").is_symlink());
    }
}
