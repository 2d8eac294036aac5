//! The guard that keeps the CSI drivers of a copied or restored cluster from deleting its original's
//! disks.
//!
//! A server cannot know whether the original still exists on another machine. So the inherited
//! volumes always get the reclaim policy `Retain`, which costs a real recovery at most an unused disk.

use super::served::Resources;
use crate::{DataDir, Error};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use luthier_env::Env;
use serde_json::json;
use std::time::Duration;

/// The label of a volume whose policy was `Delete`.
const LABEL: &str = "luthier.dev/inherited";
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Retains the CSI volumes of a store that was just copied or restored. Call it before any driver
/// can reach the API.
pub(crate) async fn protect(
    env: &Env,
    client: Client,
    data: &DataDir,
    resources: &Resources,
) -> Result<(), Error> {
    if !data.has_inherited_disks()? {
        return Ok(());
    }
    let volumes = Api::<PersistentVolume>::all(client);
    if matches!(
        env.timeout(START_TIMEOUT, retain(&volumes)).await,
        Ok(Ok(()))
    ) {
        if let Err(error) = data.forget_inherited_disks() {
            warn!("the next start will retain all CSI volumes again: {error}");
        }
        return Ok(());
    }

    // The writes may need a webhook whose pod runs only after this start.
    let clock = env.clone();
    resources.spawn(env, "inherited disks", async move {
        while let Err(error) = retain(&volumes).await {
            warn!("deleting a claim may still delete a disk of the original cluster: {error}");
            clock.sleep(RETRY_INTERVAL).await;
        }
    });
    Ok(())
}

async fn retain(volumes: &Api<PersistentVolume>) -> kube::Result<()> {
    let patch = Patch::Merge(json!({
        "metadata": { "labels": { LABEL: "true" } },
        "spec": { "persistentVolumeReclaimPolicy": "Retain" },
    }));
    let mut listed = volumes
        .list(&ListParams::default().match_any())
        .await?
        .items;
    listed.retain(is_deleted_by_driver);

    for volume in listed {
        let name = volume.name_any();
        volumes
            .patch(&name, &PatchParams::default(), &patch)
            .await?;
        warn!(
            "the volume {name} now has the reclaim policy Retain, because the cluster from which \
             this one was copied or restored may still use its disk"
        );
    }
    Ok(())
}

fn is_deleted_by_driver(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().is_some_and(|spec| {
        spec.csi.is_some() && spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ControlPlane;
    use luthier_apiserver::Identity;
    use std::path::Path;

    /// Runs a server that creates the CSI volume `name`, and returns the volumes that are retained.
    async fn run(dir: &Path, name: &str) -> Vec<String> {
        let builder = ControlPlane::builder(Env::real()).data_dir(dir);
        let cluster = builder.listen("127.0.0.1:0").start().await.unwrap();
        let volumes = Api::<PersistentVolume>::all(cluster.api().client(Identity::admin()));
        let volume = json!({
            "metadata": { "name": name },
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "capacity": { "storage": "1Gi" },
                "csi": { "driver": "example.com", "volumeHandle": name },
                "persistentVolumeReclaimPolicy": "Delete",
            },
        });
        let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
        volumes.create(&Default::default(), &volume).await.unwrap();

        let mut listed = volumes.list(&ListParams::default()).await.unwrap().items;
        cluster.stop().await;
        listed.retain(|volume| !is_deleted_by_driver(volume));
        listed.iter().map(ResourceExt::name_any).collect()
    }

    #[tokio::test]
    async fn copy_retains_only_the_csi_volumes_that_it_has_inherited() {
        let temp = tempfile::tempdir().unwrap();
        let [original, copy] = ["a", "b"].map(|name| temp.path().join(name));
        run(&original, "inherited").await;
        luthier_fstree::copy(&original, &copy).unwrap();

        assert_eq!(run(&copy, "own").await, ["inherited"]);
        assert_eq!(run(&copy, "later").await, ["inherited"]);
        assert!(run(&original, "later").await.is_empty());
    }
}
