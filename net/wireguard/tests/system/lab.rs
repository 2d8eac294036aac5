//! Test support: nodes with a pod each, on one link or behind NAT. The test's thread enters no
//! namespace.
//!
//! Node `n` is at 192.0.2.n, or at 192.168.n.2 behind a router that has that address. Its pod has
//! 10.42.n.9 and fd42:0:0:n::9. Default routes lead to the link, so that a leak shows there.

use luthier_env::Env;
use luthier_lab::{isolate, output, require, within};
use luthier_net::{NodeRoute, Overlay};
use luthier_net_linux::{Nft, NodeId};
use luthier_net_wireguard::{Implementation, PeerPath, PeerStatus, WireGuard, WireGuardOptions};
use nix::libc;
use socket2::{Domain, Protocol, Socket, Type};
use std::{
    fs::File,
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    path::Path,
    process::Command,
    thread,
    time::Duration,
};
use tempfile::TempDir;

pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The payload of everything that pods send.
pub(super) const MARKER: &[u8] = b"a marker of plaintext";
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const TUN_PATH: &str = "/dev/net/tun";

pub(super) fn require_prerequisites() {
    require::root();
    require::programs(&["ip", "nft"]);
    assert!(Path::new(TUN_PATH).exists(), "this test needs {TUN_PATH}");
}

/// Returns whether a node that is free to choose takes the kernel's implementation.
pub(super) fn has_kernel_wireguard() -> bool {
    let mut lab = Lab::new([Implementation::Userspace; 2], &[Place::Public]);
    let node = &mut lab.nodes[0];
    node.options = default_options(&lab.directory.path().join("n1"));
    node.open();
    let status = node.host.run(async || node.mesh().status().await).unwrap();

    let has_it = status.implementation == Implementation::Kernel;
    if !has_it {
        eprintln!("SKIPPED on this kernel: WireGuard, which `cargo xtask test-vm wireguard` has");
    }
    has_it
}

fn default_options(directory: &Path) -> WireGuardOptions {
    let cluster = ["10.42.0.0/16", "fd42::/48"].map(|range| range.parse().unwrap());
    WireGuardOptions::new(id(), directory, cluster.into())
}

pub(super) fn id() -> NodeId {
    NodeId::new(1)
}

/// A network namespace that forwards both families, with a strict `rp_filter`.
#[derive(Debug)]
pub(super) struct Host(File);

impl Host {
    pub(super) fn new() -> Self {
        require_prerequisites();

        let create = || {
            isolate().unwrap();
            File::open("/proc/thread-self/ns/net").unwrap()
        };
        let host = Self(thread::scope(|scope| scope.spawn(create).join()).unwrap());
        host.sh(
            "cd /proc/sys/net; echo 1 >ipv4/ip_forward; echo 1 >ipv4/conf/all/rp_filter
            echo 1 >ipv6/conf/all/forwarding; echo 0 >ipv6/conf/default/accept_dad",
        );
        host
    }

    /// Creates a host whose `eth0` leads to the interface `name` of this one.
    pub(super) fn connect(&self, name: &str) -> Self {
        let host = Self::new();
        let path = format!("/proc/{}/fd/{}", std::process::id(), host.0.as_raw_fd());
        self.sh(&format!(
            "ip link add name {name} up type veth peer name eth0 netns {path}"
        ));

        // Reading a link makes the kernel handle its carrier event at once.
        host.sh("ip link set eth0 up; ip link show eth0");
        self.sh(&format!("ip link show dev {name}"));
        host
    }

    pub(super) fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        within(&self.0, work).unwrap()
    }

    /// Runs `work` on a runtime whose blocking threads inherit the namespace.
    pub(super) fn run<T: Send>(&self, work: impl AsyncFnOnce() -> T + Send) -> T {
        self.enter(|| {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().build().unwrap().block_on(work())
        })
    }

    pub(super) fn sh(&self, script: &str) -> String {
        // Busybox's shell would prefer its own `ip`.
        let ip = require::program("ip");
        let script = format!("PATH=$PATH:/usr/sbin:/sbin; ip() {{ {ip:?} \"$@\"; }}; {script}");
        self.enter(|| output(Command::new("sh").args(["-ec", &script])))
            .unwrap()
    }

    pub(super) fn bind(&self, address: &str) -> UdpSocket {
        let address: SocketAddr = address.parse().unwrap();
        let socket = self.enter(|| UdpSocket::bind(address)).unwrap();
        socket.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
        socket
    }

    /// Connects to `address` on `server`, and returns both ends.
    pub(super) fn dial(&self, server: &Self, address: &str) -> Connection {
        let any_port = SocketAddr::new(address.parse().unwrap(), 0);
        let listener = server.enter(|| TcpListener::bind(any_port)).unwrap();
        let address = listener.local_addr().unwrap();
        let client = self.enter(|| TcpStream::connect_timeout(&address, TIMEOUT));
        let client = client.unwrap_or_else(|e| panic!("{address}: {e}"));
        let (server, source) = listener.accept().unwrap();
        Connection {
            client,
            server,
            source: source.ip(),
        }
    }

    /// Starts to record the packets on all interfaces.
    pub(super) fn capture(&self) -> Capture {
        let all = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
        let socket = self
            .enter(|| Socket::new(Domain::PACKET, Type::RAW, Some(all)))
            .unwrap();
        let size = nix::sys::socket::sockopt::RcvBufForce;
        nix::sys::socket::setsockopt(&socket, size, &(64 << 20)).unwrap();
        socket.set_nonblocking(true).unwrap();
        Capture(socket)
    }
}

