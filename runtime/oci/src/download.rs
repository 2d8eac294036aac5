//! Downloads of layer blobs into temporary files.

use crate::{
    content::Lease,
    digest::Verifier,
    error::{ImageError, ImageResult},
    flight::{Flight, Meter},
    manifest::Descriptor,
    registry::{Blob, Session},
    space::SpaceMonitor,
};
use luthier_env::Env;
use luthier_runtime::Progress;
use std::{fs::File, io::Write, sync::Arc};

const WRITE_BATCH_BYTES: usize = 1 << 20;

/// A download. Its result is the verified blob.
pub(crate) type Download = Flight<Arc<File>>;

pub(crate) fn start(
    env: &Env,
    session: &Arc<Session>,
    lease: &Lease,
    blob: &Descriptor,
) -> ImageResult<Download> {
    let file = lease.temporary_file()?;
    let work = |meter| transfer(env.clone(), session.clone(), blob.clone(), file, meter);
    Ok(Flight::start(
        env,
        "download a layer",
        session.scope(),
        work,
    ))
}

async fn transfer(
    env: Env,
    session: Arc<Session>,
    blob: Descriptor,
    file: File,
    meter: Meter,
) -> ImageResult<Arc<File>> {
    let total =
        (blob.size).ok_or_else(|| ImageError::invalid("the manifest gives no size for it"))?;
    let mut source = Blob::new(&session, &blob.digest, blob.size);
    let monitor = SpaceMonitor::new(file.try_clone()?);
    let mut sink = (file, Verifier::new(&blob.digest), monitor);

    let mut done = 0;
    let mut ended = false;
    while !ended {
        let mut batch = Vec::new();
        while !ended && batch.len() < WRITE_BATCH_BYTES {
            let chunk = source.chunk().await?.unwrap_or_default();
            ended = chunk.is_empty();
            done += chunk.len() as u64;
            if done > total {
                let why = format!("size mismatch: expected {total} bytes, got more");
                return Err(ImageError::invalid(why));
            }
            meter.set(Progress { done, total });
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

    blob.verify_size(done)?;
    let (file, verifier, _) = sink;
    verifier.finish()?;
    Ok(Arc::new(file))
}
