//! A cluster over time: renewal and rotation of certificates and keys, and scheduled snapshots.

use crate::{
    failover::hosts::{Hosts, daemon_set},
    sandbox::Sandbox,
};
use luthier_lab::require;
use std::env::consts::ARCH;

const AGENT: usize = 2;
const SCHEDULER: usize = 3;
/// libfaketime does not reach Go programs, so to kubectl a renewed certificate is not valid yet.
const KUBECTL: &str = "kubectl --insecure-skip-tls-verify";

/// Gives all further processes a clock that follows the file `clock`. Returns the command that runs
/// `luthier` in a script with that clock.
fn fake_clock(hosts: &mut Hosts) -> String {
    let library = format!("/usr/lib/{ARCH}-linux-gnu/faketime/libfaketimeMT.so.1");
    require::program(&library);
    set_day(hosts, 0);
    let file = hosts.path().join("clock");
    hosts.environment.extend([
        format!("LD_PRELOAD={library}"),
        format!("FAKETIME_TIMESTAMP_FILE={}", file.display()),
        "FAKETIME_CACHE_DURATION=1".to_owned(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
        "FAKETIME_DISABLE_SHM=1".to_owned(),
    ]);
    format!("env {} luthier", hosts.environment.join(" "))
}

fn set_day(hosts: &Hosts, day: u32) {
    hosts.sh(&format!("echo +{day}d > next; mv next clock"));
}

#[test]
fn wrong_clock_at_the_first_start_spoils_nothing_and_a_later_one_is_explained() {
    let mut hosts = Hosts::new(2);
    fake_clock(&mut hosts);
    let set_clock =
        |hosts: &Hosts, time: &str| hosts.sh(&format!("echo '{time}' > next; mv next clock"));

    set_clock(&hosts, "@1970-01-02 00:00:00");
    hosts.server_until(0, "", "the date is implausible: it reads 1970-01-0");
    assert!(!hosts.running.get_mut(&0).unwrap().wait());
    hosts.sh("test ! -e h0/pki");

    // kubectl has the right time, so it checks that the certificates are valid already.
    set_clock(&hosts, "+13h");
    hosts.server(0, "");
    let token = hosts.sh("cp h0/kubeconfig early.conf; luthier token create");
    hosts.agent(1, &format!("--token {token}"));
    set_clock(&hosts, "+0");
    hosts.server(0, "");
    hosts.agent(1, "");
    hosts.until("kubectl --kubeconfig early.conf get --raw /api/v1/nodes/h1/proxy/healthz");

    set_clock(&hosts, "-3d");
    hosts.server_until(
        0,
        "",
        r#"certificate of "system:node:h1": certificate is not valid yet"#,
    );
    hosts.until("grep -q 'certificate is not valid yet: it is valid from 20.* shows 20' h1.log");
    hosts.fails("grep ApiError h1.log");
}

#[test]
fn api_and_kubelet_ignore_a_foreign_certificate_and_accept_a_signed_p521_request() {
    let mut hosts = Hosts::new(1);
    hosts.server_until(0, "", "is ready");
    hosts.sh(
        r#"key="-newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -sha512"
           openssl req -x509 $key -keyout foreign.key -out foreign.crt -subj /CN=ann/O=system:masters
           openssl req $key -keyout ann.key -out ann.csr -subj /CN=ann -addext subjectAltName=email:ann@a.test
           kubectl create -f - <<< '{"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
             "metadata": {"name": "ann"}, "spec": {"request": "'$(base64 -w0 ann.csr)'", "usages": ["client auth"],
             "signerName": "kubernetes.io/kube-apiserver-client"}}'
           kubectl certificate approve ann
           kubectl wait --timeout 60s --for 'jsonpath={.status.certificate}' csr/ann
           kubectl get csr/ann -o 'jsonpath={.status.certificate}' | base64 -d > ann.crt
           kubectl create serviceaccount reader
           kubectl create clusterrolebinding readers --clusterrole cluster-admin --user ann --serviceaccount default:reader
           kubectl create token reader > token"#,
    );

    let ip = hosts.network.ipv4(0);
    for (port, path) in [(6443, "/api/v1/pods"), (10250, "/pods")] {
        let get = |user: &str, more: &str| {
            format!(
                "{KUBECTL} --kubeconfig /dev/null --server https://{ip}:{port} \
                 --client-certificate {user}.crt --client-key {user}.key {more} get --raw {path}"
            )
        };
        hosts.sh(&get("ann", ""));
        hosts.sh(&get("foreign", "--token $(cat token)"));
        let refusal = hosts.fails(&get("foreign", ""));
        assert!(refusal.contains("must be logged in"), "{refusal}");
    }
}

