//! The cluster DNS through restarts, its Service, and its customization.

use super::web::{self, Pod};
use crate::{
    testbed::Testbed,
    wait::{WAIT_TIMEOUT, check, eventually},
};
use luthier_lab::{Daemon, Topology, manual::block};
use serde_json::json;
use std::{
    fs, io,
    net::{Ipv4Addr, UdpSocket},
    process::{Child, Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

const DNS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);
const LOOKUP_INTERVAL: Duration = Duration::from_millis(2);
/// A query for the A record of the Service `kube-dns`.
const QUERY: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\
    \x08kube-dns\x0bkube-system\x03svc\x07cluster\x05local\0\0\x01\0\x01";

const ONLY_DNS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: only-dns }
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
  - to:
    - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: kube-system } }
      podSelector: { matchLabels: { k8s-app: kube-dns } }
    ports: [{ port: 53, protocol: UDP }]
";

/// A Service as in a CoreDNS manifest. A web server stands in for DNS over TCP.
const OWN_SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: { name: kube-dns, namespace: kube-system }
spec:
  selector: { name: own }
  clusterIP: 10.43.0.10
  ports:
  - { name: dns, port: 53, protocol: UDP }
  - { name: dns-tcp, port: 53, protocol: TCP }
";

/// Sends one query from a new port of the pod. Unlike a resolver, it never sends it again.
fn look_up(pod: &Pod) -> io::Result<()> {
    let socket = luthier_lab::within(&pod.namespace, || UdpSocket::bind("0.0.0.0:0")).unwrap()?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
    socket.connect((DNS, 53))?;
    socket.send(QUERY)?;

    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer)?;
    let response = &buffer[..length];
    if !response.ends_with(&DNS.octets()) {
        return Err(io::Error::other(format!("wrong response {response:?}")));
    }
    Ok(())
}

/// Starts dig in the pod's network.
fn start_dig(pod: &Pod, arguments: &str) -> Child {
    let mut dig = Command::new("dig");
    dig.args(["-r", "+noall", "+answer", &format!("@{DNS}")]);
    dig.args(arguments.split(' ')).stdout(Stdio::piped());
    let started = luthier_lab::within(&pod.namespace, || dig.spawn());
    started.unwrap().unwrap()
}

/// Returns the answer section that dig prints, with single spaces.
fn answer_of(dig: Child) -> String {
    let output = String::from_utf8(dig.wait_with_output().unwrap().stdout).unwrap();
    Vec::from_iter(output.split_whitespace()).join(" ")
}

/// Answers one query without EDNS records in the response, and with the address 192.0.2.99.
fn answer_once(socket: &UdpSocket) {
    const HEADER_BYTES: usize = 12;
    let mut query = [0; 512];
    let (_, client) = socket.recv_from(&mut query).unwrap();
    let name_bytes = query[HEADER_BYTES..].iter().position(|b| *b == 0).unwrap() + 1;

    let header = b"\x81\x80\0\x01\0\x01\0\0\0\0";
    let question = &query[HEADER_BYTES..][..name_bytes + 4];
    let record = b"\xc0\x0c\0\x01\0\x01\0\0\x01\0\0\x04\xc0\0\x02\x63";
    let response = [&query[..2], &header[..], question, &record[..]].concat();
    socket.send_to(&response, client).unwrap();
}

/// Runs `work` while the pod does lookups, of which none may fail.
fn with_lookups(pod: &Pod, work: impl FnOnce()) {
    thread::scope(|scope| {
        let (_working, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(LOOKUP_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                look_up(pod).unwrap();
            }
        });
        work();
    });
}

/// Returns the PIDs of a host's `luthier-dns` processes.
fn standbys(testbed: &Testbed, host: usize) -> Vec<String> {
    let id = fs::read_to_string(testbed.cluster.data_dir(host).join("id")).unwrap();
    let command = format!("luthier-dns\0/run/luthier/{}\0", id.trim());
    let is_standby = |process: &fs::DirEntry| {
        fs::read_to_string(process.path().join("cmdline")).is_ok_and(|line| line == command)
    };
    let found = fs::read_dir("/proc").unwrap().flatten().filter(is_standby);
    found
        .map(|process| process.file_name().into_string().unwrap())
        .collect()
}

