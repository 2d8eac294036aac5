//! The `test-server` benchmark: the time from the start of a process to the first successful
//! requests, for `luthier test-server` and for kube-apiserver with etcd as envtest starts them.

use crate::{
    Outcome,
    measurements::{Measurements, median},
    objects::STEP_TIMEOUT,
    process::{cpu_time, program},
    server::{Server, client, free_addresses, get},
};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client, api::PostParams};
use luthier::{
    env::Env,
    pki::{self, CertificateAuthority, CertificateTemplate},
};
use luthier_lab::find_program;
use serde_json::json;
use std::{
    fs, io,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

const RUNS: usize = 5;

/// The configurations of `luthier test-server`: a suffix for the name, and the flags.
const VARIANTS: [(&str, &[&str]); 2] = [("", &[]), (" --api-only", &["--api-only"])];

pub(crate) async fn run(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let peer = find_program("kube-apiserver").zip(find_program("etcd"));
    let (mut ours, mut theirs) = (VARIANTS.map(|_| vec![]), vec![]);
    // The programs take turns, so that a change in the machine's load affects all of them.
    for _ in 0..RUNS {
        for ((_, flags), times) in VARIANTS.iter().zip(&mut ours) {
            times.push(test_server(&env, flags).await?);
        }
        if let Some((apiserver, etcd)) = &peer {
            theirs.push(envtest(&env, apiserver, etcd).await?.start_time);
        }
    }
    let theirs = peer.map(|_| median(theirs));
    match theirs {
        Some(time) => measurements.time("kube-apiserver with etcd: start to first write", time),
        None => eprintln!("SKIPPED the comparison: kube-apiserver and etcd must be on the PATH"),
    }
    for ((suffix, _), times) in VARIANTS.iter().zip(ours) {
        let (name, time) = (format!("luthier test-server{suffix}"), median(times));
        measurements.time(format!("{name}: start to first write"), time);
        if let Some(theirs) = theirs {
            let what = format!("{name}: sooner than kube-apiserver with etcd");
            measurements.ratio(what, theirs.div_duration_f64(time));
        }
    }
    Ok(())
}

async fn test_server(env: &Env, flags: &[&str]) -> Outcome<Duration> {
    let dir = tempfile::tempdir()?;
    let mut command = Command::new(program()?);
    command.arg("test-server").args(flags);
    let started = env.now();
    let mut server = Server::start(command.stdout(Stdio::piped()), dir.path().join("log"))?;
    let stdout = server.child.stdout.take().ok_or("no standard output")?;
    let kubeconfig = env.blocking(move || io::read_to_string(stdout));
    let kubeconfig = env.timeout(STEP_TIMEOUT, kubeconfig).await???;
    if kubeconfig.is_empty() {
        return Err(server.failure("printed no kubeconfig"));
    }
    first_write(env, &mut server, client(&kubeconfig)?).await?;
    Ok(env.now() - started)
}

/// A running kube-apiserver with its etcd.
pub(crate) struct Peer {
    pub(crate) client: Client,
    start_time: Duration,
    servers: [Server; 2],
    _dir: tempfile::TempDir,
}

impl Peer {
    /// Returns the CPU time of both processes.
    pub(crate) fn cpu(&self) -> Outcome<Duration> {
        self.servers
            .iter()
            .map(|server| cpu_time(server.child.id(), false))
            .sum()
    }
}

/// Starts etcd and, once that is healthy, kube-apiserver. Keys are generated before the clock
/// starts, whereas the time of `luthier test-server` includes them.
pub(crate) async fn envtest(env: &Env, apiserver: &Path, etcd: &Path) -> Outcome<Peer> {
    let dir = tempfile::tempdir()?;
    let [store, peers, api] = free_addresses()?;
    let authority = CertificateAuthority::create(env, "envtest")?;
    let serving = CertificateTemplate::server("kube-apiserver", ["127.0.0.1"]);
    let serving = authority.issue(env, &serving)?;
    serving.save(&dir.path().join("server.pem"))?;
    fs::write(dir.path().join("ca.pem"), authority.certificate_pem())?;
    let admin = CertificateTemplate::client("admin").with_group("system:masters");
    let (admin, url) = (authority.issue(env, &admin)?, format!("https://{api}"));
    let kubeconfig = pki::kubeconfig("envtest", &url, authority.certificate_pem(), &admin);
    let api_client = client(&kubeconfig)?;
    let store_client = Client::try_from(kube::Config::new(format!("http://{store}").parse()?))?;

    let mut etcd = Command::new(etcd);
    etcd.current_dir(&dir).stdout(Stdio::null());
    etcd.args(["--data-dir=etcd", "--unsafe-no-fsync=true"]);
    etcd.arg(format!("--listen-client-urls=http://{store}"));
    etcd.arg(format!("--advertise-client-urls=http://{store}"));
    etcd.arg(format!("--listen-peer-urls=http://{peers}"));
    let mut apiserver = Command::new(apiserver);
    apiserver.current_dir(&dir).stdout(Stdio::null());
    apiserver.arg(format!("--etcd-servers=http://{store}"));
    apiserver.arg(format!("--secure-port={}", api.port()));
    apiserver.arg(format!("--service-account-issuer={url}"));
    apiserver.args([
        "--allow-privileged=true",
        "--authorization-mode=RBAC",
        "--bind-address=127.0.0.1",
        "--client-ca-file=ca.pem",
        "--disable-admission-plugins=ServiceAccount",
        "--service-account-key-file=server.pem",
        "--service-account-signing-key-file=server.pem",
        "--service-cluster-ip-range=10.0.0.0/24",
        "--tls-cert-file=server.pem",
        "--tls-private-key-file=server.pem",
        // Without these two it needs a default route, which the benchmarks' namespace lacks.
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
    ]);

    let started = env.now();
    let mut etcd = Server::start(&mut etcd, dir.path().join("etcd.log"))?;
    etcd.until_ok(env, || get(&store_client, "/health")).await?;
    let mut apiserver = Server::start(&mut apiserver, dir.path().join("apiserver.log"))?;
    first_write(env, &mut apiserver, api_client.clone()).await?;
    Ok(Peer {
        client: api_client,
        start_time: env.now() - started,
        servers: [apiserver, etcd],
        _dir: dir,
    })
}

/// Waits until `/readyz` succeeds and a ConfigMap has been created in `default`.
async fn first_write(env: &Env, server: &mut Server, client: Client) -> Outcome {
    server.until_ok(env, || get(&client, "/readyz")).await?;
    let maps = Api::<ConfigMap>::namespaced(client, "default");
    let map = serde_json::from_value(json!({ "metadata": { "name": "first" } }))?;
    let params = PostParams::default();
    let create = || async { Ok(maps.create(&params, &map).await.map(drop)?) };
    server.until_ok(env, create).await
}
