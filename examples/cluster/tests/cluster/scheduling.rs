//! Where pods go, and what is said of it. The nodes are only objects here: nothing runs, but everything is placed.

use crate::place::Place;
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

/// Makes a node, says that it is ready, and waits until it may take pods.
fn join(place: &Place, name: &str, zone: &str, cpu: u32, more: &str) {
    place.file("node.yaml", node(name, zone, cpu, more));
    place.sh(&format!(
        "kubectl create -f node.yaml
         until ! kubectl get node {name} -o jsonpath='{{.spec.taints}}' | grep -q not-ready; do sleep 0.1; done"
    ));
}

fn create(place: &Place, object: &str) {
    place.file("object.yaml", object);
    place.sh("kubectl create -f object.yaml");
}

fn node_of(place: &Place, pod: &str) -> String {
    let node = format!("kubectl get pod {pod} -o jsonpath='{{.spec.nodeName}}'");
    place.sh(&format!(
        "until [ -n \"$({node})\" ]; do sleep 0.1; done; {node}"
    ))
}

/// A master that does not miss the agents of its nodes, once it takes pods.
fn master(place: &Place, flags: &[&str]) -> Daemon {
    let master = place.master(&[&["--node-monitor-grace-period", "1h"], flags].concat());
    place.sh("until kubectl get serviceaccount default; do sleep 0.1; done");
    master
}

#[test]
fn pods_go_where_they_belong_and_are_explained_where_they_do_not() {
    let Some(place) = Place::new() else { return };
    let _master = master(&place, &[]);
    join(&place, "a1", "a", 2, "");
    join(&place, "a2", "a", 2, "");
    let taint = "taints: [{ key: dedicated, value: db, effect: NoSchedule }]";
    join(&place, "b1", "b", 2, taint);

    // Affinity, taints and tolerations
    let db = "tolerations: [{ key: dedicated, operator: Exists }]
  nodeSelector: { topology.kubernetes.io/zone: b }";
    create(&place, &pod("db", "100m", db));
    assert_eq!(node_of(&place, "db"), "b1");

    // A gate
    create(
        &place,
        &pod("gated", "100m", "schedulingGates: [{ name: quota }]"),
    );
    let ungate = r#"kubectl patch pod gated --type json -p '[{"op":"remove","path":"/spec/schedulingGates"}]'"#;
    let waits = "kubectl get pod gated -o jsonpath='{.status.conditions[0].reason}'";
    assert_eq!(place.sh(waits), "SchedulingGated");
    place.sh(ungate);
    assert!(node_of(&place, "gated").starts_with('a'));
    assert_eq!(place.sh(waits), "");

    // Too large for all: told in Kubernetes' words, and in ours with numbers
    create(&place, &pod("big", "3", ""));
    let why = "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 Insufficient cpu.";
    place.sh(&format!(
        "until kubectl describe pod big | grep -qF '{why}'; do sleep 0.1; done"
    ));
    let said = place.sh("luthier explain pod big");
    for text in [
        "default/big fits on 0 of 3 nodes",
        "more cpu (asks for 3, ",
        "a toleration of dedicated=db:NoSchedule",
    ] {
        assert!(said.contains(text), "no `{text}` in\n{said}");
    }
    let data = "kubectl get podexplanation big -o jsonpath='{.nodes[0].plugin} {.nodes[0].shortages.cpu.asked}'";
    assert_eq!(place.sh(data), "NodeResourcesFit 3000");
    place.sh("kubectl get podexplanation big | grep 'fits on 0 of 3'");
    place.sh("kubectl explain podexplanation.nodes | grep remedies");
    assert!(
        place
            .fails("kubectl get podexplanation big --as nobody")
            .contains("forbidden")
    );
    assert!(
        place
            .fails("kubectl get podgroups")
            .contains("doesn't have a resource type")
    );
    place.sh("kubectl get --raw /metrics | grep scheduler_pending_pods");
    join(&place, "c1", "c", 4, "");
    assert_eq!(node_of(&place, "big"), "c1");

    // Over zones; then what a drain would do is what it does
    create(&place, SPREAD);
    let nodes = "kubectl get pods -l app=web -o jsonpath='{.items[*].spec.nodeName}'";
    place.sh(&format!(
        "until [ $({nodes} | wc -w) = 2 ]; do sleep 0.1; done"
    ));
    place.sh("kubectl taint node b1 dedicated-");
    let spread = place.sh(&format!(
        "until [ $({nodes} | wc -w) = 4 ]; do sleep 0.1; done; {nodes}"
    ));
    for zone in ["a", "b", "c"] {
        let here = spread.split_whitespace().filter(|n| n.starts_with(zone));
        assert!((1..=2).contains(&here.count()), "{spread}");
    }
    let said = place.sh("luthier simulate drain b1");
    let before = place.sh(nodes).matches("b1").count();
    place.sh("kubectl drain b1 --force --grace-period 0 --disable-eviction");
    let waiting = "kubectl get pods -l app=web --field-selector spec.nodeName= -o name | wc -l";
    let of_web: Vec<_> = said.lines().filter(|l| l.contains("/web-")).collect();
    assert_eq!(of_web.len(), before, "{said}");
    let would_wait = of_web.iter().filter(|l| l.contains("has to wait"));
    let would_wait = would_wait.count();
    place.sh(&format!(
        "until [ $({nodes} | wc -w) = {} ] && [ $({waiting}) = {would_wait} ]; do sleep 0.1; done",
        4 - would_wait
    ));
}

