//! Pulls from registries.
//!
//! Pulls with the same repository and credentials share all their work. Any other pull resolves the
//! reference and fetches the configuration with its own credentials. Only then does it share
//! downloads and unpacked layers.

use crate::{
    Registries,
    content::{ContentStore, Label, Lease, Record},
    download::{self, Download},
    error::{ImageError, ImageResult},
    flight::{Flight, Flights, Meter, reporting},
    manifest::{self, Descriptor, Document, MAX_DOCUMENT_BYTES, MAX_INDEX_DEPTH, Manifest},
    platform::Platform,
    registry::{Blob, Holds, Manifests, Scope, Session},
    section::Section,
};
use luthier_env::Env;
use luthier_runtime::{ImageFailure, ImageReference, KeyedLocks, Progress, PullRequest};
use std::{collections::VecDeque, fmt, fs::File, sync::Arc};

/// The maximum number of layers per pull that are downloading or waiting to be unpacked.
const MAX_DOWNLOADS: usize = 3;

pub(crate) struct Puller {
    env: Env,
    content: ContentStore,
    registries: Arc<Registries>,
    holds: Arc<Holds>,
    manifests: Manifests,
    resolutions: Flights<(Scope, ImageReference), Resolved>,
    /// By the resolved digest too, so that a pull does not join one from before its tag moved.
    images: Flights<(Scope, ImageReference, String), Record>,
    /// By registry host and digest. Hosts do not share, so that a slow registry delays no other.
    downloads: Flights<(String, String), Arc<File>>,
    /// A lock for each layer that is being unpacked. It is never held while a registry is read.
    unpacking: KeyedLocks,
}

impl fmt::Debug for Puller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Puller").field(&self.registries).finish()
    }
}

/// A reference that a registry has resolved.
#[derive(Clone)]
struct Resolved {
    session: Arc<Session>,
    image: ImageReference,
    /// The digest of the outermost index or manifest.
    digest: String,
}

/// An image whose layers are being fetched.
struct Pending {
    record: Record,
    diff_ids: Vec<String>,
    blobs: Vec<Descriptor>,
    lease: Lease,
}

impl Puller {
    pub(crate) fn new(env: Env, content: ContentStore, registries: Registries) -> Self {
        Self {
            env,
            content,
            registries: Arc::new(registries),
            holds: Arc::default(),
            manifests: Manifests::default(),
            resolutions: Flights::default(),
            images: Flights::default(),
            downloads: Flights::default(),
            unpacking: KeyedLocks::default(),
        }
    }

    /// Tries each endpoint in turn. The error has the reasons of all.
    pub(crate) async fn pull(
        self: &Arc<Self>,
        image: &ImageReference,
        request: &PullRequest,
    ) -> ImageResult<Record> {
        let mut image = image.clone();
        // The registry has not confirmed a tag that comes with a digest
        image.tag = image.tag.filter(|_| image.digest.is_none());

        let mut faults = Vec::new();
        for endpoint in self.registries.endpoints(&image) {
            let registries = self.registries.clone();
            let holds = self.holds.clone();
            let session = Session::new(self.env.clone(), registries, holds, endpoint, request);
            let session = Arc::new(session);
            let fault = match self.pull_from(&session, &image, request).await {
                Ok(record) => return Ok(record),
                Err(fault) => fault,
            };
            tracing::warn!(%image, host = session.host(), error = %fault, "pull failed");
            // After a network fault the finished layers stay for the next attempt
            if matches!(fault.failure, ImageFailure::Invalid | ImageFailure::NoSpace) {
                let content = self.content.clone();
                self.env.blocking(move || content.collect()).await?;
            }
            if fault.failure == ImageFailure::NoSpace {
                return Err(fault);
            }
            faults.push(fault);
        }

        // Picks the most informative kind. Unauthorized makes the caller try other credentials, so
        // it ranks first.
        let worst = faults.iter().min_by_key(|fault| match fault.failure {
            ImageFailure::Unauthorized => 0,
            ImageFailure::NotFound => 2,
            ImageFailure::Registry => 3,
            _ => 1,
        });
        let reasons: Vec<_> = faults.iter().map(|fault| fault.why.as_str()).collect();
        let failure = worst.map_or(ImageFailure::NotFound, |fault| fault.failure);
        Err(ImageError::new(failure, reasons.join("; ")))
    }

