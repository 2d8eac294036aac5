//! What people type, on pods that run programs of the host and on containers of an image.

use crate::{containers, place::Place};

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
        command: [/bin/sh, -c, 'while echo version $VERSION; do sleep 0.2; done']
        env: [{ name: VERSION, value: one }]
";

/// Servers with ports of their own under one name, since pods share the host's network.
fn servers(place: &Place) -> String {
    let dir = place.path().display();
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
        ports: [{{ name: say, containerPort: {port} }}]
        readinessProbe: {{ tcpSocket: {{ port: say }}, periodSeconds: 1 }}
",
            port = place.port(n)
        )
    };
    let service = "
---
apiVersion: v1
kind: Service
metadata: { name: server }
spec: { type: NodePort, selector: { app: server }, ports: [{ port: 80, targetPort: say, nodePort: 30080 }] }
";
    [1, 2, 3].map(server).concat() + service
}

#[test]
fn kubectl_drives_programs_of_the_host() {
    if let Some(place) = Place::new() {
        drive(&place, "kubectl", "host:/bin/sh");
    }
}

#[test]
fn kubectl_1_32_drives_containers() {
    if let Some(place) = containers::place() {
        drive(&place, "kubectl-1.32", containers::IMAGE);
    }
}

pub(crate) fn drive(place: &Place, kubectl: &str, image: &str) {
    place.use_kubectl(kubectl);
    place.file("web.yaml", WEB.replace("IMAGE", image));
    place.file("servers.yaml", servers(place).replace("IMAGE", image));
    let _up = place.up(&[]);

    place.sh("kubectl apply -f web.yaml -f servers.yaml");
    place.sh("kubectl rollout status deployment/web --timeout 120s");
    place.sh("kubectl wait --for=condition=Available deployment --all --timeout 120s");
    let pods = place.sh("kubectl get pods -o wide -l app=web --no-headers");
    assert_eq!(pods.matches(" Running ").count(), 3, "{pods}");
    assert!(pods.contains(&place.address), "{pods}");
    services(place);
    words(place);
    streams(place);
    changes(place);
    leaving(place);
}

/// Connections to the node port reach every ready pod, and no other.
fn services(place: &Place) {
    let ask = "for i in $(seq 30); do busybox wget -qO- http://$IP:30080/; done | sort | uniq -c";
    place.sh("until [ $(kubectl get endpointslices -l kubernetes.io/service-name=server -o jsonpath='{.items[*].endpoints[*].conditions.ready}' | wc -w) = 3 ]; do sleep 0.1; done");
    let all = place.sh(&format!(
        "until [ $({ask} | wc -l) = 3 ]; do sleep 0.1; done; {ask}"
    ));
    for n in 1..=3 {
        assert!(all.contains(&format!("server {n}")), "{all}");
    }
    place.sh("kubectl scale deployment server2 --replicas 0");
    place.sh(&format!(
        "until [ $({ask} | wc -l) = 2 ]; do sleep 0.1; done; ! {ask} | grep 'server 2'"
    ));
}

/// What is shown.
fn words(place: &Place) {
    let says = |command: &str, text: &str| {
        let out = place.sh(command);
        assert!(out.contains(text), "{command}: no `{text}` in\n{out}");
    };
    says("kubectl explain deployment.spec.replicas", "<integer>");
    says(
        "kubectl describe deployment web",
        "3 desired | 3 updated | 3 total | 3 available",
    );
    says(
        "kubectl describe pod -l app=web",
        "Successfully assigned default/web",
    );
    says(
        "kubectl auth can-i --list --as system:serviceaccount:default:default",
        "selfsubjectaccessreviews",
    );
    says("kubectl auth can-i create pods", "yes");
    says("timeout 5 kubectl get pods -l app=web -w || true", "web-");
    let why = place.fails("kubectl top pods");
    assert!(why.contains("Metrics API not available"), "{why}");
    let why = place.fails("kubectl create -f - <<< '{\"apiVersion\":\"v1\",\"kind\":\"Pod\",\"metadata\":{\"name\":\"x\"},\"spec\":{\"kontainers\":[]}}'");
    assert!(why.contains("unknown field \"spec.kontainers\""), "{why}");
}

