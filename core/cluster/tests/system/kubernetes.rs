//! The operator kit against kube-apiserver and kube-controller-manager.

use crate::{fixtures::HANG_TIMEOUT, scenarios};
use kube::{Client, Config};
use luthier::{
    env::Env,
    pki::{self, CertificateAuthority, CertificateTemplate},
    testing::Result,
};
use luthier_lab::{Daemon, require, wait};
use std::{fs, path::Path, process::Command, time::Duration};

pub(crate) const ETCD: &[&str] = &[
    "--data-dir=etcd",
    "--listen-client-urls=http://127.0.0.1:2379",
    "--advertise-client-urls=http://127.0.0.1:2379",
    "--listen-peer-urls=http://127.0.0.1:2380",
    "--initial-advertise-peer-urls=http://127.0.0.1:2380",
    "--initial-cluster=default=http://127.0.0.1:2380",
];

pub(crate) const API_SERVER: &[&str] = &[
    "--etcd-servers=http://127.0.0.1:2379",
    "--bind-address=127.0.0.1",
    "--secure-port=6443",
    "--authorization-mode=RBAC",
    "--client-ca-file=ca.pem",
    "--tls-cert-file=server.pem",
    "--tls-private-key-file=server.pem",
    "--service-account-issuer=https://127.0.0.1:6443",
    "--service-account-key-file=server.pem",
    "--service-account-signing-key-file=server.pem",
    "--service-cluster-ip-range=10.43.0.0/16",
    // Without these two it needs a default route.
    "--advertise-address=127.0.0.1",
    "--endpoint-reconciler-type=none",
];

const CONTROLLER_MANAGER: &[&str] = &[
    "--kubeconfig=kubeconfig",
    "--controllers=garbage-collector-controller",
    "--leader-elect=false",
    "--secure-port=0",
    "--flex-volume-plugin-dir=plugins",
];

/// Starts a program in `dir`, and waits until it logs `ready`. It ends with the test's thread.
pub(crate) fn start(dir: &Path, program: &str, flags: &[&str], ready: &str) -> Result<Daemon> {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]);
    command.arg(require::program(program).canonicalize()?);
    command.args(flags).current_dir(dir).env_clear();
    Daemon::start(command, &dir.join(format!("{program}.log")), ready)
}

/// Writes the keys of a cluster to `dir`, and returns an administrator's client.
pub(crate) fn create_keys(env: &Env, dir: &Path) -> Result<Client> {
    let authority = CertificateAuthority::create(env, "kubernetes")?;
    let ca = authority.certificate_pem();
    fs::write(dir.join("ca.pem"), ca)?;
    let server = CertificateTemplate::server("kube-apiserver", ["127.0.0.1"]);
    authority
        .issue(env, &server)?
        .save(&dir.join("server.pem"))?;

    let admin = CertificateTemplate::client("admin").with_group("system:masters");
    let admin = authority.issue(env, &admin)?;
    let kubeconfig = pki::kubeconfig("test", "https://127.0.0.1:6443", ca, &admin);
    fs::write(dir.join("kubeconfig"), &kubeconfig)?;

    let mut config = Config::try_from(luthier::parse_kubeconfig(&kubeconfig)?)?;
    config.proxy_url = None;
    Ok(Client::try_from(config)?)
}

#[tokio::test]
async fn writer_passes_its_scenarios_on_kubernetes() -> Result {
    // The fixed ports are those of a namespace that has only loopback.
    luthier_lab::isolate()?;
    let env = Env::real();
    let folder = tempfile::tempdir()?;
    let dir = folder.path();
    let client = create_keys(&env, dir)?;

    let _etcd = start(dir, "etcd-3.5", ETCD, "ready to serve client requests")?;
    let _api = start(dir, "kube-apiserver", API_SERVER, "Serving securely")?;
    let readyz = http::Request::get("/readyz").body(vec![])?;
    let is_ready = async || client.request_text(readyz.clone()).await.is_ok();
    let interval = Duration::from_millis(100);
    let sleep = |time| env.sleep(time);
    wait::until("the API is ready", HANG_TIMEOUT, interval, sleep, is_ready).await;

    // The garbage collector would find a later kind only after 30 s.
    scenarios::install(&env, &client).await?;
    let collects = "Proceeding to collect garbage";
    let _manager = start(dir, "kube-controller-manager", CONTROLLER_MANAGER, collects)?;

    scenarios::run_all(&env, &client).await
}
