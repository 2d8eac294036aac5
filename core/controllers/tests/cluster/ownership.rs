//! The garbage collector and the namespace controller, with odd references and with faults.

use crate::faults::{MAPS, NAMESPACES, Rig, SECRETS, named};
use kube::api::PropagationPolicy::{Foreground, Orphan};
use luthier_controllers::Options;
use serde_json::{Value, json};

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
    let rig = Rig::start(0).await;
    rig.create(NAMESPACES, named("team")).await;
    let owner = reference(&rig.create(MAPS, named("owner")).await);
    rig.create(TEAM_MAPS, owned("copy", owner.clone())).await;
    rig.create(MAPS, owned("name", with(owner.clone(), "name", "other")))
        .await;
    rig.create(MAPS, owned("kind", with(owner.clone(), "kind", "Secret")))
        .await;
    rig.create(ROLES, owned("global", owner.clone())).await;
    rig.sleep(1).await;
    rig.create(MAPS, owned("real", owner)).await;
    rig.sleep(70).await;

    assert!(!rig.has(TEAM_MAPS, "copy").await);
    assert!(!rig.has(MAPS, "name").await && !rig.has(MAPS, "kind").await);
    assert!(rig.has(MAPS, "real").await);
    let mut events = rig.items("/api/v1/events").await;
    events.retain(|event| event["reason"] == "OwnerRefInvalidNamespace");
    let subjects = Vec::from_iter(events.iter().map(|event| &event["involvedObject"]["name"]));
    assert_eq!(subjects, ["global", "copy"]);

    rig.delete_with(MAPS, "owner", Foreground).await;
    rig.sleep(5).await;
    assert!(!rig.has(MAPS, "owner").await && !rig.has(MAPS, "real").await);
    assert!(rig.has(ROLES, "global").await);
}

#[tokio::test(start_paused = true)]
async fn owner_kind_resolves_in_lower_case_and_only_in_a_served_version() {
    let rig = Rig::start(0).await;
    let owner = reference(&rig.create(MAPS, named("owner")).await);
    for (name, field, value) in [
        ("lower", "kind", "configmap"),
        ("upper", "kind", "CONFIGMAP"),
        ("version", "apiVersion", "v2"),
    ] {
        rig.create(MAPS, owned(name, with(owner.clone(), field, value)))
            .await;
    }
    rig.sleep(1).await;
    assert!(rig.has(MAPS, "lower").await);
    rig.delete(MAPS, "owner").await;
    rig.sleep(70).await;
    assert!(!rig.has(MAPS, "lower").await);
    assert!(rig.has(MAPS, "upper").await && rig.has(MAPS, "version").await);
}

