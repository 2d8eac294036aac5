//! Table-driven tests of `pod_status`. `test_fixtures` documents the notation.

use super::*;
use crate::{
    lifecycle::actions::compute_pod_actions,
    test_fixtures::{NOW, pod, seconds, sync_state, view, with_status},
};
use k8s_openapi::api::core::v1::ContainerStatus;
use serde_json::json;

fn status(pod: &Pod, current: &str, state_words: &str, context: &StatusContext) -> PodStatus {
    let (view, sync_state) = (view(current), sync_state(state_words));
    let actions = compute_pod_actions(pod, &view, &sync_state, seconds(NOW));
    pod_status(pod, &view, &sync_state, &actions, context, seconds(NOW))
}

/// Formats a status as one line: the phase, a letter for each true condition (S for
/// PodReadyToStartContainers, then Initialized, Ready and ContainersReady), and each container's
/// state.
fn summary(s: &PodStatus) -> String {
    let mut out = s.phase.clone().unwrap();
    out.push(' ');
    for (c, letter) in s.conditions.iter().flatten().zip(["S", "I", "R", "C", ""]) {
        out.push_str(if c.status == "True" { letter } else { "-" });
    }
    let all = [&s.init_container_statuses, &s.container_statuses];
    for c in all.into_iter().flatten().flatten() {
        out.push_str(&format!(" {}", state(c)));
    }
    out
}

fn state(c: &ContainerStatus) -> String {
    let current = c.state.as_ref().unwrap();
    let what = if current.running.is_some() {
        if c.ready { "ready" } else { "running" }.to_owned()
    } else if let Some(t) = &current.terminated {
        t.reason.clone().unwrap()
    } else {
        current.waiting.as_ref().unwrap().reason.clone().unwrap()
    };
    match c.restart_count {
        0 => format!("{}:{what}", c.name),
        n => format!("{}#{n}:{what}", c.name),
    }
}