pub(super) struct Capture(Socket);

impl Capture {
    /// Returns whether a packet since the last call had the marker. There must have been packets.
    pub(super) fn has_marker(&mut self) -> bool {
        let mut buffer = vec![0; 1 << 17];
        let mut found = vec![];
        while let Ok(length) = self.0.read(&mut buffer) {
            // The marker repeats, so the start of a packet is enough.
            let start = &buffer[..length.min(256)];
            found.push(start.windows(MARKER.len()).any(|bytes| bytes == MARKER));
        }
        assert!(!found.is_empty(), "the capture is empty");
        found.contains(&true)
    }
}

pub(super) struct Connection {
    client: TcpStream,
    server: TcpStream,
    /// The client's address, as the server sees it.
    pub(super) source: IpAddr,
}

impl Connection {
    /// Sends some packets' worth of markers each way, and checks that they arrive.
    pub(super) fn exchange(&self) {
        let sent = MARKER.repeat(2000);
        for (mut from, mut to) in [(&self.client, &self.server), (&self.server, &self.client)] {
            from.set_write_timeout(Some(TIMEOUT)).unwrap();
            to.set_read_timeout(Some(TIMEOUT)).unwrap();
            let mut received = vec![0; sent.len()];
            thread::scope(|scope| {
                scope.spawn(|| from.write_all(&sent).unwrap());
                to.read_exact(&mut received).unwrap();
            });
            assert!(received == sent);
        }

        // This acknowledges the last markers, so that none is sent again later.
        (&self.client).write_all(&[0]).unwrap();
        (&self.server).read_exact(&mut [0]).unwrap();
    }
}

/// Sends `payload` until it arrives, and returns the sources of all that has arrived by then.
pub(super) fn deliver(from: &UdpSocket, to: &UdpSocket, payload: &[u8]) -> Vec<IpAddr> {
    let mut sources = vec![];
    let mut buffer = vec![0; payload.len() + 1];
    for _ in 0..TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        from.send_to(payload, to.local_addr().unwrap()).unwrap();
        while let Ok((length, source)) = to.recv_from(&mut buffer) {
            sources.push(source.ip());
            if source == from.local_addr().unwrap() && buffer[..length] == *payload {
                return sources;
            }
        }
    }
    panic!("nothing from {from:?} has reached {to:?}");
}

#[derive(Copy, Clone, PartialEq)]
pub(super) enum Place {
    Public,
    BehindNat,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) host: Host,
    pub(super) pod: Host,
    pub(super) router: Option<Host>,
    pub(super) options: WireGuardOptions,
    /// With the annotations that it has published.
    pub(super) route: NodeRoute,
    pub(super) mesh: Option<WireGuard>,
}

#[derive(Debug)]
pub(super) struct Lab {
    pub(super) link: Host,
    /// Node `n` has the index `n - 1`.
    pub(super) nodes: Vec<Node>,
    pub(super) directory: TempDir,
}

