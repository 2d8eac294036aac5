//! The garbage collector and the namespace controller, with invalid references and with faults.

use crate::faults::{FaultyCluster, MAPS, NAMESPACES, SECRETS, named};
use kube::api::PropagationPolicy::{Foreground, Orphan};
use luthier_controllers::Options;
use serde_json::{Value, json};

mod scale;

const TEAM_MAPS: &str = "/api/v1/namespaces/team/configmaps";
const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";

fn reference(owner: &Value) -> Value {
    json!({
        "apiVersion": owner["apiVersion"], "kind": owner["kind"], "blockOwnerDeletion": true,
        "name": owner["metadata"]["name"], "uid": owner["metadata"]["uid"],
    })
}

fn owned(name: &str, reference: Value) -> Value {
    json!({ "metadata": { "name": name, "ownerReferences": [reference] } })
}

fn with(mut reference: Value, field: &str, value: &str) -> Value {
    reference[field] = value.into();
    reference
}

#[tokio::test(start_paused = true)]
async fn wrong_reference_to_a_living_owner_does_not_harm_its_real_dependents() {
    let cluster = FaultyCluster::start(0).await;
    cluster.create(NAMESPACES, named("team")).await;
    let owner = reference(&cluster.create(MAPS, named("owner")).await);
    cluster
        .create(TEAM_MAPS, owned("copy", owner.clone()))
        .await;
    cluster
        .create(MAPS, owned("name", with(owner.clone(), "name", "other")))
        .await;
    cluster
        .create(MAPS, owned("kind", with(owner.clone(), "kind", "Secret")))
        .await;
    cluster.create(ROLES, owned("global", owner.clone())).await;
    cluster.sleep(1).await;
    cluster.create(MAPS, owned("real", owner)).await;
    cluster.sleep(70).await;

    assert!(!cluster.has(TEAM_MAPS, "copy").await);
    assert!(!cluster.has(MAPS, "name").await && !cluster.has(MAPS, "kind").await);
    assert!(cluster.has(MAPS, "real").await);
    let mut events = cluster.items("/api/v1/events").await;
    events.retain(|event| event["reason"] == "OwnerRefInvalidNamespace");
    let subjects = Vec::from_iter(events.iter().map(|event| &event["involvedObject"]["name"]));
    assert_eq!(subjects, ["global", "copy"]);

    cluster.delete_with(MAPS, "owner", Foreground).await;
    cluster.sleep(5).await;
    assert!(!cluster.has(MAPS, "owner").await && !cluster.has(MAPS, "real").await);
    assert!(cluster.has(ROLES, "global").await);
}

#[tokio::test(start_paused = true)]
async fn owner_kind_resolves_in_lower_case_and_only_in_a_served_version() {
    let cluster = FaultyCluster::start(0).await;
    let owner = reference(&cluster.create(MAPS, named("owner")).await);
    for (name, field, value) in [
        ("lower", "kind", "configmap"),
        ("upper", "kind", "CONFIGMAP"),
        ("version", "apiVersion", "v2"),
    ] {
        cluster
            .create(MAPS, owned(name, with(owner.clone(), field, value)))
            .await;
    }
    cluster.sleep(1).await;
    assert!(cluster.has(MAPS, "lower").await);
    cluster.delete(MAPS, "owner").await;
    cluster.sleep(70).await;
    assert!(!cluster.has(MAPS, "lower").await);
    assert!(cluster.has(MAPS, "upper").await && cluster.has(MAPS, "version").await);
}

