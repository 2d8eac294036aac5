//! Unpublishing a pod's volume, and unstaging the volumes that no pod uses.
//!
//! As in Kubernetes, a pod's deletion waits for the first and not for the second (`TearDownAt` and
//! `UnmountDevice` in pkg/volume/csi).
//!
//! Sources: `pkg/volume/csi/csi_mounter.go` and `pkg/volume/csi/csi_attacher.go`.

use crate::{
    api::{self, PathRequest},
    driver::PATIENCE,
    error::{Error, Result},
    files,
    host::{BACKOFF, Host},
    spec::{Spec, staging_path},
    state::Publication,
};
use futures::future::join_all;
use luthier_env::{Impact, select};
use luthier_kube::rules::VolumeId;
use std::sync::Arc;

/// Unpublishes a pod's volume, and tries to unstage it if that was its last user.
pub(crate) async fn tear_down(host: &Arc<Host>, spec: &Spec) -> Result<()> {
    patiently(host, &spec.id, unpublish(host.clone(), spec.clone())).await?;
    if !host.damaged.publications.is_empty() {
        // Its file may be the one that has kept every volume in `volumesInUse`.
        host.shared.node_outdated.notify_one();
    }

    // An agent that drains its node has no loop left to do it.
    if host.volumes.with(&spec.id, |v| v.users.is_empty()) == Some(true) {
        let unstaged = patiently(host, &spec.id, unstage(host.clone(), spec.id.clone())).await;
        if unstaged.is_err() {
            host.shared.volume_idle.notify_one();
        }
    }
    Ok(())
}

/// Unstages the volumes without users: those found at the start, and those whose teardown failed to.
pub(crate) async fn unstage_idle_volumes(host: &Arc<Host>) {
    let check = host
        .env
        .check("csi-unstage", &*host.node_name, Impact::Advisory);
    let mut retries = 0;
    loop {
        let registry_changed = host.shared.registry_changed.notified();
        let idle = host.volumes.idle();
        let attempts = idle
            .iter()
            .map(|id| patiently(host, id, unstage(host.clone(), id.clone())));
        let results = join_all(attempts).await;

        let failure = idle
            .iter()
            .zip(results)
            .find_map(|(id, done)| Some((id, done.err()?)));
        match &failure {
            Some((id, e)) => check.failed(format!("cannot unstage {id}: {e}")),
            None => {
                check.passed();
                retries = 0;
            }
        }

        let has_failed = failure.is_some();
        select! {
            () = host.shared.volume_idle.notified() => {}
            () = registry_changed => {}
            () = host.env.sleep(BACKOFF.nth(retries)), if has_failed => retries += 1,
        }
    }
}

/// Tries once to unstage each volume without users, and waits for a slow driver.
pub(crate) async fn unstage_unused(host: &Arc<Host>) {
    let attempts = host.volumes.idle().into_iter().map(|id| async move {
        if let Err(e) = host
            .exclusively(&id, unstage(host.clone(), id.clone()))
            .await
        {
            tracing::warn!("cannot unstage {id}: {e}");
        }
    });
    join_all(attempts).await;
}

/// Runs an operation under the volume's lock. A slow one is reported as an error, and goes on.
async fn patiently(
    host: &Host,
    id: &VolumeId,
    operation: impl Future<Output = Result<()>> + Send + 'static,
) -> Result<()> {
    let done = host
        .env
        .timeout(PATIENCE, host.exclusively(id, operation))
        .await;
    done.unwrap_or_else(|_| Err(Error::Slow(id.driver.clone())))
}

async fn unpublish(host: Arc<Host>, spec: Spec) -> Result<()> {
    let own = spec.clone();
    if host
        .on_disk(move |root| files::may_be_published(root, &own))
        .await?
    {
        let driver = host.driver(&spec.id.driver).await?;
        let request = PathRequest {
            volume_id: spec.id.handle.clone(),
            path: host.visible(&spec.target()),
        };
        host.volumes
            .with_user(&spec, |user| user.publication = Publication::Uncertain);
        driver.call::<()>(api::UNPUBLISH, &request).await?;

        let own = spec.clone();
        host.on_disk(move |root| files::clear_publication(root, &own))
            .await?;
    }
    host.volumes
        .with(&spec.id, |volume| volume.users.remove(&spec.target()));
    Ok(())
}

/// Unstages a volume and stops reporting it as in use, unless it has a user.
async fn unstage(host: Arc<Host>, id: VolumeId) -> Result<()> {
    let idle = host
        .volumes
        .with(&id, |v| v.users.is_empty().then(|| v.staging.clone()));
    let Some(staging) = idle.flatten() else {
        return Ok(());
    };

    if let Some(mut staging) = staging {
        if let Some(file) = host.still_damaged().await?.publications.pop() {
            return Err(Error::UnknownUser(file));
        }
        let driver = host.driver(&id.driver).await?;
        let can_stage = driver.capabilities().await?.has(api::CAN_STAGE);

        // A pod may have come meanwhile. One that comes later stages the volume again.
        staging.is_confirmed = false;
        let name = staging.block_name.clone();
        let is_idle = host.volumes.with(&id, |volume| {
            volume.staging = Some(staging);
            volume.users.is_empty()
        });
        if is_idle != Some(true) {
            return Ok(());
        }

        if can_stage {
            let request = PathRequest {
                volume_id: id.handle.clone(),
                path: host.visible(&staging_path(&id, name.as_deref())),
            };
            driver.call::<()>(api::UNSTAGE, &request).await?;
        }
        let own = id.clone();
        host.on_disk(move |root| files::clear_staging(root, &own, name.as_deref()))
            .await?;
        host.volumes.with(&id, |volume| volume.staging = None);
    }

    host.volumes.remove_if_unused(&id);
    host.shared.node_outdated.notify_one();
    Ok(())
}
