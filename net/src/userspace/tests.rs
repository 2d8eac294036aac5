use super::*;
use crate::testing::{self, service};
use luthier_env::contract::Status;
use std::sync::{
    Mutex,
    atomic::{AtomicU8, Ordering::Relaxed},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
};

/// Returns a loopback address unique to this test and process, so that fixed ports are free on it.
fn own_address() -> IpAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let run = std::process::id();
    let (a, b) = (1 + (run >> 8) as u8 % 250, run as u8);
    [127, a, b, NEXT.fetch_add(1, Relaxed)].into()
}

/// Starts a server that sends its own address on each connection, and then echoes.
async fn server(env: &Env) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let inner = env.clone();
    let serve = async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let echo = async move {
                let _ = stream.write_all(format!("{address}\n").as_bytes()).await;
                let (mut r, mut w) = stream.split();
                let _ = tokio::io::copy(&mut r, &mut w).await;
            };
            inner.spawn("echo", echo).detach();
        }
    };
    env.spawn("server", serve).detach();
    address
}

async fn read_line(stream: &mut TcpStream) -> Option<String> {
    let mut text = vec![];
    loop {
        match stream.read_u8().await {
            Ok(b'\n') => return String::from_utf8(text).ok(),
            Ok(byte) => text.push(byte),
            Err(_) => return None,
        }
    }
}

#[derive(Debug)]
struct SocketFixture {
    env: Env,
    address: IpAddr,
    endpoints: [SocketAddr; 3],
    opened: Mutex<Option<Arc<UserspaceProxy>>>,
}

impl SocketFixture {
    async fn new() -> Self {
        let env = Env::real();
        let endpoints = [server(&env).await, server(&env).await, server(&env).await];
        Self {
            address: own_address(),
            env,
            endpoints,
            opened: Mutex::default(),
        }
    }
}

#[async_trait]
impl service::Fixture for SocketFixture {
    async fn open(&self) -> Arc<dyn ServiceDataplane> {
        let before = self.opened.lock().unwrap().take();
        if let Some(before) = before {
            before.resync(&ServiceState::default()).await.unwrap(); // Frees its ports.
        }
        let proxy = Arc::new(UserspaceProxy::new(&self.env, [self.address]));
        *self.opened.lock().unwrap() = Some(proxy.clone());
        proxy
    }
    fn frontends(&self) -> [Frontend; 2] {
        [30080, 30081].map(|port| Frontend::node_port(Protocol::Tcp, port))
    }
    fn endpoints(&self) -> [SocketAddr; 3] {
        self.endpoints
    }
    async fn connect(&self, _: IpAddr, to: &Frontend) -> Option<SocketAddr> {
        let mut stream = TcpStream::connect((self.address, to.port)).await.ok()?;
        read_line(&mut stream).await?.parse().ok()
    }
}

#[tokio::test]
async fn userspace_proxy_passes_the_contract() {
    let report = testing::verify(service::test_cases(), &SocketFixture::new().await).await;
    for (name, status) in report.results() {
        assert_eq!(*status, Status::Passed, "{name}");
        eprintln!("CLAUSE ServiceDataplane | userspace | yes | {name}");
    }
}

fn single_service(frontend: Frontend, endpoints: &[SocketAddr], generation: u64) -> ServiceState {
    let service = Service::new("test", endpoints.iter().copied());
    ServiceState::new(generation, [(frontend, service)])
}

