//! Image pulls: the pull policy, credentials, events and back-off (Kubernetes: pkg/kubelet/images).

mod account;

use crate::{
    agent::{
        api::ApiServer, directories::Directories, events::Events, runtime_calls,
        runtime_class::RuntimeHandlers,
    },
    containers::checkpoint::{self, Item},
    lifecycle::actions::{StartFailure, StatusReason},
    settings::credentials::{ImageCredentials, add_secret},
    spec::{containers::PodContainer, environment::namespace},
};
use account::PodAccount;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::Api;
use luthier_containers::credentials::{Account, Keyring, Requester};
use luthier_env::{Backoff, Env, Right, Rights};
use luthier_kube::ApiError;
use luthier_runtime::{
    Auth, ErrorKind, Image, ImageFailure, ImageReference, ImageService, OnProgress, Progress,
    PullRequest,
};
use serde_json::json;
use std::{
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

const INITIAL_BACK_OFF: Duration = Duration::from_secs(10);
const MAX_BACK_OFF: Duration = Duration::from_secs(300);
/// The delay before a pull's first progress event. It doubles, up to `MAX_BACK_OFF`.
const FIRST_PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The services that pull a pod's images with its credentials.
#[derive(Copy, Clone)]
pub(crate) struct ImagePuller<'a> {
    pub(crate) env: &'a Env,
    pub(crate) api: ApiServer<'a>,
    pub(crate) handlers: &'a RuntimeHandlers,
    pub(crate) events: &'a Events,
    pub(crate) directories: &'a Directories,
    pub(crate) credentials: &'a ImageCredentials,
}

/// Creates a start failure. Its back-off starts at 10 s, and doubles up to 300 s while the reason
/// stays the same.
pub(crate) fn failure(
    env: &Env,
    before: Option<&StartFailure>,
    first: StatusReason,
    then: Option<StatusReason>,
) -> StartFailure {
    let same = before.filter(|b| b.first.reason == first.reason);
    StartFailure {
        wait: Backoff::new(INITIAL_BACK_OFF, MAX_BACK_OFF).after(same.map(|b| b.wait)),
        at: env.wall(),
        then: then.unwrap_or_else(|| first.clone()),
        first,
    }
}

