//! Image volumes.
//!
//! The image is pulled and mounted when the first container that uses it starts, so a failed pull
//! shows in that container's status. The pod keeps these files even if the tag moves.
//!
//! Source: `getImageVolumes` in `pkg/kubelet/kuberuntime/kuberuntime_manager.go`.

use crate::{
    agent::{directories::Directories, runtime_calls, runtime_class::RuntimeHandlers},
    containers::{images, launch::Launcher},
    lifecycle::actions::{StartFailure, StatusReason},
    spec::{containers::PodContainer, uid_of, volumes},
    volumes::layout::{self, IMAGE},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use std::io;

/// Pulls and mounts the image volumes of a container, unless they are mounted.
///
/// # Errors
/// The waiting reason and back-off of the container.
pub(crate) async fn mount_images(
    launcher: Launcher<'_>,
    pod: &Pod,
    pod_container: &PodContainer<'_>,
    before: Option<&StartFailure>,
) -> Result<(), StartFailure> {
    let mounts = pod_container
        .container
        .volume_mounts
        .as_deref()
        .unwrap_or_default();
    for volume in volumes(pod) {
        let name = &volume.name;
        let is_used = mounts.iter().any(|mount| mount.name == *name);
        let Some(source) = volume.image.as_ref().filter(|_| is_used) else {
            continue;
        };
        let fails = |e: io::Error| {
            let message = format!("cannot mount the image volume {name:?}: {e}");
            launcher
                .events
                .about_container(pod, pod_container, true, "Failed", &message);
            images::failure(
                launcher.env,
                before,
                StatusReason::new("ImageVolumeMountFailed", message),
                None,
            )
        };
        if is_mounted(launcher.directories, pod, name)
            .await
            .map_err(fails)?
        {
            continue;
        }
        let wanted = (source.reference.as_deref(), source.pull_policy.as_deref());
        if let Some(image) =
            images::ensure(launcher.puller, pod, pod_container, wanted, before).await?
        {
            mount(
                launcher.env,
                launcher.handlers,
                launcher.directories,
                pod,
                name,
                image.id,
            )
            .await
            .map_err(fails)?;
        }
    }
    Ok(())
}

async fn is_mounted(directories: &Directories, pod: &Pod, name: &str) -> io::Result<bool> {
    let Some(directory) = directories.lock_pod(uid_of(pod)).await else {
        return Ok(false);
    };
    let name = name.to_owned();
    directory
        .run(move |pod_dir| {
            luthier_fstree::is_mount_point(&layout::of_plugin(pod_dir, IMAGE, &name))
        })
        .await
}

async fn mount(
    env: &Env,
    handlers: &RuntimeHandlers,
    directories: &Directories,
    pod: &Pod,
    name: &str,
    image: String,
) -> io::Result<()> {
    let Some(directory) = directories.lock_pod(uid_of(pod)).await else {
        return Ok(());
    };
    let name = name.to_owned();
    let path = directory.run(move |pod_dir| Ok(layout::of_plugin(pod_dir, IMAGE, &name)));
    let path = path.await?;
    let guard = directory.guard;
    let own_env = env.clone();
    let own_handlers = handlers.clone();
    let pod = pod.clone();
    // The task keeps the lock if the pod terminates, so the mount cannot follow the teardown.
    let task = env.spawn("image volume", async move {
        let _guard = guard;
        let images = own_handlers
            .get(&pod)
            .images
            .ok_or(io::ErrorKind::Unsupported)?;
        runtime_calls::write(&own_env, images.mount(&image, &path))
            .await
            .map_err(io::Error::other)
    });
    task.await.map_err(io::Error::other)?
}
