//! Components in separate processes, and failover when they die or stall.

use crate::sandbox::Sandbox;
use luthier_lab::Daemon;

/// The duration of a Lease whose expiry the test waits for. A busy machine may let it lapse.
const SHORT_LEASE: &str = "3s";
/// The duration of a Lease that its holder must keep.
const LONG_LEASE: &str = "30s";

/// Starts `luthier controllers` or `luthier scheduler`, as leader or standby.
fn component(sandbox: &Sandbox, command: &str, name: &str, lease: &str) -> Daemon {
    let kubeconfig = sandbox.data().join("kubeconfig");
    let data = sandbox.data();
    let (kubeconfig, data) = (kubeconfig.to_str().unwrap(), data.to_str().unwrap());
    let mut args = vec![command, "--kubeconfig", kubeconfig];
    args.extend(["--leader-elect-lease-duration", lease]);
    if command == "controllers" {
        args.extend(["--signing-data-dir", data]);
        args.extend(["--node-monitor-grace-period", "4s"]);
    }
    sandbox.run(name, &args, "running with leader election")
}

fn agent(sandbox: &Sandbox, name: &str, token: &str) -> Daemon {
    let (dir, url) = (
        sandbox.path().join(name),
        format!("https://{}:6443", sandbox.address),
    );
    let own = ["agent", "--node-name", name, "--node-ip", &sandbox.address];
    let join = [
        "--server",
        &url,
        "--token",
        token,
        "--data-dir",
        dir.to_str().unwrap(),
    ];
    sandbox.run(name, &[&own[..], &join].concat(), "pods can run here")
}

#[test]
fn separate_components_survive_node_loss_and_controller_failover() {
    let sandbox = Sandbox::new();
    let disabled = ["--disable-controller-manager", "--disable-scheduler"];
    let shorter = [
        "--default-unreachable-toleration-seconds",
        "2",
        "--default-not-ready-toleration-seconds",
        "2",
    ];
    let _server = sandbox.server(
        &[
            disabled,
            shorter[..2].try_into().unwrap(),
            shorter[2..].try_into().unwrap(),
        ]
        .concat(),
    );
    let controllers = component(&sandbox, "controllers", "controllers", SHORT_LEASE);
    let _scheduler = component(&sandbox, "scheduler", "scheduler", LONG_LEASE);
    let token = sandbox.sh("luthier token create --ttl 10m --description test");
    let token = token.trim();
    let first = agent(&sandbox, "first", token);
    let _second = agent(&sandbox, "second", token);
    sandbox.sh("kubectl wait --for=condition=Ready node first second --timeout 120s");

    // Invalid join attempts are rejected with a reason.
    check_rejected_joins(&sandbox, token);

    sandbox.file(
        "web.yaml",
        "
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 4
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{ name: main, image: 'host:/bin/sh', command: [/bin/sh, -c, 'while sleep 1; do :; done'] }]
",
    );
    sandbox.sh("kubectl apply -f web.yaml; kubectl rollout status deployment/web --timeout 120s");
    let nodes = "kubectl get pods -l app=web --field-selector status.phase=Running -o jsonpath='{range .items[*]}{.spec.nodeName}{\"\\n\"}{end}' | sort | uniq -c | tr -s ' '";
    let spread = sandbox.sh(nodes);
    assert!(
        spread.contains("first") && spread.contains("second"),
        "{spread}"
    );

    // The pods of a dead node are rescheduled.
    drop(first);
    sandbox.sh("kubectl wait --for=condition=Ready=Unknown node/first --timeout 60s");
    sandbox.sh("until [ $(kubectl get pods -l app=web -o wide --no-headers | grep second | grep -c Running) = 4 ]; do sleep 0.5; done");

    // A paused leader does not regain the Lease when it resumes.
    controllers.signal("STOP");
    let holder = "kubectl get lease -n kube-system kube-controller-manager -o jsonpath={.spec.holderIdentity}";
    let old = sandbox.sh(holder);
    let _other = component(&sandbox, "controllers", "other", LONG_LEASE);
    sandbox.sh(&format!(
        "until [ \"$({holder})\" != '{old}' ]; do sleep 0.5; done"
    ));
    let new = sandbox.sh(holder);
    controllers.signal("CONT");
    sandbox.sh("kubectl scale deployment web --replicas 1; kubectl wait --for=jsonpath={.status.replicas}=1 deployment/web --timeout 60s");
    assert_eq!(sandbox.sh(holder), new);
}

fn check_rejected_joins(sandbox: &Sandbox, token: &str) {
    let join = |name: &str, token: &str| {
        sandbox.fails(&format!(
            "timeout 60 luthier agent --server https://$IP:6443 --node-name {name} --node-ip $IP --data-dir refused --token {token}"
        ))
    };
    let parts: Vec<&str> = token.split('.').collect();
    let [_, hash, id, secret] = parts[..] else {
        panic!("{token}")
    };
    let reversed = |text: &str| text.chars().rev().collect::<String>();
    let why = join("third", &format!("L1.{hash}.{id}.{}", reversed(secret)));
    assert!(why.contains("token"), "a wrong secret: {why}");
    let why = join("third", &format!("L1.{}.{id}.{secret}", reversed(hash)));
    assert!(why.contains("authority"), "another cluster's token: {why}");
    let why = join("second", token);
    assert!(
        why.contains("second") && why.contains("name"),
        "a taken name: {why}"
    );
    let why = join("third", "nonsense");
    assert!(why.contains("invalid join token"), "{why}");
    let short = sandbox.sh("luthier token create --ttl 1s");
    sandbox.sh(&format!("luthier token list | grep {id}; sleep 1.1"));
    let why = join("third", short.trim());
    assert!(why.contains("token"), "an expired token: {why}");
}
