//! The guard that keeps the CSI drivers of a copied or restored cluster from deleting its original's
//! disks.
//!
//! The inherited volumes get the reclaim policy `Retain` if the original is on the machine, or if a
//! backup was restored at another path. A move, and a recovery at the old path, change no object.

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

/// The label of a volume whose policy was `Delete`. Its value is the ID of the data directory.
const LABEL: &str = "luthier.dev/inherited";
const UNDO_PATCH: &str = r#"{"spec":{"persistentVolumeReclaimPolicy":"Delete"}}"#;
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
    let Some(until) = data.inherited_disks_until()? else {
        return Ok(());
    };
    let id = data.id().to_owned();
    let volumes = Api::<PersistentVolume>::all(client);
    let retained = env
        .timeout(START_TIMEOUT, retain(&volumes, &id, until))
        .await;
    if matches!(retained, Ok(Ok(()))) {
        if let Err(error) = data.forget_inherited_disks() {
            warn!("cannot record that the inherited CSI volumes are retained: {error}");
        }
        return Ok(());
    }

    // The writes may need a webhook whose pod runs only after this start.
    let clock = env.clone();
    resources.spawn(env, "inherited disks", async move {
        while let Err(error) = retain(&volumes, &id, until).await {
            warn!("deleting a claim may still delete a disk of the original cluster: {error}");
            clock.sleep(RETRY_INTERVAL).await;
        }
    });
    Ok(())
}

/// Changes each volume from before `until` once, so that a repetition undoes no user's choice.
async fn retain(volumes: &Api<PersistentVolume>, id: &str, until: Duration) -> kube::Result<()> {
    let patch = Patch::Merge(json!({
        "metadata": { "labels": { LABEL: id } },
        "spec": { "persistentVolumeReclaimPolicy": "Retain" },
    }));
    let mut listed = volumes
        .list(&ListParams::default().match_any())
        .await?
        .items;
    listed.retain(|volume| {
        let created = volume.creation_timestamp().map_or(0, |at| at.0.as_second());
        is_deleted_by_driver(volume)
            && u64::try_from(created).unwrap_or(0) <= until.as_secs()
            && volume.labels().get(LABEL).is_none_or(|by| by != id)
    });

    for volume in listed {
        let name = volume.name_any();
        volumes
            .patch(&name, &PatchParams::default(), &patch)
            .await?;
        warn!(
            "the volume {name} now has the reclaim policy Retain, because the cluster from which \
             this one was copied or restored may still use its disk. If that cluster is gone, \
             undo this with `kubectl patch pv {name} -p '{UNDO_PATCH}'`"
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

    #[tokio::test]
    async fn move_to_another_disk_changes_no_volume() {
        let temp = tempfile::tempdir().unwrap();
        let [old, new] = ["a", "b"].map(|name| temp.path().join(name));
        run(&old, "first").await;
        luthier_fstree::copy(&old, &new).unwrap();
        luthier_fstree::remove(&old).unwrap();

        assert!(run(&new, "second").await.is_empty());
    }
}