/// Runs a new pod on each node, and reads its log through each server.
fn check_pods(hosts: &Hosts, name: &str) {
    hosts.file("set.json", daemon_set(name));
    hosts.sh(&format!(
        "{KUBECTL} create --validate=false -f set.json
         {KUBECTL} wait --timeout 90s --for jsonpath={{.status.numberReady}}=3 ds/{name}"
    ));
    for server in ["h0", "h1"] {
        let logs = hosts.sh(&format!(
            "{KUBECTL} --kubeconfig {server}/kubeconfig logs -l app=first"
        ));
        assert_eq!(logs, "first\n".repeat(3));
    }
}

#[test]
fn all_parts_work_after_13_months_and_after_a_rotation_without_a_restart() {
    let mut hosts = Hosts::new(4);
    let luthier = fake_clock(&mut hosts);
    let flags = "--disable-scheduler --write-kubeconfig-mode 640";
    hosts.servers(2, flags);
    let token = hosts.sh("luthier token create");
    hosts.agent(AGENT, &format!("--token {token}"));
    hosts.start(SCHEDULER, "scheduler -d h0", "is running");
    hosts.until("test -e h2/pki/serving-h2");
    check_pods(&hosts, "first");
    let servers = hosts.sh("kubectl get nodes -l node-role.kubernetes.io/control-plane -o name");
    assert_eq!(servers, "node/h0\nnode/h1\n");
    hosts.sh("kubectl config set-context mine; cp h0/kubeconfig old.conf");

    // The last step passes both the renewal and the expiry of the servers' certificates.
    for day in [100, 250, 396] {
        set_day(&hosts, day);
        for host in 0..3 {
            hosts.until(&format!(
                "{luthier} certificate check -d h{host} > list && ! grep -vE 'STATUS|ok$' list"
            ));
        }
    }
    check_pods(&hosts, "renewed");
    hosts.sh(&format!(
        "{luthier} member list; kubectl config get-contexts mine"
    ));
    hosts.fails(&format!("{KUBECTL} --kubeconfig old.conf get nodes"));
    assert_eq!(hosts.sh("stat -c %a h0/kubeconfig"), "640\n");

    let sums = "sha256sum h[02]/pki/* h0/kubeconfig | sort";
    let unchanged = hosts.sh(&format!(
        "{sums} > before
         for dir in h0 h2; do {luthier} certificate rotate -d $dir >&2; done
         {sums} | comm -12 before - | sed 's|.*/||' | sort -u | xargs"
    ));
    assert_eq!(
        unchanged,
        "authority.pem sealing-key.pem servers token-key.pem\n"
    );
    hosts.server(1, flags); // makes the other server present its new peer certificates
    check_pods(&hosts, "rotated");
    let restarts = format!("{KUBECTL} get pods -l app=first -o jsonpath={{..restartCount}}");
    assert_eq!(hosts.sh(&restarts), "0 0 0");

    hosts.running.clear();
    set_day(&hosts, 3700);
    let checked = hosts.fails(&format!("{luthier} certificate check -d h0"));
    assert!(checked.contains("authority.pem is expired"), "{checked}");
    hosts.server_until(0, flags, "certificate authority expired");
    assert!(!hosts.running.get_mut(&0).unwrap().wait());
}

