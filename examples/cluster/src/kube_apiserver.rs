//! `luthier kube-apiserver`: an API server over etcd, started as envtest starts the real one.
//!
//! Source: `pkg/internal/testing/controlplane/apiserver.go` of controller-runtime.

mod features;
mod pod_removal;
mod users;

use crate::{
    Context, Outcome, args::envtest::KubeApiserver, components, machine::shutdown_signal,
    output::announce, server::node_ports,
};
use luthier::{
    ControlPlane,
    apiserver::{self, ApiServer},
    env::{Cancel, Env, select},
    pki::{self, CertificateAuthority, Credentials, ServerIdentity, ServerTls},
    store::WrappedStore,
    store_etcd::{ClientOptions, EtcdStore},
    testing::TestCluster,
};
use pod_removal::DelayedPodRemoval;
use std::{fs, net::SocketAddr, path::Path, sync::Arc, time::Duration};
use tokio::net::TcpListener;

/// The time for each step of a stop. etcd may be gone, and a client may never close its watch.
const STOP_STEP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(args: KubeApiserver) -> Outcome {
    let env = Env::real();
    let stop = shutdown_signal(&env);
    let configure = settings(&args)?;
    let tls = serving_tls(&env, &args)?;
    let (api, _cluster) = select! {
        () = stop.cancelled() => return Ok(()),
        started = start(&env, &args, configure) => started?,
    };
    features::check_runtime_config(&args.runtime_config, &api)?;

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
    configure: impl Fn(apiserver::Builder) -> apiserver::Builder + Send + Sync + 'static,
) -> Outcome<(ApiServer, Option<TestCluster>)> {
    let etcd = connect(env, args).await.context("--etcd-servers")?;
    let store = Arc::new(WrappedStore(DelayedPodRemoval::new(env.clone(), etcd)));
    let interval = args.etcd_compaction_interval;
    if !interval.is_zero() {
        let compaction = luthier::compact_periodically(env.clone(), store.clone(), interval);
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
    let builder = TestCluster::builder()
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
) -> Outcome<impl Fn(apiserver::Builder) -> apiserver::Builder + Send + Sync + use<>> {
    let authenticator = users::authenticator(args)?;
    let access = users::access(args)?;
    let access = crate::args::admission::disabled(args)?
        .into_iter()
        .fold(access, apiserver::Access::without_admission_plugin);
    let allows_all = users::allows_all(args);
    let has_pod_groups = features::has_pod_groups(&args.feature_gates)?;

    let ports = node_ports(&args.service_node_port_range)?;
    let (range, secondary_range) = match args.service_cluster_ip_range[..] {
        [only] => (only, None),
        [first, second] => (first, Some(second)),
        _ => return Err("--service-cluster-ip-range: expected one or two ranges".into()),
    };
    let port = args.secure_port;
    let advertised = args.advertise_address.unwrap_or(args.bind_address);
    let seats = args.max_requests_inflight;

    Ok(move |api: apiserver::Builder| {
        let mut api = api
            .with_token_authenticator(authenticator.clone())
            .with_access(access.clone())
            .with_optional_service_accounts(false)
            .with_service_ranges(range, ports.clone())
            .with_proxies(components::proxies())
            .with_port(port);
        if allows_all {
            api = api.add_authorizer(users::allow);
        }
        if has_pod_groups {
            api = api.with_pod_groups();
        }
        if let Some(range) = secondary_range {
            api = api.with_secondary_service_range(range);
        }
        if !advertised.is_unspecified() {
            api = api.with_advertise_address(SocketAddr::new(advertised, port));
        }
        if let Some(seats) = seats {
            api = api.with_max_requests_inflight(seats.get());
        }
        api
    })
}

fn serving_tls(env: &Env, args: &KubeApiserver) -> Outcome<ServerTls> {
    let dir = args.cert_dir.clone().unwrap_or_default();
    let credentials = match args
        .tls_cert_file
        .as_ref()
        .zip(args.tls_private_key_file.as_ref())
    {
        Some((certificate, key)) => credentials(certificate, key)?,
        None => credentials(&dir.join("apiserver.crt"), &dir.join("apiserver.key"))?,
    };
    let clients = match &args.client_ca_file {
        Some(path) => read(path)?,
        // A CA that has issued nothing, so no certificate names a user.
        None => CertificateAuthority::create(env, "nobody")?
            .certificate_pem()
            .to_owned(),
    };
    ServerTls::new(env, &ServerIdentity::new(&credentials)?, &clients).context("--client-ca-file")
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
    fs::read_to_string(path).context(path.display())
}
