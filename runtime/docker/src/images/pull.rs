//! Pulls: credentials, progress and failures.

use super::{Images, lookup_name, reference};
use crate::client::convert;
use bollard::{
    auth::DockerCredentials, errors::Error as DockerError, query_parameters::CreateImageOptions,
};
use futures::StreamExt;
use luthier_env::{hex, lock};
use luthier_runtime::{
    Auth, Error, ErrorKind, ImageFailure, ImageReference, ImageService, Progress, PullRequest,
    Result,
};
use std::{collections::BTreeMap, time::Duration};

const PROGRESS_TIMEOUT: Duration = Duration::from_secs(300);
/// Parts of the daemon's messages, which is all that it reports. The first match counts.
const FAILURES: [(&str, ImageFailure); 11] = [
    ("no space left", ImageFailure::NoSpace),
    ("no matching manifest", ImageFailure::WrongPlatform),
    (
        "cannot be used on this platform",
        ImageFailure::WrongPlatform,
    ),
    ("invalid reference", ImageFailure::InvalidName),
    ("unauthorized", ImageFailure::Unauthorized),
    ("denied", ImageFailure::Unauthorized),
    ("no basic auth credentials", ImageFailure::Unauthorized),
    ("manifest unknown", ImageFailure::NotFound),
    ("not found", ImageFailure::NotFound),
    ("verification failed", ImageFailure::Invalid),
    ("failed to register layer", ImageFailure::Invalid),
];

impl Images {
    pub(super) async fn pull_and_record(&self, request: &PullRequest) -> Result<String> {
        let image = &request.image;
        let by_id = || failure(image, ImageFailure::InvalidName, "an ID cannot be pulled");
        let from = reference(image)?.ok_or_else(by_id)?;
        let name = lookup_name(&from);
        let key = self.credentials_hash(request);
        // The daemon would fetch the manifests for each of the pulls that run at once
        let _turn = self.pulls.acquire(&name).await;
        let before = self.summaries(true).await?;
        // The daemon may finish the pull after the agent has died
        let was_pending = lock(&self.ledger).pending.contains(&name);
        let is_marked = !key.is_empty() && !was_pending && self.inspect(image).await?.is_none();
        if is_marked {
            let name = name.clone();
            self.record(image, move |ledger| ledger.pending.insert(name))
                .await?;
        }
        if let Err(error) = self.download(&from, request).await {
            if is_marked && error.kind != ErrorKind::Unavailable {
                self.record(image, move |ledger| ledger.pending.remove(&name))
                    .await?;
            }
            return Err(error);
        }
        let gone = || {
            failure(
                image,
                ImageFailure::NotFound,
                "it was removed after its pull",
            )
        };
        let id = self.status(image).await?.ok_or_else(gone)?.id;
        let is_new = was_pending || before.iter().all(|known| known.id != id);
        let pulled = id.clone();
        self.record(image, move |ledger| ledger.add(&pulled, &from, key, is_new))
            .await?;
        Ok(id)
    }

    /// Returns the ID of a present image if the request's credentials have pulled it before.
    pub(super) async fn verify_access(&self, request: &PullRequest) -> Result<String> {
        let name = &request.image;
        let absent = || failure(name, ImageFailure::NotFound, "it is not present");
        let image = self.status(name).await?.ok_or_else(absent)?;
        let by = reference(name)?;
        let key = self.credentials_hash(request);
        if lock(&self.ledger).allows(&image, by.as_ref(), &key) {
            Ok(image.id)
        } else {
            Err(failure(
                name,
                ImageFailure::Unauthorized,
                "other credentials pulled it",
            ))
        }
    }

    async fn download(&self, from: &ImageReference, request: &PullRequest) -> Result<()> {
        let image = &request.image;
        let options = CreateImageOptions {
            from_image: Some(from.name()),
            // Without one, Docker pulls every tag of the repository
            tag: from.digest.clone().or_else(|| from.tag.clone()),
            ..Default::default()
        };
        let credentials = request
            .auth
            .as_ref()
            .map(credentials)
            .map(|c| DockerCredentials {
                serveraddress: Some(from.registry.clone()),
                ..c
            });
        let mut messages = self
            .client
            .api
            .create_image(Some(options), None, credentials)
            .boxed();
        let stalled = |_| failure(image, ImageFailure::Registry, "the pull makes no progress");
        let mut layers = BTreeMap::<_, Progress>::new();
        loop {
            let next = self.env.timeout(PROGRESS_TIMEOUT, messages.next()).await;
            let Some(message) = next.map_err(stalled)? else {
                return Ok(());
            };
            let message = message.map_err(|e| classify(e, image))?;
            let layer = layers.entry(message.id).or_default();
            match (message.status.as_deref(), message.progress_detail) {
                (Some("Downloading"), Some(detail)) => {
                    let bytes = |n: Option<i64>| n.unwrap_or(0).max(0).cast_unsigned();
                    (layer.done, layer.total) = (bytes(detail.current), bytes(detail.total));
                }
                (Some("Download complete"), _) => layer.done = layer.total,
                _ => continue,
            }
            if let Some(callback) = &request.progress {
                callback.report(Progress {
                    done: layers.values().map(|layer| layer.done).sum(),
                    total: layers.values().map(|layer| layer.total).sum(),
                });
            }
        }
    }

    /// Returns a salted hash of the request's credentials, or an empty string if it has none or
    /// the node's.
    fn credentials_hash(&self, request: &PullRequest) -> String {
        let pod_auth = request.auth.as_ref().filter(|_| !request.node_auth);
        let Some(c) = pod_auth.map(credentials) else {
            return String::new();
        };
        let parts = serde_json::json!([
            self.owner,
            c.username,
            c.password,
            c.registrytoken,
            c.identitytoken
        ]);
        let hash = ring::digest::digest(&ring::digest::SHA256, parts.to_string().as_bytes());
        hex(hash)
    }
}

fn credentials(auth: &Auth) -> DockerCredentials {
    let mut all = DockerCredentials::default();
    match auth.clone() {
        Auth::Basic(user, password) => (all.username, all.password) = (Some(user), Some(password)),
        Auth::Bearer(token) => all.registrytoken = Some(token),
        Auth::Identity(token) => all.identitytoken = Some(token),
        _ => {}
    }
    all
}

fn classify(error: DockerError, image: &str) -> Error {
    let (DockerError::DockerResponseServerError { message, .. }
    | DockerError::DockerStreamError { error: message }) = &error
    else {
        return convert(error, "pull", image);
    };
    let lowercase = message.to_lowercase();
    let known = FAILURES.iter().find(|(part, _)| lowercase.contains(part));
    failure(
        image,
        known.map_or(ImageFailure::Registry, |k| k.1),
        message,
    )
}

fn failure(image: &str, kind: ImageFailure, why: &str) -> Error {
    Error::new(ErrorKind::Image(kind, why.into()), "pull", image)
}
