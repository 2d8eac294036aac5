//! The two nodes: a Luthier server, and Kubernetes' kubelet with containerd.

use super::{
    api::Api,
    generate::IMAGES,
    options::Options,
    processes::{self, PROGRAM, Processes, SCRIPT},
};
use crate::process::root;
use luthier_lab::{
    Cluster, Daemon, Image, Network, Outcome, Topology, containerd::Containerd, find_program,
    kubelet, output,
};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

const LUTHIER_HOST: usize = 0;
const KUBELET_HOST: usize = 1;
/// The features of the node that are off by default in 1.34, and on in 1.36.
const GATES: &str = "ContainerRestartRules=true,EnvFiles=true,HostnameOverride=true,\
    ImageVolume=true,KubeletCrashLoopBackOffMax=true,ResourceHealthStatus=true";
const APISERVER_FLAGS: &str = "--etcd-servers=http://127.0.0.1:2379 --cert-dir=certs
    --endpoint-reconciler-type=none --token-auth-file=tokens.csv --authorization-mode=RBAC
    --service-cluster-ip-range=10.96.0.0/12 --service-account-issuer=https://lab.test
    --service-account-key-file=key.pem --service-account-signing-key-file=key.pem
    --enable-priority-and-fairness=false";

/// One node, with the API that it reports to.
pub(super) struct Side {
    pub(super) node: String,
    pub(super) api: Api,
    pub(super) processes: Arc<Processes>,
}

/// The running nodes. In every pair, the kubelet comes first.
pub(super) struct Nodes {
    pub(super) sides: [Side; 2],
    /// The minor version of the kubelet.
    pub(super) minor: u64,
    _daemons: Vec<Daemon>,
    _containerd: Containerd,
    _cluster: Cluster,
}

impl Nodes {
    /// Starts the nodes, and moves the calling thread to their network and mount namespaces.
    pub(super) fn start(options: &Options, directory: &Path, cgroup: &str) -> Outcome<Self> {
        let kubelet = options
            .kubelet
            .clone()
            .map_or_else(|| find("kubelet"), Ok)?;
        let luthier = options.luthier.clone();
        let luthier = luthier.unwrap_or_else(|| root().join("target/debug/luthier"));
        kubelet::protect_machine(directory)?;
        let network = Network::enter_with(2, Topology::Link)?;
        let mut cluster = Cluster::on(network, &luthier, directory)?;
        for name in IMAGES {
            let image = Image::busybox()?.with_file(PROGRAM, SCRIPT);
            let image = image.with_file("/name", name).archive(name)?;
            cluster.registry.push(&image)?;
        }
        cluster.start(LUTHIER_HOST, &[])?;

        // A kubelet must not be newer than its API server, so a newer one joins Luthier's.
        let minor = minor_version(&kubelet)?;
        let mut daemons = Vec::new();
        let kubeconfig = if minor <= minor_version(&find("kube-apiserver")?)? {
            start_apiserver(&cluster, directory, &mut daemons)?
        } else {
            cluster.kubeconfig()
        };

        let namespace = cluster.network.path(KUBELET_HOST);
        let mirror = cluster.registry.address();
        let containerd = Containerd::start(&directory.join("cri"), namespace, mirror)?;
        containerd.use_reference_plugins("10.88.0.0/16")?;
        let config = kubelet::config(&containerd, directory, cgroup);
        fs::write(directory.join("kubelet.json"), config.to_string())?;

        let mut command = cluster.network.command(KUBELET_HOST);
        command.current_dir(directory).arg(kubelet);
        command.args(["--config=kubelet.json", "--cert-dir=kubelet-certs"]);
        command.arg("--kubeconfig").arg(&kubeconfig);
        command.arg("--root-dir").arg(directory.join("kubelet"));
        command.arg(format!("--hostname-override=node-{KUBELET_HOST}"));
        command.arg(format!("--node-ip={}", cluster.network.ipv4(KUBELET_HOST)));
        command.arg(format!("--feature-gates={GATES}"));
        // Statistics of containers would be most of its work.
        command.arg("--housekeeping-interval=1m");
        // With the default of 1, its garbage collection can take the run in `lastState`.
        command.arg("--maximum-dead-containers-per-container=10");
        let log = directory.join("kubelet.log");
        let ready = "Successfully registered node";
        daemons.push(Daemon::start(command, &log, ready)?);

        let mut connect = |host, name, config: &Path| side(host, name, config, &mut daemons);
        let sides = [
            connect(KUBELET_HOST, "kubelet", &kubeconfig)?,
            connect(LUTHIER_HOST, "luthier", &cluster.kubeconfig())?,
        ];
        let addresses = [KUBELET_HOST, LUTHIER_HOST].map(|host| cluster.network.ipv4(host).into());
        let of_nodes = sides.iter().map(|side| side.processes.clone());
        processes::serve(addresses.into_iter().zip(of_nodes).collect())?;

        Ok(Self {
            sides,
            minor,
            _daemons: daemons,
            _containerd: containerd,
            _cluster: cluster,
        })
    }
}

