//! The namespaces of one pod: created by a short-lived child of the shim, and held by the shim.

use super::{init, wire::Isolation};
use crate::{IdRange, MappedIds, cgroup::Cgroup, os};
use nix::{
    sched::{CloneFlags, setns, unshare},
    unistd::{Gid, Uid, setgroups, sethostname, setresgid, setresuid},
};
use serde::{Deserialize, Serialize};
use std::{
    fmt::Display,
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
    path::Path,
};

/// The namespaces that a pod's containers share. Namespaces shared with the node are not included.
#[derive(Debug, Default)]
pub struct Namespaces {
    created: bool,
    open: Vec<(CloneFlags, OwnedFd)>,
    ids: Option<IdRange>,
    /// Process 1 of the shared PID namespace.
    init: Option<i32>,
}

/// A message from the child that creates the namespaces.
#[derive(Serialize, Deserialize)]
enum Report {
    /// The user namespace exists and needs its ID maps.
    NeedsIdMaps,
    /// All namespaces exist. Their descriptors are attached, in the order of [`wanted`].
    Created {
        init: Option<i32>,
    },
    Failed(String),
}

impl Namespaces {
    /// Returns whether the agent had them created with the sandbox. If not, there are none.
    pub fn are_created(&self) -> bool {
        self.created
    }

    /// Moves the shim into the pod's network, IPC and UTS namespaces, so that all processes that
    /// it starts from now on are in them. Idempotent.
    ///
    /// # Errors
    /// The error of `setns`.
    pub fn join(&self) -> io::Result<()> {
        let inherited =
            CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS;
        for (kind, fd) in &self.open {
            if inherited.contains(*kind) {
                setns(fd, *kind)?;
            }
        }
        Ok(())
    }

    /// Returns the user namespace and its IDs. Every process of a container must enter it.
    pub fn user(&self) -> Option<(BorrowedFd<'_>, IdRange)> {
        self.get(CloneFlags::CLONE_NEWUSER).zip(self.ids)
    }

    pub(super) fn get(&self, kind: CloneFlags) -> Option<BorrowedFd<'_>> {
        let found = self.open.iter().find(|(k, _)| *k == kind);
        found.map(|(_, fd)| fd.as_fd())
    }

    pub(super) fn init(&self) -> Option<i32> {
        self.init
    }

    /// Creates the namespaces. The shim itself never enters the user namespace: it needs the node's
    /// privileges for mounts and cgroups.
    pub(super) fn create(isolation: &Isolation) -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        let child = os::run_in_child(move || {
            if let Err(e) = create_in_child(isolation, &theirs) {
                let _ = report(&theirs, &Report::Failed(e.to_string()), &[]);
            }
        })?;
        let created = Self::receive(isolation, child, &ours);
        // Ends a child that still waits for its ID maps
        let _ = ours.shutdown(std::net::Shutdown::Both);
        let _ = nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(child), None);
        let mut created = created?;
        if let Some(path) = &isolation.node_network {
            let network = File::open(path).map_err(context("the node's network namespace"))?;
            created
                .open
                .push((CloneFlags::CLONE_NEWNET, network.into()));
        }
        if let Some(init) = created.init
            && !isolation.group.as_os_str().is_empty()
            && let Some(group) = Cgroup::find(isolation.group.join("init"))
        {
            let joined = group.create().and_then(|()| group.join(init));
            joined.map_err(context("cgroup of the pod's init process"))?;
        }
        Ok(created)
    }

    fn receive(isolation: &Isolation, child: i32, mut socket: &UnixStream) -> io::Result<Self> {
        let (mut buffer, mut fds) = (vec![0; 16 << 10], Vec::new());
        loop {
            // The child has at most one message under way, and sends it in one call
            let length = os::receive(socket, &mut buffer, &mut fds)?;
            let report = serde_json::from_slice(&buffer[..length]);
            match report.map_err(|_| {
                io::Error::other("the process that creates the namespaces exited unexpectedly")
            })? {
                Report::NeedsIdMaps => {
                    let (first, count) = isolation.ids.unwrap_or_default();
                    for map in ["uid_map", "gid_map"] {
                        fs::write(format!("/proc/{child}/{map}"), format!("0 {first} {count}"))
                            .map_err(context(map))?;
                    }
                    socket.write_all(&[0])?;
                }
                Report::Created { init } => {
                    return Ok(Self {
                        created: true,
                        open: wanted(isolation).map(|(kind, _)| kind).zip(fds).collect(),
                        ids: isolation.ids.map(|(first, n)| IdRange::new(first, n)),
                        init,
                    });
                }
                Report::Failed(why) => return Err(io::Error::other(why)),
            }
        }
    }
}