/// Waits until a host has one standby, other than `former`, and returns its PID.
fn next_standby(testbed: &Testbed, host: usize, former: &str) -> String {
    // The short-lived parent of a standby has the same command line, but another process name.
    let is_detached = |pid: &str| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "luthier-dns\n")
    };
    eventually("a new standby runs alone", || {
        match &standbys(testbed, host)[..] {
            [only] if only != former && is_detached(only) => Ok(only.clone()),
            others => Err(format!("{others:?}")),
        }
    })
}

/// Stops a host's process as a service manager does.
fn terminate(testbed: &mut Testbed, host: usize) {
    let pid = testbed.cluster.pid(host).unwrap();
    testbed.sh(&format!("kill {pid}"));
    eventually("the process exits", || {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        check(status, |status| status.contains("(zombie)"))
    });
    testbed.cluster.kill(host);
}

#[test]
fn pods_lose_no_lookup_while_their_agent_and_the_server_restart() {
    let mut testbed = web::testbed(2, Topology::Routed, &[]);
    testbed.cluster.start_all(&[]).unwrap();
    let pods = Pod::start(&testbed, [0, 1]);
    pods[1].reach(pods[0].http());
    testbed.apply(ONLY_DNS);
    pods[1].lose(pods[0].http());

    for (host, pod) in pods.iter().enumerate().rev() {
        let former = next_standby(&testbed, host, "");
        with_lookups(pod, || {
            terminate(&mut testbed, host);
            look_up(pod).unwrap();
            testbed.cluster.start(host, &[]).unwrap();
            next_standby(&testbed, host, &former);
        });
    }

    let agent = testbed.cluster.pid(1).unwrap();
    let words = fs::read_to_string(format!("/proc/{agent}/cmdline")).unwrap();
    let mut same_agent = testbed.cluster.network.command(1);
    same_agent.args(words.split_terminator('\0'));

    // After a crash, the standby of the restarted process takes over.
    for (host, pod) in pods.iter().enumerate() {
        testbed.cluster.kill(host);
        look_up(pod).unwrap();
    }

    // Without a standby and a server, an agent has only its file.
    let former = next_standby(&testbed, 1, "");
    testbed.sh(&format!("kill -KILL {former}"));
    let agent = Daemon::start(same_agent, &testbed.path().join("offline.log"), "").unwrap();
    next_standby(&testbed, 1, &former);
    look_up(&pods[1]).unwrap();
    drop(agent);

    for host in [0, 1] {
        testbed.cluster.down(host).unwrap();
        assert!(standbys(&testbed, host).is_empty());
    }
}

#[test]
fn standby_is_replaced_when_killed_and_exits_with_a_node_without_pods() {
    let mut testbed = Testbed::new(1, &[]);
    testbed.cluster.start_all(&[]).unwrap();
    let first = next_standby(&testbed, 0, "");

    testbed.sh(&format!("kill -KILL {first}"));
    next_standby(&testbed, 0, &first);
    terminate(&mut testbed, 0);

    eventually("the standby exits", || {
        check(standbys(&testbed, 0).join(" "), str::is_empty)
    });
}

#[test]
fn administrators_own_server_gets_the_dns_address_while_it_has_endpoints() {
    let mut testbed = web::testbed(1, Topology::Routed, &[]);
    testbed.cluster.start_all(&[]).unwrap();
    let [client] = Pod::start(&testbed, [0]);
    let mut own = web::manifest(&testbed, "own", 0);
    own["metadata"]["namespace"] = json!("kube-system");
    own["spec"]["containers"][0]["command"] = json!(["httpd", "-f", "-p", "53", "-h", "/www"]);

    testbed.apply(OWN_SERVICE);
    look_up(&client).unwrap();
    web::apply(&testbed, &[own]);
    assert_eq!(client.reach((DNS, 53)).pod, "own");

    testbed.sh("kubectl -n kube-system delete service kube-dns");
    eventually("the node has dropped the frontends", || {
        let rules = testbed.on_host(0, "nft list ruleset inet");
        check(rules, |rules| !rules.contains("10.43.0.10 . "))
    });
    look_up(&client).unwrap();
}

