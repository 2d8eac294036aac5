//! The cgroups that the root of a user namespace may use ("Delegation" in the kernel's
//! Documentation/admin-guide/cgroup-v2.rst). Version 1 cannot be delegated safely, and is not used.

use super::Hierarchy;
use luthier_fstree::MountTable;
use nix::unistd::{AccessFlags, access};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The entries of a cgroup that are given to the user to whom it is delegated.
const DELEGATED_ENTRIES: [&str; 3] = [".", "cgroup.procs", "cgroup.subtree_control"];

/// Returns the highest cgroup above this process that it may manage, as a hierarchy of its own.
///
/// In a session of systemd that is `user@UID.service`. It is the same for each start of the agent
/// and for its shims, and it outlasts the agent's unit or terminal.
pub(super) fn find() -> Option<Hierarchy> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::"))?;
    let table = MountTable::read().ok()?;
    let top = candidates(&table, Path::new(own))
        .into_iter()
        .find(|dir| is_delegated(dir))?;
    Some(Hierarchy::unified(top))
}

/// Lists the directories of the cgroup `own` and of its ancestors, highest first.
fn candidates(table: &MountTable, own: &Path) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for mount in table.mounts() {
        // The machine's mounts cannot be removed from a user namespace, only covered
        if mount.file_system != "cgroup2" || table.enclosing(&mount.point) != Some(mount) {
            continue;
        }
        let Ok(below) = own.strip_prefix(&mount.root) else {
            continue;
        };

        let mut dir = mount.point.clone();
        all.push(dir.clone());
        for name in below {
            dir.push(name);
            all.push(dir.clone());
        }
    }
    all
}

fn is_delegated(dir: &Path) -> bool {
    let is_writable = |name: &&str| access(&dir.join(name), AccessFlags::W_OK).is_ok();
    DELEGATED_ENTRIES.iter().all(is_writable)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYSTEM: &str = "1 0 8:1 / / rw - ext4 /dev/sda rw\n2 1 0:1 / /sys rw - sysfs sysfs rw\n";

    fn listed(mounts: &str) -> Vec<PathBuf> {
        let table = MountTable::parse(format!("{SYSTEM}{mounts}").as_bytes());
        candidates(&table, Path::new("/user.slice/app"))
    }

    #[test]
    fn ancestors_are_listed_from_the_root_of_the_mount_down() {
        let whole = listed("3 2 0:2 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw");
        let top = Path::new("/sys/fs/cgroup");
        let expected = [top, &top.join("user.slice"), &top.join("user.slice/app")];
        assert_eq!(whole, expected);

        let part = listed("3 2 0:2 /user.slice /sys/fs/cgroup rw - cgroup2 cgroup2 rw");
        assert_eq!(part, [top, &top.join("app")]);
    }

    #[test]
    fn covered_foreign_and_version_1_mounts_are_left_out() {
        for mounts in [
            "3 2 0:2 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n4 2 0:3 / /sys rw - sysfs sysfs rw",
            "3 2 0:2 /.. /sys/fs/cgroup rw - cgroup2 cgroup2 rw",
            "3 2 0:2 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory",
        ] {
            assert_eq!(listed(mounts), Vec::<PathBuf>::new(), "{mounts}");
        }
    }
}
