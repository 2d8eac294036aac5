//! The nftables dataplanes with many Services and many policies, without an API server.

use super::hosts::{self, Pod, SERVICE_RANGE, node_id};
use crate::{
    Outcome,
    measurements::{Measurements, median},
};
use ipnet::IpNet;
use luthier::{
    env::Env,
    net::{
        AllowRule, Frontend, PodPolicy, PolicyDataplane, PolicyDelta, PolicyState, PortRange,
        Protocol, Service, ServiceDataplane, ServiceDelta, ServiceState,
    },
};
use luthier_net_linux::{Nft, NftPolicies, NftServices};
use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

const POD_RANGE: &str = "10.42.0.0/22";
const CONNECTIONS: usize = 2001;
const CHANGES: u32 = 15;
const MANY_SERVICES: u32 = 30_000;
const POLICIES: u32 = 500;
const PEERS_PER_POLICY: u32 = 100;

/// Measures the time of `connect` from a pod to another through the last of 10 and of 10,000
/// Services.
pub(super) async fn latency(measurements: &mut Measurements) -> Outcome {
    let (env, directory) = (Env::real(), tempfile::tempdir()?);
    let options = hosts::options(&env, directory.path())?;
    let network = hosts::open(&env, options, &hosts::ranges(POD_RANGE.parse()?)?).await?;
    let (client, server) = (Pod::attach(&network).await?, Pod::attach(&network).await?);
    let listen = || Ok(TcpListener::bind((server.address, 0))?);
    let listener = server.namespace.run(listen)?;
    let dataplane = open_services(&env).await?;
    let (counts, mut times) = ([10, 10_000], [vec![], vec![]]);
    for round in 0..6 {
        let count = counts[round % 2];
        let mut state = services(count - 1);
        let last = Service::new("last", [listener.local_addr()?]);
        state.services.insert(frontend(count), last);
        dataplane.resync(&state).await?;
        let connect = |_| {
            let started = env.now();
            let _stream = TcpStream::connect((cluster_ip(count), 80))?;
            let time = env.now() - started;
            listener.accept()?;
            Ok(time)
        };
        let all = || (0..CONNECTIONS).map(connect).collect::<Outcome<Vec<_>>>();
        times[round % 2].extend(client.namespace.run(all)?);
    }
    let times = times.map(median);
    for (count, time) in counts.iter().zip(times) {
        let name = format!("net: first packet: {count} Services");
        measurements.add(name, time.as_secs_f64() * 1e6, "µs");
    }
    let ratio = times[1].div_duration_f64(times[0]);
    measurements.ratio("net: first packet: 10000 to 10 Services", ratio);
    Ok(())
}

/// Loads and changes 30,000 Services of three endpoints.
pub(super) async fn many_services(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let (dataplane, before) = (open_services(&env).await?, Memory::read()?);
    let (state, started) = (services(MANY_SERVICES), env.now());
    dataplane.resync(&state).await?;
    let load = env.now() - started;
    let mut changes = vec![];
    for n in 1..=CHANGES {
        let set = [(frontend(n * 331), Some(service(MANY_SERVICES + n)))];
        let delta = ServiceDelta::new(n.into(), (n + 1).into(), set);
        let started = env.now();
        dataplane.apply(&delta).await?;
        changes.push(env.now() - started);
    }
    let name = format!("{MANY_SERVICES} Services");
    report(measurements, &name, load, changes, &before)
}

/// Loads and changes 500 policies, each for one pod and with 100 peers of its own.
pub(super) async fn many_policies(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let dataplane = NftPolicies::open(&env, Nft::find(&env)?, node_id())?;
    let before = Memory::read()?;
    // Every other address, so that no two peers merge into a range.
    let peers = |list: u32| {
        let peer = |n| IpNet::from(offset([10, 100, 0, 0], 2 * (list * PEERS_PER_POLICY + n)));
        Vec::from_iter((0..PEERS_PER_POLICY).map(peer))
    };
    let mut state = PolicyState::new(1);
    for n in 0..POLICIES {
        let ports = PortRange::new(Protocol::Tcp, 80, 80);
        let rule = AllowRule::peers(n.to_string()).with_ports(ports);
        let policy = PodPolicy::new(Some(vec![rule]), None);
        state = state.with_peers(n.to_string(), peers(n));
        state = state.with_pod(offset([10, 42, 0, 2], n), policy);
    }
    let started = env.now();
    dataplane.resync(&state).await?;
    let load = env.now() - started;
    let mut changes = vec![];
    for n in 1..=CHANGES {
        let mut list = peers(n);
        list[0] = peers(POLICIES + n)[0];
        let delta = PolicyDelta::new(n.into(), (n + 1).into());
        let (delta, started) = (delta.with_peers(n.to_string(), Some(list)), env.now());
        dataplane.apply(&delta).await?;
        changes.push(env.now() - started);
    }
    let name = format!("{POLICIES} policies");
    report(measurements, &name, load, changes, &before)
}

fn report(
    measurements: &mut Measurements,
    name: &str,
    load: Duration,
    changes: Vec<Duration>,
    before: &Memory,
) -> Outcome {
    let now = Memory::read()?;
    measurements.time(format!("net: {name}: load"), load);
    measurements.time(format!("net: {name}: change one"), median(changes));
    let (process, kernel) = (now.process - before.process, now.kernel - before.kernel);
    measurements.add(format!("net: {name}: process memory"), process, "MB");
    measurements.add(format!("net: {name}: kernel memory"), kernel, "MB");
    Ok(())
}

/// Memory in megabytes.
struct Memory {
    /// The resident memory of this process.
    process: f64,
    /// The machine's slabs that cannot be reclaimed, where nftables keeps its elements.
    kernel: f64,
}

impl Memory {
    fn read() -> Outcome<Self> {
        let read = |file, field| crate::process::megabytes(&fs::read_to_string(file)?, field);
        Ok(Self {
            process: read("/proc/self/status", "VmRSS")?,
            kernel: read("/proc/meminfo", "SUnreclaim")?,
        })
    }
}

async fn open_services(env: &Env) -> Outcome<NftServices> {
    let dataplane = NftServices::open(env, Nft::find(env)?, node_id(), [])?;
    let (pods, services) = (POD_RANGE.parse()?, SERVICE_RANGE.parse()?);
    dataplane.set_ranges(vec![pods], vec![services]).await?;
    Ok(dataplane)
}

fn services(count: u32) -> ServiceState {
    ServiceState::new(1, (1..=count).map(|n| (frontend(n), service(n))))
}

fn service(n: u32) -> Service {
    let endpoint = |second| SocketAddr::new(offset([10, second, 0, 0], n), 8080);
    Service::new(format!("default/s{n}"), [100, 101, 102].map(endpoint))
}

fn frontend(n: u32) -> Frontend {
    Frontend::address(cluster_ip(n), Protocol::Tcp, 80)
}

fn cluster_ip(n: u32) -> IpAddr {
    offset([10, 43, 0, 0], n)
}

fn offset(base: [u8; 4], n: u32) -> IpAddr {
    Ipv4Addr::from_bits(u32::from_be_bytes(base) + n).into()
}
