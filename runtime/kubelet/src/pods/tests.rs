//! Pods on a simulated node, in virtual time.

use crate::test_node::TestNode;
use luthier_runtime::{ContainerRuntime, Program};
use serde_json::{Value, json};
use std::time::Duration;

pub(super) fn pod(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": spec})
}

pub(super) fn one(image: &str) -> Value {
    json!({"containers": [{"name": "c", "image": image}]})
}

/// Starts a node on which the image name selects the behaviour of the simulated program.
pub(super) fn test_node() -> TestNode {
    TestNode::new(1, |runtime| {
        runtime.with_programs(|c| match c.image.as_str() {
            "job" => Program::new().with_exit(Duration::from_secs(3), 0),
            "crash" => Program::new().with_exit(Duration::from_secs(1), 1),
            "stubborn" => Program::new().with_stop(None),
            "slow" => Program::new().with_ready_after(Some(Duration::from_secs(20))),
            "never-ready" => Program::new().with_ready_after(None),
            "broken" => Program::new().with_cannot_run("no such file"),
            _ => Program::new(),
        })
    })
}

#[tokio::test(start_paused = true)]
async fn pod_runs_and_is_removed_after_deletion() {
    let node = test_node();
    node.add(pod("a", one("web")));
    node.after(0.5).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
    let status = node.get("a").unwrap().status.clone().unwrap();
    assert_eq!(status.pod_ip.as_deref(), Some("192.0.2.1"));
    let seen = node.events().join("\n");
    for reason in ["Pulling", "Pulled", "Created", "Started"] {
        assert!(seen.contains(&format!("{reason}: ")), "{seen}");
    }
    assert_eq!(
        node.writes(),
        2,
        "one status before the setup and one after"
    );
    node.delete("a", 30);
    node.after(0.5).await;
    assert_eq!(node.summary("a"), "gone");
    assert!(node.runtime.views().await.unwrap().is_empty());
    assert!(node.events().last().unwrap().starts_with("Killing: "));
}

#[tokio::test(start_paused = true)]
async fn setup_is_reported_at_once_and_its_steps_are_not() {
    let node = TestNode::new(1, |runtime| {
        runtime.with_programs(|c| {
            Program::new().with_start_takes(Duration::from_millis(c.image.parse().unwrap()))
        })
    });
    node.add(pod("quick", one("700")));
    node.after(0.01).await;
    assert_eq!(node.summary("quick"), "Pending c#0:ContainerCreating");
    node.after(2.0).await;
    assert_eq!(node.summary("quick"), "Running ready c#0:runs");
    assert_eq!(node.writes(), 2);

    node.add(pod("slow", one("5000")));
    node.after(2.0).await;
    assert_eq!(node.summary("slow"), "Pending c#0:ContainerCreating");
}

#[tokio::test(start_paused = true)]
async fn slow_status_write_does_not_delay_a_deletion() {
    let node = test_node();
    node.delay_requests(Duration::from_secs(2));
    node.add(pod("a", one("web")));
    node.after(0.1).await;
    assert!(node.container("a", "c").await.state.is_running());

    node.delete("a", 30);
    node.after(0.05).await;
    let view = node.runtime.view("uid-a").await.unwrap();
    assert!(!view.containers.iter().any(|c| c.state.is_running()));
}

#[tokio::test(start_paused = true)]
async fn status_write_that_waits_for_its_turn_sends_the_newest_status() {
    let node = test_node();
    node.delay_requests(Duration::from_secs(5));
    node.add(pod("a", one("web")));
    node.add(pod("b", one("web")));
    node.after(0.5).await;

    // It starts and ends while the writes of the other two are in flight.
    let mut spec = one("job");
    spec["restartPolicy"] = json!("Never");
    node.add(pod("job", spec));
    node.after(10.5).await;
    let summary = node.summary("job");
    assert!(summary.starts_with("Succeeded"), "{summary}");
    assert_eq!(node.writes(), 4, "two rounds of two writes");
}

