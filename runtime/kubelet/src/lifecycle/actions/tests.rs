//! Table-driven tests of `compute_pod_actions`. `test_fixtures` documents the notation.

use super::*;
use crate::test_fixtures::{NOW, pod, seconds, sync_state, view, with_status};
use serde_json::json;

/// Formats the actions as one line.
fn summary(a: &PodActions) -> String {
    let mut words = Vec::new();
    words.extend(a.sandbox.map(|n| format!("box{n}")));
    words.extend(a.stop.iter().map(|s| {
        let expected = if s.replace { "replace" } else { "stop" };
        format!("{expected}:{}:{:?}", s.id, s.why)
    }));
    words.extend(a.start.iter().map(|s| match s.back_off.as_secs() {
        0 => format!("{}#{}", s.name, s.attempt),
        n => format!("{}#{}!{n}", s.name, s.attempt),
    }));
    words.extend(a.waiting.iter().map(|(n, w)| format!("{n}:{}", w.reason)));
    words.extend(a.again.map(|d| format!("in{}", d.as_secs())));
    words.extend(a.remove.iter().map(|c| format!("rm:{}", c.id)));
    words.extend(a.finished.then(|| "finished".to_owned()));
    words.join(" ")
}

#[test]
fn actions_follow_from_spec_runtime_status_and_probe_results() {
    // Columns: restart policy, containers, runtime status, sync state, expected actions.
    let table = [
        // first start
        ("Always", "a", "", "", "box0"),
        ("Always", "a b", "box0", "", "a#0 b#0"),
        ("Always", "a b", "box0 a", "", "b#0"),
        ("Always", "a", "box0 a?", "", "a#0"),
        ("Always", "a", "box0 a", "", ""),
        // policies and back-off
        ("Always", "a", "box0 a=0", "", "a#1!10"),
        (
            "Always",
            "a",
            "box0 a#1=1!10",
            "",
            "a:CrashLoopBackOff in10",
        ),
        (
            "Always",
            "a",
            "box0 a#1=1!10@4",
            "",
            "a:CrashLoopBackOff in6",
        ),
        ("Always", "a", "box0 a#1=1!10@10", "", "a#2!20"),
        ("Always", "a", "box0 a#5=1!160@160", "", "a#6!300"),
        (
            "Always",
            "a",
            "box0 a#9=1!300@299",
            "",
            "a:CrashLoopBackOff in1",
        ),
        ("Always", "a", "box0 a#9=1!300~600", "", "a#10!10"),
        ("OnFailure", "a", "box0 a=1", "", "a#1!10"),
        ("OnFailure", "a", "box0 a=0", "", "finished"),
        ("OnFailure", "a b", "box0 a=0 b", "", ""),
        ("Never", "a", "box0 a=1", "", "finished"),
        ("Never", "a b", "box0 a=1 b", "", ""),
        ("Never", "a b", "box0 a=1 b=0", "", "finished"),
        ("Never", "a:Always b", "box0 a=1 b=0", "", "a#1!10"),
        ("Always", "a:Never", "box0 a=0", "", "finished"),
        // init containers
        ("Always", "init/i init/j a", "box0", "", "i#0"),
        ("Always", "init/i init/j a", "box0 i", "", ""),
        ("Always", "init/i init/j a", "box0 i=0", "", "j#0"),
        ("Always", "init/i init/j a", "box0 i=1", "", "i#1!10"),
        ("Never", "init/i a", "box0 i=1", "", "finished"),
        ("Always", "init/i init/j a", "box0 i=0 j=0", "", "a#0"),
        ("Always", "init/i init/j a", "box0 j=0", "", "a#0"), // i was removed
        ("Always", "init/i a", "box0 a", "", ""),
        ("Always", "init/i a", "box0 a=1", "", "a#1!10"),
        // sidecars
        ("Always", "sidecar/s init/i a", "box0", "", "s#0"),
        ("Always", "sidecar/s init/i a", "box0 s", "", "i#0"),
        ("Always", "sidecar/s+startup a", "box0 s", "", ""),
        (
            "Always",
            "sidecar/s+startup a",
            "box0 s",
            "s0:startup=true",
            "a#0",
        ),
        (
            "Always",
            "sidecar/s+startup a",
            "box0 s",
            "s0:startup=false",
            "replace:s0:Startup",
        ),
        ("Always", "sidecar/s a", "box0 s=1 a", "", "s#1!10"),
        ("Never", "sidecar/s a", "box0 s a=0", "", "finished"),
        ("Never", "sidecar/s a", "box0 s=1 a=0", "", "finished"),
        ("Always", "sidecar/s init/i a", "box0 s=1 i", "", "s#1!10"),
        // the last sidecar starts again
        ("Always", "sidecar/s a", "box0 s=1 a=1", "", "s#1!10"),
        (
            "Always",
            "sidecar/s a b",
            "box0 s=1 a=1 b",
            "",
            "s#1!10 a#1!10",
        ),
        ("Always", "sidecar/s+startup a", "box0 s#1 a=1", "", ""),
        ("Never", "sidecar/s+startup a", "box0 s#1 a=0", "", ""),
        (
            "Always",
            "sidecar/s sidecar/t a",
            "box0 s=1 t a=1",
            "",
            "s#1!10 a#1!10",
        ),
        // probes
        ("Always", "a+liveness", "box0 a", "a0:liveness=true", ""),
        (
            "Always",
            "a+liveness",
            "box0 a",
            "a0:liveness=false",
            "replace:a0:Liveness",
        ),
        (
            "Never",
            "a+liveness",
            "box0 a",
            "a0:liveness=false",
            "stop:a0:Liveness",
        ),
        ("OnFailure", "a+liveness", "box0 a=0", "a0", "a#1!10"), // killed by the kubelet: the exit code is ignored
        (
            "Always",
            "a+startup",
            "box0 a",
            "a0:startup=false",
            "replace:a0:Startup",
        ),
        ("Always", "a+readiness", "box0 a", "a0:readiness=false", ""),
        // lost sandboxes, for example after a reboot
        ("Always", "a", "-box0 a=137", "", "box1"),
        ("Always", "a", "-box0 box1 a=137", "", "a#1!10"),
        ("Always", "init/i a", "-box0 box1 i=0 a=137", "", "i#1!10"),
        (
            "Always",
            "init/i a",
            "-box0 box1 i#1=0^1 a=137",
            "",
            "a#1!10",
        ),
        ("OnFailure", "a", "-box0 a=0", "", "finished"),
        ("Never", "a", "-box0 a=137", "", "finished"),
        ("Never", "a", "-box0", "", "box1"), // nothing ran yet
        // ephemeral containers
        ("Always", "init/i a debug/d", "box0 i", "", "d#0"),
        ("Always", "a debug/d", "box0 a d=0", "", ""),
        // removal of old attempts
        ("Always", "a", "box0 a=1 a#1=1 a#2", "", "rm:a0"),
    ];
    for (policy, containers, runtime_words, state_words, expected) in table {
        let pod = pod(policy, containers);
        let got = compute_pod_actions(
            &pod,
            &view(runtime_words),
            &sync_state(state_words),
            seconds(NOW),
        );
        assert_eq!(
            summary(&got),
            expected,
            "{policy}: {containers}; {runtime_words}; {state_words}"
        );
    }
}

