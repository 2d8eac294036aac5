//! Tests of gang scheduling with PodGroups.

use crate::test_cluster::{TestCluster, nodes};
use k8s_openapi::api::scheduling::v1alpha2::PodGroup;
use luthier_env::Env;
use luthier_sched_kube::Profiles;
use serde_json::{Value, json};

impl TestCluster {
    async fn for_gangs(nodes: &[&str]) -> Self {
        let cluster =
            Self::with(Env::simulated(1), Profiles::default().with_pod_groups(true)).await;
        for node in nodes {
            cluster.node(node, "1").await;
        }
        cluster
    }

    async fn try_group(&self, name: &str, policy: Value) -> kube::Result<String> {
        let group = json!({ "metadata": { "name": name }, "spec": { "schedulingPolicy": policy } });
        self.post(
            "/apis/scheduling.k8s.io/v1alpha2/namespaces/default/podgroups",
            group,
        )
        .await
    }

    pub(crate) async fn group(&self, name: &str, min_count: i32) {
        self.try_group(name, json!({ "gang": { "minCount": min_count } }))
            .await
            .expect("the PodGroup is created");
    }

    pub(crate) async fn member(&self, name: &str, cpu: &str) {
        let spec =
            json!({ "schedulingGroup": { "podGroupName": "job" }, "priorityClassName": "urgent" });
        self.pod(name, cpu, spec).await;
    }

    async fn group_is(&self, reason: &str) {
        let condition_of = |group: &PodGroup| {
            (group.status.as_ref()?.conditions.as_ref()?[0].reason == reason).then_some(())
        };
        self.watch(&self.informers.all(), |all| condition_of(all.first()?))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn gang_waits_for_its_pod_group_its_members_and_capacity() {
    let cluster = TestCluster::for_gangs(&["n1", "n2"]).await;
    cluster.member("a", "1").await;
    cluster
        .failed_scheduling("a", "Unschedulable", "PodGroup \"job\" to be created")
        .await;
    cluster.group("job", 3).await;
    cluster.member("b", "1").await;
    cluster
        .failed_scheduling("a", "Unschedulable", "to have 3 pods")
        .await;
    cluster.member("c", "1").await;
    cluster
        .failed_scheduling(
            "a",
            "Unschedulable",
            "needs room for 3 pods, and there is room for 2",
        )
        .await;
    cluster.group_is("Unschedulable").await;

    // A waiting gang reserves no resources.
    cluster.pod("single", "1", json!({})).await;
    cluster.bound("single").await;
    assert_eq!(nodes(&cluster.pods.list()).values().flatten().count(), 1);
    cluster.remove("single").await;

    cluster.node("n3", "1").await;
    let mut used = [
        cluster.bound("a").await,
        cluster.bound("b").await,
        cluster.bound("c").await,
    ];
    used.sort();
    assert_eq!(used, ["n1", "n2", "n3"]);
    cluster.group_is("Scheduled").await;

    // Running members count towards minCount, so a replacement is scheduled alone.
    let freed = cluster.bound("b").await;
    cluster.remove("b").await;
    cluster.member("d", "1").await;
    assert_eq!(cluster.bound("d").await, freed);
}

#[tokio::test(start_paused = true)]
async fn gang_is_scheduled_if_any_min_count_members_fit() {
    let cluster = TestCluster::for_gangs(&["n1", "n2"]).await;
    cluster.group("job", 2).await;
    for (name, cpu) in [("a", "9"), ("b", "1"), ("c", "1")] {
        cluster.member(name, cpu).await;
    }
    assert_ne!(cluster.bound("b").await, cluster.bound("c").await);
    cluster
        .failed_scheduling("a", "Unschedulable", "Insufficient cpu")
        .await;
}

#[tokio::test(start_paused = true)]
async fn gang_preempts_only_if_all_members_then_fit() {
    let cluster = TestCluster::for_gangs(&["n1"]).await;
    cluster.pod("idle", "1", json!({ "nodeName": "n1" })).await;
    cluster.group("job", 2).await;
    cluster.member("a", "1").await;
    cluster.member("b", "1").await;
    cluster
        .failed_scheduling("a", "Unschedulable", "Insufficient cpu")
        .await;
    cluster.group_is("Unschedulable").await;
    assert!(cluster.terminating().is_empty());

    cluster.node("n2", "1").await;
    cluster.event("idle", "Preempted", "on node n1").await;
    // The empty node stays nominated for the gang.
    cluster.pod("late", "1", json!({})).await;
    cluster
        .failed_scheduling("late", "Unschedulable", "2 Insufficient cpu")
        .await;
    assert_eq!(nodes(&cluster.pods.list())["a"], None);
    cluster.remove("idle").await;
    assert_ne!(cluster.bound("a").await, cluster.bound("b").await);
}

#[tokio::test(start_paused = true)]
async fn policy_is_validated_and_basic_policy_blocks_no_pod() {
    let cluster = TestCluster::for_gangs(&["n1"]).await;
    for (policy, text) in [
        (json!({}), "exactly one of"),
        (
            json!({ "basic": {}, "gang": { "minCount": 1 } }),
            "exactly one of",
        ),
        (
            json!({ "gang": { "minCount": 0 } }),
            "spec.schedulingPolicy.gang.minCount: Required value",
        ),
    ] {
        let error = cluster
            .try_group("job", policy)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(text), "{error}");
    }
    cluster
        .try_group("job", json!({ "basic": {} }))
        .await
        .unwrap();
    cluster.member("a", "9").await;
    cluster.member("b", "1").await;
    assert_eq!(cluster.bound("b").await, "n1");
}

/// Starts a gang of three with a minCount of two. Each node is filled by a pod of the same name.
async fn two_of_three(full: &[&str], cpu: &str) -> TestCluster {
    let cluster = TestCluster::for_gangs(full).await;
    for node in full {
        cluster.pod(node, "1", json!({ "nodeName": node })).await;
    }
    for name in ["a", "b", "c"] {
        cluster.member(name, cpu).await;
        cluster
            .failed_scheduling(name, "Unschedulable", "to be created")
            .await;
    }
    cluster.group("job", 2).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn no_gang_member_is_bound_before_its_victim_terminates() {
    let cluster = two_of_three(&["n1"], "300m").await;
    cluster.event("n1", "Preempted", "").await;
    assert_eq!(nodes(&cluster.pods.list()).values().flatten().count(), 1);
    cluster.remove("n1").await;
    for name in ["a", "b", "c"] {
        cluster.bound(name).await;
    }
}

#[tokio::test(start_paused = true)]
async fn gang_waiting_for_victims_preempts_no_more_pods() {
    let cluster = two_of_three(&["n1", "n2", "n3"], "1").await;
    let victims = cluster
        .until(|_| Some(cluster.terminating()).filter(|v| v.len() == 2))
        .await;
    cluster.remove(&victims[0]).await;
    // Leaves virtual time for several more attempts.
    cluster.env.sleep(std::time::Duration::from_secs(60)).await;
    assert_eq!(cluster.terminating(), victims[1..]);
    cluster.remove(&victims[1]).await;
    assert_ne!(cluster.bound("a").await, cluster.bound("b").await);
}