#[test]
fn pod_status_follows_from_runtime_status_and_probe_results() {
    let table = [
        ("Always", "a", "", "", "Pending -I-- a:ContainerCreating"),
        (
            "Always",
            "a",
            "box0",
            "",
            "Pending SI-- a:ContainerCreating",
        ),
        ("Always", "a", "box0 a", "", "Running SIRC a:ready"),
        (
            "Always",
            "a b",
            "box0 a",
            "",
            "Pending SI-- a:ready b:ContainerCreating",
        ),
        (
            "Always",
            "a b",
            "box0 a b=1",
            "",
            "Running SI-- a:ready b:Error",
        ),
        (
            "Always",
            "a",
            "box0 a#1=1!10",
            "",
            "Running SI-- a#1:CrashLoopBackOff",
        ),
        (
            "Always",
            "a",
            "box0 a#1=0!10",
            "",
            "Running SI-- a#1:CrashLoopBackOff",
        ),
        ("OnFailure", "a", "box0 a=1", "", "Running SI-- a:Error"),
        ("Never", "a", "box0 a=1", "", "Failed SI-- a:Error"),
        (
            "Never",
            "a b",
            "box0 a=1 b=0",
            "",
            "Failed SI-- a:Error b:Completed",
        ),
        (
            "Never",
            "a b",
            "box0 a=0 b=0",
            "",
            "Succeeded SI-- a:Completed b:Completed",
        ),
        (
            "Never",
            "a b",
            "box0 a=1 b",
            "",
            "Running SI-- a:Error b:ready",
        ),
        ("Never", "a", "-box0 a=0", "", "Succeeded -I-- a:Completed"),
        // init containers
        (
            "Always",
            "init/i a",
            "box0 i",
            "",
            "Pending S--- i:running a:PodInitializing",
        ),
        (
            "Always",
            "init/i a",
            "box0 i=0",
            "",
            "Pending SI-- i:Completed a:PodInitializing",
        ),
        (
            "Always",
            "init/i a",
            "box0 i=0 a",
            "",
            "Running SIRC i:Completed a:ready",
        ),
        (
            "Always",
            "init/i a",
            "box0 i#1=1!10",
            "",
            "Pending S--- i#1:CrashLoopBackOff a:PodInitializing",
        ),
        (
            "Never",
            "init/i a",
            "box0 i=1",
            "",
            "Failed S--- i:Error a:PodInitializing",
        ),
        // sidecars
        (
            "Always",
            "sidecar/s a",
            "box0 s",
            "",
            "Pending SI-- s:ready a:PodInitializing",
        ),
        (
            "Always",
            "sidecar/s+startup a",
            "box0 s",
            "",
            "Pending S--- s:running a:PodInitializing",
        ),
        (
            "Always",
            "sidecar/s a",
            "box0 s a",
            "",
            "Running SIRC s:ready a:ready",
        ),
        (
            "Always",
            "sidecar/s a",
            "box0 s=1 a",
            "",
            "Running SI-- s:Error a:ready",
        ),
        (
            "Never",
            "sidecar/s a",
            "box0 s=137 a=0",
            "",
            "Succeeded SI-- s:Error a:Completed",
        ),
        (
            "Never",
            "sidecar/s a",
            "box0 s a=0",
            "",
            "Running SI-- s:ready a:Completed",
        ),
        (
            "Always",
            "sidecar/s a",
            "box0 s#1=0!10 a",
            "",
            "Running SI-- s#1:Completed a:ready",
        ),
        // probes
        (
            "Always",
            "a+readiness",
            "box0 a",
            "",
            "Running SI-- a:running",
        ),
        (
            "Always",
            "a+readiness",
            "box0 a",
            "a0:readiness=true",
            "Running SIRC a:ready",
        ),
        (
            "Always",
            "a+startup",
            "box0 a",
            "",
            "Running SI-- a:running",
        ),
        (
            "Always",
            "a+startup+readiness",
            "box0 a",
            "a0:readiness=true",
            "Running SI-- a:running",
        ),
        (
            "Always",
            "a+startup",
            "box0 a",
            "a0:startup=true",
            "Running SIRC a:ready",
        ),
    ];
    for (policy, containers, current, state_words, expected) in table {
        let pod = pod(policy, containers);
        let got = status(&pod, current, state_words, &StatusContext::default());
        assert_eq!(
            summary(&got),
            expected,
            "{policy}: {containers}; {current}; {state_words}"
        );
    }
}

#[test]
fn restarted_container_reports_previous_exit_in_last_state() {
    let pod = pod("Always", "a");
    let got = status(&pod, "box0 a=3 a#1", "", &StatusContext::default());
    let c = &got.container_statuses.unwrap()[0];
    assert_eq!(c.restart_count, 1);
    let last = c.last_state.as_ref().unwrap().terminated.as_ref().unwrap();
    assert_eq!(last.exit_code, 3);
}

#[test]
fn readiness_is_kept_when_probe_results_are_lost() {
    let pod = pod("Always", "a+startup+readiness");
    let context = StatusContext::default();
    let before = status(
        &pod,
        "box0 a",
        "a0:startup=true a0:readiness=true",
        &context,
    );
    assert_eq!(summary(&before), "Running SIRC a:ready");
    let pod = with_status(pod, serde_json::to_value(&before).unwrap());
    assert_eq!(
        summary(&status(&pod, "box0 a", "", &context)),
        "Running SIRC a:ready"
    );
}

#[test]
fn missing_container_counts_as_failed_and_pod_stays_running() {
    let pod = pod("Always", "a");
    let context = StatusContext::default();
    let before = status(&pod, "box0 a", "", &context);
    let pod = with_status(pod, serde_json::to_value(&before).unwrap());
    let after = status(&pod, "", "", &context);
    assert_eq!(summary(&after), "Running -I-- a:ContainerStatusUnknown");
}

#[test]
fn terminal_phase_never_changes() {
    let pod = with_status(
        pod("Always", "a"),
        json!({"phase": "Failed", "reason": "Evicted"}),
    );
    let got = status(&pod, "box0 a", "", &StatusContext::default());
    assert_eq!(got.phase.as_deref(), Some("Failed"));
    assert_eq!(got.reason.as_deref(), Some("Evicted"));
}

