//! Clusters with several servers: joining, leader failure, learners and removal.

use crate::sandbox::Sandbox;
use luthier_lab::Daemon;
use std::net::TcpStream;

/// Starts an additional server in `new`, joined through the API of `first`.
fn join(first: &Sandbox, new: &Sandbox, more: &[&str]) -> Daemon {
    let added = first.sh("luthier member add --data-dir data --ttl 10m");
    let token = added
        .split_whitespace()
        .last()
        .expect("the join command ends with the token");
    let url = format!("https://{}:6443", first.address);
    new.server(&[&["--server", &url, "--token", token], more].concat())
}

#[test]
fn cluster_grows_to_three_servers_and_leader_kill_loses_no_write() {
    let [a, b, c] = [Sandbox::new(), Sandbox::new(), Sandbox::new()];
    // The cluster starts with a single server.
    let mut alone = a.server(&[]);
    a.sh("kubectl create configmap old --from-literal=k=v");
    let output = a.sh("luthier member list 2>&1");
    assert!(output.contains("member add"), "{output}");
    alone.signal("TERM");
    assert!(alone.wait());
    let report = a.sh("luthier check data");
    assert!(report.contains("is intact"), "{report}");
    let plan = a.sh("luthier member recover --dry-run --data-dir data");
    assert!(plan.contains("loses every later revision"), "{plan}");
    assert_eq!(a.sh("luthier check data"), report);

    // Servers can join without a restart of the first one.
    let first = a.server(&[]);
    let agent_token = a.sh("luthier token create");
    let error = b.fails(&format!(
        "luthier server --bind-address $IP --data-dir wrong --server https://{}:6443 --token {agent_token}",
        a.address
    ));
    assert!(error.contains("member add"), "{error}");
    let _second = join(&a, &b, &[]);
    let mut third = join(&b, &c, &[]);
    let voters = "luthier member list --kubeconfig data/kubeconfig | grep -c ' true '";
    c.sh(&format!("until [ $({voters}) = 3 ]; do sleep 0.5; done"));
    c.sh("kubectl get configmap old");

    // Kill the Raft leader while clients of the other two servers keep writing.
    let write = "
        for i in $(seq 80); do
          kubectl create configmap $WHO-$i --from-literal=i=$i --request-timeout 20s >/dev/null 2>&1 && echo $WHO-$i >> acknowledged
          [ $i != 20 ] || touch begun
        done";
    std::thread::scope(|s| {
        let writes = [(&b, "b"), (&c, "c")].map(|(sandbox, who)| {
            std::thread::Builder::new()
                .spawn_scoped(s, move || sandbox.sh(&format!("WHO={who}{write}")))
                .expect("the writer thread starts")
        });
        b.sh("until [ -e begun ]; do sleep 0.05; done");
        drop(first);
        for write in writes {
            write.join().expect("the writer script succeeds");
        }
    });
    for (sandbox, other) in [(&b, &c), (&c, &b)] {
        other.file(
            "theirs",
            std::fs::read(sandbox.path().join("acknowledged"))
                .expect("some writes were acknowledged"),
        );
        other.sh("kubectl get configmaps -o name | sort > there
             sed 's|^|configmap/|' theirs | sort > acknowledged-there
             [ $(wc -l < theirs) -gt 50 ]; test -z \"$(comm -13 there acknowledged-there)\"");
    }

    // The restarted server catches up. Then the third server is removed.
    let first = a.server(&[]);
    a.sh("kubectl get configmap b-80 c-80");
    assert!(!first.log().contains("cannot campaign"), "{}", first.log());
    let status = a.sh("luthier status");
    assert!(
        status.contains(" of 3 reachable; the leader is "),
        "{status}"
    );
    let id = format!(
        "luthier member list --kubeconfig data/kubeconfig | grep {}: | cut -d' ' -f1",
        c.address
    );
    a.sh(&format!(
        "luthier member remove --kubeconfig data/kubeconfig $({id})
         [ $({voters}) = 2 ]; kubectl create configmap two-are-enough"
    ));
    assert!(!third.wait(), "a removed server must exit with an error");
    assert!(third.log().contains("removed this member"));
}

