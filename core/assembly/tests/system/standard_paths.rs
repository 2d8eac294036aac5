//! Nodes that take and give back the paths below a temporary `/var`, in a private mount namespace.

use super::{KUBELET_DIR, claim::*, mounts, record};
use luthier::{DataDir, env::Env};
use luthier_fstree::MountTable;
use nix::{
    mount::{MntFlags, MsFlags, mount, umount, umount2},
    sched::{CloneFlags, unshare},
};
use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use tempfile::TempDir;

const NONE: Option<&str> = None;

/// A machine without systemd, all of whose files are on one private mount.
struct Machine {
    env: Env,
    var: PathBuf,
    dir: TempDir,
}

impl Machine {
    /// Moves the calling thread to a new mount namespace.
    fn new() -> Self {
        luthier_lab::require::root();
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(NONE, "/", NONE, MsFlags::MS_PRIVATE | MsFlags::MS_REC, NONE).unwrap();
        let dir = tempfile::tempdir().unwrap();
        tmpfs(dir.path());

        let var = dir.path().join("var");
        for name in ["lib", "log"] {
            fs::create_dir_all(var.join(name)).unwrap();
        }
        let env = Env::real();
        Self { env, var, dir }
    }

    fn data(&self, name: &str) -> DataDir {
        DataDir::open(self.dir.path().join(name)).unwrap()
    }

    /// Returns the data directory of a node that has a pod with a file in a memory volume.
    fn data_with_pod(&self, name: &str) -> DataDir {
        let data = self.data(name);
        tmpfs(&data.join("agent/pods/p/volume"));
        fs::write(data.join("agent/pods/p/volume/file"), name).unwrap();
        fs::write(data.join("agent/agent-id"), name).unwrap();
        data
    }

    async fn take(&self, data: &DataDir) -> Result<Held, Obstacle> {
        take(&self.env, &self.var, data).await
    }

    async fn release(&self, data: &DataDir) {
        release_in(&self.env, &self.var, data).await.unwrap();
    }

    async fn assert_refused(&self, data: &DataDir, holder: &Path) {
        let obstacle = self.take(data).await.unwrap_err();
        assert!(
            matches!(&obstacle, Obstacle::OtherNode(path) if path == holder),
            "{obstacle}"
        );
    }

    /// Returns the name of the node whose pod appears below `/var/lib/kubelet`.
    fn visible_node(&self) -> String {
        fs::read_to_string(self.var.join("lib/kubelet/pods/p/volume/file")).unwrap()
    }

    /// Returns the entries of `/var/lib` and `/var/log`, and the mounts with their propagation.
    fn state(&self) -> Vec<String> {
        let entries = ["lib", "log"].map(|name| fs::read_dir(self.var.join(name)).unwrap());
        let entries = entries.into_iter().flatten();
        let mut state = Vec::from_iter(entries.map(|entry| format!("{:?}", entry.unwrap().path())));

        let table = MountTable::read().unwrap();
        let own = table
            .mounts()
            .iter()
            .filter(|m| m.point.starts_with(self.dir.path()));
        state.extend(own.map(|mount| format!("{mount:?}")));
        state.sort();
        state
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        umount2(self.dir.path(), MntFlags::MNT_DETACH).unwrap();
    }
}

fn tmpfs(path: &Path) {
    fs::create_dir_all(path).unwrap();
    mount(Some("none"), path, Some("tmpfs"), MsFlags::empty(), NONE).unwrap();
}

#[tokio::test]
async fn running_pods_keep_their_volumes_and_the_machine_is_restored() {
    let machine = Machine::new();
    fs::create_dir(machine.var.join("log/pods")).unwrap();
    let data = machine.data_with_pod("a");
    let before = machine.state();

    let held = machine.take(&data).await.unwrap();
    assert_eq!(machine.visible_node(), "a");
    let root = fs::metadata(machine.var.join("lib/kubelet")).unwrap();
    assert_eq!(root.mode() & 0o777, 0o700);

    // A restart mounts nothing twice.
    let taken = machine.state();
    drop(held);
    drop(machine.take(&data).await.unwrap());
    assert_eq!(machine.state(), taken);

    machine.release(&data).await;
    assert_eq!(machine.state(), before);
    assert!(data.join("agent/pods/p/volume/file").exists());
}

#[tokio::test]
async fn logs_are_written_only_through_the_data_directory() {
    let machine = Machine::new();
    let data = machine.data("a");
    let _held = machine.take(&data).await.unwrap();

    for place in [LOGS, LINKS] {
        let source = data.join(KUBELET_DIR).join(place.source);
        fs::write(source.join("file"), "line").unwrap();

        let visible = machine.var.join(place.path).join("file");
        assert_eq!(fs::read_to_string(&visible).unwrap(), "line");
        let refusal = fs::write(&visible, "forged").unwrap_err();
        assert_eq!(refusal.kind(), io::ErrorKind::ReadOnlyFilesystem);
    }
}

