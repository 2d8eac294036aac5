//! The node components of an agent: container runtime, kubelet, network and local storage.

use crate::{
    Outcome,
    args::{Node, RuntimeKind},
    data_dir::DataDir,
    machine,
    network::{self, KnownRanges, Network},
    progress::Progress,
    storage::LocalStorage,
};
use k8s_openapi::api::core::v1::Taint;
use kube::Client;
use luthier::{
    core::error_chain,
    env::Env,
    kube::Informers,
    kubelet::Kubelet,
    pki::{self, ServerIdentity},
    runtime::ContainerRuntime,
};
use luthier_runtime::{ProcessOptions, ProcessRuntime};
use luthier_runtime_oci::Registries;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::net::TcpListener;

/// Grace period for containers when the cluster is shut down.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The name and IP address of a node.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
}

impl Identity {
    pub(crate) fn of(args: &Node) -> Self {
        Self {
            name: args.node_name.clone().unwrap_or_else(machine::name),
            address: args.node_ip.unwrap_or_else(machine::address),
        }
    }
}

/// The credentials and cluster settings that a node runs with.
pub(crate) struct Access {
    pub(crate) client: Client,
    pub(crate) authority_pem: String,
    /// The kubelet's serving certificate.
    pub(crate) serving: ServerIdentity,
    /// The API server address for pods on a node without ClusterIPs.
    pub(crate) api: Option<SocketAddr>,
    pub(crate) ranges: KnownRanges,
    /// The cluster DNS domain.
    pub(crate) domain: String,
}

#[derive(Debug)]
pub(crate) struct RunningNode {
    kubelet: Kubelet,
    network: Network,
    _storage: LocalStorage,
}

impl RunningNode {
    pub(crate) async fn start(
        env: &Env,
        args: &Node,
        identity: &Identity,
        access: Access,
        data: &DataDir,
        progress: &Progress,
    ) -> Outcome<Self> {
        let (labels, taints) = (labels(&args.node_label)?, taints(&args.node_taint)?);
        if std::net::UdpSocket::bind((identity.address, 0)).is_err() {
            tracing::warn!(
                "--node-ip {} is not an address of this machine: logs, exec and node ports work \
                 only if it is forwarded here",
                identity.address
            );
        }
        let registries = args.registry.load(data)?;
        let informers = Informers::new(env.clone(), access.client.clone());
        let storage = LocalStorage::start(env, &args.storage, &identity.name, &informers, data)?;
        let network = Network::start(network::Context {
            env,
            args: &args.network,
            oci: !matches!(args.runtime, Some(RuntimeKind::Process)),
            identity,
            access: &access,
            informers: &informers,
            data,
            progress,
        });
        let network = network.await?;
        let kubelet = async {
            let runtime = runtime(env, args, registries, &network, data, progress).await?;
            let any: IpAddr = if identity.address.is_ipv4() {
                [0, 0, 0, 0].into()
            } else {
                [0; 16].into()
            };
            let port = args.kubelet_port;
            let listener = TcpListener::bind((any, port))
                .await
                .map_err(|e| format!("cannot bind the kubelet's port {port}: {e}"))?;
            let tls = pki::server_config(env, &access.serving, &access.authority_pem)
                .map_err(|e| error_chain(&e))?;
            let builder = Kubelet::builder(env.clone(), access.client.clone(), runtime)
                .node_name(&identity.name)
                .addresses([identity.address])
                .root_dir(data.join("agent"))
                .labels(labels)
                .taints(taints)
                .max_pods(args.max_pods)
                .allowed_unsafe_sysctls(args.allowed_unsafe_sysctls.clone())
                .serve(listener, tls);
            let builder = network.configure(builder);
            builder.start().await.map_err(|e| error_chain(&e))
        };
        let kubelet = match kubelet.await {
            Ok(kubelet) => kubelet,
            Err(why) => {
                network.abandon(env, data).await;
                return Err(why);
            }
        };
        Ok(Self {
            kubelet,
            network,
            _storage: storage,
        })
    }

    pub(crate) fn has_pod_network(&self) -> bool {
        self.network.attaches_pods()
    }

    /// Stops the node components, and also the pods if `stop_pods` is set.
    pub(crate) async fn stop(self, stop_pods: bool) {
        if stop_pods {
            self.kubelet.drain(SHUTDOWN_GRACE_PERIOD).await;
        } else {
            self.kubelet.stop().await;
        }
        self.network.stop(stop_pods).await;
    }
}

async fn runtime(
    env: &Env,
    args: &Node,
    registries: Registries,
    network: &Network,
    data: &DataDir,
    progress: &Progress,
) -> Outcome<Arc<dyn ContainerRuntime>> {
    let root = nix::unistd::geteuid().is_root();
    let process = ProcessOptions::new(data.run_dir()?)
        .with_pod_network(network.attaches_pods())
        .with_deny_host_programs(!args.host_programs);
    let failed = |e: luthier_runtime::Error| {
        format!("cannot start the container runtime: {}", error_chain(&e))
    };
    let kind = args.runtime.unwrap_or(if root {
        RuntimeKind::Oci
    } else {
        RuntimeKind::Process
    });
    let opened = match kind {
        RuntimeKind::Process => ProcessRuntime::open(env.clone(), process)
            .await
            .map_err(failed)?,
        RuntimeKind::Oci => {
            let options = luthier_runtime_oci::Options::new(data.join("containers"), process)
                .with_registries(registries)
                .with_archives(data.join("images"));
            luthier_runtime_oci::open(env.clone(), options)
                .await
                .map_err(failed)?
        }
    };
    if !root {
        progress.note(
            "not root: container images cannot run. Pods run host programs (image: host:/path), \
             and limits apply per process",
        );
    }
    Ok(Arc::new(opened))
}

fn labels(texts: &[String]) -> Outcome<Vec<(String, String)>> {
    let parse = |text: &String| {
        let (key, value) = text.split_once('=').ok_or_else(|| {
            format!("invalid value `{text}` for --node-label: expected key=value")
        })?;
        Ok((key.to_owned(), value.to_owned()))
    };
    texts.iter().map(parse).collect()
}

fn taints(texts: &[String]) -> Outcome<Vec<Taint>> {
    let parse = |text: &String| {
        let invalid = || {
            format!(
                "invalid value `{text}` for --node-taint: expected key=value:effect, where effect \
                 is NoSchedule, PreferNoSchedule or NoExecute"
            )
        };
        let (pair, effect) = text.rsplit_once(':').ok_or_else(invalid)?;
        if !matches!(effect, "NoSchedule" | "PreferNoSchedule" | "NoExecute") {
            return Err(invalid());
        }
        let (key, value) = pair
            .split_once('=')
            .map_or((pair, None), |(k, v)| (k, Some(v.to_owned())));
        Ok(Taint {
            key: key.to_owned(),
            value,
            effect: effect.to_owned(),
            time_added: None,
        })
    };
    texts.iter().map(parse).collect()
}
