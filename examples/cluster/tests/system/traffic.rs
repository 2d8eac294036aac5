//! Traffic between pods on two nodes, directly and through a Service.

use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::Image;
use nix::sched::{CloneFlags, setns};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

const CONNECTIONS_PER_SECOND: u32 = 200;

const WEB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 10
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 3
      containers:
      - name: web
        image: web:one
        readinessProbe: { tcpSocket: { port: 80 }, periodSeconds: 1 }
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec: { selector: { app: web }, ports: [{ port: 80 }] }
";

/// Starts two nodes with ten web servers behind a Service.
fn testbed() -> Testbed {
    let mut testbed = Testbed::new(2, &[]);
    for version in ["one", "two"] {
        let peer = "#!/bin/sh\nprintf 'Content-Type: text/plain\\n\\n%s' $REMOTE_ADDR";
        let note = "#!/bin/sh\necho $REMOTE_ADDR >> /www/sources; printf 'Content-Type: a/b\\n\\n'";
        let drain = "#!/bin/sh\necho drain >> /www/calls; sleep 1000";
        let image = (Image::busybox().unwrap())
            .with_file("/www/index.html", version)
            .with_file("/www/cgi-bin/peer", peer)
            .with_file("/www/cgi-bin/note", note)
            .with_file("/www/cgi-bin/drain", drain)
            .with_command(&["httpd", "-f", "-p", "0.0.0.0:80", "-h", "/www"]);
        testbed.push(&format!("web:{version}"), &image);
    }
    testbed.cluster.start_all(&[]).unwrap();
    testbed.apply(WEB);
    testbed.sh("kubectl rollout status deployment/web --timeout 2m");
    testbed
}

/// Starts a pod on a node, and returns its address and its network namespace.
fn client(testbed: &Testbed, node: &str) -> (String, File) {
    let mark = format!("{}/{node}", testbed.path().display());
    testbed.apply(&format!(
        "
apiVersion: v1
kind: Pod
metadata: {{ name: {node} }}
spec:
  nodeName: {node}
  containers: [{{ name: main, image: busybox, command: [sh, -c, 'sleep 1000; :', '{mark}'] }}]"
    ));
    testbed.sh(&format!(
        "kubectl wait --for=condition=Ready pod/{node} --timeout 2m"
    ));
    let address = testbed.sh(&format!(
        "kubectl get pod {node} -o jsonpath={{.status.podIP}}"
    ));
    let mut processes = fs::read_dir("/proc").unwrap().flatten().map(|e| e.path());
    let process = processes.find(|process| {
        let command = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
        command.starts_with("sh\0") && command.contains(&mark)
    });
    (
        address,
        File::open(process.unwrap().join("ns/net")).unwrap(),
    )
}

fn get(server: SocketAddr, path: &str) -> io::Result<String> {
    let limit = Duration::from_secs(20);
    let mut stream = TcpStream::connect_timeout(&server, limit)?;
    stream.set_read_timeout(Some(limit))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response.lines().last().unwrap_or("").to_owned())
}

fn http_addresses(testbed: &Testbed, query: &str) -> BTreeSet<SocketAddr> {
    let addresses = testbed.sh(&format!("kubectl get {query}"));
    let parse = |address| format!("{address}:80").parse().unwrap();
    addresses.split_whitespace().map(parse).collect()
}

fn service(testbed: &Testbed) -> SocketAddr {
    let mut addresses = http_addresses(testbed, "service web -o jsonpath={.spec.clusterIP}");
    addresses.pop_first().unwrap()
}

#[test]
fn pods_on_two_nodes_have_own_addresses_and_reach_each_other_without_nat() {
    let mut testbed = testbed();
    let nodes = testbed.sh("kubectl get pods -o 'jsonpath={..nodeName}'");
    assert!(
        nodes.contains("node-0") && nodes.contains("node-1"),
        "{nodes}"
    );
    let pods = http_addresses(&testbed, "pods -o 'jsonpath={.items[*].status.podIP}'");
    assert_eq!(pods.len(), 10, "{pods:?}");
    for node in ["node-0", "node-1"] {
        let (address, namespace) = client(&testbed, node);
        let servers = pods.iter().copied().chain([service(&testbed); 20]);
        thread::scope(|scope| {
            scope.spawn(|| {
                setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
                for server in servers {
                    assert_eq!(get(server, "/cgi-bin/peer").unwrap(), address, "{server}");
                }
            });
        });
    }
    assert_probes_come_from_the_node_unless_they_name_a_host(&testbed);
    assert_interrupted_http_hook_runs_again(&mut testbed);
}