/// Programs' output and input.
fn streams(place: &Place) {
    let out = place.sh("kubectl logs deployment/web --tail 2");
    assert_eq!(out, "version one\nversion one\n");
    let out = place.sh("(timeout 60 kubectl logs -f deployment/web --tail 1 || true) | head -n 5");
    assert_eq!(out.lines().count(), 5);
    for transport in ["true", "false"] {
        let env = format!(
            "export KUBECTL_REMOTE_COMMAND_WEBSOCKETS={transport} KUBECTL_PORT_FORWARD_WEBSOCKETS={transport};"
        );
        let out = place.sh(&format!(
            "{env} echo typed | kubectl exec -i deployment/web -- sh -c 'cat; echo err >&2'"
        ));
        assert_eq!(out, "typed\n");
        let code = place.sh(&format!(
            "{env} kubectl exec deployment/web -- sh -c 'exit 42' || echo $?"
        ));
        assert_eq!(code, "42\n");
        // The size of the terminal here is that of the one there
        let terminal = place.sh(&format!(
            "{env} script -qec \"stty rows 33 cols 99; kubectl exec -it deployment/web -- sh -c 'until stty size | grep 99; do sleep 0.1; done'\" /dev/null"
        ));
        assert!(terminal.contains("33 99"), "{terminal}");
        let attached = place.sh(&format!(
            "{env} (timeout 60 kubectl attach deployment/web || true) | head -n 2"
        ));
        assert!(attached.contains("version one"), "{attached}");
        let answer = place.sh(&format!(
            "{env} rm -f forward; kubectl port-forward --address $IP deployment/server1 28080:say > forward 2>&1 & pid=$!
             trap 'kill $pid; cat forward >&2' EXIT
             until grep -qs Forwarding forward; do sleep 0.1; done
             busybox wget -qO- http://$IP:28080/"
        ));
        assert_eq!(answer, "server 1\n");
    }
}

/// New versions, and back.
fn changes(place: &Place) {
    let rolled = "kubectl rollout status deployment/web --timeout 120s";
    let version = || {
        place.sh(
            "until [ $(kubectl get pods -l app=web --no-headers | wc -l) = 4 ]; do sleep 0.1; done",
        );
        place.sh("for p in $(kubectl get pods -l app=web -o name); do kubectl logs --tail 1 $p; done | sort -u")
    };
    place.sh(&format!(
        "kubectl scale deployment web --replicas 4; {rolled}"
    ));
    place.sh(&format!(
        "kubectl set env deployment/web VERSION=two; {rolled}"
    ));
    assert_eq!(version(), "version two\n");
    place.sh(&format!("kubectl rollout undo deployment/web; {rolled}"));
    assert_eq!(version(), "version one\n");
    let history = place.sh("kubectl rollout history deployment/web");
    assert!(
        history.contains("\n3 ") && !history.contains("\n1 "),
        "{history}"
    );
    place.sh("KUBE_EDITOR=\"sed -i 's/replicas: 4/replicas: 2/'\" kubectl edit deployment web");
    place.sh("kubectl wait --for=jsonpath={.status.replicas}=2 deployment/web --timeout 60s");
    place.sh(
        "kubectl label deployment web tier=front; kubectl get deployment -l tier=front | grep web",
    );
    place.sh("kubectl annotate deployment web note=x; kubectl patch deployment web -p '{\"spec\":{\"paused\":true}}'");
}

/// Emptying the node, and deleting it all.
fn leaving(place: &Place) {
    let node = place.sh("kubectl get nodes -o name");
    let node = node.trim();
    place.sh(&format!(
        "kubectl drain {node} --ignore-daemonsets --force --timeout 120s"
    ));
    let pods = place.sh("kubectl get pods --no-headers");
    assert!(pods.lines().all(|l| l.contains("Pending")), "{pods}");
    place.sh(&format!("kubectl uncordon {node}"));
    place.sh("kubectl wait --for=condition=Available deployment/server1 --timeout 120s");
    place.sh("kubectl delete -f web.yaml -f servers.yaml --timeout 120s");
    place.sh("kubectl wait --for=delete pod --all --timeout 120s");
}
