//! The mount of a snapshot's view, without a daemon.

use crate::{
    api::containerd::Mount,
    mounts::{find, mount_view},
};
use nix::mount::{MntFlags, umount2};
use std::fs;

#[test]
fn view_of_many_layers_with_long_paths_is_mounted_with_the_first_on_top() {
    luthier_lab::require::root();
    let root = tempfile::tempdir().unwrap();
    let layers = (0..120).map(|n| {
        let layer = root.path().join(format!("{n:080}"));
        fs::create_dir(&layer).unwrap();
        fs::write(layer.join("file"), n.to_string()).unwrap();
        layer.display().to_string()
    });
    let lower = format!("lowerdir={}", Vec::from_iter(layers).join(":"));
    let view = Mount {
        kind: "overlay".into(),
        source: "overlay".into(),
        options: vec!["index=off".into(), lower],
    };
    let target = root.path().join("the target");
    fs::create_dir(&target).unwrap();
    mount_view(&[view], &target).unwrap();
    let content = fs::read_to_string(target.join("file"));
    let found = find(&target);
    umount2(&target, MntFlags::MNT_DETACH).unwrap();
    assert_eq!(content.unwrap(), "0");
    assert!(found.unwrap().is_some() && find(&target).unwrap().is_none());
}
