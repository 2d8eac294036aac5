//! Changes the owners of files, which needs root.
#![allow(clippy::unwrap_used, reason = "tests")]

#[allow(dead_code, reason = "the tests use only the capabilities of files")]
#[path = "../src/os.rs"]
mod os;

use luthier_rootless::Owners;
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use std::{
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink},
    path::Path,
};

/// `cap_net_bind_service=ep`, in version 2.
const BIND_SERVICE: [u8; 20] = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const NAMES: [&str; 5] = ["db", "db/tool", "db/link", "db/twin", "closed"];

/// Creates [`NAMES`] in `storage`.
fn volume() -> tempfile::TempDir {
    luthier_lab::require::root();
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join("data/storage").join(name);
    fs::create_dir_all(path("db")).unwrap();
    fs::create_dir(path("closed")).unwrap();
    fs::write(path("db/tool"), "").unwrap();
    fs::hard_link(path("db/tool"), path("db/twin")).unwrap();
    symlink("/nowhere", path("db/link")).unwrap();

    for name in ["db", "db/tool", "db/link"] {
        lchown(path(name), Some(999), Some(70)).unwrap();
    }
    for (name, mode) in [("db", 0o2700), ("db/tool", 0o4755), ("closed", 0o500)] {
        fs::set_permissions(path(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    os::set_file_capabilities(&path("db/tool"), &BIND_SERVICE).unwrap();
    dir
}

fn owners(data: &Path) -> Owners {
    Owners::new(
        data.join("owners"),
        [data.join("storage"), data.join("absent")],
    )
}

#[test]
fn record_is_kept_while_a_linked_directory_is_unreachable() {
    let dir = volume();
    let data = dir.path().join("data");
    let link = dir.path().join("link");
    symlink(data.join("storage"), &link).unwrap();
    let owners = Owners::new(data.join("owners"), [link.clone()]);
    owners.hand_back().unwrap();
    let record = fs::read(data.join("owners")).unwrap();

    fs::remove_file(&link).unwrap();
    symlink("unmounted", &link).unwrap();

    assert!(owners.restore().is_err());
    assert!(owners.hand_back().is_err());
    assert_eq!(fs::read(data.join("owners")).unwrap(), record);
}

fn describe(data: &Path) -> [(u32, u32, u32); 5] {
    NAMES.map(|name| {
        let file = fs::symlink_metadata(data.join("storage").join(name)).unwrap();
        (file.uid(), file.gid(), file.mode() & 0o7777)
    })
}

#[test]
fn files_go_to_the_user_and_return_with_their_modes_and_capabilities() {
    let dir = volume();
    let data = dir.path().join("data");
    let before = describe(&data);

    // The second call must not take the user for the owner.
    owners(&data).hand_back().unwrap();
    owners(&data).hand_back().unwrap();
    let modes = [0o2700, 0o755, 0o777, 0o755, 0o700];
    assert_eq!(describe(&data), modes.map(|mode| (0, 0, mode)));

    owners(&data).restore().unwrap();
    assert_eq!(describe(&data), before);
    let capabilities = os::file_capabilities(&data.join("storage/db/tool"));
    assert_eq!(capabilities.unwrap(), BIND_SERVICE);
    assert!(!data.join("owners").exists());
}

#[test]
fn file_that_a_link_has_replaced_gets_no_owner_or_mode() {
    let dir = volume();
    let data = dir.path().join("data");
    owners(&data).hand_back().unwrap();
    let other = dir.path().join("other");
    fs::write(&other, "").unwrap();
    fs::remove_file(data.join("storage/db/tool")).unwrap();
    symlink(&other, data.join("storage/db/tool")).unwrap();

    owners(&data).restore().unwrap();

    assert_eq!(describe(&data)[1], (0, 0, 0o777));
    assert_eq!(fs::metadata(&other).unwrap().mode() & 0o7111, 0);
}

#[test]
fn directory_that_is_mounted_from_elsewhere_keeps_its_owner() {
    let dir = volume();
    let data = dir.path().join("data");
    let outside = dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    lchown(&outside, Some(999), Some(70)).unwrap();

    let in_own_mounts = || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none).unwrap();
        let point = data.join("storage/closed");
        mount(Some(&outside), &point, none, MsFlags::MS_BIND, none).unwrap();

        owners(&data).hand_back().unwrap();

        assert_eq!(fs::metadata(data.join("storage/db")).unwrap().uid(), 0);
        assert_eq!(fs::metadata(&outside).unwrap().uid(), 999);
    };
    std::thread::scope(|scope| scope.spawn(in_own_mounts).join().unwrap());
}
