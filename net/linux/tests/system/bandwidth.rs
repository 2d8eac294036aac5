//! Bandwidth limits on one veth pair.

use crate::{
    private::{
        bandwidth::{set, sweep},
        netlink::Netlink,
        node_id::NodeId,
    },
    vxlan::lab::{DELIVERY_TIMEOUT, Host},
};
use luthier_env::Env;
use luthier_lab::require;
use std::{
    io::{self, Read, Write},
    time::Duration,
};

const VETH: &str = "l00000001000002";
const IFB: &str = "i00000001000002";
/// One megabyte a second, of which the bucket holds a tenth.
const LIMIT_BITS_PER_SECOND: u64 = 8_000_000;
const TRANSFER_BYTES: usize = 400_000;
const MIN_TRANSFER_TIME: Duration = Duration::from_millis(290);

fn node_and_pod() -> (Host, Host) {
    require::program("tc");
    let node = Host::new();
    let pod = node.connect(VETH);
    node.sh(&format!("ip address add 10.42.0.1/24 dev {VETH}"));
    pod.sh("ip address add 10.42.0.2/24 dev eth0");
    (node, pod)
}

fn limit(node: &Host, ingress: Option<u64>, egress: Option<u64>) -> io::Result<()> {
    node.enter(|| {
        let netlink = Netlink::open()?;
        set(&netlink, &netlink.existing_link(VETH)?, ingress, egress)
    })
}

fn transfer_time(from: &Host, to: &Host, address: &str) -> Duration {
    let (mut client, mut server) = from.dial(to, address);
    server.set_read_timeout(Some(DELIVERY_TIMEOUT)).unwrap();
    from.run(async || {
        let env = Env::real();
        let start = env.now();
        std::thread::scope(|scope| {
            scope.spawn(|| client.write_all(&vec![0; TRANSFER_BYTES]).unwrap());
            server.read_exact(&mut vec![0; TRANSFER_BYTES]).unwrap();
        });
        env.now() - start
    })
}

#[test]
fn each_limit_slows_its_direction_from_outside_the_pod() {
    let (node, pod) = node_and_pod();
    limit(&node, Some(LIMIT_BITS_PER_SECOND), None).unwrap();
    assert!(transfer_time(&node, &pod, "10.42.0.2") >= MIN_TRANSFER_TIME);
    limit(&node, None, Some(LIMIT_BITS_PER_SECOND)).unwrap();
    assert!(transfer_time(&pod, &node, "10.42.0.1") >= MIN_TRANSFER_TIME);
    assert_eq!(pod.sh("tc qdisc show").matches("noqueue").count(), 2);
}

#[test]
fn limits_are_replaced_repaired_and_removed() {
    let (node, pod) = node_and_pod();
    let list = || node.sh(&format!("tc qdisc show; tc filter show dev {VETH} ingress"));
    let unlimited = list();
    limit(&node, Some(1_000), Some(1_000_000_000_000_000)).unwrap();
    node.sh(&format!("ip link delete {IFB}"));
    for _ in 0..2 {
        limit(&node, Some(2_000_000), Some(40_000_000_000)).unwrap();
        let listing = list();
        for once in ["rate 2Mbit", "rate 40Gbit", "mirred"] {
            assert_eq!(listing.matches(once).count(), 1, "{listing}");
        }
    }
    pod.dial(&node, "10.42.0.1");
    limit(&node, None, None).unwrap();
    assert_eq!(list(), unlimited);
    let refused = limit(&node, Some(0), None).unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::InvalidInput);
}

#[test]
fn sweep_deletes_only_own_interfaces_whose_veth_is_gone() {
    let (node, _pod) = node_and_pod();
    limit(&node, None, Some(LIMIT_BITS_PER_SECOND)).unwrap();
    let left_by = |id| {
        node.enter(|| sweep(&Netlink::open().unwrap(), NodeId::new(id)).unwrap());
        node.sh("ip -o link").contains(IFB)
    };
    assert!(left_by(1));
    node.sh(&format!("ip link delete {VETH}"));
    assert!(left_by(2));
    assert!(!left_by(1));
}
