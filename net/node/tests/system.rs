//! A managed network in a namespace of its own.
#![allow(clippy::unwrap_used, reason = "tests")]

use luthier_env::Env;
use luthier_lab::{Network, output, require};
use luthier_net::{AttachKey, AttachRequest, AttachTarget, NodeRoute, Protocol};
use luthier_net_node::{Backend, ManagedNetwork, NetworkOptions, NodeId, Topology};
use std::{
    net::{SocketAddr, TcpListener, TcpStream},
    process::Command,
    time::Duration,
};

async fn until(env: &Env, what: &str, mut holds: impl FnMut() -> bool) {
    let attempts = async {
        while !holds() {
            env.sleep(Duration::from_millis(100)).await;
        }
    };
    let ended = env.timeout(Duration::from_secs(60), attempts).await;
    ended.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}

#[test]
fn backend_is_served_through_a_closed_firewall_and_a_restart_and_purge_leaves_nothing() {
    require::root();
    require::programs(&["dig", "ip", "nft"]);

    // The switch is the node, and its two hosts become pods.
    let lab = Network::enter(2).unwrap();
    let run = |host, line: &str| output(lab.command(host).args(line.split(' ')));
    let nft = |script: &str| output(Command::new("nft").arg(script)).unwrap();
    for pod in 0..2 {
        run(pod, "ip link delete eth0").unwrap();
    }
    nft("add table inet filter");
    for hook in ["input", "forward"] {
        nft(&format!(
            "add chain inet filter {hook} {{ type filter hook {hook} priority 0; policy drop; }}"
        ));
    }
    let machine = || {
        (
            nft("list ruleset"),
            run(2, "ip -brief link").unwrap().lines().count(),
        )
    };
    let before = machine();

    let directory = tempfile::tempdir().unwrap();
    let options = NetworkOptions::new(NodeId::new(std::process::id()), directory.path())
        .with_service_ranges(vec!["10.43.0.0/16".parse().unwrap()])
        .with_dns("test", vec![[10, 43, 0, 10].into()]);
    let own = NodeRoute::new("a", vec!["10.42.0.0/24".parse().unwrap()], vec![]);
    let topology = Topology::new(own, vec![]);

    let service = SocketAddr::from(([10, 43, 0, 80], 80));
    let _listener = lab.within(1, || TcpListener::bind("0.0.0.0:8080").unwrap());
    let connect = || TcpStream::connect_timeout(&service, Duration::from_secs(1)).is_ok();
    let connects = |pod| lab.within(pod, connect).unwrap();
    let lookup =
        || run(0, "dig +time=1 +tries=1 @10.43.0.10 web.default.svc.test").unwrap_or_default();

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let env = Env::real();
        let start = || ManagedNetwork::start(&env, options.clone(), topology.clone());
        let network = start().await.unwrap();
        let mut addresses = Vec::new();
        for pod in 0..2 {
            let key = AttachKey::new("test", pod.to_string(), "eth0");
            let request = AttachRequest::new(key, AttachTarget::Netns(lab.path(pod).into()));
            addresses.push(network.plugin().attach(&request).await.unwrap().addresses[0].addr());
        }
        let web = Backend::new(vec![addresses[1]]).with_service_port(Protocol::Tcp, service, 8080);
        network
            .replace_backends([("web".to_owned(), web)].into())
            .unwrap();
        until(&env, "the name", || lookup().contains("10.43.0.80")).await;
        until(&env, "the service", || connects(0) && connects(1)).await;

        network.stop().await;
        let network = start().await.unwrap();
        until(&env, "the saved name", || lookup().contains("10.43.0.80")).await;
        assert!(connects(0));

        network.replace_backends([].into()).unwrap();
        assert!(lookup().contains("NXDOMAIN"));
        until(&env, "the service's removal", || !connects(0)).await;

        network.stop().await;
        ManagedNetwork::purge(&env, &options).await.unwrap();
    });
    assert_eq!(machine(), before);
}
