//! The throughput of one TCP stream: on loopback, between pods of one node, and between nodes.

use super::hosts::{self, Namespace, Pod, node_id};
use crate::{Outcome, measurements::Measurements};
use ipnet::IpNet;
use luthier::{
    env::Env,
    net::{NodeRoute, Overlay},
};
use luthier_bench_wireguard::{ROUNDS, median};
use luthier_lab::{Network, Topology, output};
use luthier_net_linux::{HostGateway, Nft, Vxlan};
use std::{
    net::{IpAddr, Ipv4Addr, TcpListener, TcpStream},
    process::Command,
};

pub(super) async fn run(measurements: &mut Measurements) -> Outcome {
    let (env, directory) = (Env::real(), tempfile::tempdir()?);
    let options = hosts::options(&env, directory.path())?;
    let network = hosts::open(&env, options, &hosts::ranges(pod_range(0)?)?).await?;
    let local = [Pod::attach(&network).await?, Pod::attach(&network).await?];
    let alone = Pod {
        namespace: Namespace::new()?,
        address: Ipv4Addr::LOCALHOST.into(),
    };
    let up = ["link", "set", "lo", "up"];
    alone
        .namespace
        .run(|| output(Command::new("ip").args(up)))?;
    let (_hosts, direct) = two_nodes(false)?;
    let (_hosts, tunnelled) = two_nodes(true)?;
    let paths = [
        ("loopback", &alone, &alone),
        ("one node", &local[0], &local[1]),
        ("host-gw", &direct[0], &direct[1]),
        ("VXLAN", &tunnelled[0], &tunnelled[1]),
    ];
    // The paths take turns, so that other load on the machine affects all alike.
    let mut rates = <[Vec<f64>; 4]>::default();
    for _ in 0..ROUNDS {
        for (rates, (_, from, to)) in rates.iter_mut().zip(paths) {
            rates.push(gigabits_per_second(&env, from, to)?);
        }
    }
    let rates = rates.map(median);
    for ((name, ..), rate) in paths.iter().zip(rates) {
        measurements.add(format!("net: TCP: {name}"), rate, "Gbit/s");
    }
    measurements.ratio("net: TCP: one node to loopback", rates[1] / rates[0]);
    measurements.ratio("net: TCP: VXLAN to host-gw", rates[3] / rates[2]);
    Ok(())
}

fn pod_range(host: usize) -> Outcome<IpNet> {
    Ok(format!("10.42.{host}.0/24").parse()?)
}

/// Returns two hosts on one link, and a pod on each.
fn two_nodes(vxlan: bool) -> Outcome<(Network, Vec<Pod>)> {
    let hosts = Namespace::new()?.run(|| Network::enter_with(2, Topology::Link))?;
    let mut routes = vec![];
    for host in 0..2 {
        let (name, address) = (format!("node-{host}"), hosts.ipv4(host).into());
        routes.push(NodeRoute::new(name, vec![pod_range(host)?], vec![address]));
    }
    // The first round publishes each node's tunnel end, and the second one uses both.
    let mut pods = vec![];
    for host in [0, 1, 0] {
        let peer = routes[1 - host].clone();
        let (own, attach) = (&mut routes[host], pods.len() == host);
        let configure = || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build()?;
            runtime.block_on(node(own, peer, vxlan, attach))
        };
        pods.extend(hosts.within(host, configure)??);
    }
    Ok((hosts, pods))
}

/// Sets up the routes of the current namespace, and if `attach` its pod network with one pod.
async fn node(
    own: &mut NodeRoute,
    peer: NodeRoute,
    vxlan: bool,
    attach: bool,
) -> Outcome<Option<Pod>> {
    let (env, directory) = (Env::real(), tempfile::tempdir()?);
    let mut options = hosts::options(&env, directory.path())?.with_node_address(own.via[0]);
    let overlay: Box<dyn Overlay> = if vxlan {
        let vxlan = Vxlan::new(&env, node_id(), own.via.clone()).with_nft(Nft::find(&env)?);
        options = options.with_mtu(vxlan.pod_mtu().await?);
        Box::new(vxlan)
    } else {
        Box::new(HostGateway::new(&env, node_id()))
    };
    let published = overlay.configure(own).await?.into_iter();
    own.annotations = published.filter_map(|(k, v)| Some((k, v?))).collect();
    overlay.reconcile(std::slice::from_ref(&peer)).await?;
    if !attach {
        return Ok(None);
    }
    let ranges = hosts::ranges(own.pods[0])?.with_peers(vec![peer]);
    let network = hosts::open(&env, options, &ranges).await?;
    Pod::attach(&network).await.map(Some)
}

fn gigabits_per_second(env: &Env, from: &Pod, to: &Pod) -> Outcome<f64> {
    let address: IpAddr = to.address;
    let listener = to.namespace.run(|| Ok(TcpListener::bind((address, 0))?))?;
    let connect = || Ok(TcpStream::connect(listener.local_addr()?)?);
    let sender = from.namespace.run(connect)?;
    luthier_bench_wireguard::gigabits_per_second(env, sender, listener.accept()?.0)
}
