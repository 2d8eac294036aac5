//! A node with three pods, and a second machine on its link that also has a pod's address.

use luthier_env::Env;
use luthier_lab::{
    namespace::{Namespace, sysctl},
    require,
};
use luthier_net::{
    Endpoint, Frontend, Protocol, Service, ServiceDataplane, ServiceDelta, ServiceState,
};
use luthier_net_linux::{Nft, NftServices, NodeId};
use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpSocket, TcpStream, UdpSocket},
};

pub(super) use luthier_lab::namespace::run_ip;

pub(super) const TABLE: &str = "luthier-00000007-services";
pub(super) const NODE: &str = "192.0.2.1";
pub(super) const OUTSIDE: &str = "192.0.2.2";
pub(super) const GATEWAY: &str = "10.42.0.1";
pub(super) const PODS: [&str; 3] = ["10.42.0.2", "10.42.0.3", "10.42.0.4"];
pub(super) const PODS_V6: [&str; 3] = ["fd42::2", "fd42::3", "fd42::4"];
pub(super) const REMOTE_POD: &str = "10.42.1.2";
pub(super) const CLUSTER_IP: &str = "10.43.0.5";
pub(super) const INGRESS: &str = "198.51.100.5";
pub(super) const LOOPBACK: &str = "127.0.0.1";
/// Every address above has a TCP and a UDP server on this port.
pub(super) const SERVER_PORT: u16 = 8080;
/// The timeout for an expected response, far longer than one takes.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The time to wait for a response that must not arrive.
const NO_RESPONSE_WAIT: Duration = Duration::from_millis(300);

/// The server's own address and the client's, as the server sees them.
pub(super) type Answer = (SocketAddr, IpAddr);

#[derive(Debug)]
pub(super) struct Lab {
    pub(super) env: Env,
    pub(super) nft: Nft,
    node_address: IpAddr,
    node: Namespace,
    pods: Vec<Namespace>,
    outside: Namespace,
    plane: Mutex<Arc<NftServices>>,
    state: Mutex<ServiceState>,
}

impl Lab {
    /// Moves the calling thread into the node's namespace.
    pub(super) async fn start(node_address: &str) -> Self {
        require::root();
        require::programs(&["ip", "nft"]);

        let env = Env::real();
        let nft = Nft::find(&env).unwrap();
        let pods = Vec::from_iter(PODS.map(|_| Namespace::create_host()));
        let outside = Namespace::create_host();
        let node = Namespace::create_host();
        node.join();

        let node_address = ip(node_address);
        let lab = Self {
            plane: Mutex::new(open(&env, &nft, node_address).await),
            state: Mutex::default(),
            env,
            nft,
            node_address,
            node,
            pods,
            outside,
        };
        lab.connect_hosts();
        let others = [NODE, LOOPBACK, OUTSIDE, REMOTE_POD];
        for address in PODS.into_iter().chain(PODS_V6).chain(others) {
            lab.serve(at(address, SERVER_PORT));
        }
        lab.resync().await;
        lab
    }

    fn connect_hosts(&self) {
        run_ip(&format!(
            "link add name services type bridge
             link set services up
             address add {GATEWAY}/32 dev services
             route add 10.43.0.0/16 dev services
             link add name eth0 type veth peer name eth0 netns {}
             address add {NODE}/24 dev eth0
             link set eth0 up
             route add default via {OUTSIDE}",
            self.outside.path()
        ));
        self.inside(&self.outside, || {
            run_ip(&format!(
                "address add {OUTSIDE}/24 dev eth0
                 address add {REMOTE_POD}/32 dev lo
                 link set eth0 up
                 route add default via {NODE}"
            ));
        });
        for (n, pod) in self.pods.iter().enumerate() {
            let (v4, v6) = (PODS[n], PODS_V6[n]);
            run_ip(&format!(
                "link add name pod{n} type veth peer name eth0 netns {}
                 address add {GATEWAY}/32 dev pod{n}
                 address add fd42::1/128 dev pod{n} nodad
                 link set pod{n} up
                 route add {v4}/32 dev pod{n}
                 route add {v6}/128 dev pod{n}",
                pod.path()
            ));
            sysctl(&format!("ipv4/conf/pod{n}/route_localnet"), "1");
            self.inside(pod, || {
                run_ip(&format!(
                    "address add {v4}/32 dev eth0
                     address add {v6}/128 dev eth0 nodad
                     link set eth0 up
                     route add default via {GATEWAY} dev eth0 onlink
                     route add ::/0 via fd42::1 dev eth0 onlink"
                ));
            });
        }
        sysctl("ipv4/ip_forward", "1");
        sysctl("ipv6/conf/all/forwarding", "1");
    }