#[tokio::test(start_paused = true)]
async fn orphaning_keeps_dependents_that_an_unfilled_cache_hides() {
    let cluster = FaultyCluster::idle(0).await;
    let owner = cluster.create(MAPS, named("owner")).await;
    cluster
        .create(SECRETS, owned("kept", reference(&owner)))
        .await;
    cluster.delete_with(MAPS, "owner", Orphan).await;
    cluster.faults(|f| f.stale = Some("/secrets"));
    cluster.run(Options::default());
    cluster.sleep(5).await;
    assert!(!cluster.has(MAPS, "owner").await);
    cluster.faults(|f| f.stale = None);
    cluster.sleep(70).await;
    let kept = cluster.get(SECRETS, "kept").await;
    assert_eq!(kept["metadata"]["name"], "kept");
    assert_eq!(kept["metadata"]["ownerReferences"][0], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn foreground_deletion_waits_for_a_grandchild_that_a_stale_watch_hides() {
    let cluster = FaultyCluster::start(0).await;
    cluster.faults(|f| f.stale = Some("/secrets"));
    let owner = cluster.create(MAPS, named("owner")).await;
    let child = cluster
        .create(MAPS, owned("child", reference(&owner)))
        .await;
    let mut grandchild = owned("grandchild", reference(&child));
    grandchild["metadata"]["finalizers"] = json!(["example.com/hold"]);
    cluster.create(SECRETS, grandchild).await;
    cluster.delete_with(MAPS, "owner", Foreground).await;
    cluster.sleep(10).await;
    assert!(cluster.has(MAPS, "owner").await);
    cluster
        .patch(
            SECRETS,
            "grandchild",
            json!({ "metadata": { "finalizers": null } }),
        )
        .await;
    cluster.sleep(10).await;
    assert!(!cluster.has(SECRETS, "grandchild").await && !cluster.has(MAPS, "owner").await);
}

#[tokio::test(start_paused = true)]
async fn dependent_that_changed_owner_behind_a_stale_watch_is_kept() {
    let cluster = FaultyCluster::start(0).await;
    let owner = cluster.create(MAPS, named("owner")).await;
    cluster
        .create(SECRETS, owned("kept", reference(&owner)))
        .await;
    cluster.sleep(1).await;
    cluster.faults(|f| f.stale = Some("/secrets"));
    cluster
        .patch(
            SECRETS,
            "kept",
            json!({ "metadata": { "ownerReferences": null } }),
        )
        .await;
    cluster.delete(MAPS, "owner").await;
    cluster.sleep(40).await;
    assert!(cluster.has(SECRETS, "kept").await);
}

#[tokio::test(start_paused = true)]
async fn dependent_of_an_owner_that_no_watch_delivered_is_collected() {
    let cluster = FaultyCluster::start(0).await;
    cluster.faults(|f| f.stale = Some("/configmaps"));
    let owner = cluster.create(MAPS, named("owner")).await;
    cluster
        .create(SECRETS, owned("dependent", reference(&owner)))
        .await;
    cluster.sleep(10).await;
    assert!(cluster.has(SECRETS, "dependent").await);
    cluster.delete(MAPS, "owner").await;
    cluster.sleep(5).await;
    assert!(!cluster.has(SECRETS, "dependent").await);
}

#[tokio::test(start_paused = true)]
async fn sweeps_follow_a_dependent_until_its_unwatched_owner_is_gone() {
    let cluster = FaultyCluster::idle(0).await;
    let owner = cluster.create(MAPS, named("owner")).await;
    cluster
        .create(SECRETS, owned("dependent", reference(&owner)))
        .await;

    // The cache of the owner's kind never fills, so its deletion causes no event and no retry.
    cluster.faults(|f| f.failing = Some("/configmaps"));
    cluster.run(Options::default().with_controllers(["garbage-collector-controller"]));
    cluster.sleep(100).await;
    assert!(cluster.has(SECRETS, "dependent").await);

    cluster.delete(MAPS, "owner").await;
    cluster.sleep(35).await;
    assert!(!cluster.has(SECRETS, "dependent").await);
}

#[tokio::test(start_paused = true)]
async fn kind_that_cannot_be_listed_delays_orphaning_and_nothing_else() {
    let cluster = FaultyCluster::idle(0).await;
    cluster.faults(|f| f.failing = Some("/podtemplates"));
    cluster.run(Options::default());
    for name in ["orphans", "cascades"] {
        let owner = cluster.create(MAPS, named(name)).await;
        cluster
            .create(SECRETS, owned(name, reference(&owner)))
            .await;
    }
    cluster.delete_with(MAPS, "orphans", Orphan).await;
    cluster.delete(MAPS, "cascades").await;
    cluster.sleep(20).await;
    assert!(cluster.has(MAPS, "orphans").await && !cluster.has(SECRETS, "cascades").await);
    cluster.sleep(20).await;
    assert!(!cluster.has(MAPS, "orphans").await && cluster.has(SECRETS, "orphans").await);
}

#[tokio::test(start_paused = true)]
async fn dependent_of_a_kind_that_cannot_be_listed_is_orphaned_when_the_kind_returns() {
    let cluster = FaultyCluster::idle(0).await;
    cluster.faults(|f| f.failing = Some("/secrets"));
    cluster.run(Options::default());
    for name in ["orphans", "cascades"] {
        let owner = cluster.create(MAPS, named(name)).await;
        cluster
            .create(SECRETS, owned(name, reference(&owner)))
            .await;
    }
    cluster.delete_with(MAPS, "orphans", Orphan).await;
    cluster.delete_with(MAPS, "cascades", Foreground).await;
    cluster.sleep(45).await;
    assert!(!cluster.has(MAPS, "orphans").await && !cluster.has(MAPS, "cascades").await);
    cluster.faults(|f| f.failing = None);
    cluster.sleep(100).await;
    assert!(!cluster.has(SECRETS, "cascades").await);
    let kept = cluster.get(SECRETS, "orphans").await;
    assert_eq!(kept["metadata"]["name"], "orphans");
    assert_eq!(kept["metadata"]["ownerReferences"][0], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn foreground_deletion_of_a_cycle_ends() {
    for (members, deleted) in [(1, 1), (3, 1), (3, 3)] {
        let cluster = FaultyCluster::idle(0).await;
        let mut last = cluster.create(MAPS, named("m0")).await;
        for n in 1..members {
            last = cluster
                .create(MAPS, owned(&format!("m{n}"), reference(&last)))
                .await;
        }
        cluster
            .patch(MAPS, "m0", owned("m0", reference(&last)))
            .await;
        for n in 0..deleted {
            cluster
                .delete_with(MAPS, &format!("m{n}"), Foreground)
                .await;
        }
        cluster.run(Options::default());
        cluster.sleep(10).await;
        assert_eq!(
            cluster.items(MAPS).await,
            [Value::Null; 0],
            "{deleted} of {members}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn namespace_stays_while_discovery_of_a_group_is_stale() {
    let cluster = FaultyCluster::start(0).await;
    cluster.create(NAMESPACES, named("team")).await;
    cluster.create(TEAM_MAPS, named("content")).await;
    cluster.faults(|f| f.stale_group = true);
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(30).await;
    assert!(!cluster.has(TEAM_MAPS, "content").await);
    let condition = &cluster.get(NAMESPACES, "team").await["status"]["conditions"][0];
    assert_eq!(condition["reason"], "DiscoveryFailed");
    cluster.faults(|f| f.stale_group = false);
    cluster.sleep(10).await;
    assert!(!cluster.has(NAMESPACES, "team").await);
}

#[tokio::test(start_paused = true)]
async fn empty_namespace_stays_until_other_servers_can_know_of_its_deletion() {
    let cluster = FaultyCluster::start(0).await;
    cluster.create(NAMESPACES, named("team")).await;
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(4).await;
    assert!(cluster.has(NAMESPACES, "team").await);
    cluster.sleep(2).await;
    assert!(!cluster.has(NAMESPACES, "team").await);
}

#[tokio::test(start_paused = true)]
async fn stale_namespace_cache_does_not_empty_a_new_namespace_of_the_name() {
    let cluster = FaultyCluster::start(0).await;
    cluster.create(NAMESPACES, named("team")).await;
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(1).await;
    cluster.faults(|f| f.stale = Some("/namespaces"));
    cluster.sleep(6).await;
    cluster.create(NAMESPACES, named("team")).await;
    cluster.create(TEAM_MAPS, named("content")).await;
    // A pod enqueues its namespace, which the cache still shows as terminating.
    cluster
        .create("/api/v1/namespaces/team/serviceaccounts", named("default"))
        .await;
    let pod = crate::faults::pod("web", "n0", json!({}));
    cluster.create("/api/v1/namespaces/team/pods", pod).await;
    cluster.sleep(10).await;
    assert!(cluster.has("/api/v1/namespaces/team/pods", "web").await);
    assert!(cluster.has(TEAM_MAPS, "content").await);
}

#[tokio::test(start_paused = true)]
async fn namespace_with_a_job_that_retries_each_index_is_deleted() {
    let cluster = FaultyCluster::start(1).await;
    cluster.create(NAMESPACES, named("team")).await;
    cluster.sleep(1).await;
    let mut template = crate::workloads::template("work", "one");
    template["spec"]["restartPolicy"] = json!("Never");
    let mut job = named("work");
    job["spec"] = json!({ "completionMode": "Indexed", "completions": 1, "backoffLimitPerIndex": 3, "template": template });
    cluster
        .create("/apis/batch/v1/namespaces/team/jobs", job)
        .await;
    cluster.sleep(2).await;
    assert_eq!(cluster.items("/api/v1/namespaces/team/pods").await.len(), 1);
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(20).await;
    assert!(!cluster.has(NAMESPACES, "team").await);
}