#[test]
fn config_map_customizes_dns_and_its_last_valid_state_outlasts_the_agent() {
    const HOST: &str = "nas.example.test. 30 IN A 192.0.2.7";
    const STUB: &str = "127.0.0.1:8600";
    let mut testbed = web::testbed(2, Topology::Routed, &["dig"]);
    testbed.cluster.start_all(&[]).unwrap();
    let [pod] = Pod::start(&testbed, [1]);
    let dig = |arguments: &str| answer_of(start_dig(&pod, arguments));
    let stub = testbed.cluster.network.within(1, || UdpSocket::bind(STUB));
    let stub = stub.unwrap().unwrap();
    stub.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();

    // A name in the cluster domain shows the change, and is not forwarded before it.
    let manifest = block("coredns-custom").text.replace("192.0.2.53", STUB);
    let probe = "  probe.override: rewrite name probe.cluster.local nas.example.test";
    let manifest = format!("{}\n{probe}\n", manifest.trim_end());
    testbed.apply(&manifest);
    eventually("the ConfigMap is in use", || {
        check(dig("probe.cluster.local"), |a| a.ends_with("192.0.2.7"))
    });

    assert_eq!(dig("nas.example.test"), HOST);
    assert_eq!(dig("nas.example.test AAAA"), "");
    assert!(dig("-x 192.0.2.7").ends_with("PTR nas.example.test."));
    let rewritten = "api.example.test. 5 IN A 10.43.0.1";
    assert_eq!(dig("api.example.test"), rewritten);
    assert_eq!(
        dig("+ndots=5 +domain=default.svc.cluster.local api.example.test"),
        rewritten
    );
    let lookup = start_dig(&pod, "db.corp.test");
    answer_once(&stub);
    assert_eq!(answer_of(lookup), "db.corp.test. 30 IN A 192.0.2.99");

    // Nothing of a version with a mistake is used, also not the new address.
    let mistaken = manifest.replace(STUB, "10.43.0.10");
    testbed.apply(&mistaken.replace("192.0.2.7", "192.0.2.8"));
    let warnings = "kubectl -n kube-system get events --no-headers \
                    --field-selector involvedObject.name=coredns-custom,type=Warning";
    eventually("an event names the mistake", || {
        check(testbed.sh(warnings), |events| {
            events.contains("key corp.server, line 3: `10.43.0.10`") && events.contains("loop")
        })
    });
    assert_eq!(dig("nas.example.test"), HOST);

    let former = next_standby(&testbed, 1, "");
    terminate(&mut testbed, 1);
    assert_eq!(dig("nas.example.test"), HOST);
    testbed.cluster.start(1, &[]).unwrap();
    next_standby(&testbed, 1, &former);
    assert_eq!(dig("nas.example.test"), HOST);
    assert_eq!(testbed.sh(warnings).lines().count(), 1);

    // Taking the mistake back changes no answer, so only an event can confirm it.
    testbed.apply(&manifest);
    let version = "kubectl -n kube-system get configmap coredns-custom \
                   -o jsonpath={.metadata.resourceVersion}";
    let applied = format!(
        "kubectl -n kube-system get events -o name --field-selector \
         reason=DNSConfigApplied,involvedObject.resourceVersion=$({version})"
    );
    eventually("an event confirms the mended version", || {
        check(testbed.sh(&applied), |events| events.lines().count() == 1)
    });

    let node = "--as system:node:node-1 --as-group system:nodes";
    for (request, user) in [
        ("get configmap/other", node),
        ("patch configmap/coredns-custom", node),
        ("patch configmap/coredns-custom", "--as tenant"),
    ] {
        let script = format!("kubectl -n kube-system auth can-i {request} {user} || true");
        assert!(testbed.sh(&script).starts_with("no"), "{script}");
    }

    // The deletion happens while the agent is down, so its watch never reports it.
    terminate(&mut testbed, 1);
    testbed.sh("kubectl -n kube-system delete configmap coredns-custom");
    testbed.cluster.start(1, &[]).unwrap();
    eventually("the customization is gone", || {
        check(dig("probe.cluster.local"), str::is_empty)
    });
}
