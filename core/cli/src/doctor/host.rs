//! The checks of privileges, the kernel, limits, daemons and the clock.

use super::{
    Findings, Problem, Skipped,
    start::{Start, skip_if},
};
use crate::rootless;
use luthier_assembly::worker::{BuiltInRuntime, RuntimeKind};
use luthier_env::Right;
use luthier_runtime::{cgroup::Cgroup, shim::may_isolate};
use luthier_runtime_oci::{MIN_KERNEL, check_kernel};
use nix::sys::{
    resource::{Resource, getrlimit},
    statvfs::{FsFlags, statvfs},
};
use std::fs;
use tokio::net::UnixStream;

const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// Each connection to the API, and each container, takes some. This is the kernel's own default.
const MIN_OPEN_FILES: u64 = 4096;

pub(super) fn root(start: &Start<'_>) -> Findings {
    start.needs_containers()?;
    skip_if(start.namespaces.is_some(), "containers run without it")?;
    if !start.is_root() {
        let is_chosen = start.node.rootless == Some(false);
        skip_if(is_chosen, "--rootless=false runs only host programs")?;
        let why = rootless::obstacle(start.server).unwrap_or(rootless::ONE_NODE);
        return Ok(vec![Problem::new(
            format!("this user is not root, so container images cannot run: {why}"),
            "use sudo, or pass --runtime process to run only host programs",
        )]);
    }

    let denied = may_isolate().err().map(|error| {
        let remedy = match start.rights.require(Right::Namespaces) {
            Err(missing) => format!("give the process {missing}"),
            Ok(()) => "allow them in the seccomp or security profile of the process. In a \
                       container, run it with --privileged"
                .to_owned(),
        };
        Problem::new(
            format!("root may not create namespaces here ({error}), so no container can start"),
            remedy,
        )
    });
    Ok(Vec::from_iter(denied))
}

pub(super) fn kernel(start: &Start<'_>) -> Findings {
    start.needs_containers()?;
    let has_own_runtime = start.runtimes().contains(&RuntimeKind::Oci.into());
    skip_if(!has_own_runtime, "a daemon runs the containers")?;
    let release = fs::read_to_string("/proc/sys/kernel/osrelease");
    let release = release.map_err(|_| Skipped("/proc does not show the kernel's release"))?;

    let release = release.trim();
    let (major, minor) = MIN_KERNEL;
    let old = check_kernel(release).err().map(|_| {
        Problem::new(
            format!("Linux {release} is too old: the built-in runtime needs {major}.{minor}"),
            "install a newer kernel, or run pods in containerd (--container-runtime-endpoint) or \
             in Docker (--docker)",
        )
    });
    Ok(Vec::from_iter(old))
}

pub(super) fn cgroups(start: &Start<'_>) -> Findings {
    start.needs_containers()?;
    start.needs_root()?;
    let Some(root) = Cgroup::find("") else {
        return Ok(vec![Problem::new(
            "no cgroup hierarchy is mounted, so no container can start",
            "run `mount -t cgroup2 none /sys/fs/cgroup`",
        )]);
    };

    let mut problems = Vec::new();
    let mut missing = Vec::from(CONTROLLERS);
    missing.retain(|controller| root.mount_point_of(controller).is_none());
    if !missing.is_empty() {
        problems.push(Problem::new(
            format!(
                "no cgroup hierarchy has the controllers for {}, so pods with such limits are \
                 refused",
                missing.join(", ")
            ),
            "remove cgroup_disable from the kernel's command line, or add cgroup_enable=memory on \
             a Raspberry Pi, and reboot. In a container, have the host delegate the controllers",
        ));
    }

    let mut mounts = CONTROLLERS
        .iter()
        .filter_map(|name| root.mount_point_of(name));
    let is_read_only = |dir: &&std::path::Path| {
        statvfs(*dir).is_ok_and(|mount| mount.flags().contains(FsFlags::ST_RDONLY))
    };
    if let Some(dir) = mounts.find(is_read_only) {
        let dir = dir.display();
        problems.push(Problem::new(
            format!("the cgroups in {dir} are read-only, so no container can start"),
            format!("run `mount -o remount,rw {dir}`. In a container, run it with --privileged"),
        ));
    }
    Ok(problems)
}

pub(super) fn open_files(start: &Start<'_>) -> Findings {
    skip_if(start.is_running, "the running process has its own limit")?;
    let limits = getrlimit(Resource::RLIMIT_NOFILE);
    let (_, hard) = limits.map_err(|_| Skipped("the limit cannot be read"))?;

    let low = (hard < MIN_OPEN_FILES).then(|| {
        Problem::new(
            format!("the hard limit of open files is {hard}, which a few hundred clients use up"),
            "run `ulimit -n 1048576` as root before the start, or use `luthier install`, whose \
             unit sets the limit",
        )
    });
    Ok(Vec::from_iter(low))
}

/// Checks that the daemon of each runtime accepts a connection.
pub(super) async fn runtime(start: &Start<'_>) -> Findings {
    start.needs_containers()?;
    start.needs_root()?;

    let mut problems = Vec::new();
    for runtime in start.runtimes() {
        let (daemon, flag, endpoint) = match &runtime {
            BuiltInRuntime::Cri(at) => ("containerd or CRI-O", "--container-runtime-endpoint", at),
            BuiltInRuntime::Docker(at) => ("Docker", "--docker-endpoint", at),
            _ => continue,
        };
        if let Err(error) = UnixStream::connect(endpoint.trim_start_matches("unix://")).await {
            problems.push(Problem::new(
                format!("no daemon listens at {endpoint}: {error}"),
                format!("start {daemon}, or name its socket with {flag}"),
            ));
        }
    }
    Ok(problems)
}

pub(super) fn clock(start: &Start<'_>) -> Findings {
    let now = start.env.wall();
    let wrong = luthier_pki::check_clock(now).err().map(|_| {
        Problem::new(
            format!(
                "the clock reads {}, which cannot be right, so no certificate can be issued or \
                 verified",
                crate::output::timestamp(now)
            ),
            "set the clock, as with `timedatectl set-ntp true`",
        )
    });
    Ok(Vec::from_iter(wrong))
}