#[tokio::test]
async fn tcp_connection_survives_removal_of_its_endpoint_and_service() {
    let fixture = SocketFixture::new().await;
    let proxy = UserspaceProxy::new(&fixture.env, [fixture.address]);
    let web = Frontend::node_port(Protocol::Tcp, 30080);
    proxy
        .resync(&single_service(web, &fixture.endpoints[..1], 1))
        .await
        .unwrap();
    let mut stream = TcpStream::connect((fixture.address, 30080)).await.unwrap();
    let first = read_line(&mut stream).await.unwrap();
    let others = Service::new("test", fixture.endpoints[1..].iter().copied());
    for change in [Some(others), None] {
        let from = if change.is_some() { 1 } else { 2 };
        let delta = ServiceDelta::new(from, from + 1, [(web, change)]);
        proxy.apply(&delta).await.unwrap();
        stream.write_all(b"still there\n").await.unwrap();
        assert_eq!(read_line(&mut stream).await.unwrap(), "still there");
    }
    assert_eq!(first, fixture.endpoints[0].to_string());
    let closed = TcpStream::connect((fixture.address, 30080)).await;
    assert!(
        closed.is_err(),
        "the port of a removed service is still open"
    );
}

/// Returns the endpoint that `client` reaches, or `None` if the connection is refused or reset.
async fn reached_from(client: IpAddr, server: SocketAddr) -> Option<SocketAddr> {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind((client, 0).into()).unwrap();
    let mut stream = socket.connect(server).await.ok()?;
    Some(read_line(&mut stream).await?.parse().unwrap())
}

#[tokio::test]
async fn local_policy_spares_only_the_node_and_its_pods() {
    let fixture = SocketFixture::new().await;
    let [local, remote, _] = fixture.endpoints;
    let [pod, outside] = [own_address(), own_address()];
    let proxy = UserspaceProxy::new(&fixture.env, [fixture.address]);
    let ranges = NodeRanges::new(vec![pod.into()]);
    proxy.set_node_ranges(&ranges).await.unwrap();
    let server = SocketAddr::new(fixture.address, 30080);

    for local in [Some(local), None] {
        let mut service = Service::new("test", local).with_client_address();
        service.internal_endpoints = Some(vec![Endpoint::new(remote)]);
        let state = ServiceState::new(1, [(Frontend::node_port(Protocol::Tcp, 30080), service)]);
        proxy.resync(&state).await.unwrap();

        assert_eq!(reached_from(outside, server).await, local);
        assert_eq!(reached_from(pod, server).await, Some(remote));
        assert_eq!(reached_from(fixture.address, server).await, Some(remote));
    }
}

#[tokio::test]
async fn cluster_ip_is_served_once_its_range_is_added() {
    let fixture = SocketFixture::new().await;
    let proxy = UserspaceProxy::new(&fixture.env, [fixture.address]);
    let server = SocketAddr::new(own_address(), 30080);
    let web = Frontend::address(server.ip(), Protocol::Tcp, server.port());
    let state = single_service(web, &fixture.endpoints[..1], 1);
    proxy.resync(&state).await.unwrap();
    assert_eq!(reached_from(fixture.address, server).await, None);

    let ranges = NodeRanges::default().with_services(vec![server.ip().into()]);
    proxy.set_node_ranges(&ranges).await.unwrap();

    let reached = reached_from(fixture.address, server).await;
    assert_eq!(reached, Some(fixture.endpoints[0]));
}

#[tokio::test]
async fn unreachable_endpoint_is_skipped() {
    let fixture = SocketFixture::new().await;
    let proxy = UserspaceProxy::new(&fixture.env, [fixture.address]);
    let web = Frontend::node_port(Protocol::Tcp, 30080);
    let dead = SocketAddr::new(own_address(), 9);
    proxy
        .resync(&single_service(web, &[dead, fixture.endpoints[0]], 1))
        .await
        .unwrap();
    for _ in 0..4 {
        let mut stream = TcpStream::connect((fixture.address, 30080)).await.unwrap();
        let reached = read_line(&mut stream).await.unwrap();
        assert_eq!(reached, fixture.endpoints[0].to_string());
    }
}

