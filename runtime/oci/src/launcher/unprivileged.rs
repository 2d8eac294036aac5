//! The steps of a container's start on a node that is only the root of a user namespace. The
//! fallbacks are those of runc's `specconv.ToRootless` and of podman.
//!
//! There is no device filter, which needs the machine's root. A container can create no device
//! node, and opens one that it is given only with the rights of the node's user.

use crate::spec::CGROUPS;
use libcontainer::{
    oci_spec::runtime::{LinuxNamespaceType, Mount, Spec},
    syscall::{linux::FSCONFIG_CMD_CREATE, syscall::create_syscall},
};
use luthier_runtime::{cgroup::Cgroup, shim::LaunchContext};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    sys::stat::{fstat, stat},
};
use std::{fs, io, os::fd::AsFd, path::Path};

const NONE: Option<&str> = None;

/// Mounts at [`CGROUPS`] what libcontainer is to take for the machine's cgroups: the delegated
/// ones, or else a read-only hierarchy, in which it leaves the container where it is. It would
/// fail on hierarchies of version 1, and without any.
///
/// The caller must be in a [`MountNamespaceGuard`](super::rootfs::MountNamespaceGuard).
pub(super) fn mount_cgroups(group: Option<&Cgroup>, spec: &mut Spec) -> nix::Result<()> {
    if let Some(delegated) = group.and_then(Cgroup::unified_root) {
        return mount(Some(delegated), CGROUPS, NONE, MsFlags::MS_BIND, NONE);
    }

    // libcontainer tolerates the read-only hierarchy only if the spec names no cgroup. Its default
    // is named after the container, so the cleanup after a failed start kills no other process.
    spec.linux_mut()
        .get_or_insert_default()
        .set_cgroups_path(None);

    // Only the owner of a cgroup namespace may mount it. A shim without cgroups can stay in it.
    unshare(CloneFlags::CLONE_NEWCGROUP)?;
    // A file system cannot be mounted directly on itself
    for kind in [Some("tmpfs"), Some("cgroup2")] {
        mount(kind, CGROUPS, kind, MsFlags::empty(), NONE)?;
    }
    let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    mount(NONE, CGROUPS, NONE, read_only, NONE)
}

/// Checks that libcontainer has moved `pid` into `group`. It may ignore a refusal.
pub(super) fn check_joined(group: &Cgroup, pid: i32) -> io::Result<()> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let unified = groups.lines().find_map(|line| line.strip_prefix("0::"));
    if unified.is_some_and(|path| Path::new(path).ends_with(group.name())) {
        return Ok(());
    }
    Err(io::Error::other(
        "the node's user may not move processes there",
    ))
}

/// Adapts `spec` to the namespaces that the container shares with the machine. Only the owner of a
/// namespace may enter it or mount its file system, so the container gets the node's mount.
///
/// The caller must be in the pod's network and IPC namespaces.
pub(super) fn share_with_machine(context: &LaunchContext<'_>, spec: &mut Spec) {
    let linux = spec.linux_mut().get_or_insert_default();
    let namespaces = linux.namespaces_mut().get_or_insert_default();
    // The target of an ephemeral container in a pod with `hostPID`
    if context.pid_namespace.is_some_and(is_own_pid_namespace) {
        namespaces.retain(|namespace| namespace.typ() != LinuxNamespaceType::Pid);
    }
    let mut kinds = namespaces.iter().map(|namespace| namespace.typ());
    let has_own_pids = kinds.any(|kind| kind == LinuxNamespaceType::Pid);

    let mounts = spec.mounts_mut().get_or_insert_default();
    mounts.retain_mut(|mount| {
        let kind = mount.typ().clone().unwrap_or_default();
        let options: &[&str] = match kind.as_str() {
            "proc" if !has_own_pids => &["rbind"],
            "mqueue" => &["rbind"],
            "sysfs" => &["rbind", "rro"],
            _ => return true,
        };
        if can_mount(&kind) {
            return true;
        }
        bind_from_node(mount, options);
        mount.destination().exists()
    });
}

fn is_own_pid_namespace(namespace: impl AsFd) -> bool {
    match (fstat(namespace), stat("/proc/self/ns/pid")) {
        (Ok(theirs), Ok(own)) => theirs.st_ino == own.st_ino,
        _ => false,
    }
}

/// Tries to create a mount as libcontainer does, and attaches it nowhere.
fn can_mount(kind: &str) -> bool {
    let syscall = create_syscall();
    let Ok(opened) = syscall.fsopen(Some(kind), 0) else {
        return false;
    };
    let created = syscall.fsconfig(opened.as_fd(), FSCONFIG_CMD_CREATE as u32, None, None, 0);
    created.is_ok() && syscall.fsmount(opened.as_fd(), 0, None).is_ok()
}

fn bind_from_node(mount: &mut Mount, options: &[&str]) {
    let source = mount.destination().clone();
    let options = options.iter().map(|option| (*option).to_owned());
    mount.set_typ(Some("bind".into()));
    mount.set_source(Some(source));
    mount.set_options(Some(options.collect()));
}
