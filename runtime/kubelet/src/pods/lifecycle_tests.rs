//! The pod workers across restarts and reboots, and at the end of a pod, in virtual time.

use super::tests::{one, pod, test_node};
use crate::{
    lifecycle::{
        Input,
        actions::PodSyncState,
        record::{PodRecord, PostStart, Termination},
        step,
    },
    test_fixtures as fixtures,
    test_node::TestNode,
};
use luthier_runtime::{ContainerRuntime, Program};
use serde_json::{Value, json};
use std::{fs, path::PathBuf, time::Duration};

fn with_policy(image: &str, policy: &str) -> Value {
    let mut spec = one(image);
    spec["restartPolicy"] = json!(policy);
    spec
}

fn record_file(node: &TestNode) -> PathBuf {
    node.disk.path().join("records/uid-a")
}

/// Makes all writes of records fail until the returned link is removed.
fn block_records(node: &TestNode) -> PathBuf {
    let directory = node.disk.path().join("records");
    luthier_fstree::remove(&directory).unwrap();
    std::os::unix::fs::symlink("missing", &directory).unwrap();
    directory
}

fn status(node: &TestNode) -> Value {
    json!(node.get("a").unwrap().status)
}

#[tokio::test(start_paused = true)]
async fn run_that_was_never_reported_is_not_repeated_after_a_reboot() {
    let mut node = test_node();
    node.add(pod("a", with_policy("web", "Never")));
    node.after(1.0).await;

    node.agent.env.kill();
    node.add(pod("a", with_policy("web", "Never"))); // drops the status
    node.reboot().await;
    node.after(5.0).await;
    assert_eq!(node.summary("a"), "Failed c#0:ContainerStatusUnknown(137)");
}

#[tokio::test(start_paused = true)]
async fn reported_status_replaces_an_unreadable_record_after_a_reboot() {
    for content in ["", "luthier-pod-life 1\n{"] {
        let mut node = test_node();
        node.add(pod("a", with_policy("web", "Never")));
        node.after(1.0).await;

        fs::write(record_file(&node), content).unwrap();
        node.reboot().await;
        node.after(5.0).await;
        assert_eq!(node.summary("a"), "Failed c#0:ContainerStatusUnknown(137)");
    }
}

#[tokio::test(start_paused = true)]
async fn record_of_version_1_is_read() {
    let record = r#"luthier-pod-life 1
        {"life": {"Terminating": {"Failed":
            {"reason": "Evicted", "message": "m", "disruption": null, "grace": null}}},
         "start_time": null,
         "runs": [{"name": "c", "attempt": 3, "id": "x", "sandbox": "s", "image": "web",
            "image_id": "", "created": 1, "post_start": "Done", "has_passed_startup": false,
            "state": {"Exited": {"code": 7, "signal": null, "reason": "Error", "message": "",
                "started": 1, "finished": 3}},
            "stop": {"cause": "PodEnds", "has_run_pre_stop": true,
                "grace": {"since": 2, "period": {"secs": 30, "nanos": 0}}},
            "successor": "ByPolicy"}]}"#;
    let mut node = test_node();
    fs::write(record_file(&node), record).unwrap();
    node.add(pod("a", one("web")));
    node.restart_agent();
    node.after(5.0).await;
    assert_eq!(node.summary("a"), "Failed c#3:Error(7)");
    assert_eq!(status(&node)["reason"], "Evicted");
}

