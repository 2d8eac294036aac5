//! The namespaces that make a host: its network, and optionally its own `/var/lib` and `/var/log`.

use crate::Outcome;
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
};
use std::{
    fs::{self, File},
    os::fd::AsRawFd,
    path::Path,
    process::Command,
};

/// The variable that keeps a `luthier` from taking this machine's `/var/lib/kubelet` and log
/// directories. [`Network::command`](crate::Network::command) sets it, and so must whatever else
/// starts a node.
pub const NO_STANDARD_PATHS: (&str, &str) = (STANDARD_PATHS_VARIABLE, "false");

const STANDARD_PATHS_VARIABLE: &str = "LUTHIER_STANDARD_PATHS";
/// The directories below `/var` that a host with a mount namespace has to itself.
const OWN_DIRECTORIES: [&str; 2] = ["lib", "log"];

/// The open namespaces of a host.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) network: File,
    /// `None` if the host has the mounts of whoever runs a command on it.
    pub(crate) mounts: Option<File>,
}

impl Machine {
    pub(crate) fn on(network: File) -> Self {
        Self {
            network,
            mounts: None,
        }
    }

    pub(crate) fn try_clone(&self) -> Outcome<Self> {
        Ok(Self {
            network: self.network.try_clone()?,
            mounts: self.mounts.as_ref().map(File::try_clone).transpose()?,
        })
    }

    /// Gives the host a mount namespace in which `lib` and `log` of `var` are those of `/var`.
    pub(crate) fn separate_mounts(&mut self, var: &Path) -> Outcome {
        let create = || -> Outcome<File> {
            let none = None::<&str>;
            unshare(CloneFlags::CLONE_NEWNS)?;
            // No mount gets out, and inside they are shared as on a machine with systemd.
            for propagation in [MsFlags::MS_SLAVE, MsFlags::MS_SHARED] {
                mount(none, "/", none, MsFlags::MS_REC | propagation, none)?;
            }
            for name in OWN_DIRECTORIES {
                let (source, target) = (var.join(name), Path::new("/var").join(name));
                fs::create_dir_all(&source)?;
                mount(Some(&source), &target, none, MsFlags::MS_BIND, none)?;
                // As a peer of its source, it would show each of its mounts there too.
                for propagation in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
                    mount(none, &target, none, propagation, none)?;
                }
            }
            Ok(File::open("/proc/thread-self/ns/mnt")?)
        };

        let created = std::thread::scope(|scope| scope.spawn(create).join());
        self.mounts = Some(created.map_err(|_| "the creation of a mount namespace panicked")??);
        Ok(())
    }

    /// Returns a command that runs its arguments on the host, in the same working directory. The
    /// process is killed when the thread that started it ends.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "nsenter"]);
        command.arg(format!("--net={}", path_of(&self.network)));
        match &self.mounts {
            // Entering a mount namespace changes to its root directory.
            Some(mounts) => {
                let enter = r#"exec nsenter --mount="$0" env -C "$PWD" "$@""#;
                command.args(["sh", "-c", enter, &path_of(mounts)])
            }
            None => command.arg("env"),
        };

        // As an argument, it survives `Command::env_clear`.
        let has_own_paths = self.mounts.is_some();
        command.arg(format!("{STANDARD_PATHS_VARIABLE}={has_own_paths}"));
        command
    }
}

/// Returns the path at which other processes can open a namespace.
pub(crate) fn path_of(namespace: &File) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd())
}

/// Unmounts everything at or below `directory` in the calling thread's mount namespace.
pub(crate) fn unmount_below(directory: &Path) -> Outcome {
    let mounts = fs::read_to_string("/proc/thread-self/mounts")?;
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    for point in points.rev() {
        if Path::new(point).starts_with(directory) {
            umount2(point, MntFlags::MNT_DETACH).map_err(|e| format!("{point}: {e}"))?;
        }
    }
    Ok(())
}
