//! The ways into and out of a node without root that need neither pasta nor slirp4netns.

use super::Workstation;
use crate::{
    applications::nginx,
    wait::{WAIT_TIMEOUT, check, eventually},
};
use luthier_lab::{User, manual::block};
use std::{
    net::UdpSocket,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

const PAGE: &str = "Welcome";
const WEB: &str = "
apiVersion: v1
kind: Pod
metadata: { name: web, labels: { app: web } }
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: nginx
    ports: [{ containerPort: 80, hostPort: 8080 }]
    readinessProbe: { httpGet: { port: 80 }, periodSeconds: 1 }
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec:
  type: LoadBalancer
  selector: { app: web }
  ports: [{ port: 8000, targetPort: 80, nodePort: 30080 }]
";
const ONLY_FROM_FRIENDS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: web }
spec:
  podSelector: { matchLabels: { app: web } }
  ingress: [{ from: [{ podSelector: { matchLabels: { friend: 'yes' } } }] }]
";

/// Starts a node on a machine without pasta and slirp4netns.
fn offline_workstation() -> Workstation {
    let mut machine = Workstation::new(&["curl", "nginx"]);
    machine.hide("pasta slirp4netns");
    machine.push("nginx:latest", &nginx(PAGE));
    machine.start(&[]);
    machine
}

/// Returns a script that prints a page, or else `failed`.
fn get(address: &str) -> String {
    format!("timeout 2 busybox wget -qO- http://{address} 2>/dev/null || echo failed")
}

#[track_caller]
fn await_page(what: &str, fetch: impl Fn() -> String) {
    eventually(what, || check(fetch(), |text| text == PAGE));
}

/// Returns a script that prints a page of a pod through `kubectl port-forward`.
fn forwarded(pod: &str, port: u16) -> String {
    format!(
        "coproc kubectl port-forward {pod} 18080:{port}; read -r _ <&${{COPROC[0]}}
        timeout {} busybox wget -qO- http://127.0.0.1:18080 2>/dev/null || echo failed
        kill $COPROC_PID",
        WAIT_TIMEOUT.as_secs()
    )
}

#[test]
fn application_has_a_service_dns_logs_and_published_ports() {
    let machine = offline_workstation();
    let node = machine.cluster.network.ipv4(0);

    machine.apply(WEB);
    machine.run_pod("client", "", "");
    machine.await_ready("web");

    machine.await_in_pod("client", &get("web:8000"), PAGE);
    let api = "nc -w 3 $KUBERNETES_SERVICE_HOST $KUBERNETES_SERVICE_PORT -e true && echo reached";
    machine.await_in_pod("client", api, "reached");
    for port in [30080, 8080, 8000] {
        let request = get(&format!("{node}:{port}"));
        await_page(&request, || machine.as_user(&request));
        await_page(&request, || machine.sh(&request));

        let request = get(&format!("127.0.0.1:{port}"));
        await_page(&request, || machine.as_user(&request));
    }
    assert_eq!(machine.sh(&forwarded("web", 80)), PAGE);
    let proxied = machine.sh("kubectl get --raw /api/v1/namespaces/default/pods/web:80/proxy/");
    assert_eq!(proxied, PAGE);
    assert!(machine.sh("kubectl logs web").contains("GET / "));
    let users = machine.in_pod("web", "ps -o user,args | grep 'worker proces[s]'");
    assert!(users.starts_with("nobody"), "{users}");
}

#[test]
fn network_policy_holds_for_pods_and_for_other_machines() {
    let machine = offline_workstation();
    let node_port = get(&format!("{}:30080", machine.cluster.network.ipv4(0)));
    machine.apply(WEB);
    machine.run_pod("client", "", "");
    machine.await_in_pod("client", &get("web:8000"), PAGE);
    await_page("another machine", || machine.sh(&node_port));

    machine.apply(ONLY_FROM_FRIENDS);

    machine.await_in_pod("client", &get("web:8000"), "failed");
    assert_eq!(machine.sh(&node_port), "failed\n");
    assert_eq!(machine.as_user(&node_port), PAGE);
    machine.sh("kubectl label pod client friend=yes");
    machine.await_in_pod("client", &get("web:8000"), PAGE);
}

#[test]
fn pod_with_host_network_is_in_the_nodes_namespace() {
    let machine = offline_workstation();
    machine.apply(WEB);

    let spec = "hostNetwork: true, dnsPolicy: ClusterFirstWithHostNet,";
    machine.run_pod("shared", spec, "");

    machine.await_in_pod("shared", &get("web:8000"), PAGE);
    let links = machine.in_pod("shared", "ip -o link");
    assert!(!links.contains("eth0"), "{links}");
}