    async fn pull_from(
        self: &Arc<Self>,
        session: &Arc<Session>,
        image: &ImageReference,
        request: &PullRequest,
    ) -> ImageResult<Record> {
        let env = &self.env;
        let resolution = self
            .resolutions
            .join((session.scope(), image.clone()), || {
                let work = |_| self.clone().resolve(session.clone(), image.clone());
                Ok(Flight::start(
                    env,
                    "resolve an image",
                    session.scope(),
                    work,
                ))
            })?;
        let resolved = resolution.result().await?;
        // A later pull must resolve the tag again
        drop(resolution);

        let key = (session.scope(), image.clone(), resolved.digest.clone());
        let flight = self.images.join(key, || {
            let work = |meter| self.clone().fetch(resolved, meter);
            Ok(Flight::start(env, "pull an image", session.scope(), work))
        })?;
        let report = || {
            if let Some(callback) = &request.progress {
                callback.report(flight.progress());
            }
        };
        reporting(env, flight.result(), report).await
    }

    async fn resolve(
        self: Arc<Self>,
        session: Arc<Session>,
        image: ImageReference,
    ) -> ImageResult<Resolved> {
        let target = (image.digest.as_ref().or(image.tag.as_ref())).map_or("latest", |t| t);
        let digest = self.manifests.resolve(&session, target).await?;
        Ok(Resolved {
            session,
            image,
            digest,
        })
    }

    /// Fetches what the store lacks of an image, and records it under its reference.
    async fn fetch(self: Arc<Self>, mut resolved: Resolved, meter: Meter) -> ImageResult<Record> {
        if let Some(record) = self.reuse(&resolved).await? {
            return Ok(record);
        }

        let manifest = self.platform_manifest(&mut resolved).await?;
        let session = &resolved.session;
        let config = async {
            let blob = Blob::new(session, &manifest.config.digest, manifest.config.size);
            let config = blob.bytes(MAX_DOCUMENT_BYTES).await?;
            manifest.config.verify(&config)?;
            Record::new(&config)
        };
        let record = config.await.map_err(|e| e.context("configuration"))?;
        let config = record.parsed_config()?;
        if !manifest.has_listed_platform {
            config.check_platform()?;
        }
        config.check_layer_count(manifest.layers.len())?;

        let content = self.content.clone();
        let layers = record.layers.clone();
        let pending = Arc::new(Pending {
            lease: self.env.blocking(move || content.lease(&layers)).await??,
            diff_ids: config.layers().to_vec(),
            blobs: manifest.layers,
            record,
        });
        self.fetch_layers(session, &pending, &meter).await?;

        let content = self.content.clone();
        let add = move || content.add(&pending.record, &[resolved.label()]);
        self.env.blocking(add).await?
    }

    /// Returns the stored image with the resolved digest, if there is one. It needs no manifest.
    async fn reuse(&self, resolved: &Resolved) -> ImageResult<Option<Record>> {
        let Resolved { session, image, .. } = resolved;
        let repo_digest = format!("{}@{}", image.name(), resolved.digest);
        let content = self.content.clone();
        let key = repo_digest.clone();
        let found = self.env.blocking(move || content.find_leased(&key)).await?;
        // A store that cannot be read fails again, with its reason, when the image is added
        let Ok(Some((mut stored, lease))) = found else {
            return Ok(None);
        };

        let name = image.to_string();
        if stored.status_id(&name) == repo_digest && stored.permits(&name, session.pod_auth()) {
            return Ok(Some(stored));
        }

        // A registry may show manifests to anyone, so access to a blob is the proof. The image's id
        // is the digest of its configuration, unless the manifest used another algorithm.
        let config = Blob::new(session, &stored.id, None);
        match config.bytes(MAX_DOCUMENT_BYTES).await {
            Ok(config) if crate::digest::verify(&config, &stored.id).is_ok() => {}
            Err(e) if e.failure != ImageFailure::NotFound => return Err(e.context("configuration")),
            _ => return Ok(None),
        }

        // The store keeps the pin of an image that came from an archive
        stored.pinned = Some(false);
        let content = self.content.clone();
        let label = resolved.label();
        let add = move || {
            let _lease = lease;
            content.add(&stored, &[label]).map(Some)
        };
        self.env.blocking(add).await?
    }

