//! The search of `/proc` for the ports on which only a node's pods listen.

use crate::{
    Transport,
    listeners::listeners,
    members::{arguments, processes},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// The `argv[0]` of a pod's shim. Its `argv[1]` is the pod's directory, in the run directory.
const SHIM: &str = "luthier-shim";

/// The sockets that a node's pods have open in the calling thread's network namespace.
///
/// A pod's processes are the descendants of its shim, which adopts their orphans. One whose
/// descriptors the caller may not read counts as another program.
#[derive(Debug)]
pub struct PodSockets {
    run_dir: PathBuf,
    /// The inodes that the last search found. A later socket gets another number.
    known: BTreeSet<u64>,
}

impl PodSockets {
    /// Creates it for the node whose runtime uses `run_dir`.
    pub fn new(run_dir: impl Into<PathBuf>) -> Self {
        Self {
            run_dir: run_dir.into(),
            known: BTreeSet::new(),
        }
    }

    /// Returns those of `ports` on which pods listen at `address`, and no other program does.
    /// Blocks. It searches the processes only if a socket is not known to be a pod's.
    ///
    /// # Errors
    /// The tables in `/proc` cannot be read.
    pub fn served_ports(
        &mut self,
        transport: Transport,
        address: IpAddr,
        ports: &BTreeSet<u16>,
    ) -> io::Result<BTreeSet<u16>> {
        let mut sockets = listeners(transport, address)?;
        sockets.retain(|socket| ports.contains(&socket.port));
        if sockets.iter().any(|one| !self.known.contains(&one.inode)) {
            self.known = self.processes()?.into_iter().flat_map(sockets_of).collect();
        }

        // Of several sockets on one port, any may get the traffic.
        let mut served = BTreeSet::from_iter(sockets.iter().map(|socket| socket.port));
        for socket in &sockets {
            if !self.known.contains(&socket.inode) {
                served.remove(&socket.port);
            }
        }
        Ok(served)
    }

    /// Returns the processes of the pods on this thread's network.
    fn processes(&self) -> io::Result<Vec<u32>> {
        let mut children = BTreeMap::<u32, Vec<u32>>::new();
        for (parent, pid) in processes().filter_map(|pid| Some((parent_of(pid)?, pid))) {
            children.entry(parent).or_default().push(pid);
        }

        let network = fs::metadata("/proc/thread-self/ns/net")?.ino();
        let is_on_network = |pid: u32| {
            fs::metadata(format!("/proc/{pid}/ns/net")).is_ok_and(|file| file.ino() == network)
        };
        let mut parents = Vec::from_iter(children.keys().copied());
        parents.retain(|pid| is_on_network(*pid) && self.is_shim(*pid));

        let mut found = Vec::new();
        while let Some(parent) = parents.pop() {
            let next = children.remove(&parent).unwrap_or_default();
            found.extend(&next);
            parents.extend(next);
        }
        Ok(found)
    }

    fn is_shim(&self, pid: u32) -> bool {
        matches!(
            &arguments(pid)[..],
            [name, dir, ..] if name == Path::new(SHIM) && dir.starts_with(&self.run_dir)
        )
    }
}

/// Returns the parent of a process, unless that process has exited (proc_pid_stat(5)).
fn parent_of(pid: u32) -> Option<u32> {
    let line = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let line = String::from_utf8_lossy(&line);
    // The command's name may contain spaces and parentheses.
    let (_, fields) = line.rsplit_once(')')?;
    fields.split_whitespace().nth(1)?.parse().ok()
}

/// Returns the inodes of the sockets that a process has open.
fn sockets_of(pid: u32) -> impl Iterator<Item = u64> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"));
    let descriptors = descriptors.into_iter().flatten().flatten();
    descriptors.filter_map(|descriptor| {
        let target = fs::read_link(descriptor.path()).ok()?;
        let digits = target.to_str()?.strip_prefix("socket:[")?;
        digits.strip_suffix(']')?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        io::Read,
        net::{Ipv4Addr, TcpListener, UdpSocket},
        os::{fd::OwnedFd, unix::process::CommandExt},
        process::{Child, Command, Stdio},
    };
    use tempfile::TempDir;

    /// A shell that looks like a shim, with a child that has a socket open.
    struct Pod {
        run_dir: TempDir,
        shim: Child,
    }

    impl Pod {
        fn start(socket: impl Into<OwnedFd>) -> Self {
            let run_dir = tempfile::tempdir().unwrap();
            let script = run_dir.path().join("pod");
            fs::write(&script, "(echo; read line); true").unwrap();

            let mut shell = Command::new("sh");
            shell.arg0(SHIM).arg(script).stderr(socket.into());
            shell.stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut shim = shell.spawn().unwrap();
            shim.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            Self { run_dir, shim }
        }
    }

    impl Drop for Pod {
        fn drop(&mut self) {
            // It closes the standard input first, which ends both processes.
            self.shim.wait().unwrap();
        }
    }

    fn served(run_dir: &Path, transport: Transport, ports: &[u16]) -> Vec<u16> {
        let ports = ports.iter().copied().collect();
        let mut sockets = PodSockets::new(run_dir);
        let served = sockets.served_ports(transport, Ipv4Addr::LOCALHOST.into(), &ports);
        served.unwrap().into_iter().collect()
    }

    #[test]
    fn tcp_port_is_served_only_if_a_pod_of_this_node_listens_on_it() {
        let own = TcpListener::bind("127.0.0.1:0").unwrap();
        let foreign = TcpListener::bind("127.0.0.1:0").unwrap();
        let ports = [&own, &foreign].map(|socket| socket.local_addr().unwrap().port());

        let pod = Pod::start(own);

        assert_eq!(
            served(pod.run_dir.path(), Transport::Tcp, &ports),
            [ports[0]]
        );
        assert!(served(Path::new("/run/other"), Transport::Tcp, &ports).is_empty());
    }

    #[test]
    fn udp_port_is_served_only_if_a_pod_has_bound_it() {
        let own = UdpSocket::bind("127.0.0.1:0").unwrap();
        let foreign = UdpSocket::bind("127.0.0.1:0").unwrap();
        let ports = [&own, &foreign].map(|socket| socket.local_addr().unwrap().port());

        let pod = Pod::start(own);

        assert_eq!(
            served(pod.run_dir.path(), Transport::Udp, &ports),
            [ports[0]]
        );
    }

    #[test]
    fn port_that_a_pod_shares_with_another_program_is_not_served() {
        use nix::sys::socket::{
            AddressFamily, SockFlag, SockType, SockaddrIn, bind, setsockopt, socket, sockopt,
        };
        use std::os::fd::AsRawFd;
        let share = |port| {
            let flags = SockFlag::SOCK_CLOEXEC;
            let shared = socket(AddressFamily::Inet, SockType::Datagram, flags, None).unwrap();
            setsockopt(&shared, sockopt::ReusePort, &true).unwrap();
            bind(shared.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, port)).unwrap();
            UdpSocket::from(shared)
        };
        let foreign = share(0);
        let port = foreign.local_addr().unwrap().port();

        let pod = Pod::start(share(port));

        assert!(served(pod.run_dir.path(), Transport::Udp, &[port]).is_empty());
    }
}
