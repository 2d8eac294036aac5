//! The workload controllers: Deployments, StatefulSets, DaemonSets, Jobs and related objects.

use crate::harness::TestCluster;
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet},
    batch::v1::{CronJob, Job},
    core::v1::{Endpoints, PersistentVolumeClaim, Pod, ReplicationController, Service},
    discovery::v1::EndpointSlice,
    policy::v1::PodDisruptionBudget,
};
use kube::{
    ResourceExt,
    api::{DeleteParams, Patch, PatchParams},
};
use serde_json::{Value, json};
use std::{collections::BTreeSet, time::Duration};

pub fn template(app: &str, image: &str) -> Value {
    json!({ "metadata": { "labels": { "app": app } }, "spec": { "containers": [{ "name": "main", "image": image }] } })
}

pub fn deployment(name: &str, replicas: i32) -> Value {
    json!({
        "metadata": { "name": name },
        "spec": {
            "replicas": replicas,
            "progressDeadlineSeconds": 600,
            "revisionHistoryLimit": 10,
            "selector": { "matchLabels": { "app": name } },
            "strategy": { "type": "RollingUpdate", "rollingUpdate": { "maxSurge": "25%", "maxUnavailable": "25%" } },
            "template": template(name, "one"),
        },
    })
}

/// Returns whether the rollout is complete, by the criteria of `kubectl rollout status`.
pub fn rolled_out(d: &Deployment) -> bool {
    let spec = d.spec.clone().unwrap();
    let status = d.status.clone().unwrap_or_default();
    status.observed_generation >= d.metadata.generation
        && status.updated_replicas.unwrap_or(0) == spec.replicas.unwrap()
        && status.replicas.unwrap_or(0) == spec.replicas.unwrap()
        && status.available_replicas.unwrap_or(0) == spec.replicas.unwrap()
}

pub fn images(pods: &[Pod]) -> BTreeSet<String> {
    let live = pods
        .iter()
        .filter(|p| p.metadata.deletion_timestamp.is_none());
    live.map(|p| {
        p.spec.as_ref().unwrap().containers[0]
            .image
            .clone()
            .unwrap()
    })
    .collect()
}