#[tokio::test]
async fn port_in_use_is_reported_and_other_ports_are_served() {
    let fixture = SocketFixture::new().await;
    let proxy = UserspaceProxy::new(&fixture.env, [fixture.address]);
    let taken = TcpListener::bind((fixture.address, 30080)).await.unwrap();
    let mut state = single_service(
        Frontend::node_port(Protocol::Tcp, 30080),
        &fixture.endpoints,
        1,
    );
    let free = Frontend::node_port(Protocol::Tcp, 30081);
    state
        .services
        .extend(single_service(free, &fixture.endpoints, 1).services);
    let error = proxy.resync(&state).await.unwrap_err().to_string();
    assert!(error.contains("30080"), "{error}");
    assert!(proxy.isolates_failures());
    assert!(TcpStream::connect((fixture.address, 30081)).await.is_ok());
    drop(taken);
    proxy.resync(&state).await.unwrap();
}

#[tokio::test]
async fn udp_flow_keeps_its_endpoint_until_it_is_removed() {
    let env = Env::real();
    let address = own_address();
    let names = ["first", "second"];
    let mut endpoints = vec![];
    for name in names {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        endpoints.push(socket.local_addr().unwrap());
        let answer = async move {
            let mut buffer = [0; 64];
            while let Ok((_, from)) = socket.recv_from(&mut buffer).await {
                let _ = socket.send_to(name.as_bytes(), from).await;
            }
        };
        env.spawn(name, answer).detach();
    }
    let proxy = UserspaceProxy::new(&env, [address]);
    let dns = Frontend::node_port(Protocol::Udp, 30053);
    proxy
        .resync(&single_service(dns, &endpoints, 1))
        .await
        .unwrap();
    let client = UdpSocket::bind((address, 0)).await.unwrap();
    client.connect((address, 30053)).await.unwrap();
    let ask = || async {
        client.send(b"who?").await.unwrap();
        let mut buffer = [0; 64];
        let len = client.recv(&mut buffer).await.unwrap();
        String::from_utf8(buffer[..len].to_vec()).unwrap()
    };
    let first = ask().await;
    for _ in 0..5 {
        assert_eq!(ask().await, first);
    }
    let other = usize::from(first == names[0]);
    let rest = Service::new("test", [endpoints[other]]);
    proxy
        .apply(&ServiceDelta::new(1, 2, [(dns, Some(rest))]))
        .await
        .unwrap();
    assert_eq!(ask().await, names[other]);
}

#[tokio::test]
async fn port_is_left_to_an_endpoint_with_the_address_of_its_frontend() {
    let fixture = SocketFixture::new().await;
    let proxy = UserspaceProxy::new(&fixture.env, [fixture.address]);
    let own = SocketAddr::new(fixture.address, 30080);
    let web = Frontend::node_port(Protocol::Tcp, 30080);
    let state = single_service(web, &[own, fixture.endpoints[0]], 1);
    proxy.resync(&state).await.unwrap();
    TcpListener::bind(own).await.unwrap();
}

#[tokio::test]
async fn endpoints_that_are_listeners_of_other_services_are_skipped() {
    let fixture = SocketFixture::new().await;
    let proxy = UserspaceProxy::new(&fixture.env, [fixture.address]);
    let [a, b] = [30080, 30081].map(|port| SocketAddr::new(fixture.address, port));
    let node_port = |address: SocketAddr| Frontend::node_port(Protocol::Tcp, address.port());
    let mut state = single_service(node_port(a), &[b, fixture.endpoints[0]], 1);
    let second = single_service(node_port(b), &[a, fixture.endpoints[1]], 1);
    state.services.extend(second.services);
    proxy.resync(&state).await.unwrap();
    for _ in 0..4 {
        let mut stream = TcpStream::connect(a).await.unwrap();
        assert_eq!(
            read_line(&mut stream).await,
            Some(fixture.endpoints[0].to_string())
        );
    }
}

