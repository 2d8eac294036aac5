//! Nodes on containerd and on Docker, and a node with several runtimes.

use crate::{applications, testbed::Testbed};
use luthier_lab::{Runtime, dockerd::PAUSE_IMAGE, require};
use serde_json::{Value, json};
use std::fs;

/// The agent, whose daemon the tests interrupt.
const HOST: usize = 1;
const READY: &str = "kubectl wait --for=condition=Ready --timeout 2m";

/// Calls a method that [`Containerd`] and [`Dockerd`] both have.
macro_rules! daemon {
    ($testbed:ident, $runtime:ident, $($call:tt)*) => {
        match $runtime {
            Runtime::Docker => $testbed.cluster.dockerd(HOST).$($call)*,
            _ => $testbed.cluster.containerd(HOST).$($call)*,
        }
    };
}

/// Starts the daemons of `runtimes`, the last of which is the nodes' default.
fn testbed(hosts: usize, runtimes: &[Runtime]) -> Testbed {
    runtimes.iter().copied().for_each(require::runtime);
    let mut testbed = Testbed::new(hosts, applications::PROGRAMS);
    for runtime in runtimes {
        testbed.cluster.set_runtime(*runtime).unwrap();
    }
    testbed
}

/// Returns a pod that serves its name on port 80, and adds a line to `starts/NAME` at each start.
fn pod(testbed: &Testbed, name: &str, host: usize) -> Value {
    let script = format!(
        "echo start >>/starts/{name}; echo {name} | tee /tmp/index.html; trap exit TERM; httpd -f -h /tmp & wait"
    );
    let starts = json!({"path": testbed.path().join("starts"), "type": "DirectoryOrCreate"});
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "nodeName": format!("node-{host}"),
            "volumes": [{"name": "starts", "hostPath": starts}],
            "containers": [{
                "name": "main",
                "image": "busybox",
                "command": ["sh", "-c", script],
                "volumeMounts": [{"name": "starts", "mountPath": "/starts"}],
                "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 1},
            }],
        },
    })
}

fn field(testbed: &Testbed, object: &str, path: &str) -> String {
    testbed.sh(&format!("kubectl get {object} -o jsonpath='{{{path}}}'"))
}

fn assert_started_once(testbed: &Testbed, name: &str) {
    let starts = fs::read_to_string(testbed.path().join("starts").join(name));
    assert_eq!(starts.unwrap(), "start\n", "{name}");
}

/// Runs the application, then checks a host port and a NetworkPolicy, and interrupts the daemon.
fn check_runtime(runtime: Runtime, name: &str) -> Testbed {
    let mut testbed = testbed(2, &[runtime]);
    applications::run_web_and_redis(&mut testbed);
    let version = field(
        &testbed,
        "node/node-1",
        ".status.nodeInfo.containerRuntimeVersion",
    );
    assert!(version.starts_with(&format!("{name}://")), "{version}");

    let mut steady = pod(&testbed, "steady", HOST);
    let main = &mut steady["spec"]["containers"][0];
    main["ports"] = json!([{"containerPort": 80, "hostPort": 8080}]);
    main["livenessProbe"] = json!({"exec": {"command": ["true"]}, "periodSeconds": 1});
    testbed.apply(&steady.to_string());
    testbed.sh(&format!("{READY} pod/steady"));
    let published = format!(
        "busybox wget -qO- http://{}:8080",
        testbed.cluster.network.ipv4(HOST)
    );
    assert_eq!(testbed.sh(&published), "steady\n");

    for signal in ["STOP", "TERM", "KILL"] {
        match signal {
            "TERM" => daemon!(testbed, runtime, stop()),
            _ => daemon!(testbed, runtime, signal(signal)),
        }
        let late = signal.to_lowercase();
        testbed.apply(&pod(&testbed, &late, HOST).to_string());
        testbed.sh("kubectl wait --for=condition=Ready=False --timeout 2m node/node-1");
        let reason = field(
            &testbed,
            "node/node-1",
            r#".status.conditions[?(@.type=="Ready")].message"#,
        );
        assert!(reason.to_lowercase().contains(name), "{signal}: {reason}");
        assert_eq!(testbed.sh(&published), "steady\n", "{signal}");
        match signal {
            "STOP" => daemon!(testbed, runtime, signal("CONT")),
            _ => daemon!(testbed, runtime, restart().unwrap()),
        }
        testbed.sh(&format!("{READY} node/node-1 pod/steady pod/{late}"));
    }
    assert_eq!(testbed.sh("kubectl logs steady"), "steady\n");
    check_policy(&testbed);
    for name in ["steady", "stop", "term", "kill"] {
        assert_started_once(&testbed, name);
    }
    testbed.sh("kubectl delete pod steady");
    testbed.assert_clean_uninstall(HOST, 1);
    testbed
}

