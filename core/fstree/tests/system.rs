//! Trees with mounts in them, which need root.

#![cfg(target_os = "linux")]

use luthier_fstree::{is_mount_point, remove, share_with_group, usage};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use std::{fs, io::ErrorKind, os::unix::fs::MetadataExt, thread};

const MIB: u64 = 1 << 20;

#[test]
fn bind_mount_is_not_measured_shared_or_emptied() {
    luthier_lab::require::root();
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let canary = at("outside/f");
    fs::create_dir(at("outside")).unwrap();
    fs::write(&canary, vec![1; MIB as usize]).unwrap();
    let point = at("v/point");
    fs::create_dir_all(&point).unwrap();

    // The mount ends with the thread that has its namespace.
    let beside_mount = || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some(&at("outside")), &point, none, MsFlags::MS_BIND, none).unwrap();

        assert!(is_mount_point(&point).unwrap() && !is_mount_point(&at("v")).unwrap());
        assert!(usage(&at("v"), u64::MAX).unwrap().bytes < MIB);
        share_with_group(&at("v"), 2000).unwrap();
        for path in [&at("v"), &point] {
            assert_eq!(remove(path).unwrap_err().kind(), ErrorKind::ResourceBusy);
        }
    };
    thread::scope(|scope| scope.spawn(beside_mount).join().unwrap());

    assert!(canary.exists());
    assert_ne!(canary.metadata().unwrap().gid(), 2000);
}
