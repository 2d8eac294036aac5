//! Operating a store: its members, its quota, its metrics, its disk, its snapshots.

use crate::{
    etcd::{certificates, tool},
    place::Place,
};
use luthier_lab::Daemon;
use std::{
    io::{Read, Write},
    net::TcpStream,
};

const SERVES: &str = "clients of etcd are served";
/// `ctl N ..` is etcdctl at member N, and `id N` the id of that member.
const CTL: &str = r#"
    ctl() { etcdctl-3.5 --endpoints http://$IP:237$1 --dial-timeout 60s --command-timeout 60s "${@:2}"; }
    id() { ctl 1 member list | grep ":238$1," | cut -d, -f1; }
"#;

fn place() -> Option<Place> {
    Place::new().filter(|_| tool("etcdctl-3.5").is_some())
}

fn sh(place: &Place, script: &str) -> String {
    place.sh(&format!("{CTL}{script}"))
}

#[track_caller]
fn refused(place: &Place, script: &str, why: &str) {
    let said = place.fails(&format!("{CTL}{script}"));
    assert!(said.contains(why), "{script}: {said}");
}

/// Starts member `n`, and waits for `sign`.
fn start(place: &Place, n: u8, flags: &str, sign: &str) -> Daemon {
    let line =
        format!("etcd --name m{n} --data-dir m{n} --listen-client-urls http://$IP:237{n} {flags}");
    let line = line.replace("$IP", &place.address);
    let args: Vec<_> = line.split_whitespace().collect();
    place.run(&format!("m{n}"), &args, sign)
}

/// The flags of member `n` among `all`.
fn among(n: u8, all: u8, state: &str) -> String {
    let cluster: Vec<_> = (1..=all)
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

fn get(place: &Place, n: u8, path: &str) -> String {
    let mut stream = TcpStream::connect(format!("{}:237{n}", place.address)).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

fn metric(place: &Place, n: u8, name: &str) -> u64 {
    let all = get(place, n, "/metrics");
    let found = all
        .lines()
        .find_map(|l| l.strip_prefix(name)?.trim().parse().ok());
    found.unwrap_or_else(|| panic!("no {name} in {all}"))
}

#[test]
fn etcdctl_changes_the_members_and_moves_the_leader() {
    let Some(p) = place() else { return };
    certificates(&p);
    let mut members = [1, 2, 3].map(|n| start(&p, n, &among(n, 3, "new"), "waiting"));
    sh(
        &p,
        "until [ $(ctl 3 member list | grep -c ', started, .*false') = 3 ]; do sleep 0.1; done
            ctl 2 put k v",
    );

    let add = "ctl 2 member add m4 --learner --peer-urls https://$IP:2384";
    assert!(sh(&p, add).contains("ETCD_INITIAL_CLUSTER="));
    refused(&p, add, "Peer URLs already exists");
    let promote = format!("ctl 3 member promote {}", sh(&p, "id 4"));
    refused(&p, &promote, "in sync with leader");
    let _fourth = start(&p, 4, &among(4, 4, "existing"), SERVES);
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
    assert!(!members[1].wait(), "it has no more use");
    let third = sh(&p, "id 3");
    sh(
        &p,
        "ctl 1 member update $(id 3) --peer-urls https://$IP:2385",
    );
    assert_eq!(sh(&p, "id 5"), third);

    // one that is left alone still says how it stands
    drop(members);
    sh(
        &p,
        "until ctl 4 endpoint status | grep 'no leader'; do sleep 0.1; done",
    );
    assert_eq!(metric(&p, 4, "etcd_server_has_leader"), 0);
}

#[test]
fn wrong_flags_for_members_are_named() {
    let Some(p) = place() else { return };
    for (flags, why) in [
        (
            "http://$IP:2380 --initial-cluster a=http://a:1,b=http://b:1",
            "always use TLS",
        ),
        ("https://$IP:2380", "needs --peer-cert-file"),
        ("https://0.0.0.0:2380", "--initial-advertise-peer-urls"),
        ("https://$IP:2380 --initial-cluster a", "no name=URL"),
        (
            "https://$IP:2380 --initial-cluster a=https://a:1",
            "this member is missing",
        ),
    ] {
        let etcd = "luthier etcd --listen-client-urls http://$IP:0 --listen-peer-urls";
        refused(&p, &format!("{etcd} {flags}"), why);
    }
}

#[test]
fn the_quota_raises_an_alarm_that_survives_a_kill_until_etcdctl_disarms_it() {
    const FULL: &str = "mvcc: database space exceeded";
    let Some(p) = place() else { return };
    let start = || start(&p, 1, "--quota-backend-bytes 100000", SERVES);
    let killed = start();
    p.file("large", [b'x'; 60_000]);
    assert_eq!(sh(&p, "ctl 1 put a < large; ctl 1 alarm list"), "OK\n");
    refused(&p, "ctl 1 put b < large", FULL);
    drop(killed);

    let _served = start();
    refused(&p, "ctl 1 put small v", FULL);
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
    let told = sh(
        &p,
        "ctl 1 alarm list; ctl 1 endpoint status; ctl 1 alarm disarm",
    );
    assert_eq!(told.matches("alarm:NOSPACE").count(), 3, "{told}");
    assert_eq!(sh(&p, "ctl 1 put b < large; ctl 1 alarm list"), "OK\n");
}

#[test]
fn the_metrics_url_serves_probes_and_no_keys() {
    let Some(p) = place() else { return };
    let _served = start(&p, 1, "--listen-metrics-urls http://$IP:2372", SERVES);
    sh(&p, "ctl 1 put k v");
    assert_eq!(metric(&p, 2, "etcd_debugging_mvcc_keys_total"), 1);
    assert!(metric(&p, 2, "process_resident_memory_bytes") > 1 << 20);
    assert!(get(&p, 2, "/readyz").ends_with("ok\n"));
    refused(&p, "ctl 2 get k", "404");
}

#[test]
fn a_master_beyond_its_quota_restarts_reads_and_deletes() {
    let Some(p) = place() else { return };
    let start = || p.master(&["--quota-backend-bytes", "2000000"]);
    let killed = start();
    p.file("large", vec![b'x'; 200_000]);
    // history alone does not fill it
    p.sh("kubectl create configmap c0 --from-file large
          for i in $(seq 12); do kubectl label configmap c0 n=$i --overwrite; done");
    let full = "etcdserver: mvcc: database space exceeded";
    refused(
        &p,
        "for i in $(seq 10); do kubectl create configmap c$i --from-file large; done",
        full,
    );
    drop(killed);

    let _master = start();
    refused(&p, "kubectl create configmap small", full);
    p.sh(
        r#"kubectl get configmap c0; kubectl delete configmap c0 c1 c2
        ctl() { etcdctl-3.5 --endpoints unix://$PWD/data/admin/etcd.sock "$@"; }
        ctl compact $(ctl endpoint status -w fields | sed -n 's/"Revision" : //p')
        ctl alarm disarm; kubectl create configmap again --from-file large"#,
    );
}

/// On a small tmpfs, in namespaces that take the mount and the processes with them.
#[test]
fn a_full_or_read_only_file_system_is_named_and_loses_nothing() {
    const UNSHARE: &str = "unshare --map-root-user --mount-proc --pid --kill-child";
    let Some(p) = place() else { return };
    if p.sh(&format!(
        "mkdir disk; {UNSHARE} mount -t tmpfs none disk || echo no"
    )) == "no\n"
    {
        return eprintln!("SKIPPED a store on a full disk: no mount namespace can be made");
    }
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

        # on a disk smaller than the log may grow, a small state makes its own room
        mount -t tmpfs -o size=24m none disk
        exec 3< <(exec $etcd --max-history-bytes 1); read -u 3
        n=0; SECONDS=0
        while [ $n -lt 40 ]; do [ $SECONDS -lt 120 ]; if ctl 1 put k < large; then n=$((n + 1)); fi; done";
    p.file("script", format!("{CTL}{script}"));
    p.sh(&format!("{UNSHARE} bash -euxo pipefail script"));
}

#[test]
fn a_snapshot_is_restored_with_its_revisions_kept_or_bumped() {
    let Some(p) = place() else { return };
    let first = start(&p, 1, "", SERVES);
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
    refused(&p, &format!("{restore} -d m1"), "move it away");
    refused(
        &p,
        &format!("{restore} --bump-revision {}", u64::MAX),
        "at most",
    );
    refused(
        &p,
        "head -c 520 running.db > cut.db; luthier snapshot restore cut.db",
        "cut.db is no whole snapshot",
    );

    p.sh(&format!(
        "{restore} -d m2; {restore} -d m3 --bump-revision 1000"
    ));
    let _restored = [2, 3].map(|n| start(&p, n, "", SERVES));
    assert_eq!(sh(&p, "ctl 2 get a --rev 2"), "a\n1\n");
    assert_eq!(sh(&p, "ctl 3 get a --rev 1003"), "a\n2\n");
    refused(&p, "ctl 3 get a --rev 3", "has been compacted");
}

#[test]
fn the_store_or_the_folder_of_another_cluster_is_refused() {
    let (Some(a), Some(b)) = (Place::new(), Place::new()) else {
        return;
    };
    let _ours = a.master(&[]);
    drop(b.master(&[]));
    let join = a.sh("luthier member add -d data | grep -o -- '--server.*'");
    let server = "luthier server --disable-agent --bind-address $IP -d data";
    refused(&b, &format!("{server} {join}"), "keys of another cluster");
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
        refused(&b, command, "another cluster");
    }
}

#[test]
fn a_master_comes_back_from_a_snapshot_and_its_keys() {
    let Some(p) = Place::new() else { return };
    let lost = p.master(&["--cluster-init"]);
    p.sh("kubectl create secret generic saved --from-literal=k=v
          luthier snapshot save backup.db -d data; cp -a data/pki pki
          kubectl create secret generic later");
    drop(lost);
    let told = p.sh("rm -r data; luthier snapshot restore backup.db -d data --bump-revision 1000000000; cp -a pki data/");
    assert!(told.contains("copy the old cluster's keys"), "{told}");
    let _restored = p.master(&[]);
    assert_eq!(
        p.sh("kubectl get secret saved -o jsonpath={.data.k} | base64 -d"),
        "v"
    );
    refused(&p, "kubectl get secret later", "NotFound");
    assert!(
        p.sh("luthier member list 2>&1")
            .contains("no list of masters")
    );
}