fn assert_probes_come_from_the_node_unless_they_name_a_host(testbed: &Testbed) {
    testbed.apply(
        "
apiVersion: v1
kind: Pod
metadata: { name: probed }
spec:
  containers:
  - name: web
    image: web:one
    startupProbe: { tcpSocket: { host: 127.0.0.1, port: 80 }, periodSeconds: 1, failureThreshold: 60 }
    readinessProbe: { httpGet: { path: /cgi-bin/note, port: 80 }, periodSeconds: 1 }",
    );
    testbed.sh("kubectl wait --for=condition=Ready pod/probed --timeout 2m");

    let own = testbed.sh("kubectl get pod probed -o jsonpath={.status.podIP}");
    let source = testbed.sh("kubectl exec probed -- head -n 1 /www/sources");
    let source: IpAddr = source.trim().parse().unwrap();
    assert!(
        !source.is_loopback() && source.to_string() != own,
        "{source}"
    );
}

/// A restarted agent does not attach a pod that is ending, and still has to find its address.
fn assert_interrupted_http_hook_runs_again(testbed: &mut Testbed) {
    testbed.apply(
        "
apiVersion: v1
kind: Pod
metadata: { name: drained }
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 600
  containers:
  - name: web
    image: web:one
    readinessProbe: { tcpSocket: { port: 80 }, periodSeconds: 1 }
    lifecycle: { preStop: { httpGet: { path: /cgi-bin/drain, port: 80 } } }",
    );
    testbed.sh("kubectl wait --for=condition=Ready pod/drained --timeout 2m");
    let await_calls = |testbed: &Testbed, count: usize| {
        eventually("the hook is called", || {
            let calls = testbed.sh("kubectl exec drained -- cat /www/calls || true");
            check(calls, |calls| calls.matches("drain").count() == count)
        });
    };

    testbed.sh("kubectl delete pod drained --wait=false");
    await_calls(testbed, 1);

    testbed.cluster.kill(1);
    testbed.cluster.start(1, &[]).unwrap();
    await_calls(testbed, 2);
}

/// Opens connections at a fixed rate until `stop`, and returns each response or error.
#[expect(clippy::disallowed_methods, reason = "load is paced in real time")]
fn load(server: SocketAddr, stop: &AtomicBool) -> Vec<io::Result<String>> {
    let begun = Instant::now();
    thread::scope(|scope| {
        let (mut running, mut results) = (vec![], vec![]);
        // The script that sets `stop` has this limit too.
        for sent in (0..180 * CONNECTIONS_PER_SECOND).take_while(|_| !stop.load(Relaxed)) {
            let due = Duration::from_secs(1) * sent / CONNECTIONS_PER_SECOND;
            thread::sleep(due.saturating_sub(begun.elapsed()));
            running.push(scope.spawn(move || get(server, "/")));
            let finished = running.extract_if(.., |request| request.is_finished());
            results.extend(finished.map(|request| request.join().unwrap()));
        }
        results.extend(running.into_iter().map(|request| request.join().unwrap()));
        results
    })
}

#[test]
fn rolling_update_under_load_refuses_no_connection() {
    let testbed = testbed();
    let (_, namespace) = client(&testbed, "node-1");
    let (service, stop) = (service(&testbed), AtomicBool::new(false));
    let results = thread::scope(|scope| {
        let load = scope.spawn(|| {
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            load(service, &stop)
        });
        testbed.sh("
            old=$(kubectl get pods -l app=web -o name)
            kubectl set image deployment/web web=web:two
            kubectl rollout status deployment/web --timeout 2m
            kubectl wait --for=delete $old");
        stop.store(true, Relaxed);
        load.join().unwrap()
    });
    let errors: Vec<_> = results.iter().filter_map(|r| r.as_ref().err()).collect();
    assert!(errors.is_empty(), "of {}: {errors:?}", results.len());
    let pages: BTreeSet<_> = results.iter().flatten().map(String::as_str).collect();
    assert_eq!(pages, ["one", "two"].into());
    println!("{} connections", results.len());
}
