//! Scheduling, `luthier explain` and `luthier simulate`. Nodes are API objects without agents, so
//! pods are bound but never run.

use crate::sandbox::Sandbox;
use luthier_lab::Daemon;

fn node(name: &str, zone: &str, cpu: u32, more: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Node
metadata:
  name: {name}
  labels: {{ kubernetes.io/hostname: {name}, topology.kubernetes.io/zone: {zone} }}
spec: {{ {more} }}
status:
  allocatable: {{ cpu: '{cpu}', memory: 8Gi, pods: '110' }}
  capacity: {{ cpu: '{cpu}', memory: 8Gi, pods: '110' }}
  conditions: [{{ type: Ready, status: 'True', reason: KubeletReady }}]
"
    )
}

const SPREAD: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 4
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      containers: [{ name: c, image: x, resources: { requests: { cpu: 300m } } }]
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: DoNotSchedule
        labelSelector: { matchLabels: { app: web } }
";

fn pod(name: &str, cpu: &str, more: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{ name: '{name}' }}
spec:
  containers: [{{ name: c, image: x, resources: {{ requests: {{ cpu: {cpu} }} }} }}]
  {more}
"
    )
}

/// Creates a Ready node and waits until its not-ready taint is removed.
fn join(sandbox: &Sandbox, name: &str, zone: &str, cpu: u32, more: &str) {
    sandbox.file("node.yaml", node(name, zone, cpu, more));
    sandbox.sh(&format!(
        "kubectl create -f node.yaml
         until ! kubectl get node {name} -o jsonpath='{{.spec.taints}}' | grep -q not-ready; do sleep 0.5; done"
    ));
}

fn create(sandbox: &Sandbox, object: &str) {
    sandbox.file("object.yaml", object);
    sandbox.sh("kubectl create -f object.yaml");
}

fn node_of(sandbox: &Sandbox, pod: &str) -> String {
    let node = format!("kubectl get pod {pod} -o jsonpath='{{.spec.nodeName}}'");
    sandbox.sh(&format!(
        "until [ -n \"$({node})\" ]; do sleep 0.5; done; {node}"
    ))
}

/// Starts a server that tolerates nodes without heartbeats, and waits until it admits pods.
fn server(sandbox: &Sandbox, flags: &[&str]) -> Daemon {
    let server = sandbox.server(&[&["--node-monitor-grace-period", "1h"], flags].concat());
    sandbox.sh("until kubectl get serviceaccount default; do sleep 0.5; done");
    server
}

