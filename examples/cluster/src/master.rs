//! A master: the store, the API over HTTPS, the control loops and the scheduler.

use crate::{
    Outcome,
    args::{LoopOptions, Quota, Server},
    data_dir::{CLUSTER, DataDir, recorded_cluster, write_whole},
    datastore::{self, Choice},
    keys, kubeconfig, parts, peers,
    settings::{self, Setting, Settings, published},
    worker::Identity,
};
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use luthier::{
    ControlPlane,
    apiserver::{ApiServer, authentication::Authenticator, nodes::TlsDialer, sealing::Sealer},
    env::{Cancel, Env, RealDisk, Task},
    kubelet::API_SERVER,
    pki::{self, Directory, Template},
    store::{Limits, MemoryStore, Store},
};
use luthier_store_raft::{Network, Options, RaftStore};
use serde_json::json;
use std::{
    convert::Infallible,
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::net::TcpListener;

/// How long a term as leader lasts without renewal.
const TERM: Duration = Duration::from_secs(15);

/// Bytes of history among several masters: the watchers of one that was away go on only if the history reaches back that far.
const SHARED_HISTORY: u64 = 128 << 20;

/// A master that runs.
#[derive(Debug)]
pub(crate) struct Master {
    pub(crate) cluster: ControlPlane,
    pub(crate) pki: Directory,
    /// Where it is reached from this machine.
    pub(crate) address: SocketAddr,
    pub(crate) kubeconfig: PathBuf,
    pub(crate) settings: Settings,
    compaction: Option<Task<Infallible>>,
    stop: Cancel,
    serving: Task<()>,
    raft: Option<Arc<RaftStore>>,
}

impl Master {
    pub(crate) async fn start(env: &Env, args: &Server, data: &DataDir) -> Outcome<Self> {
        let mut request = settings::Request::of(args)?;
        let choice = Choice::of(args, data)?;
        let local_storage = !args
            .disable
            .contains(&crate::storage::Component::LocalStorage);
        let controllers = controllers(&args.loops).with_local_storage(local_storage);
        let (_, profiles) = parts::scheduler_config(args.scheduler_config.as_deref())?;
        let pod_groups = args.enable_pod_groups;
        let listener = listen(args.bind_address, args.https_listen_port).await?;
        let port = listener.local_addr().map_err(|e| e.to_string())?.port();
        let join = peers::join(env, &args.masters, data).await?;
        let folder = data.join("pki");
        request.missing_keys = keys::missing(&folder);
        let has_members = data.has_store() && peers::address(&data.join("")).is_some();
        request.has_peers = has_members || !join.is_empty() || matches!(choice, Choice::Etcd(_));
        let keeps_keys = !args.change_setting.contains(&Setting::Keys);
        if has_members && keeps_keys && !request.missing_keys.is_empty() {
            // With new keys the store would wait for ever for members that reject it.
            return Err(keys::refusal(&folder, &request.missing_keys));
        }
        let generated = keys::Generated::in_folder(&folder);
        let pki = Directory::open(env.clone(), &folder).map_err(|e| e.to_string())?;
        let node = Identity::of(&args.node);
        let mut peer_port = peers::Port::new(env, args, data, &pki, &node);
        let (name, node_ip) = (node.name, node.address);

        let raft = match choice {
            Choice::Memory | Choice::Etcd(_) if args.quota.quota_backend_bytes > 0 => {
                return Err("--quota-backend-bytes needs --store raft".to_owned());
            }
            Choice::Memory | Choice::Etcd(_) => None,
            Choice::Raft => {
                let network = peer_port.at_start(&args.masters, join).await?;
                let limits = limits(&args.quota, network.is_some());
                let options = Options::default().with_limits(limits);
                Some(open_store(env, data, options, network).await?)
            }
        };
        let store: Arc<dyn Store> = match (&raft, &choice) {
            (Some(raft), _) => raft.clone(),
            (None, Choice::Etcd(etcd)) => {
                let user = args.datastore.datastore_user.as_deref();
                Arc::new(datastore::connect(env, etcd, user).await?)
            }
            (None, _) => Arc::new(MemoryStore::new(env)),
        };
        choice.check_content(args, data, &*store).await?;
        let settings = request.agree(env, &*store, &pki, &folder).await?;
        generated.keep();

        let tls = tls(env, &pki, &names(args, &name, node_ip, &settings))?;
        let dialer = dialer(env, &pki)?;
        let authenticator = Authenticator::new(pki.token_key().clone())
            .with_issuer("https://kubernetes.default.svc.cluster.local");
        let sealer = Sealer::new(env.clone(), pki.sealing_key());
        let (service_range, ports) = (settings.services[0], settings.node_ports.clone());
        let controllers = controllers.with_cluster_cidrs(settings.pods.clone());
        let (not_ready, unreachable) = (
            args.default_not_ready_toleration_seconds,
            args.default_unreachable_toleration_seconds,
        );
        let advertised = SocketAddr::new(advertise_address(args, node_ip), port);
        let mut builder = ControlPlane::builder(env.clone())
            .with_store(store.clone())
            .with_scheduler(profiles.with_pod_groups(pod_groups))
            .with_api(move |mut api| {
                if pod_groups {
                    api = api.with_pod_groups(); // for a scheduler elsewhere too
                }
                api.with_authenticator(authenticator)
                    .with_default_toleration_seconds(not_ready, unreachable)
                    .with_loopback_endpoints(node_ip.is_loopback())
                    .with_sealer(sealer)
                    .with_service_ranges(service_range, ports)
                    .with_dialer(dialer)
                    .with_port(port)
                    .with_advertise_address(advertised)
            })
            .with_controllers(controllers.with_root_ca(pki.authority().certificate_pem()))
            .with_authority(pki.authority().clone())
            // The data directory has one user at a time: whoever held the lease under this name before is dead.
            .with_election(format!("{name}_{}", data.id()), TERM);
        if args.disable_controller_manager {
            builder = builder.without_controllers();
        }
        if args.disable_scheduler {
            builder = builder.without_scheduler();
        }
        let cluster = builder.start().await.map_err(|e| e.to_string())?;
        if let Err(why) = choice.record(data) {
            tracing::warn!("the datastore is not remembered for the next start: {why}");
        }
        let interval = args.etcd_compaction_interval;
        let compaction = (matches!(choice, Choice::Etcd(_)) && !interval.is_zero()).then(|| {
            env.spawn(
                "compaction",
                luthier::compact_periodically(env.clone(), store, interval),
            )
        });
        if let Err(error) = published::publish(cluster.admin(), &settings).await {
            tracing::warn!("agents cannot read the cluster's settings: {error}");
        }
        if args.change_setting.contains(&Setting::ServiceCidr) {
            let retired = published::retire_service_range(cluster.admin(), &settings).await;
            retired.map_err(|e| format!("cannot change the service range: {e}"))?;
        }
        let stop = Cancel::new();
        if let Some(raft) = raft.clone() {
            peer_port
                .serve(data, raft, cluster.admin(), stop.clone())
                .await;
        }
        let api: ApiServer = cluster.api().clone();
        let end = stop.clone();
        let serving = env.spawn(
            "https",
            async move { api.serve(listener, Some(tls), end).await },
        );
        let local = if args.bind_address.is_unspecified() {
            IpAddr::from([127, 0, 0, 1])
        } else {
            args.bind_address
        };
        let address = SocketAddr::new(local, port);
        let mut kubeconfig = data.join("kubeconfig");
        kubeconfig::write_admin(&pki, address, &kubeconfig)?;
        if let Some(copy) = &args.write_kubeconfig {
            kubeconfig::write_admin(&pki, address, copy)?;
            kubeconfig = std::path::absolute(copy).unwrap_or_else(|_| copy.clone());
        }
        let_nodes_join(&cluster).await?;
        Ok(Self {
            cluster,
            pki,
            address,
            kubeconfig,
            settings,
            compaction,
            stop,
            serving,
            raft,
        })
    }

    /// Waits until the store has stopped, by itself or because the other masters removed this one, and says why.
    pub(crate) async fn lost(&self) -> String {
        match &self.raft {
            Some(raft) => format!("the store has stopped: {}", raft.stopped().await),
            None => std::future::pending().await,
        }
    }

    /// Ends the loops, then answers what is under way, then closes the store.
    pub(crate) async fn stop(self) {
        self.compaction.iter().for_each(Task::abort);
        self.cluster.api().withdraw().await;
        let report = self.cluster.stop().await;
        if !report.stragglers.is_empty() {
            tracing::warn!("these did not end in time: {:?}", report.stragglers);
        }
        self.stop.cancel();
        let _ = self.serving.await;
        if let Some(raft) = self.raft {
            raft.close().await;
        }
    }
}

/// No client compacts the store of a master, so history is kept to a quarter of the quota: it never raises the alarm alone.
fn limits(quota: &Quota, several: bool) -> Limits {
    let limits = quota.limits();
    let history = if several {
        SHARED_HISTORY
    } else {
        limits.history
    };
    limits.with_history(limits.quota.map_or(history, |bytes| history.min(bytes / 4)))
}

pub(crate) async fn open_store(
    env: &Env,
    data: &DataDir,
    mut options: Options,
    network: Option<Network>,
) -> Outcome<Arc<RaftStore>> {
    let (dir, record) = (data.join("store"), data.join(CLUSTER));
    if data.has_store() {
        options.cluster = recorded_cluster(&record);
    } else {
        let _ = std::fs::remove_file(&record); // a new store is of a new cluster, or of the one that it joins
    }
    let opened = match network {
        None => RaftStore::open(env, dir, options).await,
        Some(network) => {
            let disk = RealDisk::new(&dir).map_err(|e| crate::data_dir::explain(&dir, &e))?;
            RaftStore::open_member(env, Arc::new(disk), options, network).await
        }
    };
    let store = Arc::new(opened.map_err(|e| match e.kind() {
        luthier::store::ErrorKind::Foreign if options.cluster.is_some() => format!(
            "the store cannot be opened: {e}. If all of it was put there on purpose, remove {}",
            record.display()
        ),
        luthier::store::ErrorKind::Member(luthier::store::MemberRefusal::Removed) => format!(
            "the store cannot be opened: {e}. To join again, move {} away and start as `luthier member add` or `etcdctl member add` says: else it begins a cluster of its own",
            data.join("store").display()
        ),
        _ => format!("the store cannot be opened: {e}"),
    })?);
    if let Err(why) = write_whole(&record, &format!("{:x}\n", store.cluster())) {
        // a full disk, on which only a running store can make room
        tracing::error!("a store of another cluster would not be noticed here: {why}");
    }
    if let Err(why) = crate::admin_socket::serve(env, data, store.clone()) {
        // some file systems hold no sockets
        tracing::error!("no snapshot can be saved while the store runs: {why}");
    }
    Ok(store)
}

async fn listen(address: IpAddr, port: u16) -> Outcome<TcpListener> {
    TcpListener::bind((address, port))
        .await
        .map_err(|e| match e.kind() {
            ErrorKind::AddrInUse => format!(
                "port {port} is in use: choose another with --https-listen-port, or end what has it"
            ),
            ErrorKind::PermissionDenied => {
                format!("port {port} is for root: choose one above 1023 with --https-listen-port")
            }
            ErrorKind::AddrNotAvailable => format!(
                "{address} is no address of this machine: choose another with --bind-address"
            ),
            _ => format!("cannot listen on {address} port {port}: {e}"),
        })
}

/// Returns the endpoint address of the Service `kubernetes`.
fn advertise_address(args: &Server, node_ip: IpAddr) -> IpAddr {
    let bound = Some(args.bind_address).filter(|address| !address.is_unspecified());
    let address = args.advertise_address.or(bound).unwrap_or(node_ip);
    if address.is_loopback() && !node_ip.is_loopback() && !args.disable_agent {
        tracing::warn!(
            "pods cannot reach the API at {address}: listen on the node's address too, or pass \
             --node-ip {address}"
        );
    }
    address
}

/// Every name under which someone may call this server.
fn names(args: &Server, node: &str, node_ip: IpAddr, settings: &Settings) -> Vec<String> {
    let mut names: Vec<String> = ["localhost", "127.0.0.1", "::1", node]
        .map(str::to_owned)
        .to_vec();
    let service = [
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        "kubernetes.default.svc.cluster.local",
    ];
    names.extend(service.map(str::to_owned));
    names.push(format!("kubernetes.default.svc.{}", settings.domain));
    let ranges = settings.services.iter();
    names.extend(ranges.map(|range| settings::first_address(*range).to_string()));
    names.push(node_ip.to_string());
    if !args.bind_address.is_unspecified() {
        names.push(args.bind_address.to_string());
    }
    names.extend(args.advertise_address.map(|address| address.to_string()));
    names.extend(args.tls_san.iter().cloned());
    names.sort_unstable();
    names.dedup();
    names
}

fn tls(env: &Env, pki: &Directory, names: &[String]) -> Outcome<Arc<rustls::ServerConfig>> {
    let server = || {
        let template = Template::server("kube-apiserver", names.iter().cloned());
        let shown = pki.identity("kube-apiserver", &template)?;
        pki::server_config(env, &shown, pki.authority().certificate_pem())
    };
    server().map_err(|e| format!("no certificate for the server (is a --tls-san no name?): {e}"))
}

/// How the API reaches the agents of nodes.
fn dialer(env: &Env, pki: &Directory) -> Outcome<TlsDialer> {
    let client = || {
        let mut config = pki::client_config(env, pki.authority().certificate_pem(), None)?;
        let shown = pki.identity(API_SERVER, &Template::client(API_SERVER))?;
        config.client_auth_cert_resolver = Arc::new(shown);
        Ok::<_, pki::Error>(config)
    };
    client().map(TlsDialer::new).map_err(|e| e.to_string())
}

/// What nodes need beside what every Kubernetes cluster begins with: to ask for their certificates, and to read where services lead.
async fn let_nodes_join(cluster: &ControlPlane) -> Outcome {
    let bindings = Api::<ClusterRoleBinding>::all(cluster.admin());
    for (name, group, role) in [
        (
            "luthier:join",
            "system:bootstrappers",
            "system:node-bootstrapper",
        ),
        (
            "luthier:approve-joining",
            "system:bootstrappers",
            "system:certificates.k8s.io:certificatesigningrequests:nodeclient",
        ),
        (
            "luthier:approve-renewal",
            "system:nodes",
            "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        ),
        (
            "luthier:service-proxy",
            "system:nodes",
            "system:node-proxier",
        ),
    ] {
        let binding = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "ClusterRoleBinding",
            "metadata": { "name": name },
            "subjects": [{ "kind": "Group", "apiGroup": "rbac.authorization.k8s.io", "name": group }],
            "roleRef": { "kind": "ClusterRole", "apiGroup": "rbac.authorization.k8s.io", "name": role },
        });
        let made = bindings
            .patch(
                name,
                &PatchParams::apply("luthier").force(),
                &Patch::Apply(binding),
            )
            .await;
        made.map_err(|e| format!("nodes cannot be let in: {e}"))?;
    }
    Ok(())
}

/// Returns the options of the control loops, without the cluster's ranges.
pub(crate) fn controllers(loops: &LoopOptions) -> luthier::controllers::Options {
    luthier::controllers::Options::default()
        .with_node_monitor_grace_period(loops.node_monitor_grace_period)
}