/// Starts etcd and kube-apiserver on the switch. Returns the path of a kubeconfig.
fn start_apiserver(
    cluster: &Cluster,
    directory: &Path,
    daemons: &mut Vec<Daemon>,
) -> Outcome<PathBuf> {
    let mut openssl = Command::new("openssl");
    let key = output(openssl.args(["ecparam", "-genkey", "-name", "prime256v1"]))?;
    fs::write(directory.join("key.pem"), key)?;
    fs::write(directory.join("tokens.csv"), "lab,lab,,system:masters\n")?;

    let address = cluster.network.switch();
    let flags = format!("{APISERVER_FLAGS} --advertise-address={address} --feature-gates={GATES}");
    for (name, flags, ready) in [
        ("etcd-3.5", "--unsafe-no-fsync", "serving client traffic"),
        ("kube-apiserver", &flags, "Serving securely"),
    ] {
        let mut command = Command::new(find(name)?);
        command
            .current_dir(directory)
            .args(flags.split_whitespace());
        let log = directory.join(format!("{name}.log"));
        daemons.push(Daemon::start(command, &log, ready)?);
    }

    let server = format!("https://{address}:6443");
    let kubeconfig = json!({
        "clusters": [{"name": "lab", "cluster": {"server": server, "insecure-skip-tls-verify": true}}],
        "users": [{"name": "lab", "user": {"token": "lab"}}],
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
        "current-context": "lab",
    });
    let path = directory.join("kubelet.kubeconfig");
    fs::write(&path, kubeconfig.to_string())?;
    Ok(path)
}

/// Connects to a node's API, waits for the node, and creates the namespace for its pods.
fn side(
    host: usize,
    namespace: &'static str,
    kubeconfig: &Path,
    daemons: &mut Vec<Daemon>,
) -> Outcome<Side> {
    let directory = kubeconfig.parent().ok_or("the kubeconfig is not a file")?;
    let kubectl = || -> Outcome<Command> {
        let mut command = Command::new(find("kubectl")?);
        command.env("KUBECONFIG", kubeconfig).env("HOME", directory);
        Ok(command)
    };
    let node = format!("node-{host}");
    for state in ["--for=create", "--for=condition=Ready"] {
        output(kubectl()?.args(["wait", "--timeout=5m", state, &format!("node/{node}")]))?;
    }

    let port = 8001 + u16::try_from(host)?;
    let mut proxy = kubectl()?;
    proxy.arg("proxy").arg(format!("--port={port}"));
    let log = directory.join(format!("proxy-{host}.log"));
    daemons.push(Daemon::start(proxy, &log, "Starting to serve")?);

    let api = Api::new(port, namespace);
    let named = |name: &str| -> Value { json!({"metadata": {"name": name}}) };
    api.send("POST", "/api/v1/namespaces", &named(namespace))?;
    // Not `default`, which only Luthier has a controller for.
    api.send("POST", &api.path("serviceaccounts"), &named("lab"))?;
    api.watch()?;
    Ok(Side {
        node,
        api,
        processes: Arc::default(),
    })
}

fn find(name: &str) -> Outcome<PathBuf> {
    find_program(name).ok_or_else(|| format!("{name} is not installed").into())
}

fn minor_version(program: &Path) -> Outcome<u64> {
    let version = output(Command::new(program).arg("--version"))?;
    let minor = version.split('.').nth(1).and_then(|m| m.parse().ok());
    let minor = minor.filter(|minor| (34..=36).contains(minor));
    minor.ok_or_else(|| format!("{}: expected 1.34 to 1.36: {version}", program.display()).into())
}