    fn inside<T>(&self, namespace: &Namespace, work: impl FnOnce() -> T) -> T {
        namespace.visit(&self.node, work)
    }

    /// Runs `work` on the host that has `address`.
    fn on<T>(&self, address: IpAddr, work: impl FnOnce() -> T) -> T {
        let pod = (0..PODS.len()).find(|n| [ip(PODS[*n]), ip(PODS_V6[*n])].contains(&address));
        let namespace = match pod {
            Some(n) => &self.pods[n],
            None if [ip(OUTSIDE), ip(REMOTE_POD)].contains(&address) => &self.outside,
            None => &self.node,
        };
        self.inside(namespace, work)
    }

    fn tcp_socket(&self, address: SocketAddr) -> TcpSocket {
        let socket = self.on(address.ip(), || match address {
            SocketAddr::V4(_) => TcpSocket::new_v4(),
            SocketAddr::V6(_) => TcpSocket::new_v6(),
        });
        let socket = socket.unwrap();
        socket.bind(address).unwrap();
        socket
    }

    fn udp_socket(&self, address: SocketAddr) -> UdpSocket {
        let socket = self.on(address.ip(), || std::net::UdpSocket::bind(address));
        let socket = socket.unwrap();
        socket.set_nonblocking(true).unwrap();
        UdpSocket::from_std(socket).unwrap()
    }

    /// Starts servers that send an [`Answer`] for each line and each datagram.
    pub(super) fn serve(&self, address: SocketAddr) {
        let answer = move |client: SocketAddr| format!("{address} {}\n", client.ip());
        let listener = self.tcp_socket(address).listen(128).unwrap();
        let env = self.env.clone();
        let tcp = async move {
            while let Ok((stream, client)) = listener.accept().await {
                let connection = async move {
                    let mut lines = BufReader::new(stream).lines();
                    while let Ok(Some(_)) = lines.next_line().await {
                        let _ = lines.get_mut().write_all(answer(client).as_bytes()).await;
                    }
                };
                env.spawn("connection", connection).detach();
            }
        };
        let socket = self.udp_socket(address);
        let udp = async move {
            while let Ok((_, client)) = socket.recv_from(&mut [0; 8]).await {
                let _ = socket.send_to(answer(client).as_bytes(), client).await;
            }
        };
        self.env.spawn("tcp", tcp).detach();
        self.env.spawn("udp", udp).detach();
    }

    pub(super) fn plane(&self) -> Arc<NftServices> {
        self.plane.lock().unwrap().clone()
    }

    /// Replaces the dataplane with a new one that has not had a resync.
    pub(super) async fn reopen(&self) -> Arc<NftServices> {
        let plane = open(&self.env, &self.nft, self.node_address).await;
        *self.plane.lock().unwrap() = plane.clone();
        plane
    }

    pub(super) async fn resync(&self) {
        let state = self.state.lock().unwrap().clone();
        self.plane().resync(&state).await.unwrap();
    }

    pub(super) async fn set(&self, frontend: Frontend, service: impl Into<Option<Service>>) {
        self.change([(frontend, service.into())]).await;
    }