impl Lab {
    /// Creates nodes that do not run yet. The odd ones have the first implementation.
    pub(super) fn new(implementations: [Implementation; 2], places: &[Place]) -> Self {
        let link = Host::new();
        link.sh("ip link add br0 up type bridge mcast_snooping 0
            ip address add 192.0.2.254/24 dev br0; ip address add 2001:db8::254/64 dev br0");
        let mut lab = Self {
            link,
            nodes: vec![],
            directory: tempfile::tempdir().unwrap(),
        };
        for (index, place) in places.iter().enumerate() {
            let node = lab.create_node(index + 1, *place, implementations[index % 2]);
            lab.nodes.push(node);
        }
        lab
    }

    /// Creates nodes, and waits until each has a path to every other.
    pub(super) fn start(implementations: [Implementation; 2], places: &[Place]) -> Self {
        let mut lab = Self::new(implementations, places);
        lab.nodes.iter_mut().for_each(Node::open);
        lab.sync();
        lab.await_paths();
        lab
    }

    /// Creates a host on the link.
    pub(super) fn create_host(&self, n: usize) -> Host {
        let host = self.link.connect(&format!("port{n}"));
        self.link.sh(&format!("ip link set port{n} master br0"));
        host.sh(&format!(
            "ip address add 192.0.2.{n}/24 dev eth0; ip route add default via 192.0.2.254
            ip address add 2001:db8::{n}/64 dev eth0; ip route add default via 2001:db8::254"
        ));
        host
    }

    fn create_node(&self, n: usize, place: Place, implementation: Implementation) -> Node {
        let mut host = self.create_host(n);
        let mut via = vec![format!("192.0.2.{n}"), format!("2001:db8::{n}")];
        let mut router = None;
        if place == Place::BehindNat {
            let inside = host.connect("lan");
            host.sh(&format!(
                "ip address add 192.168.{n}.1/24 dev lan
                nft 'table ip nat {{ chain out {{ type nat hook postrouting priority 100;
                    oifname eth0 masquerade fully-random; }}; }}'"
            ));
            inside.sh(&format!(
                "ip address add 192.168.{n}.2/24 dev eth0; ip route add default via 192.168.{n}.1"
            ));
            router = Some(std::mem::replace(&mut host, inside));
            via = vec![format!("192.168.{n}.2")];
        }

        let pod = host.connect("pod");
        host.sh(&format!(
            "ip address add 10.42.{n}.1/24 dev pod; ip address add fd42:0:0:{n}::1/64 dev pod"
        ));
        pod.sh(&format!(
            "ip link set eth0 mtu 1420
            ip address add 10.42.{n}.9/24 dev eth0; ip route add default via 10.42.{n}.1
            ip address add fd42:0:0:{n}::9/64 dev eth0; ip route add default via fd42:0:0:{n}::1"
        ));

        let name = format!("n{n}");
        let options = default_options(&self.directory.path().join(&name))
            .with_implementation(implementation)
            .with_probe_interval(PROBE_INTERVAL);
        let pods = [format!("10.42.{n}.0/24"), format!("fd42:0:0:{n}::/64")];
        let pods = pods.map(|range| range.parse().unwrap());
        let via = via.iter().map(|address| address.parse().unwrap());
        Node {
            host,
            pod,
            router,
            options,
            route: NodeRoute::new(name, pods.into(), via.collect()),
            mesh: None,
        }
    }

    pub(super) fn routes(&self) -> Vec<NodeRoute> {
        self.nodes.iter().map(|node| node.route.clone()).collect()
    }

    /// Does what a cluster does: each running node publishes, and then sees all publications.
    pub(super) fn sync(&mut self) {
        for _ in 0..2 {
            let running = self.nodes.iter_mut().filter(|node| node.mesh.is_some());
            running.for_each(Node::publish);
        }
        let routes = self.routes();
        for node in self.nodes.iter().filter(|node| node.mesh.is_some()) {
            node.reconcile(&routes);
        }
    }

    pub(super) fn await_paths(&self) {
        for node in &self.nodes {
            for peer in self.nodes.iter().filter(|peer| peer.route != node.route) {
                node.await_peer(&peer.route.node, |status| status.path != PeerPath::None);
            }
        }
    }
}

impl Node {
    pub(super) fn try_open(&self) -> luthier_net::Result<WireGuard> {
        self.host.run(async || {
            let env = Env::real();
            WireGuard::open(&env, self.options.clone(), Nft::find(&env)?).await
        })
    }

    pub(super) fn open(&mut self) {
        self.mesh = Some(self.try_open().unwrap());
    }

    /// Closes the descriptors and cleans nothing up, as kill -9 does.
    pub(super) fn kill(&mut self) {
        self.mesh = None;
    }

    pub(super) fn mesh(&self) -> &WireGuard {
        self.mesh.as_ref().unwrap()
    }

    pub(super) fn publish(&mut self) {
        let changes = self
            .host
            .run(async || self.mesh().configure(&self.route).await);
        let set = changes.unwrap().into_iter();
        self.route.annotations = set
            .filter_map(|(name, value)| Some((name, value?)))
            .collect();
    }

    pub(super) fn reconcile(&self, peers: &[NodeRoute]) {
        self.host
            .run(async || self.mesh().reconcile(peers).await)
            .unwrap();
    }

    /// Waits until the status of the peer `name` is as wanted, and returns it.
    pub(super) fn await_peer(
        &self,
        name: &str,
        is_wanted: impl Fn(&PeerStatus) -> bool + Send + Sync,
    ) -> PeerStatus {
        self.host.run(async || {
            let env = Env::real();
            let deadline = env.now() + TIMEOUT;
            loop {
                let mut peers = self.mesh().status().await.unwrap().peers.into_iter();
                let peer = peers.find(|peer| peer.node == name).unwrap();
                if is_wanted(&peer) {
                    return peer;
                }
                assert!(env.now() < deadline, "{} has {peer:?}", self.route.node);
                env.sleep(POLL_INTERVAL).await;
            }
        })
    }
}
