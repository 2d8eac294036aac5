//! `kubectl top` and an autoscaler under real CPU load, on a workload from the manifests folder.

use crate::sandbox::Sandbox;

/// Each pod uses some tens of millicores while the file `LOAD` exists, and none afterwards.
const WORKLOAD: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: { name: work }
spec:
  selector: { matchLabels: { app: work } }
  template:
    metadata: { labels: { app: work } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: host:/bin/sh
        resources: { requests: { cpu: 5m } }
        args:
        - -c
        - |
          while [ -e LOAD ]; do
            i=0; while [ $i -lt 5000 ]; do i=$((i + 1)); done
            sleep 0.1
          done
          exec sleep 600
";

#[test]
fn autoscaler_follows_cpu_load_that_kubectl_top_shows() {
    let sandbox = Sandbox::new();
    let _cluster = sandbox.up(&[
        "--horizontal-pod-autoscaler-sync-period=1s",
        "--horizontal-pod-autoscaler-downscale-stabilization=0s",
        "--horizontal-pod-autoscaler-cpu-initialization-period=0s",
    ]);
    let load = sandbox.path().join("load");
    sandbox.file("load", "");
    sandbox.file(
        "data/manifests/work.yaml",
        WORKLOAD.replace("LOAD", load.to_str().unwrap()),
    );
    let wait_for = |replicas: u32| {
        sandbox.sh(&format!(
            "kubectl wait deployment/work --for=jsonpath={{.status.readyReplicas}}={replicas} --timeout=2m"
        ));
    };
    sandbox.sh("kubectl wait --for=create deployment/work --timeout=1m");
    wait_for(1);
    sandbox.sh("kubectl create clusterrolebinding ann --clusterrole=view --user=ann");
    sandbox.sh("kubectl autoscale deployment work --max=2 --cpu=80%");
    wait_for(2);

    for subject in ["nodes", "pods -l app=work --sort-by=cpu --as=ann"] {
        let top = sandbox.sh(&format!("kubectl top {subject} --no-headers"));
        let cpu = top.split_whitespace().nth(1).unwrap();
        let millicores: u32 = cpu.trim_end_matches('m').parse().unwrap();
        assert!(millicores > 4, "{top}");
    }
    let denied = sandbox.fails("kubectl top pods --as=bob");
    assert!(
        denied.contains("pods.metrics.k8s.io is forbidden"),
        "{denied}"
    );

    sandbox.sh("rm load");
    wait_for(1);
    let described = sandbox.sh("kubectl describe hpa work");
    let note = "New size: 2; reason: cpu resource utilization (percentage of request) above target";
    assert!(described.contains(note), "{described}");
}
