//! Ranges that change under running agents, or that a machine uses otherwise.

use super::{Fleet, SERVER, until};
use crate::App;
use luthier::{
    fleet::{Env, Machine, Server},
    store::{Put, Store, StoreExt, Txn},
};
use luthier_lab::Topology;
use std::{path::Path, time::Duration};

const RANGES: [&str; 2] = ["10.88.1.0/24", "10.88.2.0/24"];

/// Gives each agent the other's range, in the directory of a stopped server.
async fn swap_ranges(directory: &Path) {
    let machine = Machine::real(&Env::real(), directory);
    let builder =
        Server::builder::<App>(&machine, SERVER).with_agent_timeout(Duration::from_secs(300));
    let server = builder.start().await.unwrap();

    let key = |range: &str| format!("fleet/network/ranges/{range}");
    let mut swap = Txn::new();
    for [from, to] in [RANGES, [RANGES[1], RANGES[0]]] {
        let lease = server.store().get(key(from)).await.unwrap().unwrap();
        let moved = String::from_utf8_lossy(&lease.value).replace(from, to);
        swap = swap.then(Put::new(key(to), moved));
    }
    server.store().txn(swap).await.unwrap();
    server.stop().await;
}

#[test]
fn agents_whose_ranges_change_keep_their_containers_reachable_without_a_restart() {
    let mut fleet = Fleet::new(Topology::Link, &[]);
    let before = fleet.connect();
    let mut gateways = ["10.88.1.1/", "10.88.2.1/"];
    if fleet.on(1, "ip address").contains(gateways[0]) {
        gateways.reverse();
    }

    fleet.kill(0);
    let directory = fleet.directory(0);
    let swap = || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(swap_ranges(&directory));
    };
    fleet.network.within(0, swap).unwrap();
    fleet.start(0);

    for (host, gateway) in [1, 2].into_iter().zip(gateways) {
        until(gateway, || fleet.on(host, "ip address"));
    }
    assert_eq!(fleet.answers(), before);
}

#[test]
fn agent_with_its_address_inside_the_range_reports_that_and_adds_no_route() {
    let mut fleet = Fleet::new(Topology::Routed, &["--range", "10.77.2.0/23"]);
    let before = fleet.on(2, "ip route");

    fleet.start(2);

    let cause = format!("by this machine's address {}", fleet.network.ipv4(2));
    until(&cause, || fleet.daemons[2].as_ref().unwrap().log());
    assert_eq!(fleet.on(2, "ip route"), before);
    assert_eq!(fleet.on(2, "nft list tables"), "");
}
