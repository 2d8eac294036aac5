//! Gives a host program its user, capabilities and seccomp filter, between fork and exec.

use super::HostSpec;
use crate::{MappedIds, confine::CapabilitySet, os};
use luthier_env::Rights;
use nix::{
    sched::{CloneFlags, unshare},
    sys::prctl,
    unistd::{Gid, Uid, getegid, geteuid, setgid, setgroups, setuid},
};
use std::{fs, io};

/// Applies the spec. `ours` is the shim's effective set. Only the exec may follow.
pub(super) fn confine(spec: &HostSpec, ours: CapabilitySet) -> io::Result<()> {
    if let Some((uid, gid)) = spec.machine_ids {
        appear_as(uid, gid)?;
    }
    // Without these capabilities, no_new_privs is the only way to keep a set-user-ID program from
    // regaining dropped capabilities, and the kernel demands it for a filter
    let no_new_privileges = spec.no_new_privileges
        || spec.capabilities.is_some() && !ours.contains("SETPCAP")
        || spec.seccomp.is_some() && !ours.contains("SYS_ADMIN");
    let needs_admin = spec.seccomp.is_some() && !no_new_privileges;
    let sets_capabilities = spec.capabilities.is_some() || needs_admin;
    if let Some(kept) = spec.capabilities.filter(|_| ours.contains("SETPCAP")) {
        os::limit_bounding_set(kept.0)?;
    }
    prctl::set_keepcaps(sets_capabilities)?;
    become_user(spec)?;
    if sets_capabilities {
        // The exec recomputes both sets from the bounding set, so SYS_ADMIN does not outlast it
        let admin = if needs_admin {
            CapabilitySet::default().with("SYS_ADMIN").0
        } else {
            0
        };
        let permitted = spec.capabilities.unwrap_or(ours).0 & ours.0 | admin;
        let effective = if Rights::probe().is_root() {
            permitted
        } else {
            admin
        };
        os::set_capabilities(permitted, effective)?;
    }
    if no_new_privileges {
        prctl::set_no_new_privs()?;
    }
    spec.seccomp.iter().try_for_each(|filter| filter.install())
}

/// Enters a user namespace in which this process has the given IDs, and no other exists. The exec
/// then takes all capabilities, as it does from any user but root.
fn appear_as(uid: u32, gid: u32) -> io::Result<()> {
    let users = format!("{uid} {} 1", geteuid());
    let groups = format!("{gid} {} 1", getegid());
    unshare(CloneFlags::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", users)?;
    fs::write("/proc/self/gid_map", groups)
}

fn become_user(spec: &HostSpec) -> io::Result<()> {
    // Not a question of rights: a root that cannot drop its groups must fail, and not keep them
    let root = Rights::probe().is_root();
    let other = spec.uid.is_some() || spec.gid.is_some() || !spec.groups.is_empty();
    // Where they cannot be set, the agent has rejected any that the spec names
    if other && root && MappedIds::read().is_none_or(|ids| ids.can_set_groups()) {
        // Another user does not keep root's groups
        let groups: Vec<_> = spec.groups.iter().map(|g| Gid::from_raw(*g)).collect();
        setgroups(&groups)?;
    }
    if let Some(gid) = spec.gid.or((other && root).then_some(0)) {
        setgid(Gid::from_raw(gid))?;
    }
    if let Some(uid) = spec.uid {
        setuid(Uid::from_raw(uid))?;
    }
    Ok(())
}