#[test]
fn pod_terminated_before_start_is_failed() {
    let pod = pod("Always", "a");
    let context = StatusContext {
        ended: true,
        ..StatusContext::default()
    };
    let got = status(&pod, "", "", &context);
    assert_eq!(summary(&got), "Failed -I-- a:ContainerStatusUnknown");
}

#[test]
fn containers_behind_an_unfinished_init_container_keep_waiting_when_the_pod_ends() {
    let context = StatusContext {
        ended: true,
        ..StatusContext::default()
    };
    for (current, expected) in [
        (
            "",
            "i:ContainerStatusUnknown j:PodInitializing a:PodInitializing",
        ),
        ("-box0 i=1", "i:Error j:PodInitializing a:PodInitializing"),
        ("-box0 i=0 j=1", "i:Completed j:Error a:PodInitializing"),
        (
            "-box0 i=0 j=0",
            "i:Completed j:Completed a:ContainerStatusUnknown",
        ),
    ] {
        let mut pod = pod("Never", "init/i init/j a");
        // The second round starts from the status that the first has reported.
        for _ in 0..2 {
            let got = status(&pod, current, "", &context);
            let text = summary(&got);
            assert!(
                text.starts_with("Failed") && text.ends_with(expected),
                "{text}"
            );
            pod.status = Some(got);
        }
    }
}

#[test]
fn unchanged_conditions_keep_their_transition_time() {
    let mut pod = pod("Always", "a");
    let mut first = status(&pod, "box0", "", &StatusContext::default());
    set_transition_times(&pod, &mut first, seconds(1));
    pod.status = Some(first);
    let mut second = status(&pod, "box0 a", "", &StatusContext::default());
    set_transition_times(&pod, &mut second, seconds(2));
    let times: Vec<_> = second
        .conditions
        .iter()
        .flatten()
        .map(|c| c.last_transition_time.as_ref().unwrap().0.as_second())
        .collect();
    assert_eq!(times, [1, 1, 2, 2, 1]);
}

#[test]
fn readiness_gates_affect_only_the_ready_condition() {
    let mut pod = pod("Always", "a");
    let gates = json!([{"conditionType": "example.com/in"}]);
    pod.spec.as_mut().unwrap().readiness_gates = serde_json::from_value(gates).unwrap();
    let context = StatusContext::default();
    assert_eq!(
        summary(&status(&pod, "box0 a", "", &context)),
        "Running SI-C a:ready"
    );
    let open = json!({"conditions": [{"type": "example.com/in", "status": "True"}]});
    let pod = with_status(pod, open);
    assert_eq!(
        summary(&status(&pod, "box0 a", "", &context)),
        "Running SIRC a:ready"
    );
}

#[test]
fn user_with_an_id_that_the_api_rejects_is_left_out() {
    let pod = pod("Always", "a");
    let sync_state = sync_state("");

    for (group, is_reported) in [(i32::MAX as u32, true), (1 << 31, false)] {
        let mut view = view("box0 a");
        view.containers[0].user = Some(luthier_runtime::ContainerUser::new(1, 1, [group]));
        let actions = compute_pod_actions(&pod, &view, &sync_state, seconds(NOW));
        let context = StatusContext::default();

        let status = pod_status(&pod, &view, &sync_state, &actions, &context, seconds(NOW));
        let user = &status.container_statuses.unwrap()[0].user;
        assert_eq!(user.is_some(), is_reported, "{group}");
    }
}

#[test]
fn restart_count_rises_only_when_the_next_run_has_started() {
    let mut pod = pod("Always", "a");

    for (runtime_words, expected) in [
        ("box0 a=1@50 a#1=1!10", "a#1:CrashLoopBackOff"),
        ("box0 a#1=1@50!10 a#2?", "a#1:CrashLoopBackOff"),
        ("box0 a#1=1@50!10 a#2", "a#2:ready"),
    ] {
        let next = status(&pod, runtime_words, "", &StatusContext::default());
        let container = &next.container_statuses.as_ref().unwrap()[0];
        assert_eq!(state(container), expected, "{runtime_words}");
        pod.status = Some(next);
    }
}