#[tokio::test(start_paused = true)]
async fn deleted_pod_that_soon_exits_gets_one_status_before_its_final_one() {
    let node = TestNode::new(1, |runtime| {
        runtime.with_programs(|_| Program::new().with_stop(Some((Duration::from_secs(1), 0))))
    });
    node.add(pod("a", one("web")));
    node.after(1.0).await;
    let writes = node.writes();

    // The API server also raises the generation of a pod that it marks as deleted.
    node.delete("a", 30);
    node.update("a", |_| {});
    node.after(1.5).await;
    assert_eq!(node.summary("a"), "gone");
    assert_eq!(node.writes() - writes, 3, "two statuses and the deletion");
}

#[tokio::test(start_paused = true)]
async fn idle_node_writes_no_pod_status() {
    let node = test_node();
    node.add(pod("a", one("web")));
    node.after(1.0).await;
    let writes = node.writes();
    node.after(100_000.0).await;
    assert_eq!(node.writes(), writes);
}

#[tokio::test(start_paused = true)]
async fn crashing_container_restarts_with_exponential_back_off() {
    let node = test_node();
    node.add(pod("a", one("crash")));
    let mut starts = Vec::new();
    for second in 0..200 {
        node.after(1.0).await;
        let status = node.get("a").unwrap().status.clone().unwrap();
        let count = status.container_statuses.unwrap()[0].restart_count;
        if count as usize > starts.len() {
            starts.push(second);
        }
    }
    let gaps: Vec<_> = starts.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert_eq!(gaps, [11, 21, 41, 81]);
    assert_eq!(node.summary("a"), "Running c#5:CrashLoopBackOff");
}

#[tokio::test(start_paused = true)]
async fn completed_pod_stays_succeeded_until_deleted() {
    let node = test_node();
    let mut spec = one("job");
    spec["restartPolicy"] = json!("Never");
    node.add(pod("a", spec));
    node.after(5.0).await;
    assert_eq!(node.summary("a"), "Succeeded c#0:Completed(0)");
    let view = node.runtime.view("uid-a").await.unwrap();
    assert!(!view.sandbox().unwrap().ready, "the sandbox is still ready");
    node.delete("a", 30);
    node.after(1.0).await;
    assert_eq!(node.summary("a"), "gone");
}

#[tokio::test(start_paused = true)]
async fn missing_image_alternates_between_pull_error_and_back_off() {
    let node = test_node();
    node.add(pod("a", one("missing")));
    node.after(1.0).await;
    assert_eq!(node.summary("a"), "Pending c#0:ErrImagePull");
    node.after(6.0).await;
    assert_eq!(node.summary("a"), "Pending c#0:ImagePullBackOff");
    node.after(5.0).await;
    assert_eq!(node.summary("a"), "Pending c#0:ErrImagePull");
    node.delete("a", 30);
    node.after(1.0).await;
    assert_eq!(node.summary("a"), "gone");
}

#[tokio::test(start_paused = true)]
async fn container_that_cannot_start_counts_as_failed() {
    let node = test_node();
    node.add(pod("a", one("broken")));
    node.after(5.0).await;
    assert_eq!(node.summary("a"), "Running c#1:CrashLoopBackOff");
    let mut spec = one("broken");
    spec["restartPolicy"] = json!("Never");
    node.add(pod("b", spec));
    node.after(5.0).await;
    assert_eq!(node.summary("b"), "Failed c#0:StartError(128)");
}