#[tokio::test(start_paused = true)]
async fn deployment_rolls_out_rolls_back_scales_and_is_deleted() {
    let w = TestCluster::start(2).await;
    w.create::<Deployment>(deployment("web", 5)).await;
    w.until::<Deployment>("rolled out", |d| rolled_out(&d[0]))
        .await;
    w.patch::<Deployment>(
        "web",
        json!({ "spec": { "template": template("web", "two") } }),
    )
    .await;
    w.until::<Deployment>("rolled out", |d| rolled_out(&d[0]))
        .await;
    assert_eq!(images(&w.list::<Pod>().await), ["two".to_owned()].into());

    // `kubectl rollout undo` restores the template of the previous revision's ReplicaSet.
    let revision = |s: &ReplicaSet| s.annotations()["deployment.kubernetes.io/revision"].clone();
    let sets = w.list::<ReplicaSet>().await;
    let first = sets.iter().find(|s| revision(s) == "1").unwrap();
    let mut old = serde_json::to_value(&first.spec.as_ref().unwrap().template).unwrap();
    old["metadata"]["labels"]["pod-template-hash"] = Value::Null;
    let undone = w
        .patch::<Deployment>("web", json!({ "spec": { "template": old } }))
        .await;
    assert_eq!(
        undone.annotations()["deployment.kubernetes.io/revision"],
        "2"
    );
    let d = w
        .until::<Deployment>("rolled back", |d| rolled_out(&d[0]))
        .await;
    assert_eq!(d[0].annotations()["deployment.kubernetes.io/revision"], "3");
    assert_eq!(images(&w.list::<Pod>().await), ["one".to_owned()].into());
    let sets: BTreeSet<_> = w.list::<ReplicaSet>().await.iter().map(revision).collect();
    assert_eq!(sets, ["2".to_owned(), "3".to_owned()].into());

    w.patch::<Deployment>("web", json!({ "spec": { "replicas": 2 } }))
        .await;
    w.until::<Pod>("scaled", |p| p.len() == 2).await;
    let gone = w
        .api::<Deployment>()
        .delete("web", &DeleteParams::foreground())
        .await;
    gone.unwrap();
    w.until::<Deployment>("gone", |d| d.is_empty()).await;
    assert!(w.list::<ReplicaSet>().await.is_empty() && w.list::<Pod>().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn paused_deployment_rolls_out_only_after_it_is_resumed() {
    let w = TestCluster::start(1).await;
    w.create::<Deployment>(deployment("web", 2)).await;
    w.until::<Deployment>("rolled out", |d| rolled_out(&d[0]))
        .await;
    let change = json!({ "spec": { "paused": true, "template": template("web", "two") } });
    w.patch::<Deployment>("web", change).await;
    w.env.sleep(Duration::from_secs(60)).await;
    assert_eq!(images(&w.list::<Pod>().await), ["one".to_owned()].into());
    w.patch::<Deployment>("web", json!({ "spec": { "paused": false } }))
        .await;
    w.until::<Deployment>("rolled out", |d| rolled_out(&d[0]))
        .await;
    assert_eq!(images(&w.list::<Pod>().await), ["two".to_owned()].into());
}

#[tokio::test(start_paused = true)]
async fn service_endpoints_track_ready_pods() {
    let w = TestCluster::start(1).await;
    let service = json!({
        "metadata": { "name": "web" },
        "spec": { "selector": { "app": "web" }, "ports": [{ "port": 80, "targetPort": 8080, "protocol": "TCP" }] },
    });
    w.create::<Service>(service).await;
    let ready = |slices: &[EndpointSlice]| -> usize {
        let all = slices.iter().flat_map(|s| s.endpoints.iter().flatten());
        all.filter(|e| e.conditions.as_ref().unwrap().ready == Some(true))
            .count()
    };
    w.until::<EndpointSlice>("an empty slice", |s| s.len() == 1)
        .await;
    w.create::<Deployment>(deployment("web", 3)).await;
    let slices = w
        .until::<EndpointSlice>("three endpoints", |s| ready(s) == 3)
        .await;
    assert_eq!(slices[0].ports.as_ref().unwrap()[0].port, Some(8080));
    w.until::<Endpoints>("three addresses", |e| {
        let subsets = e.first().and_then(|e| e.subsets.as_ref());
        subsets.is_some_and(|s| s[0].addresses.as_ref().is_some_and(|a| a.len() == 3))
    })
    .await;
    let pod = w.list::<Pod>().await[0].name_any();
    let unready = Patch::Merge(
        json!({ "status": { "conditions": [{ "type": "Ready", "status": "False" }] } }),
    );
    w.api::<Pod>()
        .patch_status(&pod, &PatchParams::default(), &unready)
        .await
        .unwrap();
    w.until::<EndpointSlice>("two endpoints", |s| ready(s) == 2)
        .await;
    w.api::<Service>()
        .delete("web", &DeleteParams::default())
        .await
        .unwrap();
    w.until::<EndpointSlice>("none", |s| s.is_empty()).await;
    w.until::<Endpoints>("none", |e| e.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn stateful_set_creates_numbered_pods_with_claims_and_updates_them() {
    let w = TestCluster::start(1).await;
    let claim = json!({ "metadata": { "name": "data" }, "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } } });
    let set = json!({
        "metadata": { "name": "db" },
        "spec": {
            "replicas": 3, "serviceName": "db", "podManagementPolicy": "OrderedReady", "revisionHistoryLimit": 10,
            "selector": { "matchLabels": { "app": "db" } },
            "updateStrategy": { "type": "RollingUpdate", "rollingUpdate": { "partition": 0 } },
            "template": template("db", "one"), "volumeClaimTemplates": [claim],
        },
    });
    w.create::<StatefulSet>(set).await;
    let done = |s: &StatefulSet| {
        let (wanted, s) = (
            s.spec.as_ref().unwrap().replicas,
            s.status.clone().unwrap_or_default(),
        );
        s.ready_replicas == wanted
            && s.updated_replicas == wanted
            && s.current_revision == s.update_revision
    };
    w.until::<StatefulSet>("all up", |s| done(&s[0])).await;
    let pods = w.list::<Pod>().await;
    let names: Vec<_> = pods.iter().map(|p| p.name_any()).collect();
    assert_eq!(names, ["db-0", "db-1", "db-2"]);
    let claims: Vec<_> = w
        .list::<PersistentVolumeClaim>()
        .await
        .iter()
        .map(|c| c.name_any())
        .collect();
    assert_eq!(claims, ["data-db-0", "data-db-1", "data-db-2"]);
    w.patch::<StatefulSet>(
        "db",
        json!({ "spec": { "template": template("db", "two") } }),
    )
    .await;
    w.until::<Pod>("updated", |p| {
        images(p) == ["two".to_owned()].into() && p.len() == 3
    })
    .await;
    w.until::<StatefulSet>("updated", |s| done(&s[0])).await;
    assert_eq!(w.list::<ControllerRevision>().await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn daemon_set_runs_and_updates_a_pod_on_every_node() {
    let w = TestCluster::start(2).await;
    let set = json!({
        "metadata": { "name": "agent" },
        "spec": {
            "selector": { "matchLabels": { "app": "agent" } }, "template": template("agent", "one"),
            "updateStrategy": { "type": "RollingUpdate", "rollingUpdate": { "maxUnavailable": 1, "maxSurge": 0 } },
        },
    });
    w.create::<DaemonSet>(set).await;
    let ready = |n: i32| {
        move |s: &[DaemonSet]| {
            s[0].status
                .as_ref()
                .is_some_and(|s| s.number_ready == n && s.updated_number_scheduled == Some(n))
        }
    };
    w.until::<DaemonSet>("on both nodes", ready(2)).await;
    w.add_node("late").await;
    w.until::<DaemonSet>("on the new node", ready(3)).await;
    w.patch::<DaemonSet>(
        "agent",
        json!({ "spec": { "template": template("agent", "two") } }),
    )
    .await;
    w.until::<Pod>("updated", |p| {
        images(p) == ["two".to_owned()].into() && p.len() == 3
    })
    .await;
    w.until::<DaemonSet>("ready again", ready(3)).await;
}

#[tokio::test(start_paused = true)]
async fn job_completes_and_cron_job_keeps_a_limited_history() {
    let w = TestCluster::start(1).await;
    let mut pod = template("work", "one");
    pod["metadata"]["labels"]["ends"] = json!("Succeeded");
    pod["spec"]["restartPolicy"] = json!("Never");
    let spec = json!({ "completions": 3, "parallelism": 2, "template": pod });
    w.create::<Job>(json!({ "metadata": { "name": "once" }, "spec": spec }))
        .await;
    let complete = |j: &Job| {
        let existing = j.status.as_ref().and_then(|s| s.conditions.as_ref());
        existing.is_some_and(|c| {
            c.iter()
                .any(|c| c.type_ == "Complete" && c.status == "True")
        })
    };
    let jobs = w.until::<Job>("complete", |j| complete(&j[0])).await;
    assert_eq!(jobs[0].status.as_ref().unwrap().succeeded, Some(3));
    assert!(
        w.list::<Pod>()
            .await
            .iter()
            .all(|p| p.finalizers().is_empty())
    );
    w.api::<Job>()
        .delete("once", &DeleteParams::background())
        .await
        .unwrap();
    w.until::<Pod>("gone", |p| p.is_empty()).await;

    let cron = json!({ "schedule": "*/5 * * * *", "concurrencyPolicy": "Allow", "successfulJobsHistoryLimit": 2, "jobTemplate": { "spec": spec } });
    w.create::<CronJob>(json!({ "metadata": { "name": "tick" }, "spec": cron }))
        .await;
    w.until::<Job>("two of them", |j| {
        j.iter().filter(|j| complete(j)).count() == 2
    })
    .await;
    w.env.sleep(Duration::from_secs(3600)).await;
    assert!(w.list::<Job>().await.len() <= 3);
}

#[tokio::test(start_paused = true)]
async fn disruption_budget_follows_the_scale_of_its_deployment() {
    let w = TestCluster::start(1).await;
    w.create::<Deployment>(deployment("web", 3)).await;
    let budget = json!({ "metadata": { "name": "web" }, "spec": { "minAvailable": "50%", "selector": { "matchLabels": { "app": "web" } } } });
    w.create::<PodDisruptionBudget>(budget).await;
    let allowed = |n| {
        move |b: &[PodDisruptionBudget]| {
            b[0].status
                .as_ref()
                .is_some_and(|s| s.disruptions_allowed == Some(n))
        }
    };
    w.until::<PodDisruptionBudget>("one", allowed(1)).await;
    w.patch::<Deployment>("web", json!({ "spec": { "replicas": 6 } }))
        .await;
    w.until::<PodDisruptionBudget>("three", allowed(3)).await;
}

#[tokio::test(start_paused = true)]
async fn replication_controller_replaces_a_deleted_pod() {
    let w = TestCluster::start(1).await;
    let spec =
        json!({ "replicas": 3, "selector": { "app": "old" }, "template": template("old", "one") });
    w.create::<ReplicationController>(json!({ "metadata": { "name": "old" }, "spec": spec }))
        .await;
    let ready = |n| {
        move |c: &[ReplicationController]| {
            c[0].status
                .as_ref()
                .is_some_and(|s| s.ready_replicas == Some(n))
        }
    };
    w.until::<ReplicationController>("up", ready(3)).await;
    let one = w.list::<Pod>().await[0].name_any();
    w.api::<Pod>()
        .delete(&one, &DeleteParams::default())
        .await
        .unwrap();
    w.until::<Pod>("replaced", |p| {
        p.len() == 3 && p.iter().all(|p| p.name_any() != one)
    })
    .await;
    w.until::<ReplicationController>("up again", ready(3)).await;
}

/// A reconcile may visit all pods of its object, so one reconcile per pod would take quadratic
/// time.
#[tokio::test(start_paused = true)]
async fn burst_of_pod_changes_causes_few_reconciles() {
    let w = TestCluster::start(2).await;
    w.create::<Service>(json!({ "metadata": { "name": "web" }, "spec": { "selector": { "app": "web" }, "ports": [{ "port": 80 }] } })).await;
    w.create::<Deployment>(deployment("web", 300)).await;
    w.until::<Deployment>("rolled out", |d| rolled_out(&d[0]))
        .await;
    let reconciles = w.reconciles.lock().unwrap().clone();
    for name in [
        "deployment-controller",
        "replicaset-controller",
        "endpointslice-controller",
        "endpoints-controller",
    ] {
        assert!(
            reconciles[name] < 100,
            "{name} ran {} reconciles",
            reconciles[name]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn pod_that_leaves_its_job_loses_the_tracking_finalizer() {
    let w = TestCluster::start(1).await;
    let mut pods = template("work", "one");
    pods["spec"]["restartPolicy"] = json!("Never");
    let spec = json!({ "parallelism": 3, "template": pods });
    w.create::<Job>(json!({ "metadata": { "name": "work" }, "spec": spec }))
        .await;
    let pods = w.until::<Pod>("three pods", |p| p.len() == 3).await;
    let (released, orphaned) = (pods[0].name_any(), pods[1].name_any());
    w.patch::<Pod>(&released, json!({ "metadata": { "labels": null } }))
        .await;
    w.patch::<Pod>(
        &orphaned,
        json!({ "metadata": { "ownerReferences": null } }),
    )
    .await;
    w.env.sleep(Duration::from_secs(5)).await;
    let counts = async |name: &str| {
        let pod = w.api::<Pod>().get(name).await.unwrap();
        (pod.owner_references().len(), pod.finalizers().len())
    };
    assert_eq!(counts(&released).await, (0, 0));
    assert_eq!(counts(&orphaned).await, (1, 1), "adopted again");

    let orphan = DeleteParams::orphan();
    w.api::<Job>().delete("work", &orphan).await.unwrap();
    let untracked = |pods: &[Pod]| pods.iter().all(|p| p.finalizers().is_empty());
    assert_eq!(w.until::<Pod>("untracked", untracked).await.len(), 4);
}
