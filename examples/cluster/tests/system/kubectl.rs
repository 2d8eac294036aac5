//! Common kubectl commands, against pods that run host programs and pods that run images.

use crate::{containers, sandbox::Sandbox};

const WEB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 3
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: IMAGE
        command: [/bin/sh, -c, 'trap exit TERM; while echo version $VERSION; do sleep 0.2; done']
        env: [{ name: VERSION, value: one }]
";

/// A pod that copies its input to its log, and keeps the input open for the next client.
const ECHO: &str = "
apiVersion: v1
kind: Pod
metadata: { name: echo }
spec:
  terminationGracePeriodSeconds: 1
  containers: [{ name: main, image: 'IMAGE', command: [/bin/sh, -c, cat], stdin: true }]
";

/// Returns three HTTP servers behind one Service. Each has its own port under the same port name,
/// because the pods share the host network.
fn servers(sandbox: &Sandbox) -> String {
    let dir = sandbox.path().display();
    let server = |n: u16| {
        format!(
            "
---
apiVersion: apps/v1
kind: Deployment
metadata: {{ name: server{n} }}
spec:
  selector: {{ matchLabels: {{ app: server, number: '{n}' }} }}
  template:
    metadata: {{ labels: {{ app: server, number: '{n}' }} }}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: IMAGE
        command: [/bin/sh, -c, 'mkdir -p {dir}/{n}; echo server {n} > {dir}/{n}/index.html; exec busybox httpd -f -p {port} -h {dir}/{n}']
        ports: [{{ name: http, containerPort: {port} }}]
        readinessProbe: {{ tcpSocket: {{ port: http }}, periodSeconds: 1 }}
",
            port = sandbox.port(n)
        )
    };
    let service = "
---
apiVersion: v1
kind: Service
metadata: { name: server }
spec: { type: NodePort, selector: { app: server }, ports: [{ port: 80, targetPort: http, nodePort: 30080 }] }
";
    [1, 2, 3].map(server).concat() + service
}

#[test]
fn kubectl_drives_host_programs() {
    let sandbox = Sandbox::new();
    drive(&sandbox, "kubectl", "host:/bin/sh");
}

#[test]
fn kubectl_1_32_drives_containers() {
    let sandbox = containers::sandbox();
    drive(&sandbox, "kubectl-1.32", containers::IMAGE);
}

#[test]
fn node_flags_reach_the_kubelet() {
    let sandbox = Sandbox::new();
    let port = sandbox.port(1);
    let _up = sandbox.up(&[
        "--host-programs=false",
        "--max-pods=7",
        "--allowed-unsafe-sysctls=kernel.sem,kernel.msg*",
        &format!("--kubelet-port={port}"),
    ]);
    let fields = "{.status.allocatable.pods} {.status.daemonEndpoints.kubeletEndpoint.Port}";
    let node = sandbox.sh(&format!(
        "kubectl get $(kubectl get nodes -o name) -o jsonpath='{fields}'"
    ));
    assert_eq!(node, format!("7 {port}"));
    sandbox.sh("until kubectl get serviceaccount default; do sleep 0.5; done");
    // Sysctls are checked first, so only a pod with allowed ones is rejected for its image.
    for (name, expected) in [
        ("shmmax", "not allowlisted"),
        ("msgmax", "host programs are turned off"),
    ] {
        let pod = format!(
            "
apiVersion: v1
kind: Pod
metadata: {{ name: {name} }}
spec:
  securityContext: {{ sysctls: [{{ name: kernel.{name}, value: '4096' }}] }}
  containers: [{{ name: main, image: 'host:/bin/true' }}]
"
        );
        sandbox.file("pod.yaml", pod);
        sandbox.sh("kubectl create -f pod.yaml");
        sandbox.sh("kubectl wait -f pod.yaml --for=jsonpath={.status.phase}=Failed --timeout 120s");
        let message = sandbox.sh("kubectl get -f pod.yaml -o jsonpath={.status.message}");
        assert!(message.contains(expected), "{message}");
    }
}