#[test]
fn pods_are_scheduled_by_constraints_and_pending_pods_are_explained() {
    let sandbox = Sandbox::new();
    let _server = server(&sandbox, &[]);
    join(&sandbox, "a1", "a", 2, "");
    join(&sandbox, "a2", "a", 2, "");
    let taint = "taints: [{ key: dedicated, value: db, effect: NoSchedule }]";
    join(&sandbox, "b1", "b", 2, taint);

    // Affinity, taints and tolerations
    let db = "tolerations: [{ key: dedicated, operator: Exists }]
  nodeSelector: { topology.kubernetes.io/zone: b }";
    create(&sandbox, &pod("db", "100m", db));
    assert_eq!(node_of(&sandbox, "db"), "b1");

    // No agent admits the bound pod.
    let output = sandbox.sh("luthier explain pod db");
    for text in [
        "default/db is not ready on b1",
        "step:  admission",
        "is bound to b1",
    ] {
        assert!(output.contains(text), "no `{text}` in\n{output}");
    }

    // Scheduling gates
    create(
        &sandbox,
        &pod("gated", "100m", "schedulingGates: [{ name: quota }]"),
    );
    let ungate = r#"kubectl patch pod gated --type json -p '[{"op":"remove","path":"/spec/schedulingGates"}]'"#;
    let waits = "kubectl get pod gated -o jsonpath='{.status.conditions[0].reason}'";
    assert_eq!(sandbox.sh(waits), "SchedulingGated");
    sandbox.sh(ungate);
    assert!(node_of(&sandbox, "gated").starts_with('a'));
    assert_eq!(sandbox.sh(waits), "");

    // A pod that fits nowhere gets the upstream event, and `luthier explain` adds the quantities.
    create(&sandbox, &pod("big", "3", ""));
    let why = "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 Insufficient cpu.";
    sandbox.sh(&format!(
        "until kubectl describe pod big | grep -qF '{why}'; do sleep 0.5; done"
    ));
    let output = sandbox.sh("luthier explain pod big");
    for text in [
        "default/big fits on 0 of 3 nodes",
        "more cpu (asks for 3, ",
        "a toleration of dedicated=db:NoSchedule",
    ] {
        assert!(output.contains(text), "no `{text}` in\n{output}");
    }
    let data = "kubectl get podexplanation big -o jsonpath='{.nodes[0].plugin} {.nodes[0].shortages.cpu.asked}'";
    assert_eq!(sandbox.sh(data), "NodeResourcesFit 3000");
    sandbox.sh("kubectl get podexplanation big | grep 'fits on 0 of 3'");
    sandbox.sh("kubectl explain podexplanation.nodes | grep remedies");
    assert!(
        sandbox
            .fails("kubectl get podexplanation big --as nobody")
            .contains("forbidden")
    );
    assert!(
        sandbox
            .fails("kubectl get podgroups")
            .contains("doesn't have a resource type")
    );
    sandbox.sh("kubectl get --raw /metrics | grep scheduler_pending_pods");
    join(&sandbox, "c1", "c", 4, "");
    assert_eq!(node_of(&sandbox, "big"), "c1");

    // Topology spread over zones; then a simulated drain must match the real one.
    create(&sandbox, SPREAD);
    let nodes = "kubectl get pods -l app=web -o jsonpath='{.items[*].spec.nodeName}'";
    sandbox.sh(&format!(
        "until [ $({nodes} | wc -w) = 2 ]; do sleep 0.5; done"
    ));
    sandbox.sh("kubectl taint node b1 dedicated-");
    let spread = sandbox.sh(&format!(
        "until [ $({nodes} | wc -w) = 4 ]; do sleep 0.5; done; {nodes}"
    ));
    for zone in ["a", "b", "c"] {
        let here = spread.split_whitespace().filter(|n| n.starts_with(zone));
        assert!((1..=2).contains(&here.count()), "{spread}");
    }
    let output = sandbox.sh("luthier simulate drain b1");
    let before = sandbox.sh(nodes).matches("b1").count();
    sandbox.sh("kubectl drain b1 --force --grace-period 0 --disable-eviction");
    let waiting = "kubectl get pods -l app=web --field-selector spec.nodeName= -o name | wc -l";
    let of_web: Vec<_> = output.lines().filter(|l| l.contains("/web-")).collect();
    assert_eq!(of_web.len(), before, "{output}");
    let would_wait = of_web.iter().filter(|l| l.contains("has to wait"));
    let would_wait = would_wait.count();
    sandbox.sh(&format!(
        "until [ $({nodes} | wc -w) = {} ] && [ $({waiting}) = {would_wait} ]; do sleep 0.5; done",
        4 - would_wait
    ));
}

const ANTI_AFFINITY: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: { name: apart }
spec:
  replicas: 4
  selector: { matchLabels: { app: apart } }
  template:
    metadata: { labels: { app: apart } }
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{ name: c, image: x }]
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{ matchExpressions: [{ key: topology.kubernetes.io/zone, operator: In, values: [a] }] }]
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: apart } } }
";

#[test]
fn drain_of_three_nodes_matches_its_simulation() {
    let sandbox = Sandbox::new();
    let _server = server(&sandbox, &[]);
    for node in ["n1", "n2", "n3", "n4"] {
        join(&sandbox, node, "a", 2, "");
    }
    join(&sandbox, "elsewhere", "b", 64, "");
    let placed_on = |nodes: &str| {
        let now = "kubectl get pods -o custom-columns=N:.spec.nodeName --no-headers | LC_ALL=C sort | xargs";
        sandbox.sh(&format!(
            "until [ \"$({now})\" = '{nodes}' ]; do sleep 0.5; done"
        ));
    };
    create(&sandbox, ANTI_AFFINITY);
    placed_on("n1 n2 n3 n4");
    join(&sandbox, "n5", "a", 2, "");
    join(&sandbox, "n6", "a", 2, "");
    let output = sandbox.sh("luthier simulate drain n1 n2 n3");
    for text in ["goes to n5", "goes to n6", "2 would move, 1 would wait"] {
        assert!(output.contains(text), "no `{text}` in\n{output}");
    }
    sandbox.sh("kubectl drain n1 n2 n3");
    placed_on("<none> n4 n5 n6");
}

