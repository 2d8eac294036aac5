//! OCI containers from an image archive.

use crate::sandbox::Sandbox;
use luthier_lab::{Image, require};
use std::path::Path;

/// The busybox image that the tests import.
pub(crate) const IMAGE: &str = "busybox:test";

/// Returns a sandbox with the image.
pub(crate) fn sandbox() -> Sandbox {
    let sandbox = Sandbox::new();
    require::program("busybox");
    let image = Image::busybox()
        .unwrap()
        .with_file("/in-the-image", "yes\n");
    let archive = image.archive(&format!("docker.io/library/{IMAGE}"));
    sandbox.file("data/images/busybox.tar", archive.unwrap());
    sandbox
}

fn pod(name: &str, script: &str, more: &str) -> String {
    format!(
        "
---
apiVersion: v1
kind: Pod
metadata: {{ name: {name}, labels: {{ app: {name} }} }}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: {IMAGE}
    command: [sh, -c, '{script}']
    {more}
"
    )
}

#[test]
fn container_is_isolated_and_its_memory_limit_is_enforced() {
    let sandbox = sandbox();
    let _up = sandbox.up(&[]);
    sandbox.file(
        "pods.yaml",
        [
            pod(
                "calm",
                "while sleep 1; do :; done",
                "resources: { limits: { memory: 64Mi } }",
            ),
            pod(
                "hungry",
                "tail /dev/zero",
                "resources: { limits: { memory: 24Mi } }",
            ),
            pod("broken", "exit 3", ""),
        ]
        .concat(),
    );
    sandbox.sh(
        "kubectl apply -f pods.yaml; kubectl wait --for=condition=Ready pod/calm --timeout 120s",
    );
    let inside = |script: &str| sandbox.sh(&format!("kubectl exec calm -- {script}"));
    assert_eq!(inside("cat /in-the-image"), "yes\n");
    assert_eq!(inside("hostname"), "calm\n");
    let processes = inside("ps");
    assert!(
        processes.lines().count() < 6 && !processes.contains("luthier up"),
        "{processes}"
    );
    assert!(
        !inside("ls /").contains("home"),
        "the host's root must not be visible"
    );
    assert!(
        Path::new("/home").exists(),
        "the previous assertion requires /home on the host"
    );
    let reason = "{.status.containerStatuses[0].lastState.terminated.reason}{.status.containerStatuses[0].state.terminated.reason}";
    sandbox.sh(&format!(
        "until kubectl get pod hungry -o jsonpath='{reason}' | grep OOMKilled; do sleep 0.1; done"
    ));
    let waits = "{.status.containerStatuses[0].state.waiting.reason}";
    sandbox.sh(&format!(
        "until kubectl get pod broken -o jsonpath='{waits}' | grep CrashLoopBackOff; do sleep 0.1; done"
    ));
}

#[test]
fn probes_restarts_and_grace_periods_take_effect() {
    let sandbox = sandbox();
    let _up = sandbox.up(&[]);
    let probe = "{ exec: { command: [test, -e, /FILE] }, periodSeconds: 1, failureThreshold: 1 }";
    let ready = format!("readinessProbe: {}", probe.replace("FILE", "ready"));
    let alive = format!("livenessProbe: {}", probe.replace("FILE", "alive"));
    sandbox.file(
        "pods.yaml",
        [
            pod("ready", "touch /ready; while sleep 1; do :; done", &ready),
            pod("alive", "touch /alive; while sleep 1; do :; done", &alive),
            pod("killed", "while sleep 1; do :; done", ""),
        ]
        .concat(),
    );
    sandbox.sh(
        "kubectl apply -f pods.yaml; kubectl wait --for=condition=Ready pod --all --timeout 120s",
    );

    sandbox.sh("kubectl expose pod ready --port 80; kubectl wait --for=jsonpath={.endpoints[0].conditions.ready}=true endpointslices -l kubernetes.io/service-name=ready --timeout 60s");
    sandbox.sh("kubectl exec ready -- busybox rm /ready; kubectl wait --for=condition=Ready=false pod/ready --timeout 60s");
    sandbox.sh("kubectl wait --for=jsonpath={.endpoints[0].conditions.ready}=false endpointslices -l kubernetes.io/service-name=ready --timeout 60s");

    let restarted = "--for=jsonpath={.status.containerStatuses[0].restartCount}=1 --timeout 120s";
    sandbox.sh(&format!(
        "kubectl exec alive -- busybox rm /alive; kubectl wait {restarted} pod/alive"
    ));
    sandbox.sh(&format!(
        "kubectl exec killed -- sh -c 'kill -9 -1' || true; kubectl wait {restarted} pod/killed"
    ));

    // Twenty pods that ignore SIGTERM do not delay the start of a new pod.
    let stubborn = |n: usize| {
        pod(
            &format!("stubborn{n}"),
            "trap \"\" TERM; while sleep 1; do :; done",
            "",
        )
        .replace("Seconds: 1", "Seconds: 3600")
    };
    sandbox.file("stubborn.yaml", (0..20).map(stubborn).collect::<String>());
    sandbox.sh("kubectl apply -f stubborn.yaml; kubectl wait --for=condition=Ready pod --all -l 'app notin (ready)' --timeout 170s");
    sandbox.sh("kubectl delete -f stubborn.yaml --wait=false");
    sandbox.file("new.yaml", pod("new", "while sleep 1; do :; done", ""));
    sandbox
        .sh("kubectl apply -f new.yaml; kubectl wait --for=condition=Ready pod/new --timeout 120s");
    let terminating = sandbox.sh("kubectl get pods --no-headers | grep -c Terminating");
    assert_eq!(
        terminating, "20\n",
        "the pods must still be in their grace period"
    );
}