#[tokio::test(start_paused = true)]
async fn unwritable_record_holds_back_only_pods_that_must_not_run_twice() {
    let node = test_node();
    let link = block_records(&node);
    node.add(pod("a", with_policy("web", "Never")));
    node.add(pod("b", one("web")));
    node.after(3.0).await;
    assert_eq!(node.summary("a"), "Pending c#0:RunContainerError");
    assert_eq!(node.summary("b"), "Running ready c#0:runs");

    fs::remove_file(link).unwrap();
    node.after(20.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
}

#[tokio::test(start_paused = true)]
async fn finished_pod_keeps_its_status_across_a_reboot_and_leaves_no_record() {
    let mut node = test_node();
    node.add(pod("a", with_policy("job", "OnFailure")));
    node.after(10.0).await;
    let before = status(&node);
    node.reboot().await;
    node.after(10.0).await;
    assert_eq!(status(&node), before);

    node.agent.env.kill();
    node.delete("a", 0);
    node.restart_agent();
    node.after(1.0).await;
    assert!(!record_file(&node).exists());
    assert!(node.agent.records.uids().is_empty());
}

#[tokio::test(start_paused = true)]
async fn started_container_without_a_record_is_not_probed_for_start_up_again() {
    let mut node = test_node();
    let mut spec = one("web");
    spec["containers"][0]["startupProbe"] =
        json!({"exec": {"command": ["x"]}, "failureThreshold": 1});
    node.add(pod("a", spec));
    node.after(5.0).await;

    let id = node.container("a", "c").await.id;
    node.runtime
        .reprogram(&id, Program::new().with_ready_after(None));
    fs::remove_file(record_file(&node)).unwrap();
    node.restart_agent();
    node.after(60.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
}

#[tokio::test(start_paused = true)]
async fn eviction_keeps_its_reason_and_grace_period_across_a_restart() {
    let mut node = test_node();
    let mut spec = one("stubborn");
    spec["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 100}}});
    node.add(pod("a", spec));
    node.after(1.0).await;
    node.agent
        .pods
        .request_termination("uid-a", Termination::new("Evicted", "no memory"));
    node.after(20.0).await;

    node.restart_agent();
    node.after(11.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
    node.after(2.0).await;
    assert_eq!(node.summary("a"), "Failed c#0:Error(137)");
    assert_eq!(status(&node)["reason"], "Evicted");
}

#[tokio::test(start_paused = true)]
async fn pod_that_finished_before_its_deadline_succeeds_under_a_late_agent() {
    let mut node = test_node();
    let mut spec = with_policy("job", "Never");
    spec["activeDeadlineSeconds"] = json!(10);
    node.add(pod("a", spec));
    node.after(1.0).await;

    node.agent.env.kill();
    node.after(20.0).await;
    node.restart_agent();
    node.after(1.0).await;
    assert_eq!(node.summary("a"), "Succeeded c#0:Completed(0)");
}

#[tokio::test(start_paused = true)]
async fn grace_period_of_zero_leaves_two_seconds_after_the_stop_signal() {
    let node = TestNode::new(1, |runtime| {
        runtime.with_programs(|_| Program::new().with_stop(Some((Duration::from_millis(1900), 5))))
    });
    let mut spec = one("web");
    spec["terminationGracePeriodSeconds"] = json!(0);
    spec["activeDeadlineSeconds"] = json!(5);
    node.add(pod("a", spec));
    node.after(10.0).await;
    assert_eq!(node.summary("a"), "Failed c#0:Error(5)");
}

#[tokio::test(start_paused = true)]
async fn restart_all_rule_runs_the_pod_from_its_first_init_container_in_the_same_sandbox() {
    let mut node = test_node();
    let rule =
        json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}});
    let spec = json!({
        "restartPolicy": "Never",
        "initContainers": [{"name": "i", "image": "job"}],
        "containers": [
            {"name": "c", "image": "web", "restartPolicy": "Never", "restartPolicyRules": [rule]},
            {"name": "d", "image": "stubborn"}
        ]
    });
    node.add(pod("a", spec));
    node.after(5.0).await;
    let first = node.container("a", "c").await;
    node.runtime.exit(&first.id, 42);
    node.after(1.0).await;
    assert_eq!(
        status(&node)["conditions"][5]["reason"],
        "RestartAllContainersStarted"
    );

    node.restart_agent();
    node.after(2.0).await;
    assert_eq!(
        node.summary("a"),
        "Pending i#1:runs c#1:RestartingAllContainers d#1:RestartingAllContainers"
    );
    node.after(3.0).await;
    assert_eq!(
        node.summary("a"),
        "Running ready i#1:Completed(0) c#1:runs d#1:runs"
    );
    assert_eq!(node.container("a", "c").await.sandbox, first.sandbox);
}

#[test]
fn exit_that_matches_a_restart_all_rule_is_reported_before_the_count_rises() {
    let mut pod = fixtures::pod("Never", "a:Never b");
    let rule =
        json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}});
    let container = &mut pod.spec.as_mut().unwrap().containers[0];
    container.restart_policy_rules = serde_json::from_value(json!([rule])).unwrap();
    let results = PodSyncState::default();
    let view = fixtures::view("box0 a=42 b");
    let input = Input::new(&pod, &view, &results, fixtures::seconds(fixtures::NOW));

    let first = step(PodRecord::default(), &input);
    let status = &json!(first.status)["containerStatuses"][0];
    assert_eq!(status["state"]["terminated"]["exitCode"], 42);
    assert_eq!(status["restartCount"], 0);

    let second = step(first.record, &input);
    let status = &json!(second.status)["containerStatuses"][0];
    assert_eq!(
        status["state"]["waiting"]["reason"],
        "RestartingAllContainers"
    );
    assert_eq!(status["restartCount"], 1);

    // A reboot that takes the container leaves its status as it is.
    pod.status = Some(second.status);
    let view = fixtures::view("");
    let input = Input::new(&pod, &view, &results, fixtures::seconds(fixtures::NOW));
    let after_reboot = json!(step(second.record, &input).status);
    assert_eq!(
        after_reboot["containerStatuses"][0]["state"],
        status["state"]
    );
}