const APART: &str = "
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
fn a_drain_of_three_nodes_does_what_its_simulation_said() {
    let Some(place) = Place::new() else { return };
    let _master = master(&place, &[]);
    for node in ["n1", "n2", "n3", "n4"] {
        join(&place, node, "a", 2, "");
    }
    join(&place, "elsewhere", "b", 64, "");
    let placed_on = |nodes: &str| {
        let now = "kubectl get pods -o custom-columns=N:.spec.nodeName --no-headers | LC_ALL=C sort | xargs";
        place.sh(&format!(
            "until [ \"$({now})\" = '{nodes}' ]; do sleep 0.1; done"
        ));
    };
    create(&place, APART);
    placed_on("n1 n2 n3 n4");
    join(&place, "n5", "a", 2, "");
    join(&place, "n6", "a", 2, "");
    let said = place.sh("luthier simulate drain n1 n2 n3");
    for text in ["goes to n5", "goes to n6", "2 would move, 1 would wait"] {
        assert!(said.contains(text), "no `{text}` in\n{said}");
    }
    place.sh("kubectl drain n1 n2 n3");
    placed_on("<none> n4 n5 n6");
}

#[test]
fn preemption_spares_what_a_budget_protects_and_gives_victims_their_grace() {
    let Some(place) = Place::new() else { return };
    let _master = master(&place, &[]);
    join(&place, "n1", "a", 2, "");
    join(&place, "n2", "a", 2, "");
    // Without the budget one victim would be better than two
    create(&place, &pod("guarded", "2", "nodeName: n1"));
    create(&place, &pod("x", "1", "nodeName: n2"));
    create(&place, &pod("y", "1", "nodeName: n2"));
    place.sh("kubectl label pod guarded app=db && kubectl create pdb db --selector app=db --min-available 1");
    place.sh("kubectl create priorityclass urgent --value 1000");
    create(&place, &pod("fire", "2", "priorityClassName: urgent"));
    place.sh("kubectl wait pod x y --for jsonpath='{.metadata.deletionGracePeriodSeconds}'=30");
    let waiting = "kubectl get pod fire -o jsonpath='{.spec.nodeName}/{.status.nominatedNodeName}'";
    assert_eq!(place.sh(waiting), "/n2");
    place.sh("kubectl delete pod x y --force");
    assert_eq!(node_of(&place, "fire"), "n2");
    assert_eq!(
        place.sh("kubectl get pod guarded -o jsonpath='{.metadata.deletionTimestamp}'"),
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
fn a_second_scheduler_with_a_file_of_its_own_places_a_gang_beside_the_first() {
    let Some(place) = Place::new() else { return };
    let _master = master(&place, &["--enable-pod-groups"]);
    join(&place, "n1", "a", 2, "");
    let head = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";
    place.file(
        "wrong.yaml",
        format!("{head}paralelism: 1\npercentageOfNodesToScore: 101"),
    );
    let said = place.fails("luthier scheduler --config wrong.yaml");
    assert!(
        said.contains("unknown field \"paralelism\"") && said.contains("Invalid value: 101"),
        "{said}"
    );

    let kubeconfig = place.data().join("kubeconfig");
    let own = format!(
        "clientConnection: {{ kubeconfig: {kubeconfig:?} }}\nprofiles: [{{ schedulerName: batch }}]"
    );
    place.file("batch.yaml", format!("{head}{own}"));
    let config = format!("--config={}/batch.yaml", place.path().display());
    let metrics = format!("127.0.0.1:{}", place.port(1));
    let flags = [
        "scheduler",
        &config,
        "--enable-pod-groups",
        "--metrics-bind-address",
        &metrics,
    ];
    let _second = place.run("batch", &flags, "kube-system/batch");
    create(&place, GANG);
    for name in ["x", "y"] {
        create(
            &place,
            &pod(
                name,
                "2",
                "schedulerName: batch\n  schedulingGroup: { podGroupName: job }",
            ),
        );
    }
    place.sh("kubectl wait podgroup job --for condition=PodGroupScheduled=False");
    create(&place, &pod("plain", "1", ""));
    assert_eq!(node_of(&place, "plain"), "n1");
    join(&place, "n2", "a", 4, "");
    assert_eq!([node_of(&place, "x"), node_of(&place, "y")], ["n2", "n2"]);
    place.sh("kubectl get podgroups && kubectl explain podgroup.spec.schedulingPolicy.gang | grep minCount");
    place.sh(&format!("kubectl --server http://{metrics} get --raw /metrics | grep 'podgroup_schedule_attempts_total.*batch'"));
}