#[tokio::test]
async fn cluster_ip_is_served_only_in_a_local_range() {
    let fixture = SocketFixture::new().await;
    let cluster_ip = own_address();
    let web = Frontend::address(cluster_ip, Protocol::Tcp, 30080);
    let state = single_service(web, &fixture.endpoints[..1], 1);
    let proxy = UserspaceProxy::new(&fixture.env, [fixture.address]);
    proxy.resync(&state).await.unwrap();
    assert!(TcpStream::connect((cluster_ip, 30080)).await.is_err());

    let proxy = proxy.with_local_ranges([cluster_ip.into()]);
    proxy.resync(&state).await.unwrap();
    let mut stream = TcpStream::connect((cluster_ip, 30080)).await.unwrap();
    assert_eq!(
        read_line(&mut stream).await,
        Some(fixture.endpoints[0].to_string())
    );
}

#[tokio::test]
async fn client_outside_the_source_ranges_is_reset() {
    let fixture = SocketFixture::new().await;
    let proxy = UserspaceProxy::new(&fixture.env, [fixture.address]);
    let web = Frontend::node_port(Protocol::Tcp, 30080);
    for (range, admitted) in [("127.0.0.0/8", true), ("192.0.2.0/24", false)] {
        let service =
            Service::new("web", fixture.endpoints).with_source_ranges([range.parse().unwrap()]);
        let state = ServiceState::new(1, [(web, service)]);
        proxy.resync(&state).await.unwrap();
        let answer = match TcpStream::connect((fixture.address, 30080)).await {
            Ok(mut stream) => read_line(&mut stream).await,
            Err(_) => None,
        };
        assert_eq!(answer.is_some(), admitted, "{range}");
    }
}

#[tokio::test]
async fn load_balancer_port_in_use_is_no_error_and_opens_once_it_is_free() {
    let (env, address) = (Env::real(), own_address());
    let (endpoint, proxy) = (server(&env).await, UserspaceProxy::new(&env, [address]));
    let service = Service::new("web", [endpoint]).with_kind(FrontendKind::LoadBalancer);
    let frontend = Frontend::address(address, Protocol::Tcp, 8080);
    let other_program = TcpListener::bind((address, 8080)).await.unwrap();
    let state = ServiceState::new(1, [(frontend, service)]);
    proxy.resync(&state).await.unwrap();
    let in_use = std::io::ErrorKind::AddrInUse;
    let blocked = BlockedPort::new("web", Protocol::Tcp, (address, 8080).into(), in_use);
    assert_eq!(proxy.blocked_ports().await, [blocked]);

    drop(other_program);
    proxy.verify().await.unwrap();
    assert_eq!(proxy.blocked_ports().await, []);
    let mut stream = TcpStream::connect((address, 8080)).await.unwrap();
    assert_eq!(read_line(&mut stream).await, Some(endpoint.to_string()));
}

#[tokio::test]
async fn load_balancer_takes_a_free_loopback_port_only_where_node_ports_answer() {
    let env = Env::real();
    let service = Service::new("web", [server(&env).await]).with_kind(FrontendKind::LoadBalancer);
    for (is_enabled, has_node_ports) in [(true, true), (true, false), (false, true)] {
        let node = own_address();
        let loopback = own_address();
        let proxy = UserspaceProxy::new(&env, [node]).with_loopback_balancers(is_enabled);
        let addresses =
            NodeAddresses::new([node]).with_node_ports(has_node_ports.then_some(loopback));
        proxy.set_node_addresses(&addresses).await.unwrap();
        let frontend = Frontend::address(node, Protocol::Tcp, 8080);
        let state = ServiceState::new(1, [(frontend, service.clone())]);

        let other_program = TcpListener::bind((loopback, 8080)).await.unwrap();
        proxy.resync(&state).await.unwrap();
        assert_eq!(proxy.blocked_ports().await, []);
        TcpStream::connect((node, 8080)).await.unwrap();

        drop(other_program);
        proxy.resync(&state).await.unwrap();
        let restarted = TcpListener::bind((loopback, 8080)).await.unwrap();

        drop(restarted);
        proxy.resync(&ServiceState::default()).await.unwrap();
        proxy.resync(&state).await.unwrap();
        let answers = TcpStream::connect((loopback, 8080)).await.is_ok();
        assert_eq!(answers, is_enabled && has_node_ports);
    }
}

