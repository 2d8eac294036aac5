//! Resolves references and fetches manifests, each once (containerd: core/remotes/docker/
//! resolver.go).
//!
//! Docker Hub counts each GET of a manifest against a quota, and no HEAD.

use super::{Blob, Session, retry::Attempts};
use crate::{digest, error::ImageResult, manifest::MAX_DOCUMENT_BYTES};
use bytes::Bytes;
use luthier_env::lock;
use luthier_runtime::{ImageFailure, KeyedLocks};
use std::{collections::VecDeque, sync::Mutex};

const MAX_CACHED_BYTES: usize = 16 << 20;
const MAX_CACHED_MANIFESTS: usize = 1024;

/// The manifests and indexes that were fetched last.
///
/// They are kept by their URL, not their digest alone: a registry that claims a digest must not
/// gain the manifest that another one served.
#[derive(Default)]
pub(crate) struct Manifests {
    /// Oldest first.
    cached: Mutex<VecDeque<(String, Bytes)>>,
    fetching: KeyedLocks,
}

impl Manifests {
    /// Returns the digest of a tag, or confirms that the repository has a digest. It always asks
    /// the registry.
    pub(crate) async fn resolve(&self, session: &Session, target: &str) -> ImageResult<String> {
        let head = Attempts::for_head(session).run(|| session.manifest_digest(target));
        if let Some(digest) = head.await? {
            return Ok(digest);
        }
        let (text, digest) = Attempts::new(session)
            .run(|| fetch(session, target))
            .await?;
        self.insert(session.location(&digest), text);
        Ok(digest)
    }

    /// Returns a verified manifest or index. `session` must have resolved it, or an index above it.
    pub(crate) async fn get(&self, session: &Session, digest: &str) -> ImageResult<Bytes> {
        Attempts::new(session)
            .run(|| self.get_once(session, digest))
            .await
    }

    /// Fetches a tag's manifest or index, and returns it with its digest.
    pub(crate) async fn get_by_tag(
        &self,
        session: &Session,
        tag: &str,
    ) -> ImageResult<(Bytes, String)> {
        let (text, digest) = Attempts::new(session).run(|| session.manifest(tag)).await?;
        self.insert(session.location(&digest), text.clone());
        Ok((text, digest))
    }

    /// Holds the lock for one attempt only, so that no pull waits out another's `Retry-After`.
    async fn get_once(&self, session: &Session, digest: &str) -> ImageResult<Bytes> {
        let location = session.location(digest);
        let _turn = self.fetching.acquire(&location).await;
        if let Some(text) = self.lookup(&location) {
            return Ok(text);
        }
        let (text, _) = fetch(session, digest).await?;
        self.insert(location, text.clone());
        Ok(text)
    }

    fn lookup(&self, location: &str) -> Option<Bytes> {
        let cached = lock(&self.cached);
        let found = cached.iter().find(|(other, _)| other == location);
        found.map(|(_, text)| text.clone())
    }

    fn insert(&self, location: String, text: Bytes) {
        let mut cached = lock(&self.cached);
        cached.retain(|(other, _)| *other != location);
        cached.push_back((location, text));

        let mut bytes: usize = cached.iter().map(|(_, text)| text.len()).sum();
        while (bytes > MAX_CACHED_BYTES || cached.len() > MAX_CACHED_MANIFESTS)
            && let Some((_, oldest)) = cached.pop_front()
        {
            bytes -= oldest.len();
        }
    }
}

/// Fetches a manifest. Some old registries keep those without a tag among the blobs.
async fn fetch(session: &Session, target: &str) -> ImageResult<(Bytes, String)> {
    let is_digest = target.contains(':');
    let fault = match session.manifest(target).await {
        Err(fault) if is_digest && fault.failure == ImageFailure::NotFound => fault,
        other => return other,
    };
    let blob = Blob::new(session, target, None);
    match blob.bytes(MAX_DOCUMENT_BYTES).await {
        Ok(text) if digest::verify(&text, target).is_ok() => Ok((text.into(), target.into())),
        _ => Err(fault),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_manifests_are_dropped_beyond_the_bounds() {
        let manifests = Manifests::default();
        for i in 0..=MAX_CACHED_MANIFESTS {
            manifests.insert(i.to_string(), "{}".into());
        }
        assert!(manifests.lookup("0").is_none() && manifests.lookup("1").is_some());

        manifests.insert("large".into(), vec![0; MAX_CACHED_BYTES].into());
        assert_eq!(manifests.cached.lock().unwrap().len(), 1);
    }
}
