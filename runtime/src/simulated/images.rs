//! The image service of the simulated runtime.

use super::latency;
use crate::{Error, ErrorKind, FsUsage, Image, ImageFailure, ImageService, PullRequest, Result};
use async_trait::async_trait;
use luthier_env::{Env, lock};
use std::{
    collections::BTreeSet,
    fmt,
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
};

/// A function that returns the message if an image cannot be pulled.
type PullFailure = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// An image service that can pull any image that is not scripted to fail.
#[derive(Clone)]
pub(super) struct Images {
    pub(super) env: Env,
    pub(super) present: Arc<Mutex<BTreeSet<String>>>,
    pub(super) failure: PullFailure,
}

impl fmt::Debug for Images {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Images").finish_non_exhaustive()
    }
}

impl Images {
    pub(super) fn has(&self, id: &str) -> bool {
        self.lock().contains(id)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<String>> {
        lock(&self.present)
    }
}

#[async_trait]
impl ImageService for Images {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        latency(&self.env, &request.image).await;
        if let Some(message) = (self.failure)(&request.image) {
            let kind = ErrorKind::Image(ImageFailure::NotFound, message);
            return Err(Error::new(kind, "pull", &request.image));
        }
        self.lock().insert(request.image.clone());
        Ok(request.image.clone())
    }
    async fn status(&self, image: &str) -> Result<Option<Image>> {
        let present = self.lock().contains(image);
        Ok(present.then(|| Image::new(image).with_tags([image.to_owned()])))
    }
    async fn list(&self) -> Result<Vec<Image>> {
        let images = self.lock().clone();
        let with_tag = |i: String| Image::new(i.clone()).with_tags([i]);
        Ok(images.into_iter().map(with_tag).collect())
    }
    async fn remove(&self, image: &str) -> Result<()> {
        self.lock().remove(image);
        Ok(())
    }
    async fn mount(&self, image: &str, _: &Path) -> Result<()> {
        if self.lock().contains(image) {
            Ok(())
        } else {
            Err(super::not_found("mount", image))
        }
    }
    fn can_mount(&self) -> bool {
        true
    }
    async fn usage(&self) -> Result<Vec<FsUsage>> {
        Ok(Vec::new())
    }
}
