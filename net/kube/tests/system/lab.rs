//! A node that routes between namespaces with the addresses of [`HOSTS`].

use super::random::{HOSTS, PORTS, Probe};
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use luthier_env::Env;
use luthier_lab::{
    namespace::{Namespace, run_ip, sysctl},
    require,
};
use luthier_net::Protocol;
use luthier_net_linux::{Nft, NftPolicies, NodeId};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

pub(super) const GATEWAY: [&str; 2] = ["10.42.0.1", "fd42::1"];
/// The timeout for an expected response, far longer than one takes.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The time to wait for a packet that must not arrive. A veth delivers within the sender's call.
pub(super) const SILENCE: Duration = Duration::from_millis(30);

#[derive(Debug)]
pub(super) struct Lab {
    pub(super) env: Env,
    pub(super) nft: Nft,
    node: Namespace,
    hosts: Vec<Namespace>,
}

impl Lab {
    /// Moves the calling thread into the node's namespace.
    pub(super) async fn start() -> Self {
        require::root();
        require::programs(&["ip", "nft"]);

        let env = Env::real();
        let nft = Nft::find(&env).unwrap();
        let hosts = Vec::from(HOSTS.map(|_| Namespace::create_host()));
        let node = Namespace::create_host();
        node.join();

        let lab = Self {
            env,
            nft,
            node,
            hosts,
        };
        let [gateway4, gateway6] = GATEWAY;
        for (n, [v4, v6]) in HOSTS.into_iter().enumerate() {
            let path = lab.hosts[n].path();
            run_ip(&format!(
                "link add name pod{n} type veth peer name eth0 netns {path}
                 address add {gateway4}/32 dev pod{n}
                 address add {gateway6}/128 dev pod{n} nodad
                 address add fe80::1/64 dev pod{n} nodad
                 link set pod{n} up
                 route add {v4}/32 dev pod{n}
                 route add {v6}/128 dev pod{n}"
            ));
            lab.on(ip(v4), || {
                run_ip(&format!(
                    "address add {v4}/32 dev eth0
                     address add {v6}/128 dev eth0 nodad
                     link set eth0 up
                     route add default via {gateway4} dev eth0 onlink
                     route add ::/0 via {gateway6} dev eth0 onlink"
                ));
            });
        }
        sysctl("ipv4/ip_forward", "1");
        sysctl("ipv6/conf/all/forwarding", "1");
        for address in HOSTS.as_flattened().iter().chain(&GATEWAY) {
            for port in PORTS {
                lab.serve(SocketAddr::new(ip(address), port));
            }
        }
        // Services in front of the first pod and of the node, and a cluster DNS that the node
        // serves.
        let nat = "table ip nat { chain prerouting { type nat hook prerouting priority -100
            ip daddr 10.43.0.5 dnat to 10.42.0.2
            ip daddr 10.43.0.6 udp dport 53 dnat to 10.42.0.1:82
            ip daddr 10.43.0.10 meta l4proto { tcp, udp } th dport 53 dnat to 10.42.0.1:82
            }
            chain postrouting { type nat hook postrouting priority 100
            ip saddr 10.42.0.2 ip daddr 10.42.0.2 masquerade
            }\n}\n";
        lab.nft.run(nat).await.unwrap();
        lab
    }

    pub(super) fn open(&self) -> NftPolicies {
        NftPolicies::open(&self.env, self.nft.clone(), NodeId::new(7)).unwrap()
    }

    /// Runs `work` on the host that has `address`.
    fn on<T>(&self, address: IpAddr, work: impl FnOnce() -> T) -> T {
        let host = HOSTS.iter().position(|h| h.map(ip).contains(&address));
        let namespace = host.map_or(&self.node, |n| &self.hosts[n]);
        namespace.visit(&self.node, work)
    }

    fn tcp_socket(&self, address: SocketAddr) -> TcpSocket {
        let socket = self.on(address.ip(), || match address {
            SocketAddr::V4(_) => TcpSocket::new_v4().unwrap(),
            SocketAddr::V6(_) => TcpSocket::new_v6().unwrap(),
        });
        socket.bind(address).unwrap();
        socket
    }

    fn udp_socket(&self, address: SocketAddr) -> UdpSocket {
        let socket = self.on(address.ip(), || std::net::UdpSocket::bind(address).unwrap());
        socket.set_nonblocking(true).unwrap();
        UdpSocket::from_std(socket).unwrap()
    }

    fn listen(&self, address: SocketAddr) -> TcpListener {
        self.tcp_socket(address).listen(128).unwrap()
    }

    fn serve(&self, address: SocketAddr) {
        let (listener, socket) = (self.listen(address), self.udp_socket(address));
        let tcp = async move { while listener.accept().await.is_ok() {} };
        let udp = async move {
            while let Ok((_, client)) = socket.recv_from(&mut [0; 8]).await {
                let _ = socket.send_to(b"!", client).await;
            }
        };
        self.env.spawn("tcp", tcp).detach();
        self.env.spawn("udp", udp).detach();
    }

    /// Returns the client's and the server's end of a new connection.
    pub(super) async fn connection(&self, from: &str, to: &str) -> [TcpStream; 2] {
        let listener = self.listen((ip(to), 0).into());
        let client = self.tcp_socket((ip(from), 0).into());
        let client = client.connect(listener.local_addr().unwrap());
        let client = self.env.timeout(ANSWER_TIMEOUT, client).await.unwrap();
        [client.unwrap(), listener.accept().await.unwrap().0]
    }

    /// Returns once the server has responded, which is never if the packet is dropped.
    pub(super) async fn probe(&self, probe: Probe) {
        let (from, to) = ((probe.from, 0).into(), (probe.to, probe.port).into());
        if probe.protocol == Protocol::Tcp {
            self.tcp_socket(from).connect(to).await.unwrap();
            return;
        }
        let socket = self.udp_socket(from);
        socket.connect(to).await.unwrap();
        socket.send(b"?").await.unwrap();
        socket.recv(&mut [0; 8]).await.unwrap();
    }

    /// Sends all `probes` at once, and checks that exactly the `allowed` ones get a response.
    pub(super) async fn expect(&self, probes: &[Probe], allowed: impl Fn(Probe) -> bool) {
        let mut missing = BTreeSet::from_iter(probes.iter().copied().filter(|p| allowed(*p)));
        let start = |&probe: &Probe| self.probe(probe).map(move |()| probe);
        let mut pending = FuturesUnordered::from_iter(probes.iter().map(start));
        loop {
            let wait = if missing.is_empty() {
                SILENCE
            } else {
                ANSWER_TIMEOUT
            };
            match self.env.timeout(wait, pending.next()).await {
                Ok(Some(probe)) => assert!(missing.remove(&probe), "not denied: {probe:?}"),
                _ => return assert!(missing.is_empty(), "not allowed: {missing:?}"),
            }
        }
    }
}

pub(super) fn ip(address: &str) -> IpAddr {
    address.parse().unwrap()
}
