//! Work on the disk that runs beside the commits: new segments, checkpoints, and removing what they cover.

use super::{Beside, Member};
use crate::{checkpoint, header::io_error, log::Log};
use luthier_env::DiskFile;
use luthier_store::Result;
use std::io;

/// Puts leave one part in so many of a segment to deletions, for when the disk has no room for another.
const RESERVE: u64 = 16;

impl Member {
    /// Sees to it that the next record finds room, before anything is promised.
    pub(super) async fn make_room(&mut self, length: usize) -> Result<()> {
        let length = length + (self.options.segment / RESERVE) as usize;
        if self.log.fits(length) {
            return Ok(());
        }
        let made = self.next_segment(length).await;
        made.map_err(|e| io_error("write", "the next segment of the log", e))
    }

    pub(super) async fn next_segment(&mut self, length: usize) -> io::Result<()> {
        let next = self.make_segment(length).await?;
        self.log.advance(next)?;
        self.ahead = Some(self.beside("segment", self.log.next(self.options.segment, 0)));
        Ok(())
    }

    pub(super) async fn make_segment(&mut self, length: usize) -> io::Result<Box<dyn DiskFile>> {
        let size = self.options.segment;
        let next = match self.ahead.take() {
            Some(made) => Some(made.await.map_err(io::Error::other)??),
            None => None,
        };
        match next {
            Some(next) if next.len()? >= Log::needs(length) => Ok(next),
            // none was made ahead, or it is too small for a record beyond the usual size
            _ => self
                .beside("segment", self.log.next(size, length))
                .await
                .map_err(io::Error::other)?,
        }
    }

    fn beside<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Beside<T> {
        let (env, files) = (self.env.clone(), self.files.clone());
        let work = async move {
            let inside = move || {
                let done = work();
                drop(files);
                done
            };
            env.blocking(inside).await.map_err(io::Error::other)?
        };
        self.env.spawn(format!("store {name}"), work)
    }

    /// Begins a checkpoint when the log has grown beyond what the state is worth.
    pub(super) fn begin_checkpoint(&mut self) {
        let worth = self.options.log.max(self.machine.status().bytes / 2);
        let stands = self.node.place().index <= self.checkpointed;
        if stands || self.checkpoint.is_some() || self.log.length() < worth {
            return;
        }
        let (place, segment) = (self.node.place().clone(), self.log.oldest());
        let (files, state, index) = (self.files.clone(), self.machine.state(), place.index);
        self.checkpointed = index;
        let write = move || checkpoint::write(&files.disk, files.cluster, &place, segment, &state);
        self.checkpoint = Some((index, self.beside("checkpoint", write)));
    }

    /// With a checkpoint in place, what it covers can go.
    pub(super) fn checkpointed(&mut self, index: u64, written: io::Result<()>) {
        match written {
            Ok(()) => self.sweep(index),
            // the log has everything, and the next one is tried after the next write
            Err(e) => tracing::warn!(error = %e, "no checkpoint could be written"),
        }
    }

    /// Removes what a checkpoint at `index` covers.
    pub(super) fn sweep(&mut self, index: u64) {
        let (disk, gone) = (self.files.disk.clone(), self.log.forget(index));
        let remove = move || {
            let mut old = checkpoint::list(&*disk)?;
            old.retain(|n| *n < checkpoint::name(index, 0));
            gone.iter().chain(&old).try_for_each(|name| {
                disk.remove(name)?;
                disk.sync() // the oldest first, for a crash too: a gap would look like damage
            })
        };
        self.sweep = Some(self.beside("sweep", remove));
    }
}

/// The checkpoint's end, if one is being written.
pub(super) async fn finished(checkpoint: &mut Option<(u64, Beside<()>)>) -> (u64, io::Result<()>) {
    let Some((index, written)) = checkpoint else {
        return std::future::pending().await;
    };
    let (index, written) = (*index, written.await);
    *checkpoint = None;
    (
        index,
        written.unwrap_or_else(|gone| Err(io::Error::other(gone))),
    )
}
