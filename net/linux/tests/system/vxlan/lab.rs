//! Test support: network namespaces that each run their own code. The test's thread enters none.

use luthier_lab::{namespace::Namespace, require};
use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

pub(crate) use luthier_lab::namespace::sh;

pub(crate) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A network namespace that forwards both families, with a strict `rp_filter`.
#[derive(Debug)]
pub(crate) struct Host(Namespace);

impl Host {
    pub(crate) fn new() -> Self {
        require::root();
        require::programs(&["bridge", "ip", "nft"]);
        Self(Namespace::create(
            "ip link set lo up; cd /proc/sys/net
            echo 1 >ipv4/ip_forward; echo 1 >ipv4/conf/all/rp_filter
            echo 0 >ipv4/conf/default/rp_filter
            echo 1 >ipv6/conf/all/forwarding; echo 0 >ipv6/conf/default/accept_dad",
        ))
    }

    /// Creates a host whose `eth0` leads to the interface `name` of this one.
    pub(crate) fn connect(&self, name: &str) -> Self {
        let host = Self::new();
        let path = host.0.path();
        self.sh(&format!(
            "ip link add name {name} up type veth peer name eth0 netns {path}"
        ));
        // Reading a link makes the kernel handle its carrier event at once.
        host.sh("ip link set eth0 up; ip link show eth0");
        self.sh(&format!("ip link show dev {name}"));
        host
    }

    pub(crate) fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.0.enter(work)
    }

    /// Runs `work` on a runtime whose blocking threads inherit the namespace.
    pub(crate) fn run<T: Send>(&self, work: impl AsyncFnOnce() -> T + Send) -> T {
        self.enter(|| {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().build().unwrap().block_on(work())
        })
    }

    pub(crate) fn sh(&self, script: &str) -> String {
        self.enter(|| sh(script))
    }

    /// Connects to `address` on `server`, and returns both ends.
    pub(crate) fn dial(&self, server: &Self, address: &str) -> (TcpStream, TcpStream) {
        let any_port = SocketAddr::new(address.parse().unwrap(), 0);
        let listener = server.enter(|| TcpListener::bind(any_port).unwrap());
        let address = listener.local_addr().unwrap();
        let client = self.enter(|| TcpStream::connect_timeout(&address, DELIVERY_TIMEOUT));
        let client = client.unwrap_or_else(|e| panic!("{address}: {e}"));
        (client, listener.accept().unwrap().0)
    }

    /// Returns the source address that `server` sees in a connection to its `address`.
    pub(crate) fn seen_by(&self, server: &Self, address: &str) -> IpAddr {
        self.dial(server, address).1.peer_addr().unwrap().ip()
    }
}
