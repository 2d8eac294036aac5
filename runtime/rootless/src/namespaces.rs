//! [`Namespaces`]: entering them, working in them and destroying them.

use crate::{Error, IdMap, cgroup, error::during, holder::Holder, members, record::Record};
use luthier_env::Rights;
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns},
    sys::{
        socket::{AddressFamily, SockFlag, SockType, socket},
        statfs::{NSFS_MAGIC, statfs},
        wait::{WaitPidFlag, waitpid},
    },
    unistd::Pid,
};
use std::{
    fs::{self, File},
    io,
    net::SocketAddr,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::DirBuilderExt,
    },
    path::{self, Path, PathBuf},
    sync::OnceLock,
};

/// The file in the run directory on which the network namespace is mounted.
const NETWORK_FILE: &str = "node.net";
/// The file in the run directory with the messages of the gateway.
pub(crate) const GATEWAY_LOG_FILE: &str = "gateway.log";

/// A process is in one user namespace, and cannot leave it.
static ENTERED: OnceLock<Namespaces> = OnceLock::new();

/// The namespaces of a node, in which the calling process is root.
///
/// # Guarantees
/// - The process gains no right over the machine, other than the user's subordinate IDs.
/// - Mounts are the node's own. Those that the machine adds to a shared mount appear too.
/// - The network namespace starts with a loopback interface that is down, and nothing else.
///
/// # Assumptions
/// `main` has called [`run_if_asked`](crate::run_if_asked). The kernel lets only a process of one
/// thread enter a user namespace, so no async runtime with threads may have been started.
#[derive(Debug)]
pub struct Namespaces {
    ids: IdMap,
    run_dir: PathBuf,
    user: File,
    network: File,
    /// The PID of the holder and the path of its record, if there is one.
    holder: Option<(u32, PathBuf)>,
    is_new: bool,
}

/// The protocol of a [`socket`](Namespaces::socket).
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// Returns whether this process is root, and not merely by having entered [`Namespaces`].
///
/// That decides whose paths and services are this process's. It implies no capability: root in a
/// container lacks most.
pub fn is_machine_root() -> bool {
    Rights::probe().is_root() && Namespaces::current().is_none()
}

impl Namespaces {
    /// Enters the namespaces whose holder the file `record` names, or else creates them with a
    /// holder that outlives this process. The caller must be the only one to write `record`.
    ///
    /// New namespaces use `run_dir`, which a reboot should clear. If the holder was killed, so are
    /// the pods that it leaves behind, because no new namespace has any right over them.
    ///
    /// # Errors
    /// [`Forbidden`](crate::ErrorKind::Forbidden) with a remedy, or a failure.
    pub fn enter(record: &Path, run_dir: &Path) -> Result<&'static Self, Error> {
        if let Some(entered) = Self::enter_if_held(record)? {
            return Ok(entered);
        }
        if let Some(lost) = Record::read(record)?.and_then(|old| old.surviving_namespace()) {
            tracing::warn!("the holder of the node's namespaces was killed, so its pods restart");
            members::kill_all(&lost)?;
        }

