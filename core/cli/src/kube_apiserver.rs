//! `luthier kube-apiserver`: an API server over etcd, started as envtest starts the real one.
//!
//! Source: `pkg/internal/testing/controlplane/apiserver.go` of controller-runtime.

pub(crate) mod features;
mod key_prefix;
mod pod_removal;
mod users;

use crate::{
    Context, Outcome,
    args::envtest::{EndpointReconciler, KubeApiserver},
    components,
    machine::shutdown_signal,
    output::announce,
    server::node_ports,
};
use luthier_apiserver::{self as apiserver, ApiServer};
use luthier_assembly::ControlPlane;
use luthier_env::{Cancel, Env, select};
use luthier_pki::{self as pki, CertificateAuthority, Credentials, ServerIdentity, ServerTls};
use luthier_store::WrappedStore;
use luthier_store_etcd::{ClientOptions, EtcdStore};
use luthier_testing::TestCluster;
use pod_removal::DelayedPodRemoval;
use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};
use tokio::net::TcpListener;

/// The time for each step of a stop. etcd may be gone, and a client may never close its watch.
const STOP_STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// kube-apiserver's default of `--max-requests-inflight`.
const DEFAULT_READ_SEATS: u32 = 400;
/// So many seats that no request waits.
const UNLIMITED_SEATS: u32 = 1 << 20;

pub(crate) async fn run(args: KubeApiserver) -> Outcome {
    let env = Env::real();
    let stop = shutdown_signal(&env);
    let client_ca = client_ca(&env, &args)?;
    let configure = settings(&args, client_ca.clone())?;
    let serving = serving_credentials(&args)?;
    let identity = ServerIdentity::new(&serving)?;
    let (api, _cluster) = select! {
        () = stop.cancelled() => return Ok(()),
        started = start(&env, &args, &serving, configure) => started?,
    };
    features::check_runtime_config(&args.runtime_config, &api)?;
    let trusted = [&client_ca, api.proxy_authority_pem().unwrap_or_default()].join("\n");
    let tls = ServerTls::new(&env, &identity, &trusted)?;

    // envtest goes on as soon as /healthz responds, so the port opens last.
    let address = SocketAddr::new(args.bind_address, args.secure_port);
    let listener = TcpListener::bind(address).await;
    let listener = listener.context(format!("cannot listen on {address}"))?;
    let closed = Cancel::new();
    let serving = env.spawn(
        "port",
        api.serve_https(listener, tls, vec![], closed.clone()),
    );
    announce(&format!("the API is served at https://{address}"));

    stop.cancelled().await;
    let _ = env.timeout(STOP_STEP_TIMEOUT, api.withdraw()).await;
    closed.cancel();
    api.stop();
    let _ = env.timeout(STOP_STEP_TIMEOUT, serving).await;
    Ok(())
}

/// Returns the API server, and with `--nodes` the cluster around it, which ends when it is dropped.
async fn start(
    env: &Env,
    args: &KubeApiserver,
    serving: &Credentials,
    configure: impl Fn(apiserver::Builder) -> apiserver::Builder + Send + Sync + 'static,
) -> Outcome<(ApiServer, Option<TestCluster>)> {
    let etcd = Arc::new(connect(env, args).await.context("--etcd-servers")?);
    let own = key_prefix::below(etcd.clone(), &args.etcd_prefix);
    let store = Arc::new(WrappedStore(DelayedPodRemoval::new(env.clone(), own)));
    let interval = args.etcd_compaction_interval;
    if !interval.is_zero() {
        let compaction = luthier_assembly::compact_periodically(env.clone(), etcd, interval);
        env.spawn("compaction", compaction).detach();
    }

    let Some(nodes) = args.nodes else {
        let builder = ControlPlane::builder(env.clone())
            .with_store(store)
            .without_controllers()
            .without_scheduler()
            .with_api(configure);
        return Ok((builder.start().await?.api().clone(), None));
    };
    // The flags decide on the certificates and the endpoint that are published.
    let root_ca = pki::only_certificates(&serving.chain_pem);
    let builder = TestCluster::builder()
        .without_standard_objects()
        .with_controllers(move |options| options.with_root_ca(&root_ca))
        .with_store(move |_| store.clone())
        .with_nodes(nodes.into())
        .with_api(configure);
    let cluster = builder.start().await?;
    let api = cluster.master().api_server();
    Ok((api.ok_or("the API server has stopped")?, Some(cluster)))
}

