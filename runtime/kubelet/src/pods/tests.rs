//! Pods on a simulated node, in virtual time.

use crate::world::World;
use luthier_runtime::{ContainerRuntime, Program};
use serde_json::{Value, json};
use std::time::Duration;

fn pod(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": spec})
}

fn one(image: &str) -> Value {
    json!({"containers": [{"name": "c", "image": image}]})
}

/// Images say how their program behaves.
fn world() -> World {
    World::new(1, |runtime| {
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
async fn a_pod_runs_and_goes_when_it_is_deleted() {
    let w = world();
    w.add(pod("a", one("web")));
    w.after(0.5).await;
    assert_eq!(w.told("a"), "Running ready c#0:runs");
    let status = w.get("a").unwrap().status.clone().unwrap();
    assert_eq!(status.pod_ip.as_deref(), Some("192.0.2.1"));
    let seen = w.events().join("\n");
    for reason in ["Pulling", "Pulled", "Created", "Started"] {
        assert!(seen.contains(&format!("{reason}: ")), "{seen}");
    }
    assert!(w.writes() <= 1, "writes are joined: {}", w.writes());
    w.delete("a", 30);
    w.after(0.5).await;
    assert_eq!(w.told("a"), "gone");
    assert!(w.runtime.views().await.unwrap().is_empty());
    assert!(w.events().last().unwrap().starts_with("Killing: "));
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_does_nothing() {
    let w = world();
    w.add(pod("a", one("web")));
    w.after(1.0).await;
    let writes = w.writes();
    w.after(100_000.0).await;
    assert_eq!(w.writes(), writes);
}

#[tokio::test(start_paused = true)]
async fn what_crashes_comes_again_after_longer_and_longer_waits() {
    let w = world();
    w.add(pod("a", one("crash")));
    let mut starts = Vec::new();
    for second in 0..200 {
        w.after(1.0).await;
        let status = w.get("a").unwrap().status.clone().unwrap();
        let count = status.container_statuses.unwrap()[0].restart_count;
        if count as usize > starts.len() {
            starts.push(second);
        }
    }
    let gaps: Vec<_> = starts.windows(2).map(|w| w[1] - w[0]).collect();
    assert_eq!(gaps, [11, 21, 41, 81]);
    assert_eq!(w.told("a"), "Running c#5:CrashLoopBackOff");
}

#[tokio::test(start_paused = true)]
async fn a_job_succeeds_and_stays_to_be_seen() {
    let w = world();
    let mut spec = one("job");
    spec["restartPolicy"] = json!("Never");
    w.add(pod("a", spec));
    w.after(5.0).await;
    assert_eq!(w.told("a"), "Succeeded c#0:Completed(0)");
    let view = w.runtime.view("uid-a").await.unwrap();
    assert!(!view.sandbox().unwrap().ready, "its sandbox is stopped");
    w.delete("a", 30);
    w.after(1.0).await;
    assert_eq!(w.told("a"), "gone");
}

#[tokio::test(start_paused = true)]
async fn a_missing_image_is_tried_again_and_says_so() {
    let w = world();
    w.add(pod("a", one("missing")));
    w.after(1.0).await;
    assert_eq!(w.told("a"), "Pending c#0:ErrImagePull");
    w.after(6.0).await;
    assert_eq!(w.told("a"), "Pending c#0:ImagePullBackOff");
    w.after(5.0).await;
    assert_eq!(w.told("a"), "Pending c#0:ErrImagePull");
    w.delete("a", 30);
    w.after(1.0).await;
    assert_eq!(w.told("a"), "gone");
}

#[tokio::test(start_paused = true)]
async fn what_cannot_be_run_is_a_failed_container() {
    let w = world();
    w.add(pod("a", one("broken")));
    w.after(5.0).await;
    assert_eq!(w.told("a"), "Running c#1:CrashLoopBackOff");
    let mut spec = one("broken");
    spec["restartPolicy"] = json!("Never");
    w.add(pod("b", spec));
    w.after(5.0).await;
    assert_eq!(w.told("b"), "Failed c#0:StartError(128)");
}

#[tokio::test(start_paused = true)]
async fn what_a_container_refers_to_may_come_later() {
    let w = world();
    let mut spec = one("web");
    spec["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "m"}}]);
    w.add(pod("a", spec));
    w.after(1.0).await;
    assert_eq!(w.told("a"), "Pending c#0:CreateContainerConfigError");
    w.put_config_map("m", json!({"a": "1"}));
    w.after(10.0).await;
    assert_eq!(w.told("a"), "Running ready c#0:runs");
}

#[tokio::test(start_paused = true)]
async fn init_containers_come_one_by_one_and_sidecars_go_last() {
    let w = world();
    let mut spec = one("web");
    spec["initContainers"] = json!([
        {"name": "first", "image": "job"},
        {"name": "side", "image": "stubborn", "restartPolicy": "Always"},
        {"name": "second", "image": "job"}
    ]);
    w.add(pod("a", spec));
    w.after(1.0).await;
    let then =
        "Pending first#0:runs side#0:PodInitializing second#0:PodInitializing c#0:PodInitializing";
    assert_eq!(w.told("a"), then);
    w.after(3.0).await;
    let then = "Pending first#0:Completed(0) side#0:runs second#0:runs c#0:PodInitializing";
    assert_eq!(w.told("a"), then);
    w.after(3.0).await;
    let then = "Running ready first#0:Completed(0) side#0:runs second#0:Completed(0) c#0:runs";
    assert_eq!(w.told("a"), then);
    w.delete("a", 10);
    w.after(5.0).await;
    let then = "Running first#0:Completed(0) side#0:runs second#0:Completed(0) c#0:Completed(0)";
    assert_eq!(w.told("a"), then);
    w.after(6.0).await;
    assert_eq!(w.told("a"), "gone");
}

#[tokio::test(start_paused = true)]
async fn a_second_deletion_can_only_make_it_shorter() {
    let w = world();
    w.add(pod("a", one("stubborn")));
    w.after(1.0).await;
    w.delete("a", 100);
    w.after(10.0).await;
    assert_eq!(w.told("a"), "Running ready c#0:runs");
    w.delete("a", 5);
    w.after(6.0).await;
    assert_eq!(w.told("a"), "gone");
}

#[tokio::test(start_paused = true)]
async fn what_the_api_no_longer_has_is_stopped() {
    let w = world();
    w.add(pod("a", one("stubborn")));
    w.after(1.0).await;
    w.delete("a", 0);
    w.after(3.0).await;
    assert!(w.runtime.views().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn many_slow_ends_do_not_hold_up_a_new_pod() {
    let w = world();
    for i in 0..20 {
        w.add(pod(&format!("old{i}"), one("stubborn")));
    }
    w.after(1.0).await;
    for i in 0..20 {
        w.delete(&format!("old{i}"), 30);
    }
    w.after(1.0).await;
    w.add(pod("new", one("web")));
    w.after(0.5).await;
    assert_eq!(w.told("new"), "Running ready c#0:runs");
    assert_eq!(w.told("old0"), "Running ready c#0:runs");
    w.after(30.0).await;
    assert_eq!(w.told("old0"), "gone");
}

#[tokio::test(start_paused = true)]
async fn a_new_agent_adopts_what_runs() {
    let mut w = world();
    let mut spec = one("web");
    let probe = json!({"exec": {"command": ["x"]}, "initialDelaySeconds": 5});
    spec["containers"][0]["readinessProbe"] = probe;
    w.add(pod("a", spec));
    w.add(pod("gone", one("web")));
    w.after(10.0).await;
    assert_eq!(w.told("a"), "Running ready c#0:runs");
    let before = w.container("a", "c").await;
    let writes = w.writes();
    w.restart_agent();
    w.delete("gone", 0);
    w.after(60.0).await;
    assert_eq!(w.told("a"), "Running ready c#0:runs");
    assert_eq!(w.container("a", "c").await, before);
    assert_eq!(w.writes(), writes, "nothing flips");
    assert_eq!(w.runtime.views().await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn probes_decide_about_readiness_and_restarts() {
    let w = world();
    let probe = |failures: u32| json!({"httpGet": {"port": 80}, "periodSeconds": 2, "failureThreshold": failures});
    let mut spec = one("slow");
    spec["containers"][0]["readinessProbe"] = probe(1);
    w.add(pod("ready", spec));
    let mut spec = one("slow");
    spec["containers"][0]["startupProbe"] = probe(30);
    spec["containers"][0]["livenessProbe"] = probe(1);
    w.add(pod("started", spec));
    let mut spec = one("never-ready");
    spec["containers"][0]["livenessProbe"] = probe(3);
    w.add(pod("dead", spec));
    w.after(3.0).await;
    assert_eq!(w.told("ready"), "Running c#0:runs");
    assert_eq!(w.told("started"), "Running c#0:runs");
    assert_eq!(w.told("dead"), "Running ready c#0:runs");
    w.after(3.0).await;
    assert_eq!(w.told("dead"), "Running ready c#1:runs");
    w.after(20.0).await;
    assert_eq!(w.told("ready"), "Running ready c#0:runs");
    assert_eq!(w.told("started"), "Running ready c#0:runs");
    let seen = w.events().join("\n");
    assert!(
        seen.contains("Unhealthy: Liveness probe failed: "),
        "{seen}"
    );
    assert!(seen.contains("Killing: Container c failed liveness probe, will be restarted"));
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_may_run_for_so_long_ends_then() {
    let w = world();
    let mut spec = one("web");
    spec["activeDeadlineSeconds"] = json!(20);
    w.add(pod("a", spec));
    w.after(19.0).await;
    assert_eq!(w.told("a"), "Running ready c#0:runs");
    w.after(3.0).await;
    assert_eq!(w.told("a"), "Failed c#0:Completed(0)");
    let status = w.get("a").unwrap().status.clone().unwrap();
    assert_eq!(status.reason.as_deref(), Some("DeadlineExceeded"));
}

#[tokio::test(start_paused = true)]
async fn hooks_come_before_ready_and_before_the_end() {
    let w = world();
    let mut spec = one("web");
    spec["containers"][0]["lifecycle"] = json!({
        "postStart": {"exec": {"command": ["x"]}}, "preStop": {"sleep": {"seconds": 7}}
    });
    w.add(pod("a", spec));
    w.after(1.0).await;
    assert_eq!(w.told("a"), "Running ready c#0:runs");
    w.delete("a", 30);
    w.after(6.0).await;
    assert_eq!(w.told("a"), "Running ready c#0:runs");
    w.after(2.0).await;
    assert_eq!(w.told("a"), "gone");
    // a failing postStart hook ends the container
    let mut spec = one("never-ready");
    spec["containers"][0]["lifecycle"] = json!({"postStart": {"exec": {"command": ["x"]}}});
    w.add(pod("b", spec));
    w.after(5.0).await;
    assert_eq!(w.told("b"), "Running c#1:CrashLoopBackOff");
}

#[tokio::test(start_paused = true)]
async fn container_is_neither_running_nor_probed_until_its_post_start_hook_returns() {
    let w = world();
    let mut spec = one("slow");
    spec["containers"][0]["lifecycle"] = json!({"postStart": {"sleep": {"seconds": 30}}});
    spec["containers"][0]["livenessProbe"] =
        json!({"exec": {"command": ["x"]}, "periodSeconds": 1, "failureThreshold": 1});
    w.add(pod("a", spec));
    w.after(29.0).await;
    assert_eq!(w.told("a"), "Pending c#0:ContainerCreating");
    w.after(3.0).await;
    assert_eq!(w.told("a"), "Running ready c#0:runs");
}

#[tokio::test(start_paused = true)]
async fn container_whose_post_start_hook_failed_is_not_ready_while_it_stops() {
    let w = world();
    let mut spec = one("stubborn");
    spec["containers"][0]["lifecycle"] = json!({"postStart": {"exec": {"command": ["exit", "1"]}}});
    w.add(pod("a", spec));
    w.after(1.8).await;
    assert!(w.container("a", "c").await.state.is_running());
    assert_eq!(w.told("a"), "Pending c#0:ContainerCreating");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_comes_up_at_once_costs_one_write() {
    let w = world();
    for i in 0..500 {
        w.add(pod(&format!("p{i}"), one("web")));
    }
    w.after(10.0).await;
    assert_eq!(w.told("p499"), "Running ready c#0:runs");
    assert_eq!(w.writes(), 500);
}

#[tokio::test(start_paused = true)]
async fn failed_post_start_hook_is_followed_by_pre_stop_and_the_grace_period() {
    let w = world();
    let mut spec = one("stubborn");
    spec["terminationGracePeriodSeconds"] = json!(20);
    let fail = json!({"exec": {"command": ["exit", "1"]}});
    spec["containers"][0]["lifecycle"] = json!({"postStart": fail, "preStop": fail});
    w.add(pod("a", spec));
    w.after(19.0).await;
    assert_eq!(w.container("a", "c").await.attempt, 0);
    assert!(w.events().join("\n").contains("FailedPreStopHook"));
    w.after(3.0).await;
    assert_eq!(w.container("a", "c").await.attempt, 1);
}

#[tokio::test(start_paused = true)]
async fn deadline_that_passes_after_success_leaves_the_status_alone() {
    let w = world();
    let mut spec = one("job");
    (spec["restartPolicy"], spec["activeDeadlineSeconds"]) = (json!("Never"), json!(10));
    w.add(pod("a", spec));
    w.after(20.0).await;
    w.update("a", |_| {});
    w.after(1.0).await;
    assert_eq!(w.get("a").unwrap().status.as_ref().unwrap().reason, None);
}
