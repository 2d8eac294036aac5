//! Work on the disk that runs beside the commits: new segments, checkpoints, and removing what they cover.

use super::{Beside, Done, Member};
use crate::{checkpoint, header::io_error, log::Log};
use luthier_env::DiskFile;
use luthier_store::Result;
use std::io;

/// Puts leave one part in so many of a segment to deletions, for when the disk has no room for another.
const RESERVE: u64 = 16;

impl Member {
    /// Sees to it that the next record finds room, before anything is promised.
    pub(super) async fn make_room(&mut self, length: usize) -> Result<()> {
        if self.has_room(length) {
            if self.ahead.is_none() && !self.has_room(self.with_reserve(length)) {
                self.make_ahead();
            }
            return Ok(());
        }
        let made = self.next_segment(self.with_reserve(length)).await;
        made.map_err(|e| io_error("write", "the next segment of the log", e))
    }

    pub(super) fn has_room(&self, length: usize) -> bool {
        self.log.fits(self.with_reserve(length))
    }

    fn with_reserve(&self, length: usize) -> usize {
        length + (self.options.segment / RESERVE) as usize
    }

    pub(super) async fn next_segment(&mut self, length: usize) -> io::Result<()> {
        let next = self.make_segment(length).await?;
        self.log.advance(next)?;
        self.make_ahead();
        Ok(())
    }

    fn make_ahead(&mut self) {
        self.ahead = Some(self.beside("segment", self.log.next(self.options.segment, 0)));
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
        let files = self.files.clone();
        self.env.thread(format!("store {name}"), async move {
            let _locked = files;
            work()
        })
    }

    /// Frees compacted history.
    pub(super) fn reclaim(&self) {
        let (env, machine) = (self.env.clone(), self.machine.clone());
        self.env
            .thread("store reclaim", async move { machine.reclaim(&env).await })
            .detach();
    }

    /// Begins a checkpoint when the log has grown beyond what the state is worth, or somebody wants one.
    pub(super) fn begin_checkpoint(&mut self) {
        let worth = self.options.log.max(self.machine.status().bytes);
        let due = self.node.place().index > self.checkpointed && self.log.length() >= worth;
        if self.checkpoint.is_some() || !due && self.want_checkpoint.is_empty() {
            return;
        }
        let (place, segment) = (self.node.place().clone(), self.log.oldest());
        let (files, state, index) = (self.files.clone(), self.machine.state(), place.index);
        self.checkpointed = index;
        let write = checkpoint::write_in_background(self.env.clone(), files, place, segment, state);
        let (done, waiting) = (self.done.clone(), std::mem::take(&mut self.want_checkpoint));
        let work = async move {
            let written = write
                .await
                .map_err(|e| io_error("write", "a checkpoint", e));
            let _ = done.send(Done::Checkpoint(written.clone().map(|()| index)));
            for answer in waiting {
                let _ = answer.send(written.clone());
            }
        };
        self.checkpoint = Some(self.env.thread("store checkpoint", work));
    }

    /// With a checkpoint in place, what it covers can go.
    pub(super) fn checkpointed(&mut self, written: Result<u64>) {
        self.checkpoint = None;
        match written {
            Ok(index) => self.sweep(index),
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