#[test]
fn preemption_respects_disruption_budgets_and_grace_periods() {
    let sandbox = Sandbox::new();
    let _server = server(&sandbox, &[]);
    join(&sandbox, "n1", "a", 2, "");
    join(&sandbox, "n2", "a", 2, "");
    // Without the PodDisruptionBudget, the node with one victim would be preferred.
    create(&sandbox, &pod("guarded", "2", "nodeName: n1"));
    create(&sandbox, &pod("x", "1", "nodeName: n2"));
    create(&sandbox, &pod("y", "1", "nodeName: n2"));
    sandbox.sh("kubectl label pod guarded app=db && kubectl create pdb db --selector app=db --min-available 1");
    sandbox.sh("kubectl create priorityclass urgent --value 1000");
    create(&sandbox, &pod("fire", "2", "priorityClassName: urgent"));
    sandbox.sh("kubectl wait pod x y --for jsonpath='{.metadata.deletionGracePeriodSeconds}'=30");
    let waiting = "kubectl get pod fire -o jsonpath='{.spec.nodeName}/{.status.nominatedNodeName}'";
    assert_eq!(sandbox.sh(waiting), "/n2");
    sandbox.sh("kubectl delete pod x y --force");
    assert_eq!(node_of(&sandbox, "fire"), "n2");
    assert_eq!(
        sandbox.sh("kubectl get pod guarded -o jsonpath='{.metadata.deletionTimestamp}'"),
        ""
    );
}

const GANG: &str = "
apiVersion: scheduling.k8s.io/v1alpha2
kind: PodGroup
metadata: { name: job }
spec: { schedulingPolicy: { gang: { minCount: 2 } } }
";

#[test]
fn second_scheduler_with_own_config_schedules_a_gang() {
    let sandbox = Sandbox::new();
    let _server = server(&sandbox, &["--enable-pod-groups"]);
    join(&sandbox, "n1", "a", 2, "");
    let head = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";
    sandbox.file(
        "wrong.yaml",
        format!("{head}paralelism: 1\npercentageOfNodesToScore: 101"),
    );
    let output = sandbox.fails("luthier scheduler --config wrong.yaml");
    assert!(
        output.contains("unknown field \"paralelism\"") && output.contains("Invalid value: 101"),
        "{output}"
    );

    let kubeconfig = sandbox.data().join("kubeconfig");
    let own = format!(
        "clientConnection: {{ kubeconfig: {kubeconfig:?} }}\nprofiles: [{{ schedulerName: batch }}]"
    );
    sandbox.file("batch.yaml", format!("{head}{own}"));
    let config = format!("--config={}/batch.yaml", sandbox.path().display());
    let metrics = format!("127.0.0.1:{}", sandbox.port(1));
    let flags = [
        "scheduler",
        &config,
        "--enable-pod-groups",
        "--metrics-bind-address",
        &metrics,
    ];
    let _second = sandbox.run("batch", &flags, "kube-system/batch");
    create(&sandbox, GANG);
    for name in ["x", "y"] {
        create(
            &sandbox,
            &pod(
                name,
                "2",
                "schedulerName: batch\n  schedulingGroup: { podGroupName: job }",
            ),
        );
    }
    sandbox.sh("kubectl wait podgroup job --for condition=PodGroupScheduled=False");
    create(&sandbox, &pod("plain", "1", ""));
    assert_eq!(node_of(&sandbox, "plain"), "n1");
    join(&sandbox, "n2", "a", 4, "");
    assert_eq!(
        [node_of(&sandbox, "x"), node_of(&sandbox, "y")],
        ["n2", "n2"]
    );
    sandbox.sh("kubectl get podgroups && kubectl explain podgroup.spec.schedulingPolicy.gang | grep minCount");
    sandbox.sh(&format!("kubectl --server http://{metrics} get --raw /metrics | grep 'podgroup_schedule_attempts_total.*batch'"));
}
