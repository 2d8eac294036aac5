//! `luthier etcd`, and clusters whose state is in an etcd.

use crate::{crash, helm, kubectl, place::Place};
use luthier::{
    env::Env,
    pki::{Authority, Template},
};
use luthier_lab::Daemon;
use std::path::PathBuf;

/// A program of etcd, or a word about its absence.
pub(crate) fn tool(name: &str) -> Option<PathBuf> {
    let tools = PathBuf::from(std::env::var_os("LUTHIER_TOOLS")?);
    let found = Some(tools.join(name)).filter(|p| p.exists());
    if found.is_none() {
        eprintln!("SKIPPED clusters over etcd: no {name} in $LUTHIER_TOOLS");
    }
    found
}

/// An authority, and certificates for a server and a client, as files.
pub(crate) fn certificates(place: &Place) {
    let env = Env::real();
    let authority = Authority::create(&env, "etcd").unwrap();
    place.file("ca.pem", authority.certificate_pem());
    let names = [place.address.clone()];
    for (name, template) in [
        ("server", Template::server("etcd", names)),
        ("client", Template::client("luthier")),
    ] {
        let issued = authority.issue(&env, &template).unwrap();
        place.file(&format!("{name}.pem"), &issued.chain_pem);
        place.file(&format!("{name}.key"), &issued.key_pem);
    }
}

fn ours(place: &Place) -> Daemon {
    let url = format!("https://{}:2379", place.address);
    let tls = "--cert-file server.pem --key-file server.key --trusted-ca-file ca.pem";
    let own = ["etcd", "--data-dir", "store", "--listen-client-urls", &url];
    let args: Vec<&str> = own.into_iter().chain(tls.split(' ')).collect();
    place.run("etcd", &args, "clients of etcd are served")
}

const ETCDCTL: &str =
    "etcdctl-3.5 --endpoints https://$IP:2379 --cacert ca.pem --cert client.pem --key client.key";

#[test]
fn etcdctl_is_served_and_what_it_wrote_survives_a_kill() {
    let Some(place) = Place::new().filter(|_| tool("etcdctl-3.5").is_some()) else {
        return;
    };
    certificates(&place);
    let served = ours(&place);
    place.sh(&format!("{ETCDCTL} put a 1; {ETCDCTL} put a 2"));
    let refused = place.fails("etcdctl-3.5 --endpoints https://$IP:2379 --cacert ca.pem --dial-timeout 2s --command-timeout 2s get a");
    assert!(!refused.is_empty(), "no certificate, no entry");
    place.sh("grep 'TLS handshake failed.*no certificates' etcd.log");
    served.signal("KILL");
    drop(served);
    let _served = ours(&place);
    assert_eq!(place.sh(&format!("{ETCDCTL} get a --rev 2")), "a\n1\n");
    assert_eq!(place.sh(&format!("{ETCDCTL} get a")), "a\n2\n");
    for version in ["3.4", "3.5"] {
        if tool(&format!("etcdctl-{version}")).is_none() {
            continue;
        }
        let ctl = ETCDCTL.replace("3.5", version);
        let status = place.sh(&format!(
            "{ctl} endpoint status; {ctl} member list; {ctl} endpoint health 2>&1"
        ));
        assert!(
            status.contains("is healthy") && status.matches(&place.address).count() == 3,
            "{status}"
        );
    }
}

#[test]
fn a_single_member_starts_with_the_flags_of_an_etcd_and_has_a_size() {
    let Some(place) = Place::new().filter(|_| tool("etcdctl-3.5").is_some()) else {
        return;
    };
    let args = "etcd --data-dir store --listen-peer-urls http://127.0.0.1:1234 \
        --initial-advertise-peer-urls http://127.0.0.1:1234 --initial-cluster default=http://127.0.0.1:1234";
    let args: Vec<_> = args.split(' ').collect();
    let _served = place.run("etcd", &args, "clients of etcd are served");
    place.sh("etcdctl-3.5 endpoint status -w json | grep '\"dbSize\":1,'");
}

fn over_our_etcd() -> Option<Place> {
    let place = Place::new().filter(|_| tool("etcdctl-3.5").is_some())?;
    certificates(&place);
    let store = ours(&place);
    let url = format!("https://{}:2379", place.address);
    let tls =
        "--datastore-cafile ca.pem --datastore-certfile client.pem --datastore-keyfile client.key";
    let flags: Vec<&str> = ["--datastore-endpoint", &url]
        .into_iter()
        .chain(tls.split(' '))
        .collect();
    Some(place.over(store, &flags))
}

#[test]
fn a_cluster_keeps_its_state_in_our_etcd() {
    let Some(place) = over_our_etcd() else { return };
    kubectl::drive(&place, "kubectl", "host:/bin/sh");
    let keys = place.sh(&format!(
        "{ETCDCTL} get --prefix /registry/core/nodes/ --keys-only"
    ));
    assert!(keys.contains("/registry/core/nodes/"), "{keys}");
}

fn over_etcd() -> Option<Place> {
    let (place, etcd) = (Place::new()?, tool("etcd-3.5")?);
    let url = format!("http://{}:2379", place.address);
    let peer = format!("http://{}:2380", place.address);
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
    let store = place.run_other(&etcd, "etcd", &args, "ready to serve client requests");
    Some(place.over(store, &["--datastore-endpoint", &url]))
}

#[test]
fn a_cluster_keeps_its_state_in_etcd() {
    let Some(place) = over_etcd() else { return };
    kubectl::drive(&place, "kubectl", "host:/bin/sh");
}

#[test]
fn helm_works_over_our_etcd() {
    over_our_etcd().iter().for_each(helm::drive);
}

#[test]
fn a_master_over_our_etcd_survives_a_kill() {
    over_our_etcd().iter().for_each(crash::kill_and_restart);
}

#[test]
fn helm_works_over_etcd() {
    over_etcd().iter().for_each(helm::drive);
}

#[test]
fn a_master_over_etcd_survives_a_kill() {
    over_etcd().iter().for_each(crash::kill_and_restart);
}