#[test]
fn deleted_pod_whose_container_never_ran_keeps_the_reason_containers_not_ready() {
    for (policy, runtime_words, expected) in [
        ("Always", "-box0 i=143", "ContainersNotReady"),
        ("Never", "-box0 i=143", "PodFailed"),
        ("Never", "-box0 i=0", "ContainersNotReady"),
        ("Always", "-box0 i=0 a=143", "PodFailed"),
    ] {
        let mut pod = fixtures::pod(policy, "init/i a");
        let now = fixtures::seconds(fixtures::NOW);
        pod.metadata.deletion_timestamp = Some(crate::lifecycle::status::time(now));
        let results = PodSyncState::default();
        let view = fixtures::view(runtime_words);

        let status = step(
            PodRecord::default(),
            &Input::new(&pod, &view, &results, now),
        )
        .status;
        let status = json!(status);
        assert_eq!(status["phase"], "Failed");
        assert_eq!(
            status["conditions"][2]["reason"], expected,
            "{policy} {runtime_words}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn agent_that_can_write_no_record_starts_and_evicts_and_deletes_pods() {
    let mut node = test_node();
    node.add(pod("a", with_policy("web", "Never")));
    node.add(pod("b", with_policy("web", "Never")));
    node.after(1.0).await;

    block_records(&node);
    node.restart_agent();
    node.after(1.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");

    let eviction = Termination::new("Evicted", "no disk space");
    node.agent.pods.request_termination("uid-a", eviction);
    node.delete("b", 30);
    node.after(3.0).await;
    assert_eq!(status(&node)["reason"], "Evicted");
    assert_eq!(node.summary("b"), "gone");
    let views = node.runtime.views().await.unwrap();
    assert!(views.iter().all(|view| view.containers.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn final_deletion_that_a_restore_undid_is_repeated_after_a_pause() {
    let node = test_node();
    node.add(pod("a", one("web")));
    node.after(1.0).await;

    node.lose_next_delete();
    node.delete("a", 30);
    node.after(20.0).await;
    assert!(node.get("a").is_some());
    node.after(15.0).await;
    assert_eq!(node.summary("a"), "gone");
}

#[tokio::test(start_paused = true)]
async fn pod_that_a_restore_brings_back_during_its_deletion_runs_again() {
    for restarts_agent in [false, true] {
        let mut node = test_node();
        node.add(pod("a", one("stubborn")));
        node.after(1.0).await;
        let snapshot = json!(*node.get("a").unwrap());
        node.delete("a", 30);
        node.after(5.0).await;

        node.add(snapshot);
        if restarts_agent {
            node.restart_agent();
        }
        node.after(40.0).await;
        assert_eq!(node.summary("a"), "Running ready c#1:runs");
    }
}

#[tokio::test(start_paused = true)]
async fn container_whose_post_start_hook_failed_holds_up_the_next_until_it_has_exited() {
    let node = test_node();
    let hooks = json!({"postStart": {"exec": {"command": ["exit", "1"]}}});
    let spec = json!({
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 20,
        "containers": [
            {"name": "c", "image": "stubborn", "lifecycle": hooks},
            {"name": "d", "image": "web"}
        ]
    });
    node.add(pod("a", spec));
    node.after(19.0).await;
    assert!(node.summary("a").ends_with("d#0:ContainerCreating"));
    node.after(4.0).await;
    assert!(node.summary("a").ends_with("d#0:runs"));
}

#[tokio::test(start_paused = true)]
async fn sidecar_of_a_completed_pod_runs_its_pre_stop_hook_only_with_a_grace_period() {
    for grace_seconds in [0, 1] {
        let node = test_node();
        let hooks = json!({"preStop": {"exec": {"command": ["exit", "1"]}}});
        let mut spec = with_policy("job", "Never");
        spec["terminationGracePeriodSeconds"] = json!(grace_seconds);
        spec["initContainers"] =
            json!([{"name": "s", "image": "web", "restartPolicy": "Always", "lifecycle": hooks}]);
        node.add(pod("a", spec));
        node.after(10.0).await;

        assert_eq!(status(&node)["phase"], "Succeeded");
        let has_run = node.events().join("\n").contains("FailedPreStopHook");
        assert_eq!(has_run, grace_seconds > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn pod_past_its_deadline_runs_its_pre_stop_hook_only_with_a_grace_period() {
    for grace_seconds in [0, 1] {
        let node = test_node();
        let mut spec = one("web");
        spec["activeDeadlineSeconds"] = json!(3);
        spec["terminationGracePeriodSeconds"] = json!(grace_seconds);
        spec["containers"][0]["lifecycle"] =
            json!({"preStop": {"exec": {"command": ["exit", "1"]}}});
        node.add(pod("a", spec));
        node.after(10.0).await;

        assert_eq!(status(&node)["reason"], "DeadlineExceeded");
        let has_run = node.events().join("\n").contains("FailedPreStopHook");
        assert_eq!(has_run, grace_seconds > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn init_container_that_exits_with_0_on_its_stop_signal_does_not_initialize_the_pod() {
    let node = test_node();
    let mut spec = one("web");
    spec["activeDeadlineSeconds"] = json!(5);
    spec["initContainers"] = json!([
        {"name": "s", "image": "stubborn", "restartPolicy": "Always"},
        {"name": "i", "image": "web"}
    ]);
    node.add(pod("a", spec));
    node.after(60.0).await;

    let summary = node.summary("a");
    assert!(summary.starts_with("Failed"), "{summary}");
    assert!(
        summary.ends_with("i#0:Completed(0) c#0:PodInitializing"),
        "{summary}"
    );
    let conditions = status(&node)["conditions"].to_string();
    assert!(
        conditions.contains("ContainersNotInitialized"),
        "{conditions}"
    );
}

#[test]
fn container_stays_waiting_between_the_end_of_its_back_off_and_its_start() {
    let mut pod = fixtures::pod("Always", "a debug/e");
    let results = PodSyncState::default();
    let view = fixtures::view("box0 a#1=1!10 e");
    for age in [0, 10] {
        let input = Input::new(
            &pod,
            &view,
            &results,
            fixtures::seconds(fixtures::NOW + age),
        );
        let step = step(PodRecord::default(), &input);
        assert_eq!(step.actions.start.is_empty(), age == 0);

        let status = json!(step.status);
        let state = &status["containerStatuses"][0]["state"];
        assert_eq!(state["waiting"]["reason"], "CrashLoopBackOff");
        assert_eq!(status["ephemeralContainerStatuses"][0].get("started"), None);
        pod.status = Some(step.status);
    }
}

#[tokio::test(start_paused = true)]
async fn back_off_of_a_container_that_fails_its_liveness_probe_counts_from_the_exit_before() {
    let node = test_node();
    let mut spec = one("never-ready");
    spec["containers"][0]["livenessProbe"] =
        json!({"httpGet": {"port": 80}, "initialDelaySeconds": 5, "failureThreshold": 1});
    node.add(pod("a", spec));

    // Each run lasts for the initial delay and one period, 15 s.
    // The back-offs are 0, 0, 10 and 20 s, and only the last is longer than a run.
    node.after(55.0).await;
    assert_eq!(node.summary("a"), "Running ready c#3:runs");
    node.after(17.0).await;
    assert_eq!(node.summary("a"), "Running c#3:CrashLoopBackOff");
}

#[test]
fn container_whose_post_start_hook_failed_restarts_after_the_next_has_started() {
    let pod = fixtures::pod("Always", "a b");
    let results = PodSyncState::default();
    let view = fixtures::view("box0 a=143");
    let input = Input::new(&pod, &view, &results, fixtures::seconds(fixtures::NOW));
    let mut record = step(PodRecord::default(), &input).record;
    record.runs[0].post_start = PostStart::Failed;

    let status = &json!(step(record.clone(), &input).status)["containerStatuses"][0];
    assert_eq!(status["state"]["waiting"]["reason"], "PostStartHookError");
    assert_eq!(status["lastState"]["terminated"]["exitCode"], 143);

    // Without the API, b cannot start for the first time.
    let offline = Input {
        is_offline: true,
        ..input
    };
    assert!(step(record.clone(), &offline).actions.will_start("a"));

    for (runtime_words, expected) in [
        ("box0 a=143", "b"),
        ("box0 a=143 b", "a"),
        ("box0 a=143 b=1@5", "b"),
        ("box0 a=143 b=1", "a b"), // b exited after the sync that started a
        ("-box0 box1 a=143", "a b"),
    ] {
        let view = fixtures::view(runtime_words);
        let input = Input::new(&pod, &view, &results, fixtures::seconds(fixtures::NOW));

        let starts = step(record.clone(), &input).actions.start;
        let names: Vec<_> = starts.iter().map(|start| start.name.as_str()).collect();
        assert_eq!(names.join(" "), expected, "{runtime_words}");
    }
}

#[test]
fn record_of_a_newer_version_is_refused() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("records")).unwrap();
    fs::write(root.path().join("records/a"), "luthier-pod-life 2\n{}").unwrap();
    let error = crate::agent::records::RecordStore::open(root.path()).unwrap_err();
    assert!(error.to_string().contains("has version 2"), "{error}");
}
