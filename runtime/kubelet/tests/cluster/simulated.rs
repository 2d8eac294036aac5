//! Tests of nodes without a root directory: probes, volumes, logs and exits of simulated pods.

use crate::{Cluster, is_ready};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Secret};
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use luthier_env::Env;
use luthier_kubelet::{Kubelet, Machine};
use luthier_runtime::{ContainerRuntime, Program, Simulated};
use serde_json::json;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

async fn shell_node(c: &Cluster) -> (Simulated, Kubelet) {
    let runtime = Simulated::new(c.env.node("runtime", None)).with_shell();
    let runtime = runtime.with_programs(|c| match c.pod_annotations.get("ready-after") {
        Some(n) => Program::new().with_ready_after(n.parse().ok().map(Duration::from_secs)),
        None => Program::new(),
    });
    let kubelet = c.node_with("n1", runtime.clone()).start().await.unwrap();
    (runtime, kubelet)
}

async fn logs(kubelet: &Kubelet, pod: &str, query: &str) -> String {
    let (mut stream, mut text) = (kubelet.connect(), String::new());
    let request = format!("GET /containerLogs/ns/{pod}/c?{query} HTTP/1.0\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut text).await.unwrap();
    text.split_once("\r\n\r\n").unwrap().1.to_owned()
}

async fn phase(c: &Cluster, pod: &str) -> String {
    let status = c.pods().get(pod).await.unwrap().status;
    status.unwrap().phase.unwrap()
}

#[tokio::test]
async fn probes_and_hooks_open_no_socket_in_real_time() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();
    let c = Cluster::on(Env::real()).await;
    let node = c.node("n1").machine(Machine::simulated(1000, 1 << 30, 10));
    let _kubelet = node.start().await.unwrap();
    let container = json!({
        "lifecycle": {"postStart": {"httpGet": {"port": port}}},
        "startupProbe": {"grpc": {"port": port}, "periodSeconds": 1},
        "livenessProbe": {"tcpSocket": {"port": port}, "periodSeconds": 1},
        "readinessProbe": {"httpGet": {"port": port, "scheme": "HTTPS"}, "periodSeconds": 1},
    });
    c.start_pod("a", json!({}), container).await;
    let ready = async {
        while !is_ready(&c.pods().get("a").await.unwrap()) {
            c.env.sleep(Duration::from_millis(50)).await;
        }
    };
    c.env.timeout(Duration::from_secs(60), ready).await.unwrap();
    assert!(listener.accept().is_err());
}

