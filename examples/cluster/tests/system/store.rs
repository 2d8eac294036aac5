//! Store operations: membership, quota, metrics, disk failures and snapshots.

use crate::{etcd::certificates, sandbox::Sandbox};
use luthier_lab::{Daemon, require};
use std::{
    io::{Read, Write},
    net::TcpStream,
};

const READY_TEXT: &str = "clients of etcd are served";
/// Shell functions: `ctl N ARGS` runs etcdctl against member N, and `id N` prints its ID.
const CTL: &str = r#"
    ctl() { etcdctl-3.5 --endpoints http://$IP:237$1 --dial-timeout 60s --command-timeout 60s "${@:2}"; }
    id() { ctl 1 member list | grep ":238$1," | cut -d, -f1; }
"#;

fn sandbox() -> Sandbox {
    require::program("etcdctl-3.5");
    Sandbox::new()
}

fn sh(sandbox: &Sandbox, script: &str) -> String {
    sandbox.sh(&format!("{CTL}{script}"))
}

#[track_caller]
fn assert_fails(sandbox: &Sandbox, script: &str, why: &str) {
    let stderr = sandbox.fails(&format!("{CTL}{script}"));
    assert!(stderr.contains(why), "{script}: {stderr}");
}

/// Starts member `n` and waits until its output contains `ready_text`.
fn start(sandbox: &Sandbox, n: u8, flags: &str, ready_text: &str) -> Daemon {
    let line =
        format!("etcd --name m{n} --data-dir m{n} --listen-client-urls http://$IP:237{n} {flags}");
    let line = line.replace("$IP", &sandbox.address);
    let args: Vec<_> = line.split_whitespace().collect();
    sandbox.run(&format!("m{n}"), &args, ready_text)
}

/// Returns the peer flags of member `n` in a cluster of `size` members.
fn peer_flags(n: u8, size: u8, state: &str) -> String {
    let cluster: Vec<_> = (1..=size)
        .map(|n| format!("m{n}=https://$IP:238{n}"))
        .collect();
    format!(
        "--listen-peer-urls https://$IP:238{n} --initial-cluster {} --initial-cluster-state {state}
         --peer-cert-file server.pem --peer-key-file server.key --peer-trusted-ca-file ca.pem
         --initial-cluster-token ours --peer-client-cert-auth=true --client-cert-auth=false
         --peer-client-cert-file client.pem --peer-client-key-file client.key",
        cluster.join(",")
    )
}

fn get(sandbox: &Sandbox, n: u8, path: &str) -> String {
    let mut stream = TcpStream::connect(format!("{}:237{n}", sandbox.address)).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn metric(sandbox: &Sandbox, n: u8, name: &str) -> u64 {
    let all = get(sandbox, n, "/metrics");
    let found = all
        .lines()
        .find_map(|l| l.strip_prefix(name)?.trim().parse().ok());
    found.unwrap_or_else(|| panic!("no {name} in {all}"))
}

#[test]
fn etcdctl_changes_the_members_and_moves_the_leader() {
    let p = sandbox();
    certificates(&p);
    let mut members = [1, 2, 3].map(|n| start(&p, n, &peer_flags(n, 3, "new"), "waiting"));
    sh(
        &p,
        "until [ $(ctl 3 member list | grep -c ', started, .*false') = 3 ]; do sleep 0.1; done
            ctl 2 put k v",
    );

    let add = "ctl 2 member add m4 --learner --peer-urls https://$IP:2384";
    assert!(sh(&p, add).contains("ETCD_INITIAL_CLUSTER="));
    assert_fails(&p, add, "Peer URLs already exists");
    let promote = format!("ctl 3 member promote {}", sh(&p, "id 4"));
    assert_fails(&p, &promote, "in sync with leader");
    let _fourth = start(&p, 4, &peer_flags(4, 4, "existing"), READY_TEXT);
    assert_eq!(sh(&p, "ctl 4 get k"), "k\nv\n");
    assert_eq!(metric(&p, 4, "etcd_server_is_learner"), 1);
    sh(
        &p,
        "until ctl 3 member list | grep ', started, m4,'; do sleep 0.1; done",
    );
    sh(&p, &promote);

    sh(
        &p,
        "ctl 1,http://$IP:2372,http://$IP:2373,http://$IP:2374 move-leader $(id 4)",
    );
    assert_eq!(metric(&p, 4, "etcd_server_is_leader"), 1);
    assert!(metric(&p, 4, "etcd_server_leader_changes_seen_total") >= 2);

    sh(&p, "ctl 2 member remove $(id 2)");
    assert!(
        !members[1].wait(),
        "a removed member must exit with an error"
    );
    let third = sh(&p, "id 3");
    sh(
        &p,
        "ctl 1 member update $(id 3) --peer-urls https://$IP:2385",
    );
    assert_eq!(sh(&p, "id 5"), third);

    // A member without quorum still reports its status.
    drop(members);
    sh(
        &p,
        "until ctl 4 endpoint status | grep 'no leader'; do sleep 0.1; done",
    );
    assert_eq!(metric(&p, 4, "etcd_server_has_leader"), 0);
}

#[test]
fn quota_alarm_survives_sigkill_until_disarmed() {
    const FULL: &str = "mvcc: database space exceeded";
    let p = sandbox();
    let start = || start(&p, 1, "--quota-backend-bytes 100000", READY_TEXT);
    let killed = start();
    p.file("large", [b'x'; 60_000]);
    assert_eq!(sh(&p, "ctl 1 put a < large; ctl 1 alarm list"), "OK\n");
    assert_fails(&p, "ctl 1 put b < large", FULL);
    drop(killed);

    let _served = start();
    assert_fails(&p, "ctl 1 put small v", FULL);
    assert!(get(&p, 1, "/health").contains("ALARM NOSPACE"));
    assert!(get(&p, 1, "/health?exclude=NOSPACE&serializable=true").contains(" 200 "));
    assert_eq!(metric(&p, 1, "etcd_server_quota_backend_bytes"), 100_000);
    assert!(metric(&p, 1, "etcd_mvcc_db_total_size_in_bytes") > 60_000);
    let syncs = || {
        metric(
            &p,
            1,
            r#"etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}"#,
        )
    };
    let before = syncs();
    sh(&p, "ctl 1 del a; ctl 1 compact 3");
    assert_eq!(syncs(), before + 2);
    let output = sh(
        &p,
        "ctl 1 alarm list; ctl 1 endpoint status; ctl 1 alarm disarm",
    );
    assert_eq!(output.matches("alarm:NOSPACE").count(), 3, "{output}");
    assert_eq!(sh(&p, "ctl 1 put b < large; ctl 1 alarm list"), "OK\n");
}

#[test]
fn metrics_url_serves_probes_but_not_keys() {
    let p = sandbox();
    let _served = start(&p, 1, "--listen-metrics-urls http://$IP:2372", READY_TEXT);
    sh(&p, "ctl 1 put k v");
    assert_eq!(metric(&p, 2, "etcd_debugging_mvcc_keys_total"), 1);
    assert!(metric(&p, 2, "process_resident_memory_bytes") > 1 << 20);
    assert!(get(&p, 2, "/readyz").ends_with("ok\n"));
    assert_fails(&p, "ctl 2 get k", "404");
}

#[test]
fn server_over_quota_restarts_and_allows_reads_and_deletes() {
    let p = sandbox();
    let start = || p.server(&["--quota-backend-bytes", "2000000"]);
    let killed = start();
    p.file("large", vec![b'x'; 200_000]);
    // History alone does not exceed the quota.
    p.sh("kubectl create configmap c0 --from-file large
          for i in $(seq 12); do kubectl label configmap c0 n=$i --overwrite; done");
    let full = "etcdserver: mvcc: database space exceeded";
    assert_fails(
        &p,
        "for i in $(seq 10); do kubectl create configmap c$i --from-file large; done",
        full,
    );
    drop(killed);

    let _server = start();
    assert_fails(&p, "kubectl create configmap small", full);
    p.sh(
        r#"kubectl get configmap c0; kubectl delete configmap c0 c1 c2
        ctl() { etcdctl-3.5 --endpoints unix://$PWD/data/admin/etcd.sock "$@"; }
        ctl compact $(ctl endpoint status -w fields | sed -n 's/"Revision" : //p')
        ctl alarm disarm; kubectl create configmap again --from-file large"#,
    );
}

/// Runs on a small tmpfs, in mount and PID namespaces that clean up when the script exits.
#[test]
fn full_or_read_only_disk_is_reported_and_loses_no_data() {
    const UNSHARE: &str = "unshare --map-root-user --mount-proc --pid --kill-child";
    let p = sandbox();
    p.sh("mkdir disk");
    p.file("large", vec![b'x'; 1 << 20]);
    let script = "
        etcd='luthier etcd --data-dir disk --listen-client-urls http://'$IP:2371
        mount -t tmpfs -o size=12m none disk
        exec 3< <(exec $etcd); read -u 3
        n=0; while ctl 1 put k$n < large 2> refusal; do n=$((n + 1)); done
        grep 'database space exceeded' refusal
        ctl 1 del k0
        kill -9 $!; wait $! || true
        mount -o remount,bind,ro disk
        if $etcd 2> refusal; then exit 1; fi
        grep 'Read-only file system' refusal
        luthier check disk; luthier snapshot save rescued.db -d disk
        mount -o remount,bind,rw disk
        exec 3< <(exec $etcd); read -u 3
        [ $(ctl 1 get --prefix k --keys-only | grep -c k) = $((n - 1)) ]
        mount --options-mode ignore -o remount,size=64m disk
        ctl 1 put again < large
        kill -9 $!; wait $! || true

        # If the disk fills before the WAL reaches its limit, a small store frees space itself.
        mount -t tmpfs -o size=24m none disk
        exec 3< <(exec $etcd --max-history-bytes 1); read -u 3
        n=0; SECONDS=0
        while [ $n -lt 40 ]; do [ $SECONDS -lt 120 ]; if ctl 1 put k < large; then n=$((n + 1)); fi; done";
    p.file("script", format!("{CTL}{script}"));
    p.sh(&format!("{UNSHARE} bash -euxo pipefail script"));
}

#[test]
fn snapshot_restore_keeps_or_bumps_revisions() {
    let p = sandbox();
    let first = start(&p, 1, "", READY_TEXT);
    sh(
        &p,
        "ctl 1 put a 1; ctl 1 put a 2; luthier snapshot save running.db -d m1
            etcdctl-3.5 --endpoints unix://$PWD/m1/admin/etcd.sock snapshot save etcdctl.db",
    );
    drop(first);
    let status = p.sh("luthier snapshot save stopped.db -d m1; cmp running.db stopped.db; cmp running.db etcdctl.db
         luthier snapshot status running.db");
    assert!(
        status.contains("revision 3, compacted to 0, 1 keys"),
        "{status}"
    );
    let restore = "luthier snapshot restore running.db";
    assert_fails(&p, &format!("{restore} -d m1"), "move it away");
    assert_fails(
        &p,
        &format!("{restore} --bump-revision {}", u64::MAX),
        "at most",
    );
    assert_fails(
        &p,
        "head -c 520 running.db > cut.db; luthier snapshot restore cut.db",
        "cut.db is truncated or corrupt",
    );

    p.sh(&format!(
        "{restore} -d m2; {restore} -d m3 --bump-revision 1000"
    ));
    let _restored = [2, 3].map(|n| start(&p, n, "", READY_TEXT));
    assert_eq!(sh(&p, "ctl 2 get a --rev 2"), "a\n1\n");
    assert_eq!(sh(&p, "ctl 3 get a --rev 1003"), "a\n2\n");
    assert_fails(&p, "ctl 3 get a --rev 3", "has been compacted");

    // A client of the old cluster may have seen revision 4, which is lost.
    let written = sh(&p, "ctl 2 put a 3; ctl 2 put a 4; ctl 2 get a --rev 2");
    assert!(written.ends_with("a\n1\n"), "{written}");
    assert_fails(&p, "ctl 2 get a --rev 4", "has been compacted");
    assert_fails(&p, "ctl 2 watch a --rev 5", "has been compacted");
}

#[test]
fn store_or_keys_of_another_cluster_are_rejected() {
    let (a, b) = (Sandbox::new(), Sandbox::new());
    let _ours = a.server(&[]);
    drop(b.server(&[]));
    let join = a.sh("luthier member add -d data | grep -o -- '--server.*'");
    let server = "luthier server --disable-agent --bind-address $IP -d data";
    assert_fails(&b, &format!("{server} {join}"), "keys of another cluster");
    let foreign = a.data().join("store");
    b.sh(&format!(
        "rm -r data/store; cp -a {} data/",
        foreign.display()
    ));
    for command in [
        server,
        "luthier check data",
        "luthier snapshot save backup.db -d data",
    ] {
        assert_fails(&b, command, "another cluster");
    }
}