/// Checks the flags, and returns the function that applies them.
fn settings(
    args: &KubeApiserver,
    client_ca: String,
) -> Outcome<impl Fn(apiserver::Builder) -> apiserver::Builder + Send + Sync + use<>> {
    let authenticator = users::authenticator(args)?;
    let access = users::access(args)?;
    let access = crate::args::admission::disabled(args)?
        .into_iter()
        .fold(access, apiserver::Access::without_admission_plugin);
    let allows_all = users::allows_all(args);
    let gates = features::gates(&args.feature_gates)?;
    let proxy_client = match (&args.proxy_client_cert_file, &args.proxy_client_key_file) {
        (Some(certificate), Some(key)) => Some(credentials(certificate, key)?),
        _ => None,
    };

    let ports = node_ports(&args.service_node_port_range)?;
    let (range, secondary_range) = match args.service_cluster_ip_range[..] {
        [only] => (only, None),
        [first, second] => (first, Some(second)),
        _ => return Err("--service-cluster-ip-range: expected one or two ranges".into()),
    };
    let port = args.secure_port;
    let advertised = args.advertise_address.unwrap_or(args.bind_address);
    let has_endpoint =
        !advertised.is_unspecified() && args.endpoint_reconciler_type != EndpointReconciler::None;
    let seats = seats(args);
    let not_ready_seconds = args.default_not_ready_toleration_seconds;
    let unreachable_seconds = args.default_unreachable_toleration_seconds;

    Ok(move |api: apiserver::Builder| {
        let mut api = api
            .with_token_authenticator(authenticator.clone())
            .with_access(access.clone())
            .with_optional_service_accounts(false)
            .with_service_ranges(range, ports.clone())
            .with_proxies(components::proxies())
            .with_external_front_proxy(&client_ca, proxy_client.clone())
            .with_default_toleration_seconds(not_ready_seconds, unreachable_seconds)
            .with_port(port);
        if allows_all {
            api = api.add_authorizer(users::allow);
        }
        if !gates.has_watch_list {
            api = api.without_watch_list();
        }
        if gates.has_pod_groups {
            api = api.with_pod_groups();
        }
        if let Some(range) = secondary_range {
            api = api.with_secondary_service_range(range);
        }
        if has_endpoint {
            api = api.with_advertise_address(SocketAddr::new(advertised, port));
        }
        if let Some(seats) = seats {
            api = api.with_max_requests_inflight(seats as usize);
        }
        api
    })
}

/// Returns the number of seats, unless the flags leave it at its default.
fn seats(args: &KubeApiserver) -> Option<u32> {
    let reads = args.max_requests_inflight;
    let writes = args.max_mutating_requests_inflight;
    if reads.is_none() && writes.is_none() {
        return (args.enable_priority_and_fairness == Some(false)).then_some(UNLIMITED_SEATS);
    }
    match reads
        .unwrap_or(DEFAULT_READ_SEATS)
        .saturating_add(writes.unwrap_or(0))
    {
        0 => Some(UNLIMITED_SEATS),
        total => Some(total),
    }
}

fn serving_credentials(args: &KubeApiserver) -> Outcome<Credentials> {
    let dir = args.cert_dir.clone().unwrap_or_default();
    match (&args.tls_cert_file, &args.tls_private_key_file) {
        (Some(certificate), Some(key)) => credentials(certificate, key),
        _ => credentials(&dir.join("apiserver.crt"), &dir.join("apiserver.key")),
    }
}

/// Returns the CA of the users' certificates, as PEM.
fn client_ca(env: &Env, args: &KubeApiserver) -> Outcome<String> {
    let Some(path) = &args.client_ca_file else {
        // A CA that has issued nothing, so no certificate names a user.
        let nobody = CertificateAuthority::create(env, "nobody")?;
        return Ok(nobody.certificate_pem().to_owned());
    };
    let pem = read(path)?;
    pki::Roots::from_pem(pem.as_bytes()).context("--client-ca-file")?;
    Ok(pem)
}

async fn connect(env: &Env, args: &KubeApiserver) -> Outcome<EtcdStore> {
    let mut options = ClientOptions::new(&args.etcd_servers);
    if let Some(authority) = &args.etcd_cafile {
        let files = args.etcd_certfile.as_ref().zip(args.etcd_keyfile.as_ref());
        let client = files.map(|(certificate, key)| credentials(certificate, key));
        let tls = pki::client_config(env, &read(authority)?, client.transpose()?.as_ref());
        options = options.with_tls(Arc::new(tls.context(authority.display())?));
    } else if args.etcd_servers.iter().any(|url| url.starts_with("https")) {
        return Err("https requires --etcd-cafile".into());
    }
    Ok(EtcdStore::connect(env, options).await?)
}

fn credentials(certificate: &Path, key: &Path) -> Outcome<Credentials> {
    Credentials::new(read(certificate)?, read(key)?).context(certificate.display())
}

fn read(path: &Path) -> Outcome<String> {
    pki::read_pem(path).context(path.display())
}
