//! The throughput of one TCP stream through the mesh in userspace, and through wireguard-go.
//!
//! Both run between hosts on one link, with an MTU of 1420. Only the mesh has nftables rules and
//! connection tracking in its path.

use luthier_env::Env;
use luthier_lab::{Network, Outcome, Topology, WireGuardGo};
use luthier_net::{NodeRoute, Overlay};
use luthier_net_linux::{Nft, NodeId};
use luthier_net_wireguard::{DEFAULT_PORT, Implementation, PeerPath, WireGuard, WireGuardOptions};
use std::{
    io::{Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    path::Path,
    thread,
    time::Duration,
};

/// The least that the mesh must carry, as a share of what wireguard-go does.
pub const MIN_RATIO: f64 = 0.8;
/// The measurements of each path, of which the median counts.
pub const ROUNDS: usize = 9;

const ROUND_TIME: Duration = Duration::from_millis(500);
const BUFFER_BYTES: usize = 256 << 10;
const PATH_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Hosts 0 to 2 are in the mesh, and 1 reaches 2 only through 0. The others run wireguard-go.
const MESH_HOSTS: usize = 3;

/// Median rates, in Gbit/s.
#[derive(Clone, Copy, Debug)]
pub struct Rates {
    /// Between two nodes of the mesh.
    pub direct: f64,
    /// Between two nodes of the mesh, through a third.
    pub relayed: f64,
    /// Between two hosts with wireguard-go.
    pub wireguard_go: f64,
}

impl Rates {
    /// Returns the share of wireguard-go's rate that the mesh carries.
    pub fn ratio(self) -> f64 {
        self.direct / self.wireguard_go
    }
}

/// Takes the measurements, in network namespaces of their own.
///
/// # Errors
/// Fails without root, nftables, iproute2 or wireguard-go.
pub fn measure() -> Outcome<Rates> {
    let done = thread::scope(|scope| scope.spawn(measure_isolated).join());
    done.map_err(|_| "the benchmark panicked")?
}

fn measure_isolated() -> Outcome<Rates> {
    let hosts = Network::enter_with(MESH_HOSTS + 2, Topology::Link)?;
    let directory = tempfile::tempdir()?;
    let env = on_host(&hosts, 0, async || Ok(Env::real()))?;
    let _mesh = start_mesh(&env, &hosts, directory.path())?;
    let _reference = start_wireguard_go(&hosts, directory.path())?;

    // The paths take turns, so that other load on the machine affects all alike.
    let mut rates = <[Vec<f64>; 3]>::default();
    for _ in 0..ROUNDS {
        for (rates, (from, to)) in rates.iter_mut().zip([(0, 1), (1, 2), (3, 4)]) {
            let listener = hosts.within(to, || TcpListener::bind((tunnel_address(to), 0)))??;
            let address = listener.local_addr()?;
            let sender = hosts.within(from, || TcpStream::connect(address))??;
            rates.push(gigabits_per_second(&env, sender, listener.accept()?.0)?);
        }
    }
    let [direct, relayed, wireguard_go] = rates.map(median);
    Ok(Rates {
        direct,
        relayed,
        wireguard_go,
    })
}

/// Returns the middle one of some rates.
pub fn median(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates[rates.len() / 2]
}

/// Sends over a connection for half a second, and returns the rate at which the data arrived.
///
/// # Errors
/// Fails if the connection does.
pub fn gigabits_per_second(
    env: &Env,
    mut sender: TcpStream,
    mut receiver: TcpStream,
) -> Outcome<f64> {
    thread::scope(|scope| {
        // It ends with an error when the receiver closes its socket.
        scope.spawn(move || {
            let data = vec![0; BUFFER_BYTES];
            while sender.write_all(&data).is_ok() {}
        });

        let mut buffer = vec![0; BUFFER_BYTES];
        let mut bytes = 0;
        let started = env.now();
        while env.now() - started < ROUND_TIME {
            bytes += receiver.read(&mut buffer)?;
        }
        let seconds = (env.now() - started).as_secs_f64();
        drop(receiver);
        Ok(bytes as f64 * 8.0 / 1e9 / seconds)
    })
}

fn tunnel_address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 42, host as u8, 0)
}

/// Runs `work` on a runtime whose threads are on `host`.
fn on_host<T: Send>(
    hosts: &Network,
    host: usize,
    work: impl AsyncFnOnce() -> Outcome<T> + Send,
) -> Outcome<T> {
    hosts.within(host, || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build()?.block_on(work())
    })?
}

fn start_mesh(env: &Env, hosts: &Network, directory: &Path) -> Outcome<Vec<WireGuard>> {
    let nft = Nft::find(env)?;
    let mut nodes = vec![];
    let mut routes = vec![];
    for host in 0..MESH_HOSTS {
        let pods = vec![format!("{}/24", tunnel_address(host)).parse()?];
        let mut own = NodeRoute::new(format!("node-{host}"), pods, vec![hosts.ipv4(host).into()]);
        let cluster = vec!["10.42.0.0/16".parse()?];
        let options = WireGuardOptions::new(NodeId::new(1), directory.join(&own.node), cluster)
            .with_implementation(Implementation::Userspace);
        nodes.push(on_host(hosts, host, async || {
            let node = WireGuard::open(env, options, nft.clone()).await?;
            let published = node.configure(&own).await?.into_iter();
            own.annotations = published.filter_map(|(k, v)| Some((k, v?))).collect();
            Ok(node)
        })?);
        routes.push(own);
    }

    let wall = format!(
        "table ip wall {{ chain input {{ type filter hook input priority 0; ip saddr {} drop; }}; }}",
        hosts.ipv4(2)
    );
    on_host(hosts, 1, async || Ok(nft.run(&wall).await?))?;
    for (host, node) in nodes.iter().enumerate() {
        on_host(hosts, host, async || Ok(node.reconcile(&routes).await?))?;
    }
    for (host, node) in nodes.iter().enumerate() {
        on_host(hosts, host, async || {
            env.timeout(PATH_TIMEOUT, connected(env, node)).await?
        })?;
    }
    Ok(nodes)
}

async fn connected(env: &Env, node: &WireGuard) -> Outcome {
    while node
        .status()
        .await?
        .peers
        .iter()
        .any(|peer| peer.path == PeerPath::None)
    {
        env.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn start_wireguard_go(hosts: &Network, directory: &Path) -> Outcome<Vec<WireGuardGo>> {
    let start = |identity: usize| -> Outcome<WireGuardGo> {
        let host = MESH_HOSTS + identity;
        let address = format!("{}/16", tunnel_address(host));
        let log = directory.join(format!("wireguard-go-{identity}.log"));
        let program = hosts.within(host, || WireGuardGo::start(identity, &address, &log))??;

        let other = MESH_HOSTS + 1 - identity;
        let endpoint = (hosts.ipv4(other), DEFAULT_PORT).into();
        let range = format!("{}/24", tunnel_address(other));
        program.add_peer(WireGuardGo::public_key(1 - identity), endpoint, &range)?;
        Ok(program)
    };
    (0..2).map(start).collect()
}