#[test]
fn image_change_restarts_container_despite_restart_policy_never() {
    let mut pod = pod("Never", "a");
    pod.spec.as_mut().unwrap().containers[0].image = Some("other".into());
    let got = compute_pod_actions(
        &pod,
        &view("box0 a"),
        &PodSyncState::default(),
        seconds(NOW),
    );
    assert_eq!(summary(&got), "replace:a0:Changed");
    let got = compute_pod_actions(&pod, &view("box0 a=0"), &sync_state("a0"), seconds(NOW));
    assert_eq!(summary(&got), "a#1!10");
}

#[test]
fn failed_start_reports_error_then_back_off_and_is_retried() {
    let pod = pod("Always", "a");
    let mut sync_state = PodSyncState::default();
    let failure = StartFailure {
        first: StatusReason::new("ErrImagePull", "no such image"),
        then: StatusReason::new("ImagePullBackOff", ""),
        at: seconds(NOW),
        wait: Duration::from_secs(10),
    };
    sync_state.failures.insert("a".into(), failure);
    for (later, expected) in [
        (0, "a:ErrImagePull in5"),
        (5, "a:ImagePullBackOff in5"),
        (10, "a#0"),
    ] {
        let got = compute_pod_actions(&pod, &view("box0"), &sync_state, seconds(NOW + later));
        assert_eq!(summary(&got), expected);
    }
}

#[test]
fn restart_count_continues_from_api_when_runtime_lost_the_container() {
    let pod = with_status(
        pod("Always", "a"),
        json!({"containerStatuses": [{"name": "a", "image": "i", "imageID": "", "ready": true,
            "restartCount": 4, "containerID": "x://1", "state": {"running": {}}}]}),
    );
    let got = compute_pod_actions(&pod, &view("box0"), &PodSyncState::default(), seconds(NOW));
    assert_eq!(summary(&got), "a#5");
}

#[test]
fn completed_container_is_not_rerun_when_runtime_lost_it() {
    let ended = |code: i32| {
        json!({"containerStatuses": [{"name": "a", "image": "i", "imageID": "", "ready": false,
            "restartCount": 0, "containerID": "x://1", "state": {"terminated": {"exitCode": code}}}]})
    };
    for (code, runtime_words, expected) in [
        (0, "", "finished"),
        (1, "", "box0"),
        (1, "box0", "a#1"),
        (0, "box0", "finished"),
    ] {
        let pod = with_status(pod("OnFailure", "a"), ended(code));
        let got = compute_pod_actions(
            &pod,
            &view(runtime_words),
            &PodSyncState::default(),
            seconds(NOW),
        );
        assert_eq!(summary(&got), expected, "{code} {runtime_words}");
    }
}

#[test]
fn restart_policy_rules_take_precedence_over_restart_policy() {
    let mut pod = pod("Never", "a:Never");
    let rules = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]);
    let c = &mut pod.spec.as_mut().unwrap().containers[0];
    c.restart_policy_rules = serde_json::from_value(rules).unwrap();
    for (runtime_words, expected) in [("box0 a=42", "a#1!10"), ("box0 a=1", "finished")] {
        let got = compute_pod_actions(
            &pod,
            &view(runtime_words),
            &PodSyncState::default(),
            seconds(NOW),
        );
        assert_eq!(summary(&got), expected);
    }
}
