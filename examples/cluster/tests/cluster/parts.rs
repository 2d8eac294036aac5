//! The parts as processes of their own, and what happens when some of them go.

use crate::place::Place;
use luthier_lab::Daemon;

const PATIENT: &[&str] = &[
    "--node-monitor-grace-period",
    "4s",
    "--leader-elect-lease-duration",
    "3s",
];

/// The control loops or the scheduler, elected or standing by.
fn part(place: &Place, command: &str, name: &str) -> Daemon {
    let kubeconfig = place.data().join("kubeconfig");
    let data = place.data();
    let (kubeconfig, data) = (kubeconfig.to_str().unwrap(), data.to_str().unwrap());
    let mut args = vec![command, "--kubeconfig", kubeconfig];
    match command {
        "controllers" => {
            args.extend(["--signing-data-dir", data]);
            args.extend(PATIENT);
        }
        _ => args.extend(&PATIENT[2..]),
    }
    place.run(name, &args, "stands for election")
}

fn agent(place: &Place, name: &str, token: &str) -> Daemon {
    let (dir, url) = (
        place.path().join(name),
        format!("https://{}:6443", place.address),
    );
    let own = ["agent", "--node-name", name, "--node-ip", &place.address];
    let join = [
        "--server",
        &url,
        "--token",
        token,
        "--data-dir",
        dir.to_str().unwrap(),
    ];
    place.run(name, &[&own[..], &join].concat(), "pods can run here")
}

#[test]
fn a_cluster_of_separate_processes_survives_the_loss_of_each() {
    let Some(place) = Place::new() else { return };
    let apart = ["--disable-controller-manager", "--disable-scheduler"];
    let shorter = [
        "--default-unreachable-toleration-seconds",
        "2",
        "--default-not-ready-toleration-seconds",
        "2",
    ];
    let _master = place.master(
        &[
            apart,
            shorter[..2].try_into().unwrap(),
            shorter[2..].try_into().unwrap(),
        ]
        .concat(),
    );
    let controllers = part(&place, "controllers", "controllers");
    let _scheduler = part(&place, "scheduler", "scheduler");
    let token = place.sh("luthier token create --ttl 10m --description test");
    let token = token.trim();
    let first = agent(&place, "first", token);
    let _second = agent(&place, "second", token);
    place.sh("kubectl wait --for=condition=Ready node first second --timeout 120s");

    // who may not join is told why
    refused(&place, token);

    place.file(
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
    place.sh("kubectl apply -f web.yaml; kubectl rollout status deployment/web --timeout 120s");
    let nodes = "kubectl get pods -l app=web --field-selector status.phase=Running -o jsonpath='{range .items[*]}{.spec.nodeName}{\"\\n\"}{end}' | sort | uniq -c | tr -s ' '";
    let spread = place.sh(nodes);
    assert!(
        spread.contains("first") && spread.contains("second"),
        "{spread}"
    );

    // a node that dies has its pods moved
    drop(first);
    place.sh("kubectl wait --for=condition=Ready=Unknown node/first --timeout 60s");
    place.sh("until [ $(kubectl get pods -l app=web -o wide --no-headers | grep second | grep -c Running) = 4 ]; do sleep 0.2; done");

    // a leader that was frozen writes nothing more when it wakes
    controllers.signal("STOP");
    let holder = "kubectl get lease -n kube-system kube-controller-manager -o jsonpath={.spec.holderIdentity}";
    let old = place.sh(holder);
    let _other = part(&place, "controllers", "other");
    place.sh(&format!(
        "until [ \"$({holder})\" != '{old}' ]; do sleep 0.1; done"
    ));
    let new = place.sh(holder);
    controllers.signal("CONT");
    place.sh("kubectl scale deployment web --replicas 1; kubectl wait --for=jsonpath={.status.replicas}=1 deployment/web --timeout 60s");
    assert_eq!(place.sh(holder), new);
}

fn refused(place: &Place, token: &str) {
    let join = |name: &str, token: &str| {
        place.fails(&format!(
            "timeout 60 luthier agent --server https://$IP:6443 --node-name {name} --node-ip $IP --data-dir refused --token {token}"
        ))
    };
    let parts: Vec<&str> = token.split('.').collect();
    let [_, hash, id, secret] = parts[..] else {
        panic!("{token}")
    };
    let swapped = |text: &str| text.chars().rev().collect::<String>();
    let why = join("third", &format!("L1.{hash}.{id}.{}", swapped(secret)));
    assert!(why.contains("token"), "a wrong secret: {why}");
    let why = join("third", &format!("L1.{}.{id}.{secret}", swapped(hash)));
    assert!(why.contains("authority"), "another cluster's: {why}");
    let why = join("second", token);
    assert!(
        why.contains("second") && why.contains("name"),
        "a taken name: {why}"
    );
    let why = join("third", "nonsense");
    assert!(why.contains("looks like"), "{why}");
    let short = place.sh("luthier token create --ttl 1s");
    place.sh(&format!("luthier token list | grep {id}; sleep 1.1"));
    let why = join("third", short.trim());
    assert!(why.contains("token"), "an expired one: {why}");
}
