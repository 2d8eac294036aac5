//! Real containers, from an image in a tar file. As root; otherwise it is told that nothing was tested.

use crate::place::Place;
use luthier_lab::Image;
use std::path::Path;

/// An image with one program that is many.
pub(crate) const IMAGE: &str = "busybox:test";

/// A place that has the image; `None` where containers cannot be run, which is told.
pub(crate) fn place() -> Option<Place> {
    let place = Place::new()?;
    let (Ok(image), true) = (Image::busybox(), nix::unistd::geteuid().is_root()) else {
        eprintln!("SKIPPED a test of containers: it needs root and /bin/busybox");
        return None;
    };
    let image = image.with_file("/in-the-image", "yes\n");
    let archive = image.archive(&format!("docker.io/library/{IMAGE}"));
    place.file("data/images/busybox.tar", archive.unwrap());
    Some(place)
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
fn a_container_sees_its_own_world_and_has_its_limits() {
    let Some(place) = place() else { return };
    let _up = place.up(&[]);
    place.file(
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
    place.sh(
        "kubectl apply -f pods.yaml; kubectl wait --for=condition=Ready pod/calm --timeout 120s",
    );
    let inside = |script: &str| place.sh(&format!("kubectl exec calm -- {script}"));
    assert_eq!(inside("cat /in-the-image"), "yes\n");
    assert_eq!(inside("hostname"), "calm\n");
    let processes = inside("ps");
    assert!(
        processes.lines().count() < 6 && !processes.contains("luthier up"),
        "{processes}"
    );
    assert!(!inside("ls /").contains("home"), "the host's root");
    assert!(
        Path::new("/home").exists(),
        "what the line above says nothing without"
    );
    let reason = "{.status.containerStatuses[0].lastState.terminated.reason}{.status.containerStatuses[0].state.terminated.reason}";
    place.sh(&format!(
        "until kubectl get pod hungry -o jsonpath='{reason}' | grep OOMKilled; do sleep 0.1; done"
    ));
    let waits = "{.status.containerStatuses[0].state.waiting.reason}";
    place.sh(&format!(
        "until kubectl get pod broken -o jsonpath='{waits}' | grep CrashLoopBackOff; do sleep 0.1; done"
    ));
}

#[test]
fn probes_graces_and_killed_programs() {
    let Some(place) = place() else { return };
    let _up = place.up(&[]);
    let probe = "{ exec: { command: [test, -e, /FILE] }, periodSeconds: 1, failureThreshold: 1 }";
    let ready = format!("readinessProbe: {}", probe.replace("FILE", "ready"));
    let alive = format!("livenessProbe: {}", probe.replace("FILE", "alive"));
    place.file(
        "pods.yaml",
        [
            pod("ready", "touch /ready; while sleep 1; do :; done", &ready),
            pod("alive", "touch /alive; while sleep 1; do :; done", &alive),
            pod("killed", "while sleep 1; do :; done", ""),
        ]
        .concat(),
    );
    place.sh(
        "kubectl apply -f pods.yaml; kubectl wait --for=condition=Ready pod --all --timeout 120s",
    );

    place.sh("kubectl expose pod ready --port 80; kubectl wait --for=jsonpath={.endpoints[0].conditions.ready}=true endpointslices -l kubernetes.io/service-name=ready --timeout 60s");
    place.sh("kubectl exec ready -- busybox rm /ready; kubectl wait --for=condition=Ready=false pod/ready --timeout 60s");
    place.sh("kubectl wait --for=jsonpath={.endpoints[0].conditions.ready}=false endpointslices -l kubernetes.io/service-name=ready --timeout 60s");

    let restarted = "--for=jsonpath={.status.containerStatuses[0].restartCount}=1 --timeout 120s";
    place.sh(&format!(
        "kubectl exec alive -- busybox rm /alive; kubectl wait {restarted} pod/alive"
    ));
    place.sh(&format!(
        "kubectl exec killed -- sh -c 'kill -9 -1' || true; kubectl wait {restarted} pod/killed"
    ));

    // Twenty pods that do not want to end hold up nobody
    let stubborn = |n: usize| {
        pod(
            &format!("stubborn{n}"),
            "trap \"\" TERM; while sleep 1; do :; done",
            "",
        )
        .replace("Seconds: 1", "Seconds: 30")
    };
    place.file("stubborn.yaml", (0..20).map(stubborn).collect::<String>());
    place.sh("kubectl apply -f stubborn.yaml; kubectl wait --for=condition=Ready pod --all -l 'app notin (ready)' --timeout 170s");
    place.sh("kubectl delete -f stubborn.yaml --wait=false");
    place.file("new.yaml", pod("new", "while sleep 1; do :; done", ""));
    place.sh("kubectl apply -f new.yaml; kubectl wait --for=condition=Ready pod/new --timeout 25s");
    let ending = place.sh("kubectl get pods --no-headers | grep -c Terminating");
    assert_eq!(ending, "20\n", "their grace is not over");
}
