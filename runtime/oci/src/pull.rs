//! Pulls from registries.
//!
//! Each pull resolves the reference and fetches the configuration with its own credentials. Only
//! then does it share downloads and unpacked layers with other pulls.

use crate::{
    Registries,
    content::{ContentStore, Label, Lease, Record},
    download::{Download, Downloads},
    error::{ImageError, ImageResult},
    manifest::{self, Descriptor, Document, MAX_DOCUMENT_BYTES, MAX_INDEX_DEPTH, Manifest},
    platform::Platform,
    registry::Session,
    section::Section,
};
use luthier_env::Env;
use luthier_runtime::{ImageFailure, ImageReference, OnProgress, Progress, PullRequest};
use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    fs::File,
    pin::pin,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

/// The maximum number of layers per pull that are downloading or waiting to be unpacked.
const MAX_DOWNLOADS: usize = 3;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct Puller {
    env: Env,
    content: ContentStore,
    registries: Arc<Registries>,
    downloads: Downloads,
    /// A lock for each layer that is being unpacked. It is never held while a registry is read.
    unpacking: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl fmt::Debug for Puller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Puller").field(&self.registries).finish()
    }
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
            downloads: Downloads::default(),
            unpacking: Mutex::default(),
        }
    }

    /// Tries each endpoint in turn. The error has the reasons of all.
    pub(crate) async fn pull(
        &self,
        image: &ImageReference,
        request: &PullRequest,
    ) -> ImageResult<Record> {
        let mut faults = Vec::new();
        for endpoint in self.registries.endpoints(image) {
            let (env, registries) = (self.env.clone(), self.registries.clone());
            let session = Session::new(env, registries, endpoint, request.auth.as_ref());
            let session = Arc::new(session);
            let fault = match self.pull_from(&session, image, request).await {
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
        &self,
        session: &Arc<Session>,
        image: &ImageReference,
        request: &PullRequest,
    ) -> ImageResult<Record> {
        let mut image = image.clone();
        // The registry has not confirmed a tag that comes with a digest
        image.tag = image.tag.filter(|_| image.digest.is_none());
        let target = (image.digest.as_ref().or(image.tag.as_ref())).map_or("latest", |t| t);
        if let Some(record) = self.unchanged(session, &image, target, request).await? {
            return Ok(record);
        }
        let (manifest, digest) = resolve(session, target).await?;
        let config = async {
            let mut response = session.blob(&manifest.config.digest).await?;
            let config = response.bytes(MAX_DOCUMENT_BYTES).await?;
            manifest.config.verify(&config)?;
            Record::new(&config)
        };
        let record = config.await.map_err(|e| e.context("configuration"))?;
        let config = record.parsed_config()?;
        config.check_layer_count(manifest.layers.len())?;
        let (content, layers) = (self.content.clone(), record.layers.clone());
        let pending = Arc::new(Pending {
            lease: self.env.blocking(move || content.lease(&layers)).await??,
            diff_ids: config.layers().to_vec(),
            blobs: manifest.layers,
            record,
        });
        (self.fetch_layers(session, &pending, request.progress.as_ref())).await?;
        let label = Label {
            reference: image,
            digests: vec![digest],
            auth: session.used_pod_auth(),
        };
        let content = self.content.clone();
        let add = move || content.add(&pending.record, &[label]);
        self.env.blocking(add).await?
    }

    /// Returns the stored image if the caller may use it and the registry still has its digest.
    async fn unchanged(
        &self,
        session: &Session,
        image: &ImageReference,
        target: &str,
        request: &PullRequest,
    ) -> ImageResult<Option<Record>> {
        let (content, name) = (self.content.clone(), image.to_string());
        let found = self.env.blocking(move || content.find(&name)).await?;
        let (name, auth) = (image.to_string(), request.auth.as_ref());
        let Some(stored) = found.ok().flatten().filter(|r| r.permits(&name, auth)) else {
            return Ok(None);
        };
        let digest = session.manifest_digest(target).await?;
        let current = digest.map(|digest| format!("{}@{digest}", image.name()));
        Ok((current.as_deref() == Some(stored.status_id(&name))).then_some(stored))
    }

    async fn fetch_layers(
        &self,
        session: &Arc<Session>,
        image: &Arc<Pending>,
        progress: Option<&OnProgress>,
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
                let download = self.downloads.get(&self.env, session, &image.lease, blob)?;
                ahead.push_back((i, download));
            }
            let report = || {
                let received = ahead.iter().map(|(_, download)| download.received());
                let done = received.fold(finished, u64::saturating_add).min(total);
                if let Some(progress) = progress {
                    progress.report(Progress { done, total });
                }
            };
            report();
            let Some((i, download)) = ahead.front().cloned() else {
                return Ok(());
            };
            let mut added = pin!(self.add_layer(session, image, i, &download));
            let added = loop {
                match self.env.timeout(PROGRESS_INTERVAL, &mut added).await {
                    Ok(added) => break added,
                    Err(_) => report(),
                }
            };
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
        let file = match download.file().await {
            // A failure with another repository or other credentials does not apply to this pull
            Err(_) if !download.session.is_like(session) => {
                let own = Download::start(&self.env, session, &image.lease, &image.blobs[i])?;
                own.file().await?
            }
            other => other?,
        };
        self.unpack(image.clone(), i, file).await
    }

    async fn unpack(&self, image: Arc<Pending>, i: usize, blob: Arc<File>) -> ImageResult<()> {
        let lock = {
            let mut all = (self.unpacking.lock()).unwrap_or_else(PoisonError::into_inner);
            all.retain(|_, lock| lock.strong_count() > 0);
            let slot = all.entry(image.record.layers[i].clone()).or_default();
            let lock = slot.upgrade().unwrap_or_default();
            *slot = Arc::downgrade(&lock);
            lock
        };
        let (guard, content) = (lock.lock_owned().await, self.content.clone());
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

/// Follows indexes to this machine's manifest. The digest is that of the outermost document.
async fn resolve(session: &Session, tag_or_digest: &str) -> ImageResult<(Manifest, String)> {
    let (mut text, digest) = session.manifest(tag_or_digest).await?;
    for _ in 0..=MAX_INDEX_DEPTH {
        match Document::parse(&text)? {
            Document::Manifest(manifest) => {
                manifest.check_runnable()?;
                return Ok((*manifest, digest));
            }
            Document::Index(entries) => {
                let entry = manifest::choose(&entries, &Platform::host())?;
                text = session.manifest(&entry.digest).await?.0;
                entry.verify_size(text.len() as u64)?;
            }
        }
    }
    Err(ImageError::invalid("indexes are nested too deeply"))
}
