//! Test support: network namespaces that stand for nodes, pods and other hosts.

use ipnet::IpNet;
use luthier_env::Env;
use luthier_lab::{namespace::Namespace, require};
use luthier_net::{AttachKey, AttachRequest, AttachTarget, HostPort, NetworkPlugin, NodeRanges};
use luthier_net_linux::{Nft, NodeId, Ptp, PtpOptions};
use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    time::Duration,
};

pub(crate) use luthier_lab::namespace::sh;

/// The timeouts for a packet that must arrive, and for one that must not.
pub(crate) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const NO_RESPONSE_WAIT: Duration = Duration::from_millis(300);

/// Runs `test` on threads that are in a new network namespace with loopback alone.
pub(crate) fn isolated(test: impl AsyncFnOnce() + Send) {
    require::root();
    require::programs(&["ip", "nft"]);
    Host::new().enter(|| runtime().block_on(test()));
}

/// Builds a runtime whose blocking threads inherit the namespace of the calling thread.
pub(crate) fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap()
}

/// Returns a dump of everything that a node may change in its namespace.
pub(crate) fn machine_state() -> String {
    sh(
        "ip -br link; ip -4 -br address; ip -4 route show table all; nft list ruleset
        grep -r . /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv4/conf
        ip -6 route show table all proto 76; grep . /proc/sys/net/ipv6/conf/*/forwarding \
        /proc/sys/net/ipv6/conf/*/accept_ra",
    )
}

pub(crate) fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn key(name: &str) -> AttachKey {
    AttachKey::new("pods", name, "eth0")
}

pub(crate) fn ranges(pods: &str) -> NodeRanges {
    NodeRanges::new(vec![net(pods)]).with_services(vec![net("10.43.0.0/16")])
}

pub(crate) fn options(id: u32, directory: &Path) -> PtpOptions {
    PtpOptions::new(NodeId::new(id), directory.join(id.to_string()))
        .with_nft(Nft::find(&Env::real()).unwrap())
}

/// Opens node 1 with the pod range 10.42.0.0/24.
pub(crate) async fn node(directory: &Path) -> Ptp {
    let ptp = Ptp::open(&Env::real(), options(1, directory))
        .await
        .unwrap();
    ptp.configure(&ranges("10.42.0.0/24")).await.unwrap();
    ptp
}

/// A network namespace.
#[derive(Debug)]
pub(crate) struct Host(Namespace);

impl Host {
    pub(crate) fn new() -> Self {
        // A new namespace inherits these from the machine.
        Self(Namespace::create(
            "ip link set lo up; cd /proc/sys/net/ipv4; echo 0 >ip_forward
            echo 0 >conf/all/rp_filter; echo 0 >conf/default/rp_filter",
        ))
    }

    pub(crate) fn current() -> Self {
        Self(Namespace::current())
    }

    /// Creates a host at 192.0.2.2 on a link with the current namespace, which gets 192.0.2.1.
    pub(crate) fn neighbour() -> Self {
        let host = Self::new();
        sh(&format!(
            "ip link add uplink mtu 1400 type veth peer name uplink mtu 1400 netns {}
             ip address add 192.0.2.1/24 dev uplink; ip link set uplink up",
            host.path()
        ));
        host.sh("ip address add 192.0.2.2/24 dev uplink; ip link set uplink up");
        // The kernel reports the carrier a little later, which would look like a change by the test.
        sh("until ip -br link show uplink | grep -q ' UP '; do sleep 0.01; done");
        host
    }

    /// Creates a pod on `ptp`, and returns it with its address.
    pub(crate) async fn pod(ptp: &Ptp, name: &str, ports: &[HostPort]) -> (Self, IpAddr) {
        let pod = Self::new();
        let mut request = pod.request(name);
        request.host_ports = ports.to_vec();
        let address = ptp.attach(&request).await.unwrap().addresses[0].addr();
        (pod, address)
    }

    pub(crate) fn path(&self) -> String {
        self.0.path()
    }

    pub(crate) fn request(&self, name: &str) -> AttachRequest {
        AttachRequest::new(key(name), AttachTarget::Netns(self.path().into()))
    }

    pub(crate) fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.0.enter(work)
    }

    pub(crate) fn sh(&self, script: &str) -> String {
        self.enter(|| sh(script))
    }

    pub(crate) fn listen(&self, address: &str) -> TcpListener {
        self.enter(|| TcpListener::bind(address).unwrap())
    }

    pub(crate) fn udp(&self, address: &str) -> UdpSocket {
        self.enter(|| UdpSocket::bind(address).unwrap())
    }

    /// Connects to `address`, and returns the source address that `listener` sees.
    pub(crate) fn seen_as(&self, address: &str, listener: &TcpListener) -> IpAddr {
        let address: SocketAddr = address.parse().unwrap();
        let connected = self.enter(|| TcpStream::connect_timeout(&address, DELIVERY_TIMEOUT));
        let _client = connected.unwrap_or_else(|e| panic!("{address}: {e}"));
        listener.accept().unwrap().1.ip()
    }

    pub(crate) fn cannot_reach(&self, address: &str) -> bool {
        let address: SocketAddr = address.parse().unwrap();
        self.enter(|| TcpStream::connect_timeout(&address, NO_RESPONSE_WAIT).is_err())
    }
}

/// Sends a datagram, and returns whether `to` receives it within `wait`.
pub(crate) fn arrives(from: &UdpSocket, address: &str, to: &UdpSocket, wait: Duration) -> bool {
    from.send_to(b"ping", address).unwrap();
    to.set_read_timeout(Some(wait)).unwrap();
    to.recv(&mut [0; 16]).is_ok()
}
