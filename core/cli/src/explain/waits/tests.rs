use super::*;
use crate::explain::bound_pod::render;
use serde_json::{Value, from_value, json};

fn at(minute: u32) -> String {
    format!("2030-01-01T00:{minute:02}:00Z")
}

fn pod(spec: Value, status: Value) -> Value {
    json!({ "metadata": { "creationTimestamp": at(0) }, "spec": spec, "status": status })
}

fn container(name: &str, started: bool, state: Value) -> Value {
    json!({ "name": name, "ready": false, "started": started, "restartCount": 2, "state": state })
}

fn waiting(name: &str, reason: &str) -> Value {
    container(name, false, json!({ "waiting": { "reason": reason } }))
}

fn running(name: &str, started: bool) -> Value {
    container(name, started, json!({ "running": { "startedAt": at(3) } }))
}

/// Returns a pod whose only container has both probes and this status.
fn web(status: Value) -> Value {
    let spec =
        json!({ "containers": [{ "name": "web", "startupProbe": {}, "readinessProbe": {} }] });
    pod(spec, json!({ "containerStatuses": [status] }))
}

fn event(minute: u32, reason: &str, message: &str) -> Value {
    json!({
        "metadata": {}, "involvedObject": { "fieldPath": "spec.containers{web}" },
        "reason": reason, "message": message,
        "firstTimestamp": at(minute), "lastTimestamp": at(minute),
    })
}

fn node(ready: &str, renewed_minute: u32) -> NodeView {
    let condition =
        json!({ "type": "Ready", "status": ready, "message": "m", "lastTransitionTime": at(7) });
    let lease = json!({ "leaseDurationSeconds": 40, "renewTime": at(renewed_minute) });
    NodeView::Found {
        conditions: vec![from_value(condition).unwrap()],
        lease: from_value(lease).unwrap(),
    }
}

/// Returns each wait as `STEP @MINUTE: CAUSE; CAUSE`, at minute 10.
fn explain_on(node: NodeView, pod: &Value, events: &[Value]) -> Vec<String> {
    let observed = Observed {
        pod: &from_value(pod.clone()).unwrap(),
        node,
        events: from_value(json!(events)).unwrap(),
        now: at(10).parse().unwrap(),
    };
    let line = |wait: Wait| {
        let minute = wait.since.map_or(-1, |since| since.as_second() % 3600 / 60);
        format!("{} @{minute}: {}", wait.step, wait.causes.join("; "))
    };
    waits(&observed).into_iter().map(line).collect()
}

fn explain(pod: &Value, events: &[Value]) -> Vec<String> {
    explain_on(node("True", 10), pod, events)
}

#[test]
fn container_that_is_not_created_waits_in_the_step_of_the_newest_event() {
    let pod = web(waiting("web", "ContainerCreating"));
    let events = [
        event(1, "NetworkNotReady", "no plugin"),
        event(2, "FailedMount", "no Secret"),
        event(2, "Pulling", "Pulling x"),
    ];

    assert_eq!(
        explain(&pod, &events[..1]),
        ["sandbox and network @1: no plugin"]
    );
    assert_eq!(explain(&pod, &events[..2]), ["volumes @2: no Secret"]);
    assert_eq!(explain(&pod, &events), ["image @2: Pulling x"]);
}

#[test]
fn container_state_names_the_step_and_events_of_its_run_add_the_cause() {
    let events = [
        event(1, "Failed", "Failed to pull x: 404"),
        event(1, "Unhealthy", "Startup probe failed: in an earlier run"),
        event(4, "Unhealthy", "Readiness probe failed: 503"),
        event(5, "Unhealthy", "Liveness probe failed: 500"),
    ];
    let mut crashing = waiting("web", "CrashLoopBackOff");
    crashing["lastState"] =
        json!({ "terminated": { "exitCode": 137, "startedAt": at(3), "finishedAt": at(6) } });

    for (status, expected) in [
        (
            waiting("web", "ImagePullBackOff"),
            "image of container web @0: ImagePullBackOff; Failed to pull x: 404",
        ),
        (
            waiting("web", "InvalidImageName"),
            "image of container web @0: InvalidImageName",
        ),
        (
            waiting("web", "CreateContainerConfigError"),
            "configuration of container web @0: CreateContainerConfigError",
        ),
        (
            running("web", false),
            "startup probe of container web @3: the probe has not succeeded yet",
        ),
        (
            running("web", true),
            "readiness probe of container web @3: Readiness probe failed: 503",
        ),
        (
            crashing,
            "crash loop of container web @6: it exited with code 137; restarts: 2; \
                    Liveness probe failed: 500; CrashLoopBackOff",
        ),
    ] {
        assert_eq!(explain(&web(status), &events), [expected]);
    }
}