/// Ensures that the image of a container or of its volume is present, according to the pull policy.
/// Returns the image, or `None` if the runtime has no image service.
///
/// # Errors
/// The waiting reason and back-off of the container.
pub(crate) async fn ensure(
    puller: ImagePuller<'_>,
    pod: &Pod,
    pod_container: &PodContainer<'_>,
    (name, policy): (Option<&str>, Option<&str>),
    before: Option<&StartFailure>,
) -> Result<Option<Image>, StartFailure> {
    let name = name.unwrap_or_default();
    let handler = puller.handlers.get(pod);
    let fails = |reason: &str, message: String, back_off: bool| {
        puller.events.about_container(
            pod,
            pod_container,
            true,
            "Failed",
            format!("Error: {reason}"),
        );
        let then = format!("Back-off pulling image {name:?}: {message}");
        let then = back_off.then(|| StatusReason::new("ImagePullBackOff", then));
        failure(puller.env, before, StatusReason::new(reason, message), then)
    };
    // "Error: REASON" alone would leave the cause out of the pod's events.
    let refuses = |event: &str, reason: &str, message: String| {
        puller
            .events
            .about_container(pod, pod_container, true, event, message.clone());
        fails(reason, message, false)
    };
    if name.is_empty() {
        let message = "the container names no image".to_owned();
        return Err(refuses("InspectFailed", "InvalidImageName", message));
    }
    let prefixes = &handler.capabilities.images;
    if !prefixes.iter().any(|form| name.starts_with(form)) {
        let message = unsupported_image(name, prefixes);
        return Err(refuses("Failed", "ErrImageUnsupported", message));
    }
    let Some(images) = handler.images else {
        return Ok(None);
    };
    let mut present = match runtime_calls::write(puller.env, images.status(name)).await {
        Ok(present) => present.filter(|_| policy != Some("Always")),
        Err(e) if is_invalid_name(&e) => {
            let message = format!("Failed to parse image {name:?}: {}", e.kind);
            return Err(refuses("InspectFailed", "InvalidImageName", message));
        }
        Err(e) => {
            let message = format!("Failed to inspect image {name:?}: {e}");
            return Err(refuses("InspectFailed", "ImageInspectError", message));
        }
    };
    // Another pod's credentials may have pulled it (KEP-2535)
    let unverified = |image: &Image| image.needs_credentials && !has_run(pod, image);
    let mut secrets = Vec::new();
    if present.as_ref().is_none_or(unverified) {
        secrets = pull_credentials(puller, pod, name).await;
        let local = PullRequest::new(name).with_local_only(true);
        if present.is_some()
            && pull(puller.api, puller.credentials, pod, images, local, &secrets)
                .await
                .is_err()
        {
            present = None;
        }
    }
    if present.is_some() {
        let note = format!(
            "Container image {name:?} already present on machine and can be accessed by the pod"
        );
        puller
            .events
            .about_container(pod, pod_container, false, "Pulled", note);
        return Ok(present);
    }
    if policy == Some("Never") {
        let message = format!("Container image {name:?} is not present with pull policy of Never");
        return Err(refuses("ErrImageNeverPull", "ErrImageNeverPull", message));
    }
    if before.is_some() {
        let note = format!("Back-off pulling image {name:?}");
        puller
            .events
            .about_container(pod, pod_container, false, "BackOff", note);
    }
    puller.events.about_container(
        pod,
        pod_container,
        false,
        "Pulling",
        format!("Pulling image {name:?}"),
    );
    let began = puller.env.now();
    let report = |Progress { done, total }| {
        let megabytes = |bytes: u64| bytes as f64 / 1e6;
        let (done, total) = (megabytes(done), megabytes(total));
        let note = format!("Pulling image {name:?}: {done:.1} of {total:.1} MB");
        puller
            .events
            .about_container(pod, pod_container, false, "Pulling", note);
    };
    match pull_with_progress(puller, pod, images, name, &secrets, report).await {
        Ok(None) => {
            let message = format!("image {name:?} was removed right after its pull");
            Err(fails("ErrImagePull", message, true))
        }
        Ok(Some(image)) => {
            let took = puller.env.now() - began;
            let size = image.size;
            let note = format!(
                "Successfully pulled image {name:?} in {took:.3?} ({took:.3?} including waiting). Image size: {size} bytes."
            );
            puller
                .events
                .about_container(pod, pod_container, false, "Pulled", note);
            Ok(Some(image))
        }
        Err(e) => {
            let note = format!("Failed to pull image {name:?}: {}", e.kind);
            puller
                .events
                .about_container(pod, pod_container, true, "Failed", note);

            let message = format!("failed to pull image {name:?}: {}", e.kind);
            let invalid = is_invalid_name(&e);
            let reason = if invalid {
                "InvalidImageName"
            } else {
                "ErrImagePull"
            };
            Err(fails(reason, message, !invalid))
        }
    }
}

/// Explains why a runtime that takes only names with one of `prefixes` cannot run an image.
fn unsupported_image(name: &str, prefixes: &[String]) -> String {
    let remedy = match prefixes {
        [only] if only == ImageReference::HOST_PROGRAM_PREFIX => {
            format!(
                ". Container images need {}",
                needs_of_images(Rights::probe())
            )
        }
        _ => String::new(),
    };
    format!(
        "this node cannot run the image {name:?}: it runs only images that begin with `{}`{remedy}",
        prefixes.join("` or `")
    )
}

/// Returns what a node that runs only host programs needs for images.
fn needs_of_images(rights: Rights) -> String {
    const RUNTIME: &str = "a runtime other than `process`";
    match rights.require(Right::Namespaces) {
        Ok(()) => format!("{RUNTIME}, on a machine that allows namespaces"),
        Err(missing) if rights.is_root() => format!("a node with {missing}, and {RUNTIME}"),
        Err(_) => format!("a node that runs as root, with {RUNTIME}"),
    }
}

fn is_invalid_name(e: &luthier_runtime::Error) -> bool {
    matches!(e.kind, ErrorKind::Image(ImageFailure::InvalidName, _))
}

/// Returns whether a container of the pod has run this image. It then restarts without its pull
/// secrets, which cannot be read while the API server is unreachable.
fn has_run(pod: &Pod, image: &Image) -> bool {
    let lists =
        (pod.status.iter()).flat_map(|s| [&s.container_statuses, &s.init_container_statuses]);
    (lists.flatten().flatten()).any(|status| image.digests.contains(&status.image_id))
}

