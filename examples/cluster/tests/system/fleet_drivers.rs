//! Host programs, containerd, Docker, CNI plugins, the bridge and macvlan under a fleet's driver.
//! The fleet example runs the built-in runtime and the ptp network.

use crate::cni_binary::with_network;
use futures::FutureExt;
use luthier::{
    env::Env,
    net::{NetworkPlugin, NodeRanges},
    net_linux::{Mode, Nft, NodeId, PodNetwork, PodNetworkOptions},
    orchestrator::fleet::{ContainerSpec, Containers, Driver, State},
    runtime::{ContainerConfig, ProcessOptions, ProcessRuntime, Shim, cgroup::Cgroup},
    runtime_cri::{CriOptions, CriRuntime},
    runtime_docker::{DockerOptions, DockerRuntime},
};
use luthier_lab::{
    Image,
    containerd::Containerd,
    dockerd::{Dockerd, PAUSE_IMAGE},
    isolate, output, require, wait,
};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    panic::AssertUnwindSafe,
    path::Path,
    process::Command,
    sync::Arc,
    time::Duration,
};
use tempfile::TempDir;

const IMAGE: &str = "docker.io/library/busybox:test";
const OWN_NETWORK: &str = "/proc/thread-self/ns/net";
/// An address in the test's own network namespace. Nothing is pulled, since the image is imported.
const MIRROR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 5000);
const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test]
async fn fleet_runs_and_adopts_host_programs() {
    run_host_programs(None).await;
}

#[tokio::test]
async fn fleet_attaches_runs_to_a_bridge_and_to_macvlans() {
    isolate().unwrap();
    for line in [
        "link add uplink type veth peer name switch",
        "address add 192.0.2.1/24 dev uplink",
        "link set uplink up",
        "link set switch up",
    ] {
        output(Command::new(require::program("ip")).args(line.split(' '))).unwrap();
    }

    let env = Env::real();
    for mode in [Mode::Bridge, Mode::Macvlan] {
        let directory = TempDir::new().unwrap();
        let options = PodNetworkOptions::new(NodeId::new(1), directory.path().join("network"))
            .with_mode(mode)
            .with_node_addresses(vec![[192, 0, 2, 1].into()])
            .with_nft(Nft::find(&env).unwrap());
        let network = Arc::new(PodNetwork::open(&env, options).await.unwrap());
        let ranges = NodeRanges::new(vec!["10.42.0.0/24".parse().unwrap()]);
        network.configure(&ranges).await.unwrap();

        run_host_programs(Some(network.clone())).await;
        assert_eq!(network.gc(&BTreeSet::new()).await.unwrap(), []);
        network.teardown().await.unwrap();
    }
}

async fn run_host_programs(network: Option<Arc<PodNetwork>>) {
    let env = Env::real();
    let (directory, name) = scratch();
    let shim = Shim::Path(env!("CARGO_BIN_EXE_luthier").into());
    let options = ProcessOptions::new(directory.path().join(name))
        .with_shim(shim)
        .with_pod_network(network.is_some());

    let open = async || {
        let runtime = ProcessRuntime::open(env.clone(), options.clone()).await;
        let containers = Containers::new(runtime.unwrap());
        match &network {
            Some(network) => containers.with_network(network.clone()),
            None => containers,
        }
    };
    let outcome = AssertUnwindSafe(exercise("host:/bin/sh", network.iter().count(), open))
        .catch_unwind()
        .await;
    ProcessRuntime::purge(&env, &options).await.unwrap();
    outcome.unwrap();
}

#[tokio::test]
async fn fleet_runs_and_adopts_containers_of_containerd() {
    assert_eq!(Containerd::missing(), None);
    isolate().unwrap();
    let env = Env::real();
    let (directory, name) = scratch();
    let daemon = Containerd::start(&directory.path().join("cri"), OWN_NETWORK, MIRROR).unwrap();
    daemon.use_reference_plugins("10.88.0.0/24").unwrap();
    daemon.import(&busybox()).unwrap();
    let options =
        CriOptions::new(daemon.endpoint(), name).with_state_dir(directory.path().join("state"));

    let open = async || {
        let runtime = CriRuntime::connect(env.clone(), options.clone()).await;
        Containers::new(runtime.unwrap())
    };
    let outcome = AssertUnwindSafe(exercise(IMAGE, 1, open))
        .catch_unwind()
        .await;
    CriRuntime::purge(&env, &options).await.unwrap();
    outcome.unwrap();
}

