//! The reference plugins: Debian's release, and conda-forge's newer one.

use super::{
    lab::{DEBIAN, Host, isolated, sh},
    node::{Node, ranges},
};
use async_trait::async_trait;
use luthier_net::{
    AttachTarget, Bandwidth, ErrorKind, HostPort, NetworkPlugin, Protocol,
    testing::{self, attach},
};
use luthier_net_cni::Cni;
use serde_json::json;
use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

fn releases() -> [PathBuf; 2] {
    [DEBIAN.into(), luthier_lab::tools_dir().join("cni")]
}

#[derive(Debug)]
struct Fixture(Node, Mutex<Vec<Host>>);

#[async_trait]
impl attach::Fixture for Fixture {
    async fn open(&self) -> Arc<dyn NetworkPlugin> {
        Arc::new(self.0.open().await)
    }

    async fn place(&self, _: &str) -> AttachTarget {
        let host = Host::new();
        let place = host.place();
        self.1.lock().unwrap().push(host);
        place
    }

    async fn crash_and_reopen(&self) -> Option<Arc<dyn NetworkPlugin>> {
        Some(self.open().await)
    }
}

#[test]
fn bridge_plugin_passes_the_contract() {
    isolated(DEBIAN.as_ref(), async |node| {
        node.configure("1.1.0", &[node.main_plugin("bridge")]);
        let fixture = Fixture(node, Mutex::default());
        let report = testing::verify(attach::strict_test_cases(), &fixture).await;
        report.assert_passed();
        assert_eq!(fixture.0.reserved(), [""; 0]);
    });
}

async fn pod(cni: &Cni, name: &str) -> (Host, Vec<IpAddr>) {
    let host = Host::new();
    let attachment = cni.attach(&host.request(name)).await.unwrap();
    cni.check(&attachment).await.unwrap();
    (
        host,
        attachment.addresses.iter().map(|a| a.addr()).collect(),
    )
}

#[test]
fn pods_connect_with_bridge_ptp_and_macvlan_of_both_releases() {
    for plugins in releases() {
        for program in ["bridge", "ptp", "macvlan"] {
            isolated(&plugins, async |node| {
                sh("ip link add uplink up type veth peer name far; ip link set far up");
                node.configure("1.0.0", &[node.main_plugin(program)]);
                let cni = node.open().await;
                let ((a, from), (b, to)) = (pod(&cni, "a").await, pod(&cni, "b").await);
                let listener = b.enter(|| TcpListener::bind("0.0.0.0:80").unwrap());
                let address = SocketAddr::new(to[0], 80);
                a.enter(|| TcpStream::connect_timeout(&address, DELIVERY_TIMEOUT).unwrap());
                assert_eq!(listener.accept().unwrap().1.ip(), from[0], "{program}");
                b.enter(|| TcpStream::connect("127.0.0.1:80").unwrap());
                cni.teardown().await.unwrap();
                assert_eq!(node.reserved(), [""; 0]);
            });
        }
    }
}

#[test]
fn host_port_bandwidth_and_static_address_reach_a_chain_of_both_releases() {
    for plugins in releases() {
        isolated(&plugins, async |node| {
            let portmap = json!({"type": "portmap", "capabilities": {"portMappings": true}});
            let bandwidth = json!({"type": "bandwidth", "capabilities": {"bandwidth": true}});
            node.configure("1.0.0", &[node.main_plugin("bridge"), portmap, bandwidth]);
            let cni = node.open().await;
            let _plain = pod(&cni, "plain").await;
            let host = Host::new();
            let request = host
                .request("web")
                .with_address("10.42.0.77".parse().unwrap())
                .with_host_port(HostPort::new(Protocol::Tcp, 8080, 80))
                .with_bandwidth(Bandwidth::new(Some(8_000_000), Some(16_000_000)));
            let attachment = cni.attach(&request).await.unwrap();
            assert_eq!(attachment.addresses[0].to_string(), "10.42.0.77/24");
            cni.check(&attachment).await.unwrap();
            let _listener = host.enter(|| TcpListener::bind("0.0.0.0:80").unwrap());
            let address = "10.42.0.1:8080".parse().unwrap();
            TcpStream::connect_timeout(&address, DELIVERY_TIMEOUT).unwrap();
            let limits = sh("tc qdisc");
            assert!(
                limits.contains("rate 8Mbit") && limits.contains("rate 16Mbit"),
                "{limits}"
            );
            cni.teardown().await.unwrap();
            assert!(!sh("tc qdisc; iptables -t nat -S").contains("8080"));
            assert!(!sh("tc qdisc").contains("tbf"));
        });
    }
}

#[test]
fn dual_stack_pod_gets_an_address_of_each_pod_range() {
    isolated(DEBIAN.as_ref(), async |node| {
        node.configure("1.0.0", &[node.main_plugin("bridge")]);
        let cni = node.open().await;
        let both = ranges(&["fd00:42::/64", "10.42.0.0/24"]);
        cni.configure(&both).await.unwrap();
        let (_host, addresses) = pod(&cni, "a").await;
        assert_eq!(format!("{addresses:?}"), "[fd00:42::2, 10.42.0.2]");
    });
}

#[test]
fn results_of_old_versions_are_read() {
    for version in ["0.2.0", "0.3.1", "0.4.0"] {
        isolated(DEBIAN.as_ref(), async |node| {
            node.configure(version, &[node.main_plugin("bridge")]);
            let cni = node.open().await;
            let host = Host::new();
            let attachment = cni.attach(&host.request("a")).await.unwrap();
            let found = format!("{:?} {:?}", attachment.addresses, attachment.gateways);
            assert_eq!(found, "[10.42.0.2/24] [10.42.0.1]", "{version}");
        });
    }
}

#[test]
fn deleted_interface_and_changed_range_fail_check_and_are_repaired() {
    isolated(DEBIAN.as_ref(), async |node| {
        node.configure("0.3.1", &[node.main_plugin("ptp")]);
        let cni = node.open().await;
        let host = Host::new();
        let first = cni.attach(&host.request("a")).await.unwrap();
        host.enter(|| sh("ip link delete eth0"));
        let error = cni.check(&first).await.unwrap_err();
        assert!(matches!(error.kind, ErrorKind::NotAttached(_)), "{error}");
        let second = cni.attach(&host.request("a")).await.unwrap();
        cni.check(&second).await.unwrap();

        cni.configure(&ranges(&["10.42.9.0/24"])).await.unwrap();
        let error = cni.check(&second).await.unwrap_err();
        assert!(error.to_string().contains("no longer a pod range"));
        cni.attach(&host.request("a")).await.unwrap();
        assert_eq!(node.reserved(), ["10.42.9.2"]);
    });
}
