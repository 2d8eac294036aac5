//! The cgroups that the user may change.
//!
//! Source: "Delegation" in the kernel's `Documentation/admin-guide/cgroup-v2.rst`.

use crate::{Error, ErrorKind, program};
use luthier_env::Rights;
use nix::unistd::{AccessFlags, access};
use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const MOUNT_POINT: &str = "/sys/fs/cgroup";
/// The controllers that the limits of pods need.
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
const CONSEQUENCE: &str = "so the limits of pods are not enforced";

/// Returns the directory of the highest cgroup that the user may change above this process, or
/// above one [in a scope](in_user_scope), if it has the controllers for CPU, memory and PIDs.
/// Blocks.
///
/// # Errors
/// [`ErrorKind::NoDelegation`] with a remedy.
pub fn delegated_cgroup() -> Result<PathBuf, Error> {
    let own = || fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    check(Path::new(MOUNT_POINT), &try_scope().unwrap_or_else(own))
}

/// Returns a command that runs `program` in a scope of the user's systemd, if this process has no
/// cgroup that it may change and would have one there. That is so in a login session, whose own
/// scope belongs to root. Blocks.
pub fn in_user_scope(program: impl AsRef<OsStr>) -> Option<Command> {
    // A trial first, because the caller cannot go on after the command has replaced it and failed.
    try_scope().and_then(|_| scope_command(program.as_ref()))
}

/// Returns the `/proc/PID/cgroup` of a process in a new scope, if only that is in a delegated
/// cgroup.
fn try_scope() -> Option<String> {
    let manager = Path::new(&std::env::var_os("XDG_RUNTIME_DIR")?).join("systemd");
    // The root of a namespace is unknown to the user's systemd.
    if Rights::probe().is_root() || own_top().is_some() || !manager.is_dir() {
        return None;
    }
    let membership = program::run(scope_command("cat".as_ref())?.arg("/proc/self/cgroup")).ok()?;
    top(Path::new(MOUNT_POINT), &membership).map(|_| membership)
}

fn scope_command(program: &OsStr) -> Option<Command> {
    let mut command = Command::new(program::find("systemd-run")?);
    command.args(["--user", "--scope", "--quiet", "--collect"]);
    command.args(["--property=Delegate=yes", "--description=Luthier", "--"]);
    command.arg(program);
    Some(command)
}

/// Moves a process that is to outlive the agent out of its cgroup, which a service manager may
/// kill as a whole.
pub(crate) fn place_apart(run_dir: &Path, pid: u32) {
    let Some(group) = group_apart(run_dir) else {
        return;
    };
    let created = fs::create_dir_all(&group);
    if let Err(error) =
        created.and_then(|()| fs::write(group.join("cgroup.procs"), pid.to_string()))
    {
        tracing::warn!(%error, "process {pid} stays in the agent's cgroup");
    }
}

/// Removes the cgroup of [`place_apart`], if this process can reach it.
pub(crate) fn remove(run_dir: &Path) {
    if let Some(group) = group_apart(run_dir).filter(|group| group.exists())
        && let Err(error) = fs::remove_dir(&group)
    {
        tracing::warn!(%error, "cannot remove the cgroup {}", group.display());
    }
}

fn group_apart(run_dir: &Path) -> Option<PathBuf> {
    let id = run_dir.file_name()?.display();
    Some(own_top()?.join(format!("luthier-{id}-holder")))
}

fn own_top() -> Option<PathBuf> {
    let membership = fs::read_to_string("/proc/self/cgroup").ok()?;
    top(Path::new(MOUNT_POINT), &membership)
}

/// Returns the highest writable ancestor of the cgroup v2 in `membership`, a `/proc/PID/cgroup`.
fn top(mount_point: &Path, membership: &str) -> Option<PathBuf> {
    let own = membership
        .lines()
        .find_map(|line| line.strip_prefix("0::/"))?;
    let is_writable = |path: &Path| access(path, AccessFlags::W_OK).is_ok();
    let is_delegated =
        |dir: &PathBuf| is_writable(dir) && is_writable(&dir.join("cgroup.subtree_control"));

    let ancestors = Path::new(own).ancestors();
    let directories = ancestors.map(|name| mount_point.join(name));
    directories.filter(is_delegated).last()
}

fn check(mount_point: &Path, membership: &str) -> Result<PathBuf, Error> {
    let lack = |cause: &str, remedy: &str| {
        Error::lack(
            ErrorKind::NoDelegation,
            format!("{cause}, {CONSEQUENCE}"),
            remedy,
        )
    };
    if !mount_point.join("cgroup.controllers").exists() {
        return Err(lack(
            "this machine does not use cgroup v2 alone, and cannot delegate cgroup v1",
            "boot with systemd.unified_cgroup_hierarchy=1",
        ));
    }
    let top = top(mount_point, membership).ok_or_else(|| {
        lack(
            "no cgroup is delegated to this user",
            "run `sudo loginctl enable-linger $USER` and log in again, so that the user has a \
             systemd",
        )
    })?;

    let offered = fs::read_to_string(top.join("cgroup.controllers")).unwrap_or_default();
    let mut missing = Vec::from(CONTROLLERS);
    missing.retain(|name| !offered.split_whitespace().any(|one| one == *name));
    if missing.is_empty() {
        return Ok(top);
    }
    Err(Error::lack(
        ErrorKind::NoDelegation,
        format!(
            "the user's cgroup lacks the controllers for {}, so such limits are not enforced",
            missing.join(", ")
        ),
        "run `sudo systemctl edit user@.service`, put `Delegate=cpu memory pids` under \
         `[Service]`, and log in again",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERSHIP: &str = "1:name=systemd:/x\n0::/users/ann/app/shell\n";

    #[test]
    fn each_step_towards_delegation_has_its_own_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let remedy = || check(dir.path(), MEMBERSHIP).unwrap_err().to_string();
        assert!(remedy().contains("unified_cgroup_hierarchy=1"));

        fs::write(dir.path().join("cgroup.controllers"), "").unwrap();
        assert!(remedy().contains("enable-linger"));

        let user = dir.path().join("users/ann");
        for group in [user.join("app"), user.clone()] {
            fs::create_dir_all(&group).unwrap();
            fs::write(group.join("cgroup.subtree_control"), "").unwrap();
        }
        fs::write(user.join("cgroup.controllers"), "cpuset memory pids\n").unwrap();
        assert!(remedy().contains("controllers for cpu, so"));

        fs::write(user.join("cgroup.controllers"), "cpu memory pids\n").unwrap();
        assert_eq!(check(dir.path(), MEMBERSHIP).unwrap(), user);
    }
}