#[tokio::test]
async fn load_balancer_leaves_the_port_of_its_endpoints_free_for_a_pod_on_this_node() {
    let address = own_address();
    let proxy = UserspaceProxy::new(&Env::real(), [address]);
    let service = Service::new("web", [SocketAddr::new(own_address(), 8080)]);
    let service = service.with_kind(FrontendKind::LoadBalancer);
    let frontend = Frontend::address(address, Protocol::Tcp, 8080);
    let state = ServiceState::new(1, [(frontend, service)]);
    proxy.resync(&state).await.unwrap();
    TcpListener::bind((address, 8080)).await.unwrap();
}

#[tokio::test]
async fn node_port_moves_to_new_addresses_and_keeps_its_connections() {
    let env = Env::real();
    let endpoint = server(&env).await;
    let (old, new) = (own_address(), own_address());
    let proxy = UserspaceProxy::new(&env, [old]);
    let node_port = Frontend::node_port(Protocol::Tcp, 30_080);
    let state = ServiceState::new(1, [(node_port, Service::new("web", [endpoint]))]);
    proxy.resync(&state).await.unwrap();
    let mut established = TcpStream::connect((old, 30_080)).await.unwrap();
    read_line(&mut established).await.unwrap();

    let addresses = NodeAddresses::new([old]).with_node_ports([new]);
    proxy.set_node_addresses(&addresses).await.unwrap();
    proxy.resync(&state).await.unwrap();

    let mut moved = TcpStream::connect((new, 30_080)).await.unwrap();
    assert_eq!(read_line(&mut moved).await, Some(endpoint.to_string()));
    assert!(TcpStream::connect((old, 30_080)).await.is_err());
    established.write_all(b"still\n").await.unwrap();
    assert_eq!(read_line(&mut established).await.as_deref(), Some("still"));
}

/// Sockets that record for whom they were made.
#[derive(Debug, Default)]
struct RecordedSockets(Mutex<Vec<(IpAddr, SocketAddr)>>);

#[async_trait]
impl EndpointSockets for RecordedSockets {
    async fn tcp(&self, client: IpAddr, to: SocketAddr) -> std::io::Result<tokio::net::TcpSocket> {
        self.0.lock().unwrap().push((client, to));
        LocalSockets.tcp(client, to).await
    }

    async fn udp(&self, client: IpAddr, to: SocketAddr) -> std::io::Result<std::net::UdpSocket> {
        LocalSockets.udp(client, to).await
    }
}

#[tokio::test]
async fn forwarder_uses_the_given_sockets_and_takes_a_port_once_it_is_free() {
    let env = Env::real();
    let target = server(&env).await;
    let sockets = Arc::new(RecordedSockets::default());
    let mut forwarder = PortForwarder::new(&env, sockets.clone());
    let port = SocketAddr::new(own_address(), 30_080);
    let wanted = BTreeMap::from([((Protocol::Tcp, port), target)]);

    let other_program = TcpListener::bind(port).await.unwrap();
    assert_eq!(forwarder.set(&wanted).await[0].0, port);
    drop(other_program);
    assert!(forwarder.set(&wanted).await.is_empty());

    let mut client = TcpStream::connect(port).await.unwrap();
    assert_eq!(read_line(&mut client).await, Some(target.to_string()));
    let from = client.local_addr().unwrap().ip();
    assert_eq!(*sockets.0.lock().unwrap(), [(from, target)]);

    forwarder.set(&BTreeMap::new()).await;
    assert!(TcpStream::connect(port).await.is_err());
}