pub(crate) fn drive(sandbox: &Sandbox, kubectl: &str, image: &str) {
    sandbox.use_kubectl(kubectl);
    sandbox.file("web.yaml", WEB.replace("IMAGE", image));
    sandbox.file("servers.yaml", servers(sandbox).replace("IMAGE", image));
    sandbox.file("echo.yaml", ECHO.replace("IMAGE", image));
    let _up = sandbox.up(&[]);

    sandbox.sh("kubectl apply -f web.yaml -f servers.yaml");
    sandbox.sh("kubectl rollout status deployment/web --timeout 120s");
    sandbox.sh("kubectl wait --for=condition=Available deployment --all --timeout 120s");
    let pods = sandbox.sh("kubectl get pods -o wide -l app=web --no-headers");
    assert_eq!(pods.matches(" Running ").count(), 3, "{pods}");
    assert!(pods.contains(&sandbox.address), "{pods}");
    check_node_port(sandbox);
    check_output(sandbox);
    check_streams(sandbox);
    check_piped_attach(sandbox);
    check_rollouts(sandbox);
    check_drain_and_delete(sandbox);
}

/// Checks that connections to the NodePort reach all ready pods and no others.
fn check_node_port(sandbox: &Sandbox) {
    let fetch = "for i in $(seq 30); do busybox wget -qO- http://$IP:30080/; done | sort | uniq -c";
    sandbox.sh("until [ $(kubectl get endpointslices -l kubernetes.io/service-name=server -o jsonpath='{.items[*].endpoints[*].conditions.ready}' | wc -w) = 3 ]; do sleep 0.5; done");
    let all = sandbox.sh(&format!(
        "until [ $({fetch} | wc -l) = 3 ]; do sleep 0.5; done; {fetch}"
    ));
    for n in 1..=3 {
        assert!(all.contains(&format!("server {n}")), "{all}");
    }
    sandbox.sh("kubectl scale deployment server2 --replicas 0");
    sandbox.sh(&format!(
        "until [ $({fetch} | wc -l) = 2 ]; do sleep 0.5; done; ! {fetch} | grep 'server 2'"
    ));
}

/// Checks the output of read-only commands, and error messages.
fn check_output(sandbox: &Sandbox) {
    let prints = |command: &str, text: &str| {
        let out = sandbox.sh(command);
        assert!(out.contains(text), "{command}: no `{text}` in\n{out}");
    };
    prints("kubectl explain deployment.spec.replicas", "<integer>");
    prints(
        "kubectl describe deployment web",
        "3 desired | 3 updated | 3 total | 3 available",
    );
    prints(
        "kubectl describe pod -l app=web",
        "Successfully assigned default/web",
    );
    prints(
        "kubectl auth can-i --list --as system:serviceaccount:default:default",
        "selfsubjectaccessreviews",
    );
    prints("kubectl auth can-i create pods", "yes");
    prints(
        "head -n 2 <(exec kubectl get pods -l app=web -w); kill $!",
        "web-",
    );
    prints("kubectl top nodes", "CPU(cores)");
    let why = sandbox.fails("kubectl create -f - <<< '{\"apiVersion\":\"v1\",\"kind\":\"Pod\",\"metadata\":{\"name\":\"x\"},\"spec\":{\"kontainers\":[]}}'");
    assert!(why.contains("unknown field \"spec.kontainers\""), "{why}");
}

/// Checks logs, exec, attach and port-forward.
fn check_streams(sandbox: &Sandbox) {
    let out = sandbox.sh("kubectl logs deployment/web --tail 2");
    assert_eq!(out, "version one\nversion one\n");
    let out =
        sandbox.sh("(timeout 60 kubectl logs -f deployment/web --tail 1 || true) | head -n 5");
    assert_eq!(out.lines().count(), 5);
    for transport in ["true", "false"] {
        let env = format!(
            "export KUBECTL_REMOTE_COMMAND_WEBSOCKETS={transport} KUBECTL_PORT_FORWARD_WEBSOCKETS={transport};"
        );
        let out = sandbox.sh(&format!(
            "{env} echo typed | kubectl exec -i deployment/web -- sh -c 'cat; echo err >&2'"
        ));
        assert_eq!(out, "typed\n");
        let code = sandbox.sh(&format!(
            "{env} kubectl exec deployment/web -- sh -c 'exit 42' || echo $?"
        ));
        assert_eq!(code, "42\n");
        // The local terminal size is propagated to the container.
        let terminal = sandbox.sh(&format!(
            "{env} script -qec \"stty rows 33 cols 99; kubectl exec -it deployment/web -- sh -c 'until stty size | grep 99; do sleep 0.1; done'\" /dev/null"
        ));
        assert!(terminal.contains("33 99"), "{terminal}");
        let attached = sandbox.sh(&format!(
            "{env} (timeout 60 kubectl attach deployment/web || true) | head -n 2"
        ));
        assert!(attached.contains("version one"), "{attached}");
        let answer = sandbox.sh(&format!(
            "{env} rm -f forward; kubectl port-forward --address $IP deployment/server1 28080:http > forward 2>&1 & pid=$!
             trap 'kill $pid; cat forward >&2' EXIT
             until grep -qs Forwarding forward; do sleep 0.1; done
             busybox wget -qO- http://$IP:28080/"
        ));
        assert_eq!(answer, "server 1\n");
    }
}

