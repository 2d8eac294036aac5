//! The control plane of a server: store, HTTPS API server, controllers and scheduler.

use crate::{
    Outcome,
    args::{ControllerOptions, Quota, Server},
    components,
    data_dir::{CLUSTER_ID_FILE, DataDir, recorded_cluster, write_atomically},
    datastore::{self, Choice},
    keys, kubeconfig,
    node::Identity,
    peers,
    settings::{self, Setting, Settings, published},
};
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use luthier::{
    ControlPlane,
    apiserver::{
        ApiServer, authentication::Authenticator, encryption::Encryptor, nodes::TlsDialer,
    },
    core::error_chain,
    env::{Cancel, Env, RealDisk, Task},
    kubelet::API_SERVER_USER,
    pki::{self, CertificateTemplate, PkiDir},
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
use tokio::net::TcpSocket;

/// Duration of the leader-election Lease.
const LEASE_DURATION: Duration = Duration::from_secs(15);

/// The backlog of the API's listener.
const MAX_PENDING_CONNECTIONS: u32 = 1024;

/// History limit in a cluster with several servers. Watches on a server that was disconnected
/// resume only if the history still covers the gap.
const REPLICATED_HISTORY_BYTES: u64 = 128 << 20;

/// A running control plane.
#[derive(Debug)]
pub(crate) struct RunningServer {
    pub(crate) cluster: ControlPlane,
    pub(crate) pki: PkiDir,
    /// The address of the API server for clients on this machine.
    pub(crate) address: SocketAddr,
    pub(crate) kubeconfig: PathBuf,
    pub(crate) settings: Settings,
    compaction: Option<Task<Infallible>>,
    stop: Cancel,
    serving: Task<()>,
    raft: Option<Arc<RaftStore>>,
}

impl RunningServer {
    /// Opens the store, checks the shared settings, and starts serving the API.
    pub(crate) async fn start(env: &Env, args: &Server, data: &DataDir) -> Outcome<Self> {
        let mut request = settings::Request::of(args)?;
        let choice = Choice::of(args, data)?;
        let local_storage = !args
            .disable
            .contains(&crate::storage::Component::LocalStorage);
        let controllers = controllers(&args.loops).with_local_storage(local_storage);
        let (_, profiles) = components::scheduler_config(args.scheduler_config.as_deref())?;
        let pod_groups = args.enable_pod_groups;
        let socket = bind(args.bind_address, args.https_listen_port)?;
        let port = socket.local_addr().map_err(|e| e.to_string())?.port();
        let join = peers::join(env, &args.clustering, data).await?;
        let pki_dir = data.join("pki");
        request.missing_keys = keys::missing(&pki_dir);
        let has_members = data.has_store() && peers::address(&data.join("")).is_some();
        request.has_peers = has_members || !join.is_empty() || matches!(choice, Choice::Etcd(_));
        let keeps_keys = !args.change_setting.contains(&Setting::Keys);
        if has_members && keeps_keys && !request.missing_keys.is_empty() {
            // With newly generated keys, the other members would reject this one and the store
            // would never open.
            return Err(keys::refusal(&pki_dir, &request.missing_keys));
        }
        let generated = keys::Generated::in_dir(&pki_dir);
        let pki = PkiDir::open(env.clone(), &pki_dir).map_err(|e| error_chain(&e))?;
        let node = Identity::of(&args.node);
        let mut peer_port = peers::PeerPort::new(env, args, data, &pki, &node);
        let (name, node_ip) = (node.name, node.address);

        let raft = match choice {
            Choice::Memory | Choice::Etcd(_) if args.quota.quota_backend_bytes > 0 => {
                return Err("--quota-backend-bytes requires --store raft".to_owned());
            }
            Choice::Memory | Choice::Etcd(_) => None,
            Choice::Raft => {
                let network = peer_port.at_start(&args.clustering, join).await?;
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
        let settings = request.reconcile(env, &*store, &pki, &pki_dir).await?;
        generated.keep();
        let listener = socket.listen(MAX_PENDING_CONNECTIONS);
        let listener = listener.map_err(|e| format!("cannot listen on port {port}: {e}"))?;

        let tls = tls(
            env,
            &pki,
            &subject_alt_names(args, &name, node_ip, &settings),
        )?;
        let dialer = dialer(env, &pki)?;
        let authenticator = Authenticator::new(pki.token_key().clone())
            .with_issuer("https://kubernetes.default.svc.cluster.local");
        let encryptor = Encryptor::new(env.clone(), pki.sealing_key());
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
                    api = api.with_pod_groups(); // an external scheduler needs them too
                }
                api.with_authenticator(authenticator)
                    .with_default_toleration_seconds(not_ready, unreachable)
                    .with_loopback_endpoints(node_ip.is_loopback())
                    .with_encryptor(encryptor)
                    .with_service_ranges(service_range, ports)
                    .with_dialer(dialer)
                    .with_port(port)
                    .with_advertise_address(advertised)
            })
            .with_controllers(controllers.with_root_ca(pki.authority().certificate_pem()))
            .with_authority(pki.authority().clone())
            // The data directory is locked, so any earlier holder of the Lease with this identity
            // has exited.
            .with_election(format!("{name}_{}", data.id()), LEASE_DURATION);
        if args.disable_controller_manager {
            builder = builder.without_controllers();
        }
        if args.disable_scheduler {
            builder = builder.without_scheduler();
        }
        let cluster = builder.start().await.map_err(|e| error_chain(&e))?;
        if let Err(why) = choice.record(data) {
            tracing::warn!("cannot save the datastore choice for the next start: {why}");
        }
        let interval = args.etcd_compaction_interval;
        let compaction = (matches!(choice, Choice::Etcd(_)) && !interval.is_zero()).then(|| {
            env.spawn(
                "compaction",
                luthier::compact_periodically(env.clone(), store, interval),
            )
        });
        if let Err(error) = published::publish(cluster.admin(), &settings).await {
            tracing::warn!("cannot publish the cluster's settings for agents: {error}");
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
        apply_node_bindings(&cluster).await?;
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

    /// Waits until the store stops, because it failed or this member was removed, and returns the
    /// reason.
    pub(crate) async fn store_stopped(&self) -> String {
        match &self.raft {
            Some(raft) => format!("the store has stopped: {}", raft.stopped().await),
            None => std::future::pending().await,
        }
    }

    /// Stops the controllers and the scheduler, drains in-flight requests, then closes the store.
    pub(crate) async fn stop(self) {
        self.compaction.iter().for_each(Task::abort);
        self.cluster.api().withdraw().await;
        let report = self.cluster.stop().await;
        if !report.stragglers.is_empty() {
            tracing::warn!(
                "tasks did not stop before the shutdown deadline: {:?}",
                report.stragglers
            );
        }
        self.stop.cancel();
        let _ = self.serving.await;
        if let Some(raft) = self.raft {
            raft.close().await;
        }
    }
}

/// Returns the store's limits. No client compacts a server's store, so history is capped at a
/// quarter of the quota and cannot raise the NOSPACE alarm by itself.
fn limits(quota: &Quota, replicated: bool) -> Limits {
    let limits = quota.limits();
    let history = if replicated {
        REPLICATED_HISTORY_BYTES
    } else {
        limits.history
    };
    limits.with_history(limits.quota.map_or(history, |bytes| history.min(bytes / 4)))
}

/// Opens the Raft store in `data`, checks its cluster ID and serves it on the admin socket.
pub(crate) async fn open_store(
    env: &Env,
    data: &DataDir,
    mut options: Options,
    network: Option<Network>,
) -> Outcome<Arc<RaftStore>> {
    let (dir, record) = (data.join("store"), data.join(CLUSTER_ID_FILE));
    if data.has_store() {
        options.cluster = recorded_cluster(&record);
    } else {
        // A new store gets a new cluster ID, or that of the cluster it joins.
        let _ = std::fs::remove_file(&record);
    }
    let opened = match network {
        None => RaftStore::open(env, dir, options).await,
        Some(network) => {
            let disk = RealDisk::new(&dir).map_err(|e| crate::data_dir::explain(&dir, &e))?;
            RaftStore::open_member(env, Arc::new(disk), options, network).await
        }
    };
    let opened = opened.map_err(|e| (e.kind().clone(), error_chain(&e)));
    let store = Arc::new(opened.map_err(|(kind, e)| match kind {
        luthier::store::ErrorKind::Foreign if options.cluster.is_some() => format!(
            "cannot open the store: {e}. If the whole store was replaced on purpose, remove {}",
            record.display()
        ),
        luthier::store::ErrorKind::Member(luthier::store::MemberRefusal::Removed) => format!(
            "cannot open the store: {e}. To rejoin, move {} away and start with the flags that \
             `luthier member add` or `etcdctl member add` prints; without them, this member \
             starts a new cluster",
            data.join("store").display()
        ),
        _ => format!("cannot open the store: {e}"),
    })?);
    if let Err(why) = write_atomically(&record, &format!("{:x}\n", store.cluster())) {
        // Not fatal: on a full disk, only a running store can free space.
        tracing::error!("cannot save the cluster ID, which detects a swapped store: {why}");
    }
    if let Err(why) = crate::admin_socket::serve(env, data, store.clone()) {
        // Not fatal: some file systems do not support Unix sockets.
        tracing::error!("no admin socket, so snapshots require a stopped store: {why}");
    }
    Ok(store)
}

/// Reserves the API's port without listening. While the store waits for a quorum, connections are
/// refused, so that clients try another server instead of waiting for this one.
fn bind(address: IpAddr, port: u16) -> Outcome<TcpSocket> {
    let socket = match address {
        IpAddr::V4(_) => TcpSocket::new_v4(),
        IpAddr::V6(_) => TcpSocket::new_v6(),
    };
    socket
        .and_then(|socket| {
            socket.set_reuseaddr(true)?;
            socket.bind(SocketAddr::new(address, port)).map(|()| socket)
        })
        .map_err(|e| match e.kind() {
            ErrorKind::AddrInUse => format!(
                "port {port} is in use: choose another with --https-listen-port, or stop its listener"
            ),
            ErrorKind::PermissionDenied => {
                format!("port {port} requires root: choose one above 1023 with --https-listen-port")
            }
            ErrorKind::AddrNotAvailable => format!(
                "{address} is not an address of this machine: choose another with --bind-address"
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

/// Returns the subject alternative names of the API server's certificate.
fn subject_alt_names(
    args: &Server,
    node: &str,
    node_ip: IpAddr,
    settings: &Settings,
) -> Vec<String> {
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

fn tls(env: &Env, pki: &PkiDir, names: &[String]) -> Outcome<Arc<rustls::ServerConfig>> {
    let server = || {
        let template = CertificateTemplate::server("kube-apiserver", names.iter().cloned());
        let identity = pki.identity("kube-apiserver", &template)?;
        pki::server_config(env, &identity, pki.authority().certificate_pem())
    };
    server().map_err(|e| {
        format!(
            "cannot issue the server's certificate (check --tls-san): {}",
            error_chain(&e)
        )
    })
}

/// Returns the TLS dialer with which the API server connects to kubelets.
fn dialer(env: &Env, pki: &PkiDir) -> Outcome<TlsDialer> {
    let client = || {
        let mut config = pki::client_config(env, pki.authority().certificate_pem(), None)?;
        let identity = pki.identity(
            API_SERVER_USER,
            &CertificateTemplate::client(API_SERVER_USER),
        )?;
        config.client_auth_cert_resolver = Arc::new(identity);
        Ok::<_, pki::Error>(config)
    };
    client().map(TlsDialer::new).map_err(|e| error_chain(&e))
}

/// Adds the ClusterRoleBindings that nodes need beyond the Kubernetes defaults: to request and
/// renew their certificates, and to read Services and their endpoints.
async fn apply_node_bindings(cluster: &ControlPlane) -> Outcome {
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
        let applied = bindings
            .patch(
                name,
                &PatchParams::apply("luthier").force(),
                &Patch::Apply(binding),
            )
            .await;
        applied.map_err(|e| format!("cannot apply the ClusterRoleBinding {name}: {e}"))?;
    }
    Ok(())
}

/// Returns the controller options, without the cluster's CIDRs.
pub(crate) fn controllers(loops: &ControllerOptions) -> luthier::controllers::Options {
    luthier::controllers::Options::default()
        .with_node_monitor_grace_period(loops.node_monitor_grace_period)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpStream;

    #[tokio::test]
    async fn reserved_port_refuses_connections_until_the_server_listens() {
        let socket = bind([127, 0, 0, 1].into(), 0).unwrap();
        let address = socket.local_addr().unwrap();
        let refused = TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        let _listener = socket.listen(1).unwrap();
        TcpStream::connect(address).await.unwrap();
        let second = bind(address.ip(), address.port()).unwrap_err();
        assert!(second.contains("is in use"), "{second}");
    }
}