async fn pull_with_progress(
    puller: ImagePuller<'_>,
    pod: &Pod,
    images: &dyn ImageService,
    name: &str,
    secrets: &[Auth],
    report: impl Fn(Progress),
) -> luthier_runtime::Result<Option<Image>> {
    let latest = Arc::new(Mutex::new(Progress::default()));
    let written = latest.clone();
    let on_progress = OnProgress::new(move |progress| {
        *written.lock().unwrap_or_else(PoisonError::into_inner) = progress;
    });
    let request = PullRequest::new(name).with_progress(on_progress);
    let mut pulled = pin!(pull(
        puller.api,
        puller.credentials,
        pod,
        images,
        request,
        secrets
    ));
    let mut backoff = Backoff::new(FIRST_PROGRESS_INTERVAL, MAX_BACK_OFF);
    loop {
        if let Ok(id) = puller.env.timeout(backoff.next_delay(), &mut pulled).await {
            return images.status(&id?).await;
        }
        let progress = *latest.lock().unwrap_or_else(PoisonError::into_inner);
        if progress.total > 0 {
            report(progress);
        }
    }
}

/// Pulls with the pod's credentials, then with the node's, then without any. Returns the image ID.
async fn pull(
    api: ApiServer<'_>,
    credentials: &ImageCredentials,
    pod: &Pod,
    images: &dyn ImageService,
    request: PullRequest,
    secrets: &[Auth],
) -> luthier_runtime::Result<String> {
    let account = PodAccount::of(api, pod);
    let account = account.as_ref().map(|account| account as &dyn Account);
    let requester = Requester::new(secrets).with_account(account);
    credentials.0.pull_for(images, request, requester).await
}

/// Returns the entries of the pod's imagePullSecrets that match the image.
async fn pull_credentials(puller: ImagePuller<'_>, pod: &Pod, image: &str) -> Vec<Auth> {
    let Ok(image) = image.parse::<ImageReference>() else {
        return Vec::new();
    };
    let names = (pod.spec.iter()).flat_map(|s| s.image_pull_secrets.iter().flatten());
    let mut keyring = Keyring::default();
    for (index, name) in names
        .map(|n| &n.name)
        .filter(|name| !name.is_empty())
        .enumerate()
    {
        let secret = pull_secret(puller, pod, name, index).await;
        let note = match secret.map(|secret| add_secret(&mut keyring, &secret)) {
            Ok(Ok(())) => continue,
            Ok(Err(why)) => format!("Unable to use image pull secret {name}: {why}"),
            Err(error) => {
                tracing::debug!(secret = name, %error, "cannot read an image pull secret");
                format!(
                    "Unable to retrieve some image pull secrets ({name}); \
                     attempting to pull the image may not succeed."
                )
            }
        };
        puller
            .events
            .about_pod(pod, true, "FailedToRetrieveImagePullSecret", note);
    }
    keyring.lookup(&image)
}

/// Reads a pull secret, from the pod's checkpoint if the API request fails.
async fn pull_secret(
    puller: ImagePuller<'_>,
    pod: &Pod,
    name: &str,
    index: usize,
) -> kube::Result<Secret> {
    let secrets = Api::<Secret>::namespaced(puller.api.client.clone(), namespace(pod));
    let (item, uid) = (Item::PullSecret(index), pod.metadata.uid.as_deref());
    match puller.api.call(secrets.get(name)).await {
        Ok(secret) => {
            checkpoint::save(puller.handlers, puller.directories, pod, item, || {
                json!(secret)
            })
            .await;
            Ok(secret)
        }
        Err(e) if e.is_not_found() => Err(e),
        Err(e) => checkpoint::load(
            puller.env,
            puller.directories,
            uid.unwrap_or_default(),
            item,
        )
        .await
        .ok_or(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_without_images_asks_for_root_only_if_it_is_not_root() {
        let needs = |is_root, rights: &[Right]| needs_of_images(Rights::of(is_root, rights));
        assert!(needs(false, &[]).contains("runs as root"));

        let in_container = needs(true, &[Right::Owners]);
        assert!(in_container.contains("CAP_SYS_ADMIN") && !in_container.contains("root"));

        let privileged = needs(true, &[Right::Namespaces]);
        assert!(privileged.starts_with("a runtime other than") && !privileged.contains("root"));
    }
}