#[tokio::test(start_paused = true)]
async fn container_starts_once_its_missing_config_map_exists() {
    let node = test_node();
    let mut spec = one("web");
    spec["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "m"}}]);
    node.add(pod("a", spec));
    node.after(1.0).await;
    assert_eq!(node.summary("a"), "Pending c#0:CreateContainerConfigError");

    // The wait does not grow with the number of attempts.
    node.after(402.0).await;
    node.put_config_map("m", json!({"a": "1"}));
    node.after(10.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
}

#[tokio::test(start_paused = true)]
async fn init_containers_run_in_order_and_sidecars_stop_last() {
    let node = test_node();
    let mut spec = one("web");
    spec["initContainers"] = json!([
        {"name": "first", "image": "job"},
        {"name": "side", "image": "stubborn", "restartPolicy": "Always"},
        {"name": "second", "image": "job"}
    ]);
    node.add(pod("a", spec));
    node.after(1.0).await;
    let expected =
        "Pending first#0:runs side#0:PodInitializing second#0:PodInitializing c#0:PodInitializing";
    assert_eq!(node.summary("a"), expected);
    node.after(3.0).await;
    let expected = "Pending first#0:Completed(0) side#0:runs second#0:runs c#0:PodInitializing";
    assert_eq!(node.summary("a"), expected);
    node.after(3.0).await;
    let expected = "Running ready first#0:Completed(0) side#0:runs second#0:Completed(0) c#0:runs";
    assert_eq!(node.summary("a"), expected);
    node.delete("a", 10);
    node.after(5.0).await;
    let expected =
        "Running first#0:Completed(0) side#0:runs second#0:Completed(0) c#0:Completed(0)";
    assert_eq!(node.summary("a"), expected);
    node.after(6.0).await;
    assert_eq!(node.summary("a"), "gone");
}

#[tokio::test(start_paused = true)]
async fn second_deletion_shortens_the_grace_period() {
    let node = test_node();
    node.add(pod("a", one("stubborn")));
    node.after(1.0).await;
    node.delete("a", 100);
    node.after(10.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
    node.delete("a", 5);
    node.after(6.0).await;
    assert_eq!(node.summary("a"), "gone");
}

#[tokio::test(start_paused = true)]
async fn force_deleted_pod_is_stopped_and_removed() {
    let node = test_node();
    node.add(pod("a", one("stubborn")));
    node.after(1.0).await;
    node.delete("a", 0);
    node.after(3.0).await;
    assert!(node.runtime.views().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn slowly_terminating_pods_do_not_block_a_new_pod() {
    let node = test_node();
    for i in 0..20 {
        node.add(pod(&format!("old{i}"), one("stubborn")));
    }
    node.after(1.0).await;
    for i in 0..20 {
        node.delete(&format!("old{i}"), 30);
    }
    node.after(1.0).await;
    node.add(pod("new", one("web")));
    node.after(0.5).await;
    assert_eq!(node.summary("new"), "Running ready c#0:runs");
    assert_eq!(node.summary("old0"), "Running ready c#0:runs");
    node.after(30.0).await;
    assert_eq!(node.summary("old0"), "gone");
}

#[tokio::test(start_paused = true)]
async fn restarted_agent_adopts_running_containers() {
    let mut node = test_node();
    let mut spec = one("web");
    let probe = json!({"exec": {"command": ["x"]}, "initialDelaySeconds": 5});
    spec["containers"][0]["readinessProbe"] = probe;
    node.add(pod("a", spec));
    node.add(pod("gone", one("web")));
    node.after(10.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
    let before = node.container("a", "c").await;
    let writes = node.writes();
    node.restart_agent();
    node.delete("gone", 0);
    node.after(60.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
    assert_eq!(node.container("a", "c").await, before);
    assert_eq!(node.writes(), writes, "the restart caused a status write");
    assert_eq!(node.runtime.views().await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn probes_control_readiness_and_restarts() {
    let node = test_node();
    let probe = |failures: u32| json!({"httpGet": {"port": 80}, "periodSeconds": 2, "failureThreshold": failures});
    let mut spec = one("slow");
    spec["containers"][0]["readinessProbe"] = probe(1);
    node.add(pod("ready", spec));
    let mut spec = one("slow");
    spec["containers"][0]["startupProbe"] = probe(30);
    spec["containers"][0]["livenessProbe"] = probe(1);
    node.add(pod("started", spec));
    let mut spec = one("never-ready");
    spec["containers"][0]["livenessProbe"] = probe(3);
    node.add(pod("dead", spec));
    node.after(3.0).await;
    assert_eq!(node.summary("ready"), "Running c#0:runs");
    assert_eq!(node.summary("started"), "Running c#0:runs");
    assert_eq!(node.summary("dead"), "Running ready c#0:runs");
    node.after(5.0).await;
    assert_eq!(node.summary("dead"), "Running ready c#1:runs");
    node.after(20.0).await;
    assert_eq!(node.summary("ready"), "Running ready c#0:runs");
    assert_eq!(node.summary("started"), "Running ready c#0:runs");
    let seen = node.events().join("\n");
    assert!(
        seen.contains("Unhealthy: Liveness probe failed: "),
        "{seen}"
    );
    assert!(seen.contains("Killing: Container c failed liveness probe, will be restarted"));
}

#[tokio::test(start_paused = true)]
async fn pod_fails_when_active_deadline_is_exceeded() {
    let node = test_node();
    let mut spec = one("web");
    spec["activeDeadlineSeconds"] = json!(20);
    node.add(pod("a", spec));
    node.after(19.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
    node.after(3.0).await;
    assert_eq!(node.summary("a"), "Failed c#0:Completed(0)");
    let status = node.get("a").unwrap().status.clone().unwrap();
    assert_eq!(status.reason.as_deref(), Some("DeadlineExceeded"));
}

#[tokio::test(start_paused = true)]
async fn post_start_runs_before_ready_and_pre_stop_before_termination() {
    let node = test_node();
    let mut spec = one("web");
    spec["containers"][0]["lifecycle"] = json!({
        "postStart": {"exec": {"command": ["x"]}}, "preStop": {"sleep": {"seconds": 7}}
    });
    node.add(pod("a", spec));
    node.after(1.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
    node.delete("a", 30);
    node.after(6.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
    node.after(2.0).await;
    assert_eq!(node.summary("a"), "gone");
    // A failed postStart hook kills the container.
    let mut spec = one("never-ready");
    spec["containers"][0]["lifecycle"] = json!({"postStart": {"exec": {"command": ["x"]}}});
    node.add(pod("b", spec));
    node.after(5.0).await;
    assert_eq!(node.summary("b"), "Running c#1:CrashLoopBackOff");
}

#[tokio::test(start_paused = true)]
async fn container_is_neither_running_nor_probed_until_its_post_start_hook_returns() {
    let node = test_node();
    let mut spec = one("slow");
    spec["containers"][0]["lifecycle"] = json!({"postStart": {"sleep": {"seconds": 30}}});
    spec["containers"][0]["livenessProbe"] =
        json!({"exec": {"command": ["x"]}, "periodSeconds": 1, "failureThreshold": 1});
    node.add(pod("a", spec));
    node.after(29.0).await;
    assert_eq!(node.summary("a"), "Pending c#0:ContainerCreating");
    node.after(3.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
}

#[tokio::test(start_paused = true)]
async fn container_whose_post_start_hook_failed_is_not_ready_while_it_stops() {
    let node = test_node();
    let mut spec = one("stubborn");
    spec["containers"][0]["lifecycle"] = json!({"postStart": {"exec": {"command": ["exit", "1"]}}});
    node.add(pod("a", spec));
    node.after(1.8).await;
    assert!(node.container("a", "c").await.state.is_running());
    assert_eq!(node.summary("a"), "Pending c#0:ContainerCreating");
}

#[tokio::test(start_paused = true)]
async fn pod_that_starts_behind_a_backlog_needs_one_status_write() {
    let node = test_node();
    node.delay_requests(Duration::from_millis(500));
    for i in 0..500 {
        node.add(pod(&format!("p{i}"), one("web")));
    }
    node.after(130.0).await;
    assert_eq!(node.summary("p499"), "Running ready c#0:runs");
    assert_eq!(node.writes(), 502, "only two pods find no backlog");
}

#[tokio::test(start_paused = true)]
async fn failed_post_start_hook_is_followed_by_pre_stop_and_the_grace_period() {
    let node = test_node();
    let mut spec = one("stubborn");
    spec["terminationGracePeriodSeconds"] = json!(20);
    let fail = json!({"exec": {"command": ["exit", "1"]}});
    spec["containers"][0]["lifecycle"] = json!({"postStart": fail, "preStop": fail});
    node.add(pod("a", spec));
    node.after(19.0).await;
    assert_eq!(node.container("a", "c").await.attempt, 0);
    assert!(node.events().join("\n").contains("FailedPreStopHook"));
    node.after(3.0).await;
    assert_eq!(node.container("a", "c").await.attempt, 1);
}

#[tokio::test(start_paused = true)]
async fn deadline_that_passes_after_success_leaves_the_status_alone() {
    let node = test_node();
    let mut spec = one("job");
    (spec["restartPolicy"], spec["activeDeadlineSeconds"]) = (json!("Never"), json!(10));
    node.add(pod("a", spec));
    node.after(20.0).await;
    node.update("a", |_| {});
    node.after(1.0).await;
    assert_eq!(node.get("a").unwrap().status.as_ref().unwrap().reason, None);
}

#[tokio::test(start_paused = true)]
async fn changed_image_has_no_back_off_and_a_prompt_replacement_keeps_the_pod_ready() {
    let node = test_node();
    let set_image =
        |image: &str| node.update("a", |spec| spec["containers"][0]["image"] = json!(image));
    node.add(pod("a", one("missing")));
    node.after(100.0).await;
    set_image("web");
    node.after(1.0).await;
    for image in ["second", "third", "fourth"] {
        set_image(image);
        for _ in 0..1000 {
            node.after(0.001).await;
            assert!(node.summary("a").starts_with("Running ready"));
        }
    }
    assert_eq!(node.summary("a"), "Running ready c#3:runs");
    set_image("missing");
    node.after(1.0).await;
    assert_eq!(node.summary("a"), "Running c#3:ErrImagePull");
}

#[tokio::test(start_paused = true)]
async fn ephemeral_container_does_not_run_again_after_a_reboot() {
    let node = test_node();
    let mut spec = one("web");
    spec["ephemeralContainers"] = json!([{"name": "debug", "image": "web"}]);
    node.add(pod("a", spec));
    node.after(1.0).await;
    let sandbox = node.container("a", "debug").await.sandbox;
    node.runtime.remove_sandbox(&sandbox).await.unwrap();
    node.after(5.0).await;
    assert_eq!(node.summary("a"), "Running ready c#1:runs");
    assert!(
        node.runtime
            .view("uid-a")
            .await
            .unwrap()
            .container("debug")
            .is_none()
    );
}

#[tokio::test(start_paused = true)]
async fn resting_pod_is_held_only_by_the_cache_and_stops_gracefully_when_it_vanishes() {
    let node = test_node();
    node.add(pod("a", one("stubborn")));
    node.after(5.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
    let cached = node.get("a").unwrap();
    assert_eq!(std::sync::Arc::strong_count(&cached), 2);
    assert_eq!(node.agent.pods.active().len(), 1);
    assert!(node.agent.pods.needed_images().contains("stubborn"));
    drop(cached);

    // The event names the container from the spec, which only the delta has now.
    node.delete("a", 0);
    node.after(0.5).await;
    assert!(node.events().last().unwrap().starts_with("Killing: "));
    node.after(60.0).await;
    assert!(node.runtime.views().await.unwrap().is_empty());
}