#[tokio::test(start_paused = true)]
async fn orphaning_keeps_dependents_that_an_unfilled_cache_hides() {
    let rig = Rig::idle(0).await;
    let owner = rig.create(MAPS, named("owner")).await;
    rig.create(SECRETS, owned("kept", reference(&owner))).await;
    rig.delete_with(MAPS, "owner", Orphan).await;
    rig.faults(|f| f.stale = Some("/secrets"));
    rig.run(Options::default());
    rig.sleep(5).await;
    assert!(!rig.has(MAPS, "owner").await);
    rig.faults(|f| f.stale = None);
    rig.sleep(70).await;
    let kept = rig.get(SECRETS, "kept").await;
    assert_eq!(kept["metadata"]["name"], "kept");
    assert_eq!(kept["metadata"]["ownerReferences"][0], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn foreground_deletion_waits_for_a_grandchild_that_a_stale_watch_hides() {
    let rig = Rig::start(0).await;
    rig.faults(|f| f.stale = Some("/secrets"));
    let owner = rig.create(MAPS, named("owner")).await;
    let child = rig.create(MAPS, owned("child", reference(&owner))).await;
    let mut grandchild = owned("grandchild", reference(&child));
    grandchild["metadata"]["finalizers"] = json!(["example.com/hold"]);
    rig.create(SECRETS, grandchild).await;
    rig.delete_with(MAPS, "owner", Foreground).await;
    rig.sleep(10).await;
    assert!(rig.has(MAPS, "owner").await);
    rig.patch(
        SECRETS,
        "grandchild",
        json!({ "metadata": { "finalizers": null } }),
    )
    .await;
    rig.sleep(10).await;
    assert!(!rig.has(SECRETS, "grandchild").await && !rig.has(MAPS, "owner").await);
}

#[tokio::test(start_paused = true)]
async fn dependent_that_changed_owner_behind_a_stale_watch_is_kept() {
    let rig = Rig::start(0).await;
    let owner = rig.create(MAPS, named("owner")).await;
    rig.create(SECRETS, owned("kept", reference(&owner))).await;
    rig.sleep(1).await;
    rig.faults(|f| f.stale = Some("/secrets"));
    rig.patch(
        SECRETS,
        "kept",
        json!({ "metadata": { "ownerReferences": null } }),
    )
    .await;
    rig.delete(MAPS, "owner").await;
    rig.sleep(40).await;
    assert!(rig.has(SECRETS, "kept").await);
}

#[tokio::test(start_paused = true)]
async fn dependent_of_an_owner_that_no_watch_delivered_is_collected() {
    let rig = Rig::start(0).await;
    rig.faults(|f| f.stale = Some("/configmaps"));
    let owner = rig.create(MAPS, named("owner")).await;
    rig.create(SECRETS, owned("dependent", reference(&owner)))
        .await;
    rig.sleep(10).await;
    assert!(rig.has(SECRETS, "dependent").await);
    rig.delete(MAPS, "owner").await;
    rig.sleep(5).await;
    assert!(!rig.has(SECRETS, "dependent").await);
}

#[tokio::test(start_paused = true)]
async fn kind_that_cannot_be_listed_delays_orphaning_and_nothing_else() {
    let rig = Rig::idle(0).await;
    rig.faults(|f| f.failing = Some("/podtemplates"));
    rig.run(Options::default());
    for name in ["orphans", "cascades"] {
        let owner = rig.create(MAPS, named(name)).await;
        rig.create(SECRETS, owned(name, reference(&owner))).await;
    }
    rig.delete_with(MAPS, "orphans", Orphan).await;
    rig.delete(MAPS, "cascades").await;
    rig.sleep(20).await;
    assert!(rig.has(MAPS, "orphans").await && !rig.has(SECRETS, "cascades").await);
    rig.sleep(20).await;
    assert!(!rig.has(MAPS, "orphans").await && rig.has(SECRETS, "orphans").await);
}

#[tokio::test(start_paused = true)]
async fn foreground_deletion_of_a_cycle_ends() {
    for (members, deleted) in [(1, 1), (3, 1), (3, 3)] {
        let rig = Rig::idle(0).await;
        let mut last = rig.create(MAPS, named("m0")).await;
        for n in 1..members {
            last = rig
                .create(MAPS, owned(&format!("m{n}"), reference(&last)))
                .await;
        }
        rig.patch(MAPS, "m0", owned("m0", reference(&last))).await;
        for n in 0..deleted {
            rig.delete_with(MAPS, &format!("m{n}"), Foreground).await;
        }
        rig.run(Options::default());
        rig.sleep(10).await;
        assert_eq!(
            rig.items(MAPS).await,
            [Value::Null; 0],
            "{deleted} of {members}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn namespace_stays_while_discovery_of_a_group_is_stale() {
    let rig = Rig::start(0).await;
    rig.create(NAMESPACES, named("team")).await;
    rig.create(TEAM_MAPS, named("content")).await;
    rig.faults(|f| f.stale_group = true);
    rig.delete(NAMESPACES, "team").await;
    rig.sleep(30).await;
    assert!(!rig.has(TEAM_MAPS, "content").await);
    let condition = &rig.get(NAMESPACES, "team").await["status"]["conditions"][0];
    assert_eq!(condition["reason"], "DiscoveryFailed");
    rig.faults(|f| f.stale_group = false);
    rig.sleep(10).await;
    assert!(!rig.has(NAMESPACES, "team").await);
}

#[tokio::test(start_paused = true)]
async fn empty_namespace_stays_until_other_servers_can_know_of_its_deletion() {
    let rig = Rig::start(0).await;
    rig.create(NAMESPACES, named("team")).await;
    rig.delete(NAMESPACES, "team").await;
    rig.sleep(4).await;
    assert!(rig.has(NAMESPACES, "team").await);
    rig.sleep(2).await;
    assert!(!rig.has(NAMESPACES, "team").await);
}

#[tokio::test(start_paused = true)]
async fn stale_namespace_cache_does_not_empty_a_new_namespace_of_the_name() {
    let rig = Rig::start(0).await;
    rig.create(NAMESPACES, named("team")).await;
    rig.delete(NAMESPACES, "team").await;
    rig.sleep(1).await;
    rig.faults(|f| f.stale = Some("/namespaces"));
    rig.sleep(6).await;
    rig.create(NAMESPACES, named("team")).await;
    rig.create(TEAM_MAPS, named("content")).await;
    // A pod queues its namespace, which the cache still shows as terminating.
    rig.create("/api/v1/namespaces/team/serviceaccounts", named("default"))
        .await;
    let pod = crate::faults::pod("web", "n0", json!({}));
    rig.create("/api/v1/namespaces/team/pods", pod).await;
    rig.sleep(10).await;
    assert!(rig.has("/api/v1/namespaces/team/pods", "web").await);
    assert!(rig.has(TEAM_MAPS, "content").await);
}