#[tokio::test(start_paused = true)]
async fn pod_waits_for_the_secret_that_it_mounts_or_references() {
    for shell in [false, true] {
        let c = Cluster::new().await;
        let _kubelet = if shell {
            shell_node(&c).await.1
        } else {
            c.node("n1").start().await.unwrap()
        };
        let volume = |optional| {
            let secret = json!({"secretName": "s", "optional": optional});
            json!({"volumes": [{"name": "v", "secret": secret}]})
        };
        c.start_pod("mounts", volume(false), json!({})).await;
        c.start_pod("optional", volume(true), json!({})).await;
        let refers = json!({"envFrom": [{"secretRef": {"name": "s"}}]});
        c.start_pod("refers", json!({}), refers).await;
        let phases = async || {
            let all = ["mounts", "optional", "refers"].map(|pod| phase(&c, pod));
            futures::future::join_all(all).await
        };
        c.after(5).await;
        assert_eq!(phases().await, ["Pending", "Running", "Pending"]);
        assert!(c.events().await.contains(r#"secret "s" not found"#));
        let secrets = Api::<Secret>::namespaced(c.admin.clone(), "ns");
        c.create(secrets, json!({"metadata": {"name": "s"}})).await;
        c.after(60).await;
        assert_eq!(phases().await, ["Running"; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn job_reads_its_volumes_logs_and_leaves_nothing_behind() {
    let c = Cluster::new().await;
    let (runtime, kubelet) = shell_node(&c).await;
    let secrets = Api::<Secret>::namespaced(c.admin.clone(), "ns");
    let secret = json!({"metadata": {"name": "s"}, "stringData": {"key": "old\n"}});
    c.create(secrets.clone(), secret).await;
    let shared = json!({"name": "shared", "mountPath": "/shared"});
    let write = json!(["sh", "-c", "echo init > /shared/file"]);
    let spec = json!({
        "restartPolicy": "Never",
        "volumes": [
            {"name": "s", "secret": {"secretName": "s"}},
            {"name": "shared", "emptyDir": {}},
        ],
        "initContainers": [
            {"name": "opaque", "image": "i"},
            {"name": "writer", "image": "i", "command": write, "volumeMounts": [shared]},
        ],
    });
    let script = "cat /shared/file /s/key; sleep 20; cat /s/key /one; \
        echo bye > /dev/termination-log; exit 3";
    let mounts = json!([shared, {"name": "s", "mountPath": "/s"},
        {"name": "s", "mountPath": "/one", "subPath": "key"}]);
    let container = json!({"command": ["sh", "-c", script], "volumeMounts": mounts});
    c.start_pod("a", spec, container).await;
    c.after(5).await;
    assert_eq!(logs(&kubelet, "a", "").await, "init\nold\n");
    let new = Patch::Merge(json!({"stringData": {"key": "new\n"}}));
    secrets
        .patch("s", &PatchParams::default(), &new)
        .await
        .unwrap();
    let followed = logs(&kubelet, "a", "follow=true&tailLines=1").await;
    assert_eq!(followed, "old\nnew\nold\n");
    assert_eq!(logs(&kubelet, "a", "limitBytes=2").await, "in");
    c.after(2).await;
    let status = json!(c.pods().get("a").await.unwrap().status);
    let end = &status["containerStatuses"][0]["state"]["terminated"];
    let outcome = json!([status["phase"], end["exitCode"], end["message"]]);
    assert_eq!(outcome, json!(["Failed", 3, "bye\n"]));
    c.pods().delete("a", &Default::default()).await.unwrap();
    c.after(10).await;
    assert_eq!(runtime.memory_disk().unwrap().list("/"), None);
}

#[tokio::test(start_paused = true)]
async fn claim_of_any_driver_keeps_its_files_for_the_next_pod() {
    let c = Cluster::new().await;
    let (_, kubelet) = shell_node(&c).await;
    let (size, modes) = (json!({"storage": "1Gi"}), json!(["ReadWriteOnce"]));
    let claims = Api::<PersistentVolumeClaim>::namespaced(c.admin.clone(), "ns");
    let spec = json!({"volumeName": "v", "accessModes": modes, "resources": {"requests": size}});
    let claim = c
        .create(claims, json!({"metadata": {"name": "data"}, "spec": spec}))
        .await;
    let spec = json!({
        "capacity": size, "accessModes": modes, "csi": {"driver": "d.example", "volumeHandle": "h"},
        "claimRef": {"namespace": "ns", "name": "data", "uid": claim.metadata.uid},
    });
    let volumes = Api::<PersistentVolume>::all(c.admin.clone());
    c.create(volumes, json!({"metadata": {"name": "v"}, "spec": spec}))
        .await;
    for name in ["a", "b"] {
        let volume = json!({"name": "d", "persistentVolumeClaim": {"claimName": "data"}});
        let container = json!({
            "command": ["sh", "-c", "hostname >> /d/seen; cat /d/seen"],
            "volumeMounts": [{"name": "d", "mountPath": "/d"}],
        });
        let spec = json!({"restartPolicy": "OnFailure", "volumes": [volume]});
        c.start_pod(name, spec, container).await;
        c.after(5).await;
        assert_eq!(phase(&c, name).await, "Succeeded");
    }
    assert_eq!(logs(&kubelet, "b", "").await, "a\nb\n");
}

#[tokio::test(start_paused = true)]
async fn program_chosen_by_pod_annotation_delays_readiness_without_a_probe() {
    let c = Cluster::new().await;
    let (runtime, _kubelet) = shell_node(&c).await;
    let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]});
    let metadata = json!({"name": "a", "annotations": {"ready-after": "10"}});
    c.create(c.pods(), json!({"metadata": metadata, "spec": spec}))
        .await;
    c.after(9).await;
    assert_eq!(phase(&c, "a").await, "Running");
    assert!(!is_ready(&c.pods().get("a").await.unwrap()));
    c.after(3).await;
    assert!(is_ready(&c.pods().get("a").await.unwrap()));
    let views = runtime.views().await.unwrap();
    assert_eq!(views[0].sandboxes[0].annotations["ready-after"], "10");
}

#[tokio::test(start_paused = true)]
async fn variable_comes_from_the_file_that_an_init_container_wrote() {
    let c = Cluster::new().await;
    let (_, kubelet) = shell_node(&c).await;
    let write = json!(["sh", "-c", "echo \"COLOUR='green'\" > /v/env"]);
    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    let spec = json!({
        "restartPolicy": "Never",
        "volumes": [{"name": "v", "emptyDir": {}}],
        "initContainers": [{"name": "w", "image": "i", "command": write, "volumeMounts": mounts}],
    });
    for (pod, key) in [("found", "COLOUR"), ("missing", "SHAPE")] {
        let from = json!({"fileKeyRef": {"volumeName": "v", "path": "env", "key": key}});
        let env = json!([{"name": "A", "valueFrom": from}, {"name": "B", "value": "$(A)ish"}]);
        let container = json!({"command": ["sh", "-c", "echo $A $B"], "env": env});
        c.start_pod(pod, spec.clone(), container).await;
    }
    c.after(5).await;

    assert_eq!(logs(&kubelet, "found", "").await, "green greenish\n");
    let status = c.pod_status("missing").await;
    let waiting = &status["containerStatuses"][0]["state"]["waiting"];
    assert_eq!(waiting["reason"], "CreateContainerConfigError");
    assert_eq!(
        waiting["message"],
        r#"environment variable key "SHAPE" not found in file "env" of volume "v""#
    );
}