#[test]
fn host_program_runs_as_the_user_on_the_machines_network() {
    let machine = offline_workstation();
    let id = User::ID;
    machine.as_user(&format!("mkdir www; printf {PAGE} >www/index.html"));

    machine.apply(&format!(
        "
apiVersion: v1
kind: Pod
metadata: {{ name: program, labels: {{ app: program }} }}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {{ runAsUser: {id}, runAsNonRoot: true }}
  containers:
  - name: main
    image: host:/bin/sh
    args: [-c, 'exec busybox httpd -f -p 7000 -h $HOME/www']
    readinessProbe: {{ httpGet: {{ port: 7000 }}, periodSeconds: 1 }}
---
apiVersion: v1
kind: Service
metadata: {{ name: program }}
spec:
  type: NodePort
  selector: {{ app: program }}
  ports: [{{ port: 80, targetPort: 7000, nodePort: 30070 }}]
"
    ));
    machine.run_pod("client", "", "");
    machine.await_ready("program");

    assert_eq!(machine.as_user(&get("127.0.0.1:7000")), PAGE);
    machine.await_in_pod("client", &get("program"), PAGE);
    await_page("the node port", || machine.as_user(&get("127.0.0.1:30070")));
    assert_eq!(machine.sh(&forwarded("program", 7000)), PAGE);
    let inside = "id -u; grep CapEff /proc/self/status
        cd $CONTAINER_SANDBOX_MOUNT_POINT/var/run/secrets/kubernetes.io/serviceaccount
        curl -s --cacert ca.crt -H \"Authorization: Bearer $(cat token)\" \
            https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/readyz";
    let expected = format!("{id}\nCapEff:\t0000000000000000\nok");
    assert_eq!(machine.in_pod("program", inside), expected);
}

/// Answers each query with the address 192.0.2.99, until `is_done`.
fn serve_names(socket: &UdpSocket, is_done: &AtomicBool) {
    const HEADER_BYTES: usize = 12;
    const RESPONSE: [u8; 10] = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
    const RECORD: [u8; 16] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 99];
    socket
        .set_read_timeout(Some(Duration::from_millis(50)))
        .unwrap();

    let mut query = [0; 512];
    while !is_done.load(Ordering::Relaxed) {
        let Ok((_, client)) = socket.recv_from(&mut query) else {
            continue;
        };
        let rest = &query[HEADER_BYTES..];
        let question = &rest[..rest.iter().position(|byte| *byte == 0).unwrap() + 5];
        let response = [&query[..2], &RESPONSE, question, &RECORD].concat();
        socket.send_to(&response, client).unwrap();
    }
}

#[test]
fn pods_resolve_names_through_the_machines_loopback_also_while_the_server_is_down() {
    let mut machine = Workstation::new(&[]);
    machine.hide("pasta slirp4netns");
    machine.file("resolv.conf", "nameserver 127.0.0.53");
    let bind = || UdpSocket::bind("127.0.0.53:53").unwrap();
    let socket = machine.cluster.network.within(0, bind).unwrap();
    machine.start(&[]);
    let volume = format!(
        "volumes: [{{name: out, hostPath: {{path: {}}}}}],",
        User::HOME
    );
    machine.run_pod(
        "client",
        &volume,
        "volumeMounts: [{name: out, mountPath: /out}],",
    );

    // Each name is new, so that no cache has it.
    let lookups =
        "n=0; while sleep 0.1; do n=$((n + 1)); nslookup -type=a n$n.example. >>/out/names; done";
    machine.in_pod(
        "client",
        &format!("setsid sh -c '{lookups}' </dev/null >/dev/null 2>&1 &"),
    );
    let is_done = AtomicBool::new(false);
    let answers = std::thread::scope(|scope| {
        scope.spawn(|| serve_names(&socket, &is_done));
        let answer = "rm -f names; timeout 30 sh -c 'until grep -qs 192.0.2.99 names; do sleep 0.1; done' && echo yes || true";
        let with_server = machine.as_user(answer);
        machine.cluster.kill(0);
        let without = machine.as_user(answer);
        is_done.store(true, Ordering::Relaxed);
        [with_server, without]
    });

    assert_eq!(answers, ["yes\n", "yes\n"]);
}

#[test]
fn application_of_the_readme_answers_at_its_node_port() {
    let machine = offline_workstation();
    let lines = block("nginx").lines();
    let [_, commands @ .., request] = &lines[..] else {
        panic!("{lines:?}");
    };

    machine.sh(&commands.join("\n"));

    assert_eq!(machine.as_user(request), PAGE);
}

#[test]
fn helm_starter_chart_installs_and_passes_its_test() {
    let machine = offline_workstation();

    machine.sh("helm create chart
        helm install web chart --set image.tag=latest --wait --timeout 1m");

    // The chart's test asks only once, and the node may learn of the endpoint after Helm.
    machine.await_in_pod("deployment/web-chart", &get("web-chart"), PAGE);
    assert!(machine.sh("helm test web").contains("Succeeded"));
}