fn check_policy(testbed: &Testbed) {
    testbed.apply(
        "---\n{ apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: { name: only-web },
           spec: { podSelector: { matchLabels: { app: steady } },
                   ingress: [{ from: [{ podSelector: { matchLabels: { app: web } } }] }] } }",
    );
    let fetch = format!(
        "wget -qO- http://{}",
        field(testbed, "pod/steady", ".status.podIP")
    );
    let denied =
        format!("kubectl exec kill -- sh -c 'while timeout 1 {fetch}; do sleep 0.1; done'");
    testbed.sh(&denied);
    assert_eq!(
        testbed.sh(&format!("kubectl exec deployment/web -- {fetch}")),
        "steady\n"
    );
}

#[test]
fn application_runs_on_containerd_and_outlives_its_daemon() {
    let mut testbed = check_runtime(Runtime::Containerd, "containerd");
    let daemon = testbed.cluster.containerd(HOST);
    assert_eq!(daemon.ctr(&["containers", "list", "--quiet"]).unwrap(), "");
    for name in ["bin", "net.d"] {
        assert_eq!(
            fs::read_dir(daemon.cni_dir().join(name)).unwrap().count(),
            0,
            "{name}"
        );
    }
}

#[test]
fn application_runs_on_docker_and_outlives_its_daemon() {
    let mut testbed = check_runtime(Runtime::Docker, "docker");
    let left = testbed
        .cluster
        .dockerd(HOST)
        .docker(&["ps", "--all", "--quiet"]);
    assert_eq!(left.unwrap(), "");
}

#[test]
fn runtime_class_chooses_among_the_runtimes_of_one_agent() {
    let mut testbed = testbed(1, &[Runtime::Containerd, Runtime::Docker, Runtime::Oci]);
    let cluster = &mut testbed.cluster;
    let flags = [
        format!("--pause-image={PAUSE_IMAGE}"),
        format!(
            "--runtime-handler=containerd=cri:{}",
            cluster.containerd(0).endpoint()
        ),
        format!(
            "--runtime-handler=engine=docker:{}",
            cluster.dockerd(0).endpoint()
        ),
    ];
    let flags = flags.each_ref().map(String::as_str);
    cluster.start_all(&flags).unwrap();
    testbed.apply(&pod(&testbed, "plain", 0).to_string());
    let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "containerd"}, "handler": "containerd"});
    testbed.apply(&class.to_string());
    testbed.apply(&luthier_lab::manual::block("runtime-class").text);
    for name in ["containerd", "docker"] {
        let mut pod = pod(&testbed, name, 0);
        pod["spec"]["runtimeClassName"] = name.into();
        testbed.apply(&pod.to_string());
    }
    testbed.sh(&format!("{READY} pods --all"));
    let id = |name: &str| {
        let id = field(
            &testbed,
            &format!("pod/{name}"),
            ".status.containerStatuses[0].containerID",
        );
        id.strip_prefix(&format!("{name}://"))
            .expect(&id)
            .to_owned()
    };
    let (of_containerd, of_docker) = (id("containerd"), id("docker"));
    let cluster = &mut testbed.cluster;
    cluster
        .containerd(0)
        .ctr(&["tasks", "ps", &of_containerd])
        .unwrap();
    cluster.dockerd(0).docker(&["inspect", &of_docker]).unwrap();

    cluster.kill(0);
    cluster.start_all(&flags).unwrap();
    for (from, to) in [
        ("plain", "containerd"),
        ("containerd", "docker"),
        ("docker", "plain"),
    ] {
        let address = field(&testbed, &format!("pod/{to}"), ".status.podIP");
        // The kubelet's server comes up after the API's.
        testbed.sh(&format!("until kubectl logs {from}; do sleep 0.5; done"));
        let page = testbed.sh(&format!(
            "kubectl exec {from} -- wget -qO- http://{address}"
        ));
        assert_eq!(page, format!("{to}\n"));
        assert_started_once(&testbed, to);
    }
    testbed.sh("kubectl delete pods --all");
}