    /// Follows indexes to this machine's manifest.
    async fn platform_manifest(&self, resolved: &mut Resolved) -> ImageResult<Manifest> {
        let session = &resolved.session;
        let by_digest = self.manifests.get(session, &resolved.digest).await;
        let mut text = match (by_digest, &resolved.image.tag) {
            // The tag has moved since, or the registry serves manifests by tag only
            (Err(e), Some(tag)) if e.failure == ImageFailure::NotFound => {
                let (text, digest) = self.manifests.get_by_tag(session, tag).await?;
                resolved.digest = digest;
                text
            }
            (other, _) => other?,
        };

        let mut is_listed = false;
        for _ in 0..=MAX_INDEX_DEPTH {
            match Document::parse(&text)? {
                Document::Manifest(mut manifest) => {
                    manifest.check_runnable()?;
                    manifest.has_listed_platform = is_listed;
                    return Ok(*manifest);
                }
                Document::Index(entries) => {
                    let entry = manifest::choose(&entries, &Platform::host())?;
                    is_listed |= entry.platform.is_some();
                    text = self.manifests.get(session, &entry.digest).await?;
                    entry.verify_size(text.len() as u64)?;
                }
            }
        }
        Err(ImageError::invalid("indexes are nested too deeply"))
    }

    async fn fetch_layers(
        &self,
        session: &Arc<Session>,
        image: &Arc<Pending>,
        meter: &Meter,
    ) -> ImageResult<()> {
        let is_missing = |i: &usize| !self.content.layer(&image.record.layers[*i]).is_dir();
        let size = |i: usize| image.blobs[i].size.unwrap_or(0);
        let missing: Vec<_> = (0..image.blobs.len()).filter(is_missing).collect();
        let total = (missing.iter().map(|i| size(*i))).fold(0, u64::saturating_add);

        let mut finished = 0u64;
        let mut ahead = VecDeque::new();
        let mut upcoming = missing.iter().copied();
        loop {
            while ahead.len() < MAX_DOWNLOADS
                && let Some(i) = upcoming.next()
            {
                if !is_missing(&i) {
                    finished = finished.saturating_add(size(i));
                    continue;
                }
                let blob = &image.blobs[i];
                let key = (session.host().to_owned(), blob.digest.clone());
                let start = || download::start(&self.env, session, &image.lease, blob);
                ahead.push_back((i, self.downloads.join(key, start)?));
            }

            let report = || {
                let received = ahead.iter().map(|(_, download)| download.progress().done);
                let done = received.fold(finished, u64::saturating_add).min(total);
                meter.set(Progress { done, total });
            };
            report();
            let Some((i, download)) = ahead.front().cloned() else {
                return Ok(());
            };
            let added = self.add_layer(session, image, i, &download);
            let added = reporting(&self.env, added, report).await;
            added.map_err(|e| e.context(format_args!("layer {}", image.blobs[i].digest)))?;
            finished = finished.saturating_add(size(i));
            ahead.pop_front();
        }
    }

    async fn add_layer(
        &self,
        session: &Arc<Session>,
        image: &Arc<Pending>,
        i: usize,
        download: &Download,
    ) -> ImageResult<()> {
        let file = match download.result().await {
            // A failure with another repository or other credentials does not apply to this pull
            Err(_) if download.scope != session.scope() => {
                let own = download::start(&self.env, session, &image.lease, &image.blobs[i])?;
                own.result().await?
            }
            other => other?,
        };
        self.unpack(image.clone(), i, file).await
    }

    async fn unpack(&self, image: Arc<Pending>, i: usize, blob: Arc<File>) -> ImageResult<()> {
        let guard = self.unpacking.acquire(&image.record.layers[i]).await;
        let content = self.content.clone();
        let unpack = move || {
            let (_guard, layers) = (guard, &image.record.layers[..=i]);
            if content.layer(&layers[i]).is_dir() {
                return Ok(());
            }
            let blob = Section::whole(&blob);
            content.add_layer(&image.lease, layers, &image.diff_ids[i], blob)
        };
        Ok(self.env.blocking(unpack).await??)
    }
}

impl Resolved {
    fn label(&self) -> Label {
        Label {
            reference: self.image.clone(),
            digests: vec![self.digest.clone()],
            auth: self.session.used_pod_auth(),
        }
    }
}