        let (holder, ids) = Holder::start(run_dir)?;
        let pid = holder.pid();
        Record::new(pid, run_dir, &ids)?.write(record)?;
        holder.keep()?;
        cgroup::place_apart(run_dir, pid);
        Self::join(pid, ids, run_dir, Some(record), true)
    }

    /// Enters the namespaces whose holder the file `record` names. Returns `None`, and changes
    /// nothing, if there is no such file or holder.
    ///
    /// # Errors
    /// The record is damaged, the holder is another user's, or the process has several threads.
    pub fn enter_if_held(record: &Path) -> Result<Option<&'static Self>, Error> {
        check_process()?;
        let Some(held) = Record::read(record)?.filter(Record::is_held) else {
            return Ok(None);
        };
        let ids = IdMap::of_caller(held.lack());
        Self::join(held.holder, ids, &held.run_dir, Some(record), false).map(Some)
    }

    /// Creates and enters namespaces that last only as long as this process and its children. It
    /// starts no thread, so the caller may fork afterwards. Root can call it too.
    ///
    /// # Errors
    /// As [`enter`](Self::enter).
    pub fn create(run_dir: &Path) -> Result<&'static Self, Error> {
        check_process()?;
        let (holder, ids) = Holder::start(run_dir)?;
        Self::join(holder.pid(), ids, run_dir, None, true)
    }

    /// Returns the IDs that new namespaces would have, and leaves this process as it is. Blocks.
    ///
    /// # Errors
    /// As [`enter`](Self::enter).
    pub fn probe() -> Result<IdMap, Error> {
        Holder::start(Path::new("/")).map(|(_, ids)| ids)
    }

    /// Returns whether the file `record` names a holder that runs, and so may have pods.
    pub fn is_held(record: &Path) -> bool {
        Record::read(record).is_ok_and(|record| record.is_some_and(|record| record.is_held()))
    }

    /// Returns the namespaces that this process has entered.
    pub fn current() -> Option<&'static Self> {
        ENTERED.get()
    }

    /// Returns the user and the IDs.
    pub fn ids(&self) -> &IdMap {
        &self.ids
    }

    /// Returns whether this process has created the namespaces, so that they had no pods.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Returns the run directory with which the namespaces were created.
    pub fn run_dir(&self) -> &Path {
        &self.run_dir
    }

    /// Mounts the network namespace in the run directory unless it is there, and returns its path.
    ///
    /// # Errors
    /// The run directory cannot be written.
    pub fn network_path(&self) -> Result<PathBuf, Error> {
        let path = self.run_dir.join(NETWORK_FILE);
        let pinned = self.pin_network(&path);
        pinned.map_err(during(format!("mount {}", path.display())))?;
        Ok(path)
    }

    /// Undoes [`network_path`](Self::network_path), so that the run directory can be removed.
    pub fn unmount_network(&self) {
        let path = self.run_dir.join(NETWORK_FILE);
        while umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).is_ok() {}
    }

    /// Moves the calling thread into the network namespace for good, and with it the threads and
    /// processes that it starts.
    ///
    /// # Errors
    /// The error of `setns`.
    pub fn join_network(&self) -> io::Result<()> {
        Ok(setns(&self.network, CloneFlags::CLONE_NEWNET)?)
    }

    /// Creates a non-blocking socket for the IP family of `address` in the network namespace.
    /// Blocks while a thread starts and ends.
    ///
    /// # Errors
    /// The process is out of threads or descriptors.
    pub fn socket(&self, address: SocketAddr, transport: Transport) -> io::Result<OwnedFd> {
        let family = match address {
            SocketAddr::V4(_) => AddressFamily::Inet,
            SocketAddr::V6(_) => AddressFamily::Inet6,
        };
        let kind = match transport {
            Transport::Tcp => SockType::Stream,
            Transport::Udp => SockType::Datagram,
        };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        self.in_network(|| Ok(socket(family, kind, flags, None)?))
    }

    /// Kills every other process in the namespaces, the holder too, and waits for their end.
    /// Blocks.
    ///
    /// # Errors
    /// A process does not exit.
    pub fn kill_others(&self) -> Result<(), Error> {
        members::kill_all(&self.user)
    }

    /// [Kills the other processes](Self::kill_others), and removes the record, the holder's cgroup
    /// and the files in the run directory that belong to the namespaces. This process stays in
    /// them, and should exit. Blocks.
    ///
    /// # Errors
    /// A process does not exit, or a file cannot be removed. The call can be repeated.
    pub fn destroy(&self) -> Result<(), Error> {
        self.kill_others()?;
        self.clear_run_dir()?;

        if let Some((holder, record)) = &self.holder {
            // It is this process's child only if this process has started it.
            let _ = waitpid(
                Pid::from_raw(holder.cast_signed()),
                Some(WaitPidFlag::WNOHANG),
            );
            cgroup::remove(&self.run_dir);
            remove(record)?;
        }
        Ok(())
    }

    /// Returns whether the namespaces outlive this process.
    pub(crate) fn has_holder(&self) -> bool {
        self.holder.is_some()
    }

    /// Calls `work` on a thread that ends at once, so that no other changes its namespace.
    pub(crate) fn in_network<T: Send>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        std::thread::scope(|scope| {
            let inside = || self.join_network().and_then(|()| work());
            let thread = std::thread::Builder::new().spawn_scoped(scope, inside)?;
            let panicked = |_| io::Error::other("the thread in the node's network panicked");
            thread.join().map_err(panicked)?
        })
    }

    fn join(
        pid: u32,
        ids: IdMap,
        run_dir: &Path,
        record: Option<&Path>,
        is_new: bool,
    ) -> Result<&'static Self, Error> {
        let open = |kind: &str| {
            let path = format!("/proc/{pid}/ns/{kind}");
            File::open(&path).map_err(during(format!("open {path}")))
        };
        let user = open("user")?;
        let mounts = open("mnt")?;
        let network = open("net")?;
        let record = record.map(path::absolute).transpose();
        let record = record.map_err(during("find the record of the namespaces"))?;

        // Entering a mount namespace resets it. One that is gone or closed to the user is not kept.
        let working_dir = std::env::current_dir();
        setns(&user, CloneFlags::CLONE_NEWUSER).map_err(during("enter the user namespace"))?;
        setns(&mounts, CloneFlags::CLONE_NEWNS).map_err(during("enter the mount namespace"))?;
        let _ = working_dir.and_then(std::env::set_current_dir);

        Ok(ENTERED.get_or_init(|| Self {
            ids,
            run_dir: run_dir.to_owned(),
            user,
            network,
            holder: record.map(|record| (pid, record)),
            is_new,
        }))
    }

    fn pin_network(&self, path: &Path) -> io::Result<()> {
        if statfs(path).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC) {
            return Ok(());
        }

        let mut directory = fs::DirBuilder::new();
        directory
            .recursive(true)
            .mode(0o700)
            .create(&self.run_dir)?;
        File::create(path)?;
        let source = format!("/proc/self/fd/{}", self.network.as_raw_fd());
        let none = None::<&str>;
        Ok(mount(Some(&*source), path, none, MsFlags::MS_BIND, none)?)
    }

    fn clear_run_dir(&self) -> Result<(), Error> {
        self.unmount_network();
        remove(&self.run_dir.join(NETWORK_FILE))?;
        remove(&self.run_dir.join(GATEWAY_LOG_FILE))?;

        // Whatever else is in it is the caller's.
        let _ = fs::remove_dir(&self.run_dir);
        Ok(())
    }
}

/// Fails for a process that the kernel would not let in, before anything is created.
fn check_process() -> Result<(), Error> {
    if Namespaces::current().is_some() {
        return Err(Error::failed(
            "this process is in a node's namespaces already",
        ));
    }
    let threads = fs::read_dir("/proc/self/task").map_err(during("read /proc/self/task"))?;
    if threads.count() > 1 {
        return Err(Error::failed(
            "only a process of one thread can enter a user namespace: do so at the start of `main`",
        ));
    }
    Ok(())
}

fn remove(path: &Path) -> Result<(), Error> {
    luthier_fstree::remove(path).map_err(during(format!("remove {}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn process_with_threads_is_refused_before_anything_is_created() {
        let dir = tempfile::tempdir().unwrap();
        let (end, ended) = mpsc::channel::<()>();

        let error = std::thread::scope(|scope| {
            scope.spawn(move || ended.recv());
            let entered = Namespaces::enter(&dir.path().join("record"), &dir.path().join("run"));
            drop(end);
            entered.unwrap_err()
        });

        assert!(error.cause().contains("one thread"), "{error}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }
}