#[test]
fn kubelet_listens_only_at_the_given_addresses_and_every_server_reaches_it() {
    let [a, b] = [Sandbox::new(), Sandbox::new()];
    let start = |more: &[&str]| {
        let data = format!("--data-dir={}", a.data().display());
        let flags = [
            "server",
            &data,
            "--node-name=a",
            "--bind-address",
            &a.address,
        ];
        a.run("server", &[&flags[..], more].concat(), "node a is ready")
    };
    let open_addresses = || {
        let all = [a.address.as_str(), "127.0.0.1", "127.0.0.2"].into_iter();
        Vec::from_iter(all.filter(|ip| TcpStream::connect((*ip, 10250)).is_ok()))
    };
    let probe = "kubectl get --raw /api/v1/nodes/a/proxy/livez";

    let mut old = start(&["--defaults=0.1.1"]);
    assert_eq!(open_addresses().len(), 3);
    assert!(
        old.log().contains("--kubelet-arg address="),
        "{}",
        old.log()
    );
    old.signal("TERM");
    assert!(old.wait());

    let mut server = start(&["--defaults=0.1.2", "--node-ip=127.0.0.2"]);
    assert_eq!(open_addresses(), [a.address.as_str(), "127.0.0.2"]);
    assert_eq!(a.sh(probe), "ok");
    server.signal("TERM");
    assert!(server.wait());

    // The Node now has an address at which its kubelet does not listen.
    let server = start(&[]);
    let _second = join(&a, &b, &[]);
    assert_eq!(open_addresses(), [a.address.as_str()]);
    assert_eq!(a.sh(probe), "ok");
    assert_eq!(b.sh(probe), "ok");
    assert!(server.log().contains("add --node-ip"), "{}", server.log());
}

#[test]
fn member_add_reports_busy_peer_port_and_server_keeps_running() {
    let a = Sandbox::new();
    let mut server = a.server(&["--peer-port", "6443"]);
    let refused = a.fails("luthier member add --data-dir data");
    assert!(refused.contains("--peer-port"), "{refused}");
    a.sh("kubectl create configmap still");
    server.signal("TERM");
    assert!(server.wait());
    let _again = a.server(&["--peer-port", "6443"]); // the failed attempt saved no peer address
}

#[test]
fn learner_serves_the_api_and_votes_only_when_promoted() {
    let (a, b) = (Sandbox::new(), Sandbox::new());
    let _first = a.server(&["--cluster-init"]);
    let learner = join(&a, &b, &["--learner"]);
    b.sh("kubectl create configmap through-the-learner");
    drop(learner);
    a.sh("kubectl delete configmap through-the-learner"); // a learner is not needed for quorum

    let _learner = b.server(&[]);
    let listed = "until luthier member list | grep $IP:; do sleep 0.2; done";
    let column = |n| b.sh(listed).split_whitespace().nth(n).unwrap().to_owned();
    assert_eq!(column(2), "false");
    b.sh(&format!("luthier member promote {}", column(0)));
    assert_eq!(column(2), "true");
}

#[test]
fn server_is_ready_only_with_quorum_and_can_remove_itself() {
    let (a, b) = (Sandbox::new(), Sandbox::new());
    let mut first = a.server(&["--cluster-init"]);
    let second = join(&a, &b, &[]);
    b.sh("until luthier member list | grep \"$IP:.* true \"; do sleep 0.2; done");
    second.signal("STOP");
    let error = a.fails("kubectl get --raw /readyz");
    assert!(error.contains("etcd failed"), "{error}");
    a.sh("kubectl get --raw /livez");
    second.signal("CONT");
    a.sh("until kubectl get --raw /readyz; do sleep 0.5; done; luthier member remove 1");
    assert!(!first.wait(), "a removed server must exit with an error");
    b.sh("kubectl create configmap alone");
}
