//! `luthier etcd`, and clusters that use it or upstream etcd as an external datastore.

use crate::{crash, helm, kubectl, sandbox::Sandbox};
use luthier::{
    env::Env,
    pki::{CertificateAuthority, CertificateTemplate},
};
use luthier_lab::{Daemon, require};

/// Writes a CA certificate, and a server and a client certificate with their keys.
pub(crate) fn certificates(sandbox: &Sandbox) {
    let env = Env::real();
    let authority = CertificateAuthority::create(&env, "etcd").unwrap();
    sandbox.file("ca.pem", authority.certificate_pem());
    let names = [sandbox.address.clone()];
    for (name, template) in [
        ("server", CertificateTemplate::server("etcd", names)),
        ("client", CertificateTemplate::client("luthier")),
    ] {
        let issued = authority.issue(&env, &template).unwrap();
        sandbox.file(&format!("{name}.pem"), &issued.chain_pem);
        sandbox.file(&format!("{name}.key"), &issued.key_pem);
    }
}

fn start_luthier_etcd(sandbox: &Sandbox) -> Daemon {
    let url = format!("https://{}:2379", sandbox.address);
    let tls = "--cert-file server.pem --key-file server.key --trusted-ca-file ca.pem";
    let own = ["etcd", "--data-dir", "store", "--listen-client-urls", &url];
    let args: Vec<&str> = own.into_iter().chain(tls.split(' ')).collect();
    sandbox.run("etcd", &args, "clients of etcd are served")
}

const ETCDCTL: &str =
    "etcdctl-3.5 --endpoints https://$IP:2379 --cacert ca.pem --cert client.pem --key client.key";

#[test]
fn etcdctl_writes_over_mutual_tls_survive_sigkill() {
    require::program("etcdctl-3.5");
    let sandbox = Sandbox::new();
    certificates(&sandbox);
    let served = start_luthier_etcd(&sandbox);
    sandbox.sh(&format!("{ETCDCTL} put a 1; {ETCDCTL} put a 2"));
    let refused = sandbox.fails("etcdctl-3.5 --endpoints https://$IP:2379 --cacert ca.pem --dial-timeout 2s --command-timeout 2s get a");
    assert!(
        !refused.is_empty(),
        "a client without a certificate must be rejected"
    );
    sandbox.sh("grep 'TLS handshake failed.*no certificates' etcd.log");
    served.signal("KILL");
    drop(served);
    let _served = start_luthier_etcd(&sandbox);
    assert_eq!(sandbox.sh(&format!("{ETCDCTL} get a --rev 2")), "a\n1\n");
    assert_eq!(sandbox.sh(&format!("{ETCDCTL} get a")), "a\n2\n");
    for version in ["3.4", "3.5"] {
        require::program(&format!("etcdctl-{version}"));
        let ctl = ETCDCTL.replace("3.5", version);
        let status = sandbox.sh(&format!(
            "{ctl} endpoint status; {ctl} member list; {ctl} endpoint health 2>&1"
        ));
        assert!(
            status.contains("is healthy") && status.matches(&sandbox.address).count() == 3,
            "{status}"
        );
    }
}

#[test]
fn single_member_accepts_http_peer_urls_and_reports_db_size() {
    require::program("etcdctl-3.5");
    let sandbox = Sandbox::new();
    let args = "etcd --data-dir store --listen-peer-urls http://127.0.0.1:1234 \
        --initial-advertise-peer-urls http://127.0.0.1:1234 --initial-cluster default=http://127.0.0.1:1234";
    let args: Vec<_> = args.split(' ').collect();
    let _served = sandbox.run("etcd", &args, "clients of etcd are served");
    sandbox.sh("etcdctl-3.5 endpoint status -w json | grep '\"dbSize\":1,'");
}

fn with_luthier_etcd() -> Sandbox {
    require::program("etcdctl-3.5");
    let sandbox = Sandbox::new();
    certificates(&sandbox);
    let store = start_luthier_etcd(&sandbox);
    let url = format!("https://{}:2379", sandbox.address);
    let tls =
        "--datastore-cafile ca.pem --datastore-certfile client.pem --datastore-keyfile client.key";
    let flags: Vec<&str> = ["--datastore-endpoint", &url]
        .into_iter()
        .chain(tls.split(' '))
        .collect();
    sandbox.with_datastore(store, &flags)
}

#[test]
fn kubectl_works_with_luthier_etcd() {
    let sandbox = with_luthier_etcd();
    kubectl::drive(&sandbox, "kubectl", "host:/bin/sh");
    let keys = sandbox.sh(&format!(
        "{ETCDCTL} get --prefix /registry/core/nodes/ --keys-only"
    ));
    assert!(keys.contains("/registry/core/nodes/"), "{keys}");
}

fn with_upstream_etcd() -> Sandbox {
    let etcd = require::program("etcd-3.5");
    let sandbox = Sandbox::new();
    let url = format!("http://{}:2379", sandbox.address);
    let peer = format!("http://{}:2380", sandbox.address);
    let cluster = format!("default={peer}");
    let args = [
        "--data-dir",
        "theirs",
        "--listen-client-urls",
        &url,
        "--advertise-client-urls",
        &url,
        "--listen-peer-urls",
        &peer,
        "--initial-advertise-peer-urls",
        &peer,
        "--initial-cluster",
        &cluster,
    ];
    let store = sandbox.run_other(&etcd, "etcd", &args, "ready to serve client requests");
    sandbox.with_datastore(store, &["--datastore-endpoint", &url])
}

#[test]
fn kubectl_works_with_upstream_etcd() {
    let sandbox = with_upstream_etcd();
    kubectl::drive(&sandbox, "kubectl", "host:/bin/sh");
}

#[test]
fn helm_works_with_luthier_etcd() {
    helm::drive(&with_luthier_etcd());
}

#[test]
fn server_with_luthier_etcd_survives_sigkill() {
    crash::kill_and_restart(&with_luthier_etcd());
}

#[test]
fn helm_works_with_upstream_etcd() {
    helm::drive(&with_upstream_etcd());
}

#[test]
fn server_with_upstream_etcd_survives_sigkill() {
    crash::kill_and_restart(&with_upstream_etcd());
}