/// Checks that attach returns at the end of its input, and that a long line of it is logged whole.
fn check_piped_attach(sandbox: &Sandbox) {
    const LINE_BYTES: usize = 500_000;
    let line = "x".repeat(LINE_BYTES) + "\n";
    sandbox.file("line", &line);
    sandbox.sh("kubectl create -f echo.yaml");
    sandbox.sh("kubectl wait -f echo.yaml --for=condition=Ready --timeout 120s");
    for websockets in ["true", "false"] {
        sandbox.sh(&format!(
            "KUBECTL_REMOTE_COMMAND_WEBSOCKETS={websockets} kubectl attach -qi echo < line > /dev/null"
        ));
    }

    sandbox.sh("until [ $(kubectl logs echo | wc -l) = 2 ]; do sleep 0.1; done");
    let last = sandbox.sh("kubectl logs echo --timestamps --tail 1");
    let (_, text) = last.split_once(' ').unwrap();
    assert!(text == line, "{} bytes after the timestamp", text.len());
    sandbox.sh("kubectl delete -f echo.yaml");
}

/// Checks scaling, rollout, rollback and edits.
fn check_rollouts(sandbox: &Sandbox) {
    let rolled = "kubectl rollout status deployment/web --timeout 120s";
    let version = || {
        sandbox.sh(
            "until [ $(kubectl get pods -l app=web --no-headers | wc -l) = 4 ]; do sleep 0.5; done",
        );
        sandbox.sh("for p in $(kubectl get pods -l app=web -o name); do kubectl logs --tail 1 $p; done | sort -u")
    };
    sandbox.sh(&format!(
        "kubectl scale deployment web --replicas 4; {rolled}"
    ));
    sandbox.sh(&format!(
        "kubectl set env deployment/web VERSION=two; {rolled}"
    ));
    assert_eq!(version(), "version two\n");
    sandbox.sh(&format!("kubectl rollout undo deployment/web; {rolled}"));
    assert_eq!(version(), "version one\n");
    let history = sandbox.sh("kubectl rollout history deployment/web");
    assert!(
        history.contains("\n3 ") && !history.contains("\n1 "),
        "{history}"
    );
    sandbox.sh("KUBE_EDITOR=\"sed -i 's/replicas: 4/replicas: 2/'\" kubectl edit deployment web");
    sandbox.sh("kubectl wait --for=jsonpath={.status.replicas}=2 deployment/web --timeout 60s");
    sandbox.sh(
        "kubectl label deployment web tier=front; kubectl get deployment -l tier=front | grep web",
    );
    sandbox.sh("kubectl annotate deployment web note=x; kubectl patch deployment web -p '{\"spec\":{\"paused\":true}}'");
}

/// Checks drain, uncordon and deletion.
fn check_drain_and_delete(sandbox: &Sandbox) {
    let node = sandbox.sh("kubectl get nodes -o name");
    let node = node.trim();
    sandbox.sh(&format!(
        "kubectl drain {node} --ignore-daemonsets --force --timeout 120s"
    ));
    let pods = sandbox.sh("kubectl get pods --no-headers");
    assert!(pods.lines().all(|l| l.contains("Pending")), "{pods}");
    sandbox.sh(&format!("kubectl uncordon {node}"));
    sandbox.sh("kubectl wait --for=condition=Available deployment/server1 --timeout 120s");
    sandbox.sh("kubectl delete -f web.yaml -f servers.yaml --timeout 120s");
    sandbox.sh("kubectl wait --for=delete pod --all --timeout 120s");
}
