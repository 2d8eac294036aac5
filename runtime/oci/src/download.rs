//! Downloads of layer blobs, shared between the pulls that need them at the same time.

use crate::{
    content::Lease,
    digest::Verifier,
    error::{ImageError, ImageResult},
    manifest::Descriptor,
    registry::Session,
    space::SpaceMonitor,
};
use futures::future::{AbortHandle, BoxFuture, FutureExt, Shared, abortable};
use luthier_env::{Env, TaskError};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Write},
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

const WRITE_BATCH_BYTES: usize = 1 << 20;

/// The downloads in use, by registry host and digest. Hosts do not share, so that a slow registry
/// delays no other.
#[derive(Default)]
pub(crate) struct Downloads(Mutex<BTreeMap<(String, String), Weak<Download>>>);

/// A blob being downloaded into a temporary file. Dropping the last handle cancels the transfer.
pub(crate) struct Download {
    /// The session whose credentials it uses.
    pub(crate) session: Arc<Session>,
    status: Arc<Status>,
    result: Shared<BoxFuture<'static, ImageResult<Arc<File>>>>,
    abort: AbortHandle,
}

#[derive(Default)]
struct Status {
    received: AtomicU64,
    failed: AtomicBool,
}

impl Downloads {
    /// Joins the blob's download, or starts one.
    pub(crate) fn get(
        &self,
        env: &Env,
        session: &Arc<Session>,
        lease: &Lease,
        blob: &Descriptor,
    ) -> io::Result<Arc<Download>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, download| download.strong_count() > 0);
        let key = (session.host().to_owned(), blob.digest.clone());
        let running = all.get(&key).and_then(Weak::upgrade);
        if let Some(running) = running.filter(|d| !d.status.failed.load(Relaxed)) {
            return Ok(running);
        }
        let new = Download::start(env, session, lease, blob)?;
        all.insert(key, Arc::downgrade(&new));
        Ok(new)
    }
}

impl Download {
    /// Starts a download that is not shared.
    pub(crate) fn start(
        env: &Env,
        session: &Arc<Session>,
        lease: &Lease,
        blob: &Descriptor,
    ) -> io::Result<Arc<Self>> {
        let file = lease.temporary_file()?;
        let status = Arc::<Status>::default();
        let owned = (env.clone(), session.clone(), blob.clone(), status.clone());
        let (work, abort) = abortable(async move {
            let (env, session, blob, status) = owned;
            let result = transfer(&env, &session, &blob, file, &status.received).await;
            status.failed.store(result.is_err(), Relaxed);
            result.map(Arc::new)
        });
        let task = env.spawn("download a layer", work);
        let result = async move { task.await?.map_err(|_| TaskError)? };
        Ok(Arc::new(Self {
            session: session.clone(),
            status,
            result: result.boxed().shared(),
            abort,
        }))
    }

    pub(crate) fn received(&self) -> u64 {
        self.status.received.load(Relaxed)
    }

    /// Waits for the verified blob.
    pub(crate) async fn file(&self) -> ImageResult<Arc<File>> {
        self.result.clone().await
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.abort.abort();
    }
}

async fn transfer(
    env: &Env,
    session: &Session,
    blob: &Descriptor,
    file: File,
    received: &AtomicU64,
) -> ImageResult<File> {
    let size =
        (blob.size).ok_or_else(|| ImageError::invalid("the manifest gives no size for it"))?;
    let mut response = session.blob(&blob.digest).await?;
    let monitor = SpaceMonitor::new(file.try_clone()?);
    let mut sink = (file, Verifier::new(&blob.digest), monitor);
    let (mut total, mut ended) = (0, false);
    while !ended {
        let mut batch = Vec::new();
        while !ended && batch.len() < WRITE_BATCH_BYTES {
            let chunk = response.chunk().await?.unwrap_or_default();
            ended = chunk.is_empty();
            total += chunk.len() as u64;
            if total > size {
                let why = format!("size mismatch: expected {size} bytes, got more");
                return Err(ImageError::invalid(why));
            }
            received.store(total, Relaxed);
            batch.extend_from_slice(&chunk);
        }
        let write = move || {
            let (file, verifier, monitor) = &mut sink;
            monitor.count(batch.len())?;
            verifier.update(&batch);
            file.write_all(&batch).map(|()| sink)
        };
        sink = env.blocking(write).await??;
    }
    blob.verify_size(total)?;
    let (file, verifier, _) = sink;
    verifier.finish()?;
    Ok(file)
}