#[tokio::test]
async fn mounts_appear_under_both_paths_and_are_removed_from_both() {
    let machine = Machine::new();
    let data = machine.data_with_pod("a");
    let _held = machine.take(&data).await.unwrap();

    // The kernel does not remove the twin of a mount that has a submount.
    let visible = machine.var.join("lib/kubelet/pods/p/of-driver");
    tmpfs(&visible);
    tmpfs(&visible.join("inner"));
    fs::write(visible.join("inner/file"), "").unwrap();
    assert!(data.join("agent/pods/p/of-driver/inner/file").exists());

    luthier_kubelet::unmount_volumes(&data.join("agent")).unwrap();
    for name in ["volume", "of-driver"] {
        fs::remove_dir(data.join("agent/pods/p").join(name)).unwrap();
    }
}

#[tokio::test]
async fn running_node_keeps_the_paths_and_gives_them_back_if_it_stops_without_pods() {
    let machine = Machine::new();
    let (first, second) = (machine.data("a"), machine.data("b"));
    let before = machine.state();

    let held = machine.take(&first).await.unwrap();
    let taken = machine.state();
    machine.assert_refused(&second, first.path()).await;
    machine.release(&second).await;
    assert_eq!(machine.state(), taken);

    drop(held);
    assert_eq!(machine.state(), before);
}

#[tokio::test]
async fn stopped_node_with_pods_keeps_the_paths_over_a_reboot() {
    let machine = Machine::new();
    let (first, second) = (machine.data_with_pod("a"), machine.data("b"));
    let before = machine.state();
    drop(machine.take(&first).await.unwrap());
    machine.assert_refused(&second, first.path()).await;

    for place in &PLACES {
        mounts::detach(&machine.var.join(place.path)).unwrap();
    }
    mounts::unshare(machine.dir.path()).unwrap();
    let file = record::path(&machine.var);
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace(r#""boot_id":""#, r#""boot_id":"old-"#)).unwrap();

    machine.assert_refused(&second, first.path()).await;
    drop(machine.take(&first).await.unwrap());
    assert_eq!(machine.visible_node(), "a");
    machine.release(&first).await;
    assert_eq!(machine.state(), before);
}

#[tokio::test]
async fn moved_data_directory_keeps_the_paths_and_a_deleted_one_loses_them() {
    let machine = Machine::new();
    let second = machine.data_with_pod("b");
    let before = machine.state();
    let first = machine.data_with_pod("a");
    drop(machine.take(&first).await.unwrap());

    let old_path = first.path().to_owned();
    drop(first);
    #[expect(clippy::disallowed_methods, reason = "moves a directory")]
    fs::rename(&old_path, old_path.with_file_name("moved")).unwrap();
    machine.assert_refused(&second, &old_path).await;
    let moved = machine.data("moved");
    drop(machine.take(&moved).await.unwrap());
    machine.assert_refused(&second, moved.path()).await;

    umount(&moved.join("agent/pods/p/volume")).unwrap();
    luthier_fstree::remove(moved.path()).unwrap();
    drop(machine.take(&second).await.unwrap());
    assert_eq!(machine.visible_node(), "b");
    machine.release(&second).await;
    assert_eq!(machine.state(), before);
}

#[tokio::test]
async fn node_takes_no_path_if_another_program_has_files_in_one() {
    let machine = Machine::new();
    let data = machine.data("a");

    for place in &PLACES {
        let path = machine.var.join(place.path);
        fs::create_dir_all(path.join("foreign")).unwrap();
        fs::write(path.join("foreign/file"), "").unwrap();
        let before = machine.state();

        let obstacle = machine.take(&data).await.unwrap_err();

        assert!(
            matches!(&obstacle, Obstacle::Occupied(at) if *at == path),
            "{obstacle}"
        );
        assert_eq!(machine.state(), before);
        fs::remove_file(path.join("foreign/file")).unwrap();
    }
}

#[tokio::test]
async fn empty_directories_count_as_free_without_a_mount_and_are_left_as_they_were() {
    let machine = Machine::new();
    let data = machine.data_with_pod("a");
    let leftovers = [
        "lib/kubelet/plugins/disk",
        "lib/kubelet/pods",
        "log/pods/old",
    ];
    let leftovers = leftovers.map(|path| machine.var.join(path));
    for path in &leftovers {
        fs::create_dir_all(path).unwrap();
    }
    let before = machine.state();

    tmpfs(&leftovers[0]);
    let obstacle = machine.take(&data).await.unwrap_err();
    assert_eq!(obstacle.reason(), "NotEmpty", "{obstacle}");
    umount(&leftovers[0]).unwrap();

    drop(machine.take(&data).await.unwrap());
    assert_eq!(machine.visible_node(), "a");
    machine.release(&data).await;
    assert_eq!(machine.state(), before);
    assert!(leftovers.iter().all(|path| is_empty(path).unwrap()));
}