#[test]
fn pull_error_that_the_status_has_is_not_repeated_from_the_event() {
    let message = r#"Back-off pulling image "x:1": failed to pull image "x:1": 404"#;
    let state = json!({ "waiting": { "reason": "ImagePullBackOff", "message": message } });
    let pod = web(container("web", false, state));
    let events = [event(1, "Failed", r#"Failed to pull image "x:1": 404"#)];

    let expected = format!("image of container web @0: ImagePullBackOff: {message}");
    assert_eq!(explain(&pod, &events), [expected]);
}

#[test]
fn first_incomplete_init_container_or_sidecar_hides_those_after_it() {
    let spec = json!({
        "initContainers": [
            { "name": "proxy", "restartPolicy": "Always", "startupProbe": {} },
            { "name": "migrate" },
        ],
        "containers": [{ "name": "web" }],
    });
    let with = |inits: [Value; 2]| {
        let main = [waiting("web", "PodInitializing")];
        let status = json!({ "initContainerStatuses": inits, "containerStatuses": main });
        explain(&pod(spec.clone(), status), &[])
    };

    assert_eq!(
        with([
            running("proxy", false),
            waiting("migrate", "PodInitializing")
        ]),
        ["startup probe of sidecar proxy @3: the probe has not succeeded yet"]
    );
    assert_eq!(
        with([running("proxy", true), running("migrate", false)]),
        ["completion of init container migrate @3: it is still running"]
    );
}

#[test]
fn silent_node_hides_the_stale_status_and_an_unready_one_does_not() {
    let pod = web(waiting("web", "ErrImagePull"));
    let image = "image of container web @0: ErrImagePull";

    assert_eq!(
        explain_on(node("Unknown", 6), &pod, &[]),
        ["node is silent @6: m"]
    );
    assert_eq!(
        explain_on(node("True", 9), &pod, &[]),
        ["node is silent @9: its kubelet has not renewed its Lease of 40 s"]
    );
    assert_eq!(
        explain_on(node("False", 10), &pod, &[]),
        ["node is not ready @7: m", image]
    );
    assert_eq!(explain_on(NodeView::Unreadable, &pod, &[]), [image]);
}

#[test]
fn pod_waits_for_admission_then_for_its_gate_and_then_for_nothing() {
    let spec =
        json!({ "containers": [{ "name": "web" }], "readinessGates": [{ "conditionType": "lb" }] });
    let with = |status| explain(&pod(spec.clone(), status), &[]);
    let gate = "readiness gate lb @0: no controller has set this condition";

    assert_eq!(
        with(json!({})),
        [
            "admission @0: the node has not reported on the pod yet",
            gate
        ]
    );
    assert_eq!(
        with(json!({ "phase": "Failed", "reason": "OutOfcpu", "message": "Pod was rejected: x" })),
        ["admission, which has failed for good @0: OutOfcpu: Pod was rejected: x"]
    );
    assert_eq!(
        with(json!({ "containerStatuses": [{ "name": "web", "ready": true }] })),
        [gate]
    );
    assert!(with(json!({ "conditions": [{ "type": "Ready", "status": "True" }] })).is_empty());
}

#[test]
fn terminating_pod_names_running_containers_and_finalizers() {
    let mut pod = web(running("web", true));
    pod["metadata"] = json!({
        "deletionTimestamp": at(11), "deletionGracePeriodSeconds": 180, "finalizers": ["a/b"],
    });

    let expected = "termination @8: still running: web; the grace period ends at \
                    2030-01-01T00:11:00Z; finalizers remain: a/b";
    assert_eq!(explain(&pod, &[]), [expected]);
}

#[test]
fn rendered_wait_has_its_age_and_no_control_characters() {
    let wait = Wait::new("volumes", at(1).parse().ok()).because("a\n\u{1b}[2J".to_owned());

    assert_eq!(
        render(&wait, at(10).parse().unwrap()),
        "  step:  volumes\n  since: 2030-01-01T00:01:00Z (9 min ago)\n  why:   a  [2J\n"
    );
}
