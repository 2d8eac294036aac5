//! The configurations of the CNI page: `luthier` as a plugin, and the reference plugins.

use crate::wait::WAIT_TIMEOUT;
use luthier::{
    env::Env,
    net::{
        AttachKey, AttachRequest, AttachTarget, Bandwidth, ErrorKind, HostPort, NetworkPlugin,
        NodeRanges, Protocol,
    },
    net_cni::{Cni, CniOptions},
};
use luthier_lab::{isolate, manual::block, output, require, within};
use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    net::{SocketAddr, TcpListener, TcpStream},
    os::{fd::AsRawFd, unix::fs::symlink},
    path::Path,
    process::Command,
};

const REFERENCE_PLUGINS: &str = "/usr/lib/cni";

/// Runs `test` in a new network namespace, on the list that `list` returns for a data directory.
pub(crate) fn with_network(
    list: impl FnOnce(&Path) -> Value + Send,
    test: impl AsyncFnOnce(Cni) + Send,
) {
    require::root();
    require::programs(&["ip", "nft", "iptables"]);
    require::program(&format!("{REFERENCE_PLUGINS}/bridge"));

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    symlink(env!("CARGO_BIN_EXE_luthier"), path.join("luthier")).unwrap();
    fs::write(
        path.join("pods.conflist"),
        list(&path.join("data")).to_string(),
    )
    .unwrap();
    let options = CniOptions::new(path.join("cache"))
        .with_conf_dir(path)
        .with_bin_dirs([path, Path::new(REFERENCE_PLUGINS)]);
    let run = || {
        isolate().unwrap();
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(async {
            let cni = Cni::open(&Env::real(), options).await.unwrap();
            let ranges = NodeRanges::new(vec!["10.42.0.0/24".parse().unwrap()]);
            cni.configure(&ranges).await.unwrap();
            test(cni).await;
        });
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap());
}

fn namespace() -> File {
    let create = || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        File::open("/proc/thread-self/ns/net").unwrap()
    };
    std::thread::scope(|scope| scope.spawn(create).join().unwrap())
}

fn request(name: &str, pod: &File) -> AttachRequest {
    let path = format!("/proc/{}/fd/{}", std::process::id(), pod.as_raw_fd());
    AttachRequest::new(
        AttachKey::new("pods", name, "eth0"),
        AttachTarget::Netns(path.into()),
    )
}

fn ip(arguments: &str) -> String {
    output(Command::new(require::program("ip")).args(arguments.split(' '))).unwrap()
}

/// Attaches two pods at once, connects them and a host port, and removes them.
async fn exercise(cni: Cni) {
    cni.status().await.unwrap();
    let (client, server) = (namespace(), namespace());
    let limited = request("server", &server)
        .with_host_port(HostPort::new(Protocol::Tcp, 8080, 80))
        .with_bandwidth(Bandwidth::new(Some(8_000_000), None));
    let plain = request("client", &client);
    let (from, to) = tokio::join!(cni.attach(&plain), cni.attach(&limited));
    let (from, to) = (from.unwrap(), to.unwrap());
    let listener = within(&server, || TcpListener::bind("0.0.0.0:80").unwrap()).unwrap();
    let connect = |address| TcpStream::connect_timeout(&address, WAIT_TIMEOUT).unwrap();
    let address = SocketAddr::new(to.addresses[0].addr(), 80);
    let _stream = within(&client, || connect(address)).unwrap();
    assert_eq!(listener.accept().unwrap().1.ip(), from.addresses[0].addr());
    connect("10.42.0.1:8080".parse().unwrap());
    assert!(ip("link").contains("qdisc tbf"));

    assert_eq!(cni.gc(&[to.key.clone()].into()).await.unwrap(), [from.key]);
    cni.check(&to).await.unwrap();
    cni.teardown().await.unwrap();
    assert_eq!(ip("link show type veth"), "");
}

fn luthier_list(data: &Path, fields: &Value) -> Value {
    let mut list: Value = serde_json::from_str(&block("cni-luthier-plugin").text).unwrap();
    list["plugins"][0]["dataDir"] = json!(data);
    for (name, value) in fields.as_object().unwrap() {
        list["plugins"][0][name] = value.clone();
    }
    list
}

#[test]
fn luthier_as_a_cni_plugin_connects_pods() {
    for mode in ["ptp", "bridge"] {
        with_network(|data| luthier_list(data, &json!({"mode": mode})), exercise);
    }
}

#[test]
fn luthier_as_a_cni_plugin_names_a_wrong_field() {
    for (fields, expected) in [
        (
            json!({"ipam": {"type": "luthier"}}),
            "replace ipam with subnets",
        ),
        (json!({"mode": "tap"}), "must be ptp, bridge or macvlan"),
        (json!({"mode": "macvlan"}), "needs nodeAddresses"),
        (json!({"mtu": 9}), "mtu 9"),
        (json!({"subnets": []}), "no pod range"),
    ] {
        let test = async |cni: Cni| {
            let error = cni.status().await.unwrap_err();
            assert!(matches!(error.kind, ErrorKind::NotReady(_)), "{error}");
            assert!(error.to_string().contains(expected), "{error}");
        };
        with_network(|data| luthier_list(data, &fields), test);
    }
}

#[test]
fn documented_list_of_reference_cni_plugins_connects_pods() {
    let list = |data: &Path| {
        let mut list: Value = serde_json::from_str(&block("cni-reference-plugins").text).unwrap();
        list["plugins"][0]["ipam"]["dataDir"] = json!(data);
        list
    };
    with_network(list, exercise);
}