/// Lists the namespaces to create, with their names in `/proc/self/ns`.
fn wanted(i: &Isolation) -> impl Iterator<Item = (CloneFlags, &'static str)> {
    let all = [
        (i.ids.is_some(), CloneFlags::CLONE_NEWUSER, "user"),
        (i.network, CloneFlags::CLONE_NEWNET, "net"),
        (i.ipc, CloneFlags::CLONE_NEWIPC, "ipc"),
        (i.uts, CloneFlags::CLONE_NEWUTS, "uts"),
        (i.pids, CloneFlags::CLONE_NEWPID, "pid_for_children"),
    ];
    let all = all.into_iter();
    all.filter_map(|(wanted, kind, name)| wanted.then_some((kind, name)))
}

fn create_in_child(isolation: &Isolation, mut socket: &UnixStream) -> io::Result<()> {
    for (kind, name) in wanted(isolation) {
        unshare(kind).map_err(context(format_args!("unshare {name}")))?;
        if kind == CloneFlags::CLONE_NEWUSER {
            // The other namespaces' files in /proc and /sys are owned by the user that is mapped to
            // root when they are created
            report(socket, &Report::NeedsIdMaps, &[])?;
            socket.read_exact(&mut [0])?;
            become_user(0)?;
        }
    }
    if isolation.uts && !isolation.hostname.is_empty() {
        let name = &isolation.hostname;
        sethostname(name).map_err(context(format_args!("hostname {name}")))?;
    }
    if isolation.network {
        os::loopback_up().map_err(context("bring up lo"))?;
        set_network_defaults()?;
    }
    set_sysctls(&isolation.sysctls)?;
    let init = if isolation.pids {
        Some(init::start(isolation.ids.map(|(_, count)| count))?)
    } else {
        None
    };
    let open = |(_, name)| File::open(format!("/proc/self/ns/{name}")).map(OwnedFd::from);
    let fds: Vec<_> = wanted(isolation).map(open).collect::<io::Result<_>>()?;
    report(socket, &Report::Created { init }, &fds)
}

fn report(socket: &UnixStream, report: &Report, fds: &[OwnedFd]) -> io::Result<()> {
    os::send(socket, &serde_json::to_vec(report)?, fds).map(drop)
}

/// Sets all user and group IDs of this process to `id`, without supplementary groups.
pub(super) fn become_user(id: u32) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(id), Gid::from_raw(id));
    setgroups(&[])?;
    setresgid(gid, gid, gid)?;
    Ok(setresuid(uid, uid, uid)?)
}

/// Lets every user bind low ports and send pings, as containerd 2 does.
fn set_network_defaults() -> io::Result<()> {
    // This process is in the pod's user namespace if there is one, and else in the node's
    let mapped = MappedIds::read().map_or(u32::MAX, |ids| ids.last_group());
    let groups = format!("0 {}", mapped.min(i32::MAX as u32));
    for (path, value) in [
        ("net/ipv4/ip_unprivileged_port_start", "0"),
        ("net/ipv4/ping_group_range", &groups),
    ] {
        match set_sysctl(path, value) {
            // The kernel lacks it, or the user namespace has no group 0
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::InvalidInput) => {}
            other => other?,
        }
    }
    Ok(())
}

/// Writes values to paths below `/proc/sys`, which act on the caller's namespaces.
pub(super) fn set_sysctls(sysctls: &[(String, String)]) -> io::Result<()> {
    let mut all = sysctls.iter();
    all.try_for_each(|(path, value)| set_sysctl(path, value))
}

fn set_sysctl(path: &str, value: &str) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .open(Path::new("/proc/sys").join(path));
    file.and_then(|mut file| file.write_all(value.as_bytes()))
        .map_err(context(format!(
            "sysctl {}={value}",
            path.replace('/', ".")
        )))
}

fn context<E: Into<io::Error>>(what: impl Display) -> impl FnOnce(E) -> io::Error {
    move |e| {
        let e = e.into();
        io::Error::new(e.kind(), format!("{what}: {e}"))
    }
}