#[test]
fn fleet_runs_and_adopts_containers_of_docker_with_cni_plugins() {
    assert_eq!(Dockerd::missing(), None);
    with_network(ptp_list, async |cni| {
        let env = Env::real();
        let cni = Arc::new(cni);
        let (directory, name) = scratch();
        let daemon = Dockerd::start(&directory.path().join("d"), OWN_NETWORK, MIRROR).unwrap();
        daemon.import(&busybox()).unwrap();
        let state = directory.path().join("state");
        let options = DockerOptions::new("fleet", state.clone())
            .with_endpoint(daemon.endpoint())
            .with_pause_image(PAUSE_IMAGE)
            .with_cgroup_root(name.clone());

        let open = async || {
            let runtime = DockerRuntime::open(env.clone(), options.clone()).await;
            Containers::new(runtime.unwrap()).with_network(cni.clone())
        };
        let outcome = AssertUnwindSafe(exercise(IMAGE, 1, open))
            .catch_unwind()
            .await;
        DockerRuntime::purge(env, &state).await.unwrap();
        if let Some(group) = Cgroup::find(&name) {
            group.remove().unwrap();
        }
        outcome.unwrap();
        assert_eq!(cni.gc(&BTreeSet::new()).await.unwrap(), []);
    });
}

/// Starts a service and a job, adopts them with a second driver, and removes them.
async fn exercise(image: &'static str, addresses: usize, open: impl AsyncFn() -> Containers) {
    let env = Env::real();
    let script = |text| Script { image, text };
    let web = script("trap 'exit 0' TERM; sleep 1000 & wait");

    let first: Box<dyn Driver<Script>> = Box::new(open().await);
    first.start("web-1-1", &web).await.unwrap();
    first.start("job-2-1", &script("exit 3")).await.unwrap();
    let has_exited = async || first.list().await.unwrap()["job-2-1"] == State::Exited(3);
    let interval = Duration::from_millis(20);
    wait::until(
        "the job's exit",
        TIMEOUT,
        interval,
        |time| env.sleep(time),
        has_exited,
    )
    .await;
    let runs = first.list().await.unwrap();
    assert!(
        matches!(&runs["web-1-1"], State::Running(ips) if ips.len() == addresses),
        "{runs:?}"
    );
    drop(first);

    let second: Box<dyn Driver<Script>> = Box::new(open().await);
    second.start("web-1-1", &web).await.unwrap();
    assert_eq!(second.list().await.unwrap(), runs);
    for id in runs.keys() {
        second.stop(id).await.unwrap();
    }
    assert!(second.list().await.unwrap().is_empty());
}

struct Script {
    image: &'static str,
    text: &'static str,
}

impl ContainerSpec for Script {
    fn container(&self) -> ContainerConfig {
        let command = ["/bin/sh", "-c", self.text].map(str::to_owned);
        ContainerConfig::new("main", self.image).with_command(command)
    }
}

/// Returns a directory that is short enough for sockets, and a name that no other test has.
fn scratch() -> (TempDir, String) {
    let directory = TempDir::with_prefix_in("fleet", "/tmp").unwrap();
    let name = directory.path().file_name().unwrap().display().to_string();
    (directory, name)
}

fn busybox() -> Vec<u8> {
    Image::busybox().unwrap().archive(IMAGE).unwrap()
}

fn ptp_list(data: &Path) -> Value {
    let ipam = json!({ "type": "host-local", "subnet": "10.42.0.0/24", "dataDir": data });
    json!({ "cniVersion": "1.0.0", "name": "lab", "plugins": [{ "type": "ptp", "ipam": ipam }] })
}
