//! A volume's expected content, and the pod that writes it.
//!
//! The pod takes requests through its volume. That needs no server, and shows which copy it has.

use super::{host::Host, plan::Account};
use crate::wait::eventually;
use luthier_lab::User;
use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// The annotation has the volume provisioned without a pod, so that a disk can be put under it.
pub(super) const CLAIM: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: { name: db }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: data, annotations: { volume.kubernetes.io/selected-node: node-0 } }
spec:
  storageClassName: local-path
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 1Mi } }
";
/// The loop is finite, so that the pod ends even if a faulty build loses track of it.
pub(super) const POD: &str = "
apiVersion: v1
kind: Pod
metadata: { name: db }
spec:
  serviceAccountName: db
  securityContext: { runAsUser: 999, runAsGroup: 999 }
  volumes: [{ name: data, persistentVolumeClaim: { claimName: data } }]
  containers:
  - name: main
    image: busybox:1
    volumeMounts: [{ name: data, mountPath: /data }]
    command:
    - sh
    - -c
    - |
      trap 'exit 0' TERM
      umask 077
      cd /data
      mkdir -p db
      echo started >>db/table
      for turn in `seq 6000`; do
        if [ -e request ] && read row <request; then
          { echo $row >>db/table; stat -c '%u %g %a' db db/table; cat db/table; } >response 2>&1
          rm -f request
        fi
        sleep 0.1
      done
";
const POD_ID: u32 = 999;
/// The user's subordinate IDs begin at 300,000, which is 1 in a pod.
const SUBORDINATE_POD_ID: u32 = 300_000 + POD_ID - 1;

#[derive(Clone)]
pub(super) struct Volume {
    /// The path relative to the data directory.
    pub(super) path: PathBuf,
    /// A line for each request and each start, so a restart or a second writer shows too.
    table: String,
}

impl Volume {
    /// Finds the new volume of [`CLAIM`], by the name that the manual gives.
    pub(super) fn find(dir: &Path) -> Self {
        let entries = fs::read_dir(dir.join("storage")).unwrap();
        let mut names = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name()));
        names.retain(|name| name.to_string_lossy().ends_with("_default_data"));
        assert_eq!(names.len(), 1, "the volumes in {dir:?}: {names:?}");
        Self {
            path: Path::new("storage").join(&names[0]),
            table: String::new(),
        }
    }

    pub(super) fn expect_pod_start(&mut self) {
        self.table += "started\n";
    }

    /// Checks the files as root sees them. [`Self::write_row`] checks them as the pod does.
    pub(super) fn check(&self, host: &Host, dir: &Path) {
        let folder = dir.join(&self.path).join("db");
        let table = folder.join("table");
        let content = fs::read_to_string(&table);
        let content = content.unwrap_or_else(|e| panic!("the pod's {table:?} is lost: {e}"));
        assert_eq!(content, self.table, "the pod's {table:?} has changed");

        let owners: &[u32] = match host.account {
            Account::Root => &[POD_ID],
            // `down` gives the files to the user until the next start.
            Account::User => &[SUBORDINATE_POD_ID, User::ID],
        };
        for (path, mode) in [(folder, 0o700), (table, 0o600)] {
            let found = path.metadata().unwrap();
            let access = (found.uid(), found.gid(), found.mode() & 0o7777);
            assert!(
                owners.iter().any(|&id| access == (id, id, mode)),
                "owner and mode of {path:?}: {access:?}"
            );
        }
    }

    /// Has the pod add a row and read all of them. Calls `meanwhile` as long as it waits.
    pub(super) fn write_row(&mut self, host: &Host, dir: &Path, meanwhile: impl Fn()) {
        let row = host.new_name("row") + "\n";
        let volume = dir.join(&self.path);
        let request = volume.join("request");
        let draft = volume.join("draft");
        fs::write(&draft, &row).unwrap();
        host.give_to_account(&draft, 0o644);
        #[expect(clippy::disallowed_methods, reason = "a plain move")]
        fs::rename(draft, &request).unwrap();
        self.table += &row;

        eventually("a pod runs on the volume", || {
            meanwhile();
            if request.exists() {
                Err(&volume)
            } else {
                Ok(())
            }
        });

        let response = volume.join("response");
        let expected = format!(
            "{POD_ID} {POD_ID} 700\n{POD_ID} {POD_ID} 600\n{}",
            self.table
        );
        assert_eq!(
            fs::read_to_string(&response).unwrap(),
            expected,
            "the pod's view of {volume:?}"
        );
        fs::remove_file(response).unwrap();
    }
}