#[test]
fn secrets_key_rotates_while_a_server_is_away_and_all_snapshots_open_with_the_old_pki() {
    let mut hosts = Hosts::new(5);
    hosts.servers(3, "--disable-agent");
    hosts.sh("kubectl create secret generic s --from-literal k=v
         cp -a h0/pki saved-pki; luthier snapshot save -d h0 before");
    let original = hosts.sh("luthier secrets-encrypt status -d h2");
    hosts.running.remove(&2);
    let rotated = hosts.sh("luthier secrets-encrypt rotate-keys -d h1");
    assert_ne!(rotated.lines().next(), original.lines().next());
    assert!(
        rotated.lines().skip(1).eq(original.lines().skip(1)),
        "{rotated}"
    );
    hosts.sh("luthier snapshot save -d h0 after
         luthier snapshot restore -d h3 before; cp -a saved-pki h3/pki
         luthier snapshot restore -d h4 after; cp -a saved-pki h4/pki");
    (2..5).for_each(|host| hosts.server(host, "--disable-agent"));
    for host in 0..5 {
        let list =
            format!("kubectl --kubeconfig h{host}/kubeconfig get secrets -o jsonpath={{..k}}");
        assert_eq!(hosts.sh(&list), "dg==");
        let status = hosts.sh(&format!("luthier secrets-encrypt status -d h{host}"));
        assert_eq!(&status, if host == 3 { &original } else { &rotated });
    }
}

#[test]
fn scheduled_snapshots_are_intact_and_the_oldest_is_pruned() {
    let a = Sandbox::new();
    for (flags, expected) in [
        (
            "--etcd-snapshot-schedule-cron '0 0 30 2 *'",
            "matches no date",
        ),
        ("--etcd-snapshot-dir /dev/null/x", "--etcd-snapshot-dir"),
        (
            "--etcd-snapshot-retention 1 --store memory",
            "--etcd-snapshot",
        ),
    ] {
        let error = a.fails(&format!(
            "luthier server --disable-agent --bind-address $IP -d bad {flags}"
        ));
        assert!(error.contains(expected), "{error}");
    }
    let server = a.server(&[
        "--etcd-snapshot-schedule-cron=@every 1s",
        "--etcd-snapshot-retention=2",
    ]);
    a.sh(
        "until first=$(ls data/snapshots/* | sed -n 1p); do sleep 0.1; done
         while [ -e $first ]; do sleep 0.1; done",
    );
    drop(server);
    let checked = a.sh("for file in data/snapshots/*; do luthier snapshot status $file; done");
    // The kill may fall between a save and its pruning.
    assert!(
        matches!(checked.matches("is intact").count(), 2 | 3),
        "{checked}"
    );
}

#[test]
fn revoked_agent_is_rejected_by_both_servers_and_a_kubelet_also_after_its_name_has_returned() {
    let mut hosts = Hosts::new(3);
    hosts.servers(2, "");
    let token = format!("--token {}", hosts.sh("luthier token create"));
    hosts.agent(AGENT, &token);
    hosts.sh(
        "cp h2/pki/node-h2 old.pem
         kubectl create clusterrolebinding peers --clusterrole system:kubelet-api-admin --group system:nodes",
    );

    let [first, second] = [0, 1].map(|host| hosts.network.ipv4(host));
    let requests = |pem: &str| {
        [
            (first, 6443, "/api/v1/services", "is revoked"),
            (second, 6443, "/api/v1/services", "is revoked"),
            (second, 10250, "/pods", "Forbidden"),
        ]
        .map(|(ip, port, path, refusal)| {
            let request = format!(
                "{KUBECTL} --kubeconfig /dev/null --server https://{ip}:{port} \
                 --client-certificate {pem} --client-key {pem} get --raw {path}"
            );
            (request, refusal)
        })
    };
    for (request, _) in requests("old.pem") {
        hosts.until(&request);
    }

    hosts.sh("luthier node revoke h2 2>warning && grep 'luthier token delete' warning");
    for (request, refusal) in requests("old.pem") {
        hosts.until(&format!("! {request} 2>error && grep '{refusal}' error"));
    }
    hosts.until("grep 'remove pki/node-h2' h2.log");
    hosts.fails("kubectl get node h2");

    hosts.running.remove(&AGENT);
    hosts.sh("rm h2/pki/node-h2");
    hosts.agent(AGENT, &token);
    for (request, _) in requests("h2/pki/node-h2") {
        hosts.sh(&request);
    }
    for (request, _) in requests("old.pem") {
        hosts.fails(&request);
    }
    hosts.until("kubectl --kubeconfig h1/kubeconfig get --raw /api/v1/nodes/h2/proxy/pods");
    hosts.fails("grep -E 'system:masters|cannot update the permissions' h0.log h1.log");
}
