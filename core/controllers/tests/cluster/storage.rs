//! Volumes and quotas.

use crate::{
    harness::{TestCluster, from},
    workloads::{deployment, template},
};
use k8s_openapi::api::{
    apps::v1::{Deployment, StatefulSet},
    core::v1::{PersistentVolume, PersistentVolumeClaim, ResourceQuota},
};
use kube::{
    Api,
    api::{DeleteParams, PostParams},
};
use serde_json::json;
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn claim_binds_the_smallest_suitable_volume_and_releases_it_on_deletion() {
    let w = TestCluster::start(0).await;
    let volumes = Api::<PersistentVolume>::all(w.client.clone());
    for (name, size) in [("small", "1Gi"), ("fits", "5Gi"), ("large", "50Gi")] {
        let spec = json!({
            "capacity": { "storage": size }, "accessModes": ["ReadWriteOnce"], "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": "", "hostPath": { "path": "/srv" },
        });
        let volume: PersistentVolume = from(json!({ "metadata": { "name": name }, "spec": spec }));
        volumes
            .create(&PostParams::default(), &volume)
            .await
            .unwrap();
    }
    let phase = async |name: &str, wanted: &str| {
        let is = async || {
            let status = volumes.get(name).await.unwrap().status;
            status.filter(|s| s.phase.as_deref() == Some(wanted))
        };
        w.wait(wanted, is).await;
    };
    phase("large", "Available").await;
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "storageClassName": "", "resources": { "requests": { "storage": "2Gi" } } });
    w.create::<PersistentVolumeClaim>(json!({ "metadata": { "name": "data" }, "spec": spec }))
        .await;
    let bound = |c: &[PersistentVolumeClaim]| {
        c[0].status
            .as_ref()
            .is_some_and(|s| s.phase.as_deref() == Some("Bound"))
    };
    let claims = w.until::<PersistentVolumeClaim>("bound", bound).await;
    assert_eq!(
        claims[0].spec.as_ref().unwrap().volume_name.as_deref(),
        Some("fits")
    );
    phase("fits", "Bound").await;
    w.api::<PersistentVolumeClaim>()
        .delete("data", &DeleteParams::default())
        .await
        .unwrap();
    phase("fits", "Released").await;
}

#[tokio::test(start_paused = true)]
async fn quota_status_reports_usage() {
    let w = TestCluster::start(1).await;
    let hard = json!({ "pods": "10", "requests.cpu": "2", "count/deployments.apps": "5" });
    w.create::<ResourceQuota>(json!({ "metadata": { "name": "all" }, "spec": { "hard": hard } }))
        .await;
    let mut d = deployment("web", 3);
    d["spec"]["template"]["spec"]["containers"][0]["resources"] =
        json!({ "requests": { "cpu": "250m" } });
    w.create::<Deployment>(d).await;
    let used = json!({ "pods": "3", "requests.cpu": "750m", "count/deployments.apps": "1" });
    let reports = |q: &[ResourceQuota]| {
        q[0].status
            .as_ref()
            .is_some_and(|s| serde_json::to_value(&s.used).unwrap() == used)
    };
    w.until::<ResourceQuota>("counted", reports).await;
}

#[tokio::test(start_paused = true)]
async fn quota_reserved_by_admission_is_kept_until_its_object_can_appear() {
    let w = TestCluster::start(1).await;
    let quota = json!({ "metadata": { "name": "all" }, "spec": { "hard": { "pods": "1" } } });
    w.create::<ResourceQuota>(quota).await;
    w.env.sleep(Duration::from_secs(10)).await;
    let quotas = w.api::<ResourceQuota>();
    let params = Default::default();
    let reserve = kube::api::Patch::Merge(json!({ "status": { "used": { "pods": "1" } } }));
    quotas.patch_status("all", &params, &reserve).await.unwrap();
    for (wait, expected) in [(500, "1"), (59_000, "1"), (1000, "0")] {
        w.env.sleep(Duration::from_millis(wait)).await;
        let status = quotas.get("all").await.unwrap().status.unwrap();
        assert_eq!(status.used.unwrap()["pods"].0, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn changed_retention_policy_applies_to_existing_claims() {
    let w = TestCluster::start(1).await;
    let resources = json!({ "requests": { "storage": "1Gi" } });
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": resources });
    let policy = |when| json!({ "whenDeleted": when });
    for (name, first, then) in [("goes", "Retain", "Delete"), ("stays", "Delete", "Retain")] {
        let set = json!({
            "selector": { "matchLabels": { "app": name } },
            "template": template(name, "one"),
            "volumeClaimTemplates": [{ "metadata": { "name": "data" }, "spec": spec }],
            "persistentVolumeClaimRetentionPolicy": policy(first),
        });
        w.create::<StatefulSet>(json!({ "metadata": { "name": name }, "spec": set }))
            .await;
        w.env.sleep(Duration::from_secs(1)).await;
        let change = json!({ "spec": { "persistentVolumeClaimRetentionPolicy": policy(then) } });
        w.patch::<StatefulSet>(name, change).await;
        w.env.sleep(Duration::from_secs(1)).await;
        let sets = w.api::<StatefulSet>();
        sets.delete(name, &DeleteParams::default()).await.unwrap();
    }
    w.env.sleep(Duration::from_secs(60)).await;
    let claims = w.list::<PersistentVolumeClaim>().await;
    let names = Vec::from_iter(claims.into_iter().filter_map(|claim| claim.metadata.name));
    assert_eq!(names, ["data-stays-0"]);
}