    pub(super) async fn change(&self, set: impl IntoIterator<Item = (Frontend, Option<Service>)>) {
        let generation = self.state.lock().unwrap().generation;
        let delta = ServiceDelta::new(generation, generation + 1, set);
        self.state.lock().unwrap().apply(&delta).unwrap();
        self.plane().apply(&delta).await.unwrap();
    }

    pub(super) async fn open_tcp(&self, from: &str, to: SocketAddr) -> io::Result<TcpStream> {
        let connect = self.tcp_socket(at(from, 0)).connect(to);
        self.env.timeout(ANSWER_TIMEOUT, connect).await.unwrap()
    }

    pub(super) async fn ask_tcp(&self, stream: &mut TcpStream) -> Answer {
        stream.write_all(b"\n").await.unwrap();
        let mut lines = BufReader::new(stream).lines();
        let line = self.env.timeout(ANSWER_TIMEOUT, lines.next_line()).await;
        parse(&line.unwrap().unwrap().unwrap())
    }

    pub(super) async fn tcp(&self, from: &str, to: SocketAddr) -> Answer {
        let stream = self.open_tcp(from, to).await;
        let mut stream = stream.unwrap_or_else(|error| panic!("{from} to {to}: {error}"));
        self.ask_tcp(&mut stream).await
    }

    /// Returns the servers that `count` connections reach.
    pub(super) async fn reached(
        &self,
        from: &str,
        to: SocketAddr,
        count: usize,
    ) -> BTreeSet<SocketAddr> {
        let mut servers = BTreeSet::new();
        for _ in 0..count {
            servers.insert(self.tcp(from, to).await.0);
        }
        servers
    }

    pub(super) async fn is_refused(&self, from: &str, to: SocketAddr) -> bool {
        let result = self.open_tcp(from, to).await;
        result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    }

    pub(super) async fn is_dropped(&self, from: &str, to: SocketAddr) -> bool {
        let connect = self.open_tcp(from, to);
        self.env.timeout(NO_RESPONSE_WAIT, connect).await.is_err()
    }

    pub(super) async fn open_udp(&self, from: &str, to: SocketAddr) -> UdpSocket {
        let socket = self.udp_socket(at(from, 0));
        socket.connect(to).await.unwrap();
        socket
    }

    pub(super) async fn ask_udp(&self, socket: &UdpSocket) -> io::Result<Answer> {
        socket.send(b"?").await?;
        let mut buffer = [0; 128];
        let received = self.env.timeout(ANSWER_TIMEOUT, socket.recv(&mut buffer));
        let length = received.await.unwrap()?;
        Ok(parse(str::from_utf8(&buffer[..length]).unwrap()))
    }
}

async fn open(env: &Env, nft: &Nft, address: IpAddr) -> Arc<NftServices> {
    let plane = NftServices::open(env, nft.clone(), NodeId::new(7), [address]).unwrap();
    let pods = ["10.42.0.0/24", "10.42.1.0/24", "fd42::/64"].map(|r| r.parse().unwrap());
    let services = ["10.43.0.0/16".parse().unwrap()];
    plane.set_ranges(pods, services).await.unwrap();
    Arc::new(plane)
}

fn parse(answer: &str) -> Answer {
    let (server, client) = answer.trim().split_once(' ').unwrap();
    (server.parse().unwrap(), ip(client))
}

pub(super) fn ip(address: &str) -> IpAddr {
    address.parse().unwrap()
}

pub(super) fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip(address), port)
}

pub(super) fn server(address: &str) -> SocketAddr {
    at(address, SERVER_PORT)
}

pub(super) fn frontend(protocol: Protocol, address: SocketAddr) -> Frontend {
    Frontend::address(address.ip(), protocol, address.port())
}

/// Returns a service of the servers at `addresses`.
pub(super) fn service(addresses: &[&str]) -> Service {
    let endpoint = |address: &&str| {
        let local = ![OUTSIDE, REMOTE_POD].contains(address);
        Endpoint::new(server(address)).with_local(local)
    };
    let mut service = Service::new("test", []);
    service.endpoints = addresses.iter().map(endpoint).collect();
    service
}
