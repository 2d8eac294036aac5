//! PodGroups: all or nothing.

use crate::world::{World, nodes};
use k8s_openapi::api::scheduling::v1alpha2::PodGroup;
use luthier_env::Env;
use luthier_sched_kube::Profiles;
use serde_json::{Value, json};

impl World {
    async fn for_gangs(nodes: &[&str]) -> Self {
        let w = Self::with(Env::simulated(1), Profiles::default().with_pod_groups(true)).await;
        for node in nodes {
            w.node(node, "1").await;
        }
        w
    }

    async fn try_group(&self, name: &str, policy: Value) -> kube::Result<String> {
        let group = json!({ "metadata": { "name": name }, "spec": { "schedulingPolicy": policy } });
        self.post(
            "/apis/scheduling.k8s.io/v1alpha2/namespaces/default/podgroups",
            group,
        )
        .await
    }

    pub(crate) async fn group(&self, name: &str, least: i32) {
        self.try_group(name, json!({ "gang": { "minCount": least } }))
            .await
            .expect("made");
    }

    pub(crate) async fn member(&self, name: &str, cpu: &str) {
        let spec =
            json!({ "schedulingGroup": { "podGroupName": "job" }, "priorityClassName": "urgent" });
        self.pod(name, cpu, spec).await;
    }

    async fn group_is(&self, reason: &str) {
        let said = |group: &PodGroup| {
            (group.status.as_ref()?.conditions.as_ref()?[0].reason == reason).then_some(())
        };
        self.watch(&self.seen.all(), |all| said(all.first()?)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_gang_waits_for_its_group_its_members_and_room_for_all() {
    let w = World::for_gangs(&["n1", "n2"]).await;
    w.member("a", "1").await;
    w.waits("a", "Unschedulable", "PodGroup \"job\" to be created")
        .await;
    w.group("job", 3).await;
    w.member("b", "1").await;
    w.waits("a", "Unschedulable", "to have 3 pods").await;
    w.member("c", "1").await;
    w.waits(
        "a",
        "Unschedulable",
        "needs room for 3 pods, and there is room for 2",
    )
    .await;
    w.group_is("Unschedulable").await;

    // It holds no room while it waits
    w.pod("single", "1", json!({})).await;
    w.bound("single").await;
    assert_eq!(nodes(&w.pods.list()).values().flatten().count(), 1);
    w.remove("single").await;

    w.node("n3", "1").await;
    let mut used = [w.bound("a").await, w.bound("b").await, w.bound("c").await];
    used.sort();
    assert_eq!(used, ["n1", "n2", "n3"]);
    w.group_is("Scheduled").await;

    // Those that run count: a replacement goes alone
    let freed = w.bound("b").await;
    w.remove("b").await;
    w.member("d", "1").await;
    assert_eq!(w.bound("d").await, freed);
}

#[tokio::test(start_paused = true)]
async fn any_min_count_of_its_pods_are_enough() {
    let w = World::for_gangs(&["n1", "n2"]).await;
    w.group("job", 2).await;
    for (name, cpu) in [("a", "9"), ("b", "1"), ("c", "1")] {
        w.member(name, cpu).await;
    }
    assert_ne!(w.bound("b").await, w.bound("c").await);
    w.waits("a", "Unschedulable", "Insufficient cpu").await;
}

#[tokio::test(start_paused = true)]
async fn a_gang_preempts_only_if_all_of_it_then_fits() {
    let w = World::for_gangs(&["n1"]).await;
    w.pod("idle", "1", json!({ "nodeName": "n1" })).await;
    w.group("job", 2).await;
    w.member("a", "1").await;
    w.member("b", "1").await;
    w.waits("a", "Unschedulable", "Insufficient cpu").await;
    w.group_is("Unschedulable").await;
    assert!(w.ending().is_empty());

    w.node("n2", "1").await;
    w.event("idle", "Preempted", "on node n1").await;
    // The empty node is kept for it meanwhile
    w.pod("late", "1", json!({})).await;
    w.waits("late", "Unschedulable", "2 Insufficient cpu").await;
    assert_eq!(nodes(&w.pods.list())["a"], None);
    w.remove("idle").await;
    assert_ne!(w.bound("a").await, w.bound("b").await);
}

#[tokio::test(start_paused = true)]
async fn a_policy_is_checked_and_a_basic_one_holds_nobody_back() {
    let w = World::for_gangs(&["n1"]).await;
    for (policy, text) in [
        (json!({}), "exactly one of"),
        (
            json!({ "basic": {}, "gang": { "minCount": 1 } }),
            "exactly one of",
        ),
        (
            json!({ "gang": { "minCount": 0 } }),
            "spec.schedulingPolicy.gang.minCount: Invalid value: 0",
        ),
    ] {
        let error = w.try_group("job", policy).await.unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }
    w.try_group("job", json!({ "basic": {} })).await.unwrap();
    w.member("a", "9").await;
    w.member("b", "1").await;
    assert_eq!(w.bound("b").await, "n1");
}

/// Three members of which two are enough, on nodes that are each filled by a pod of the same name.
async fn two_of_three(full: &[&str], cpu: &str) -> World {
    let w = World::for_gangs(full).await;
    for node in full {
        w.pod(node, "1", json!({ "nodeName": node })).await;
    }
    for name in ["a", "b", "c"] {
        w.member(name, cpu).await;
        w.waits(name, "Unschedulable", "to be created").await;
    }
    w.group("job", 2).await;
    w
}

#[tokio::test(start_paused = true)]
async fn no_member_is_bound_into_the_room_of_a_victim_that_still_runs() {
    let w = two_of_three(&["n1"], "300m").await;
    w.event("n1", "Preempted", "").await;
    assert_eq!(nodes(&w.pods.list()).values().flatten().count(), 1);
    w.remove("n1").await;
    for name in ["a", "b", "c"] {
        w.bound(name).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_gang_that_waits_for_its_victims_takes_no_further_one() {
    let w = two_of_three(&["n1", "n2", "n3"], "1").await;
    let victims = w.until(|_| Some(w.ending()).filter(|v| v.len() == 2)).await;
    w.remove(&victims[0]).await;
    // Virtual time, for several more attempts
    w.env.sleep(std::time::Duration::from_secs(60)).await;
    assert_eq!(w.ending(), victims[1..]);
    w.remove(&victims[1]).await;
    assert_ne!(w.bound("a").await, w.bound("b").await);
}
