//! Work on the disk that runs beside the commits: new segments, checkpoints, and removing what they cover.

use super::{Beside, Done, Member, SLACK};
use crate::{
    checkpoint,
    entries::CHANGE,
    header::io_error,
    letter::Proposal,
    log::{self, Log},
};
use futures::{TryFutureExt, future::OptionFuture};
use luthier_env::{DiskFile, Task};
use luthier_store::{Command, Error, ErrorKind, Result};
use std::{io, sync::atomic::Ordering, time::Duration};

/// Puts leave one part in so many of a segment to deletions, for when the disk has no room for another.
const RESERVE: u64 = 16;
/// How long a member that stops lets a checkpoint go on.
const GRACE: Duration = Duration::from_secs(1);
/// A checkpoint that failed is not tried again for so long, unless the state shrinks to half.
const BACKOFF: Duration = Duration::from_secs(5);

/// Renewals add nothing to the state, but would leave no room for those who make some.
pub(super) fn may_use_reserve(command: &Command) -> bool {
    command.growth() == 0 && !matches!(command, Command::Renew(_))
}

impl Member {
    /// Sees to it that the next record finds room, before anything is promised.
    pub(super) async fn make_room(&mut self, length: usize) -> Result<()> {
        if self.has_room(length) {
            self.look_ahead(length);
            return Ok(());
        }
        let made = self.next_segment(self.with_reserve(length)).await;
        made.map_err(|e| io_error("write", "the next segment of the log", e))
    }

    /// Keeps those that may use the reserve. The others come again.
    pub(super) fn keep_deletions(&self, proposals: &mut Vec<Proposal>) {
        proposals.retain(|p| {
            p.kind == CHANGE || Command::decode(p.data.clone()).is_ok_and(|c| may_use_reserve(&c))
        });
        let length: usize = proposals.iter().map(|p| p.data.len() + SLACK).sum();
        // half of the reserve is for what else comes before the next record
        if !self.log.fits(length + self.with_reserve(0) / 2) {
            proposals.clear();
        }
    }

    pub(super) fn has_room(&self, length: usize) -> bool {
        self.log.fits(self.with_reserve(length))
    }

    /// Whether the segment is nearly full, and nobody makes the next.
    pub(super) fn needs_ahead(&self, length: usize) -> bool {
        self.ahead.is_none() && !self.has_room(self.with_reserve(length))
    }

    fn with_reserve(&self, length: usize) -> usize {
        length + (self.options.segment / RESERVE) as usize
    }

    pub(super) async fn next_segment(&mut self, length: usize) -> io::Result<()> {
        let next = self.make_segment(length).await;
        self.disk_full = next.is_err();
        self.log.advance(next?)?;
        self.make_ahead();
        Ok(())
    }

    /// Not on a full disk, where a checkpoint needs what room there is.
    pub(super) fn look_ahead(&mut self, length: usize) {
        if self.needs_ahead(length) && !self.disk_full {
            self.make_ahead();
        }
    }

    fn make_ahead(&mut self) {
        self.ahead = Some(self.begin_segment(0));
    }

    fn begin_segment(&self, length: usize) -> Beside<Box<dyn DiskFile>> {
        let make = self.log.next(self.options.segment, length);
        let awaited = self.awaits_segment.clone();
        self.beside("segment", async move { make(&awaited) })
    }

    pub(super) async fn make_segment(&mut self, length: usize) -> io::Result<Box<dyn DiskFile>> {
        self.awaits_segment.store(true, Ordering::Relaxed);
        let next = self.await_segment(length).await;
        self.awaits_segment.store(false, Ordering::Relaxed);
        next
    }

    async fn await_segment(&mut self, length: usize) -> io::Result<Box<dyn DiskFile>> {
        let next = match self.ahead.take() {
            // a failure is old news: the disk may have room by now
            Some(made) => made.await.ok().and_then(io::Result::ok),
            None => None,
        };
        match next {
            Some(next) if next.len()? >= Log::needs(length) => Ok(next),
            // none was made ahead, or it is too small for a record beyond the usual size
            _ => self.begin_segment(length).await.map_err(io::Error::other)?,
        }
    }

    fn beside<T: Send + 'static>(
        &self,
        name: &str,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> Beside<T> {
        let files = self.files.clone();
        self.env.thread(format!("store {name}"), async move {
            let _locked = files;
            work.await
        })
    }

    /// Runs `work` on a thread, and tells the member how it ended: by `lost` if it panicked or found no thread.
    pub(super) fn report(
        &self,
        name: &'static str,
        work: impl Future<Output = Done> + Send + 'static,
        lost: impl FnOnce(Error) -> Done + Send + 'static,
    ) -> Task<()> {
        let (running, done) = (
            self.env.thread(format!("store {name}"), work),
            self.done.clone(),
        );
        self.env.spawn("store report", async move {
            let lost = |e| lost(Error::new(ErrorKind::Unavailable, name).with_source(e));
            let _ = done.send(running.await.unwrap_or_else(lost));
        })
    }

    /// Waits until nothing but the member has the directory.
    pub(super) async fn end_work_beside(&mut self) {
        if let Some(written) = &mut self.checkpoint
            && self.env.timeout(GRACE, written).await.is_ok()
        {
            self.checkpoint = None;
        }
        self.files.abandoned.cancel();
        OptionFuture::from(self.checkpoint.take()).await;
        OptionFuture::from(self.arrival.take()).await;
        OptionFuture::from(self.ahead.take()).await;
        OptionFuture::from(self.sweep.take()).await;
    }

    /// Whether the log has grown beyond what the state is worth, or has old segments whose room is needed.
    fn checkpoint_is_due(&self) -> bool {
        let (length, bytes) = (self.log.length(), || self.machine.status().bytes);
        let cramped = self.disk_full && self.log.oldest() < self.log.newest();
        self.node.place().index > self.checkpointed
            && (cramped || length >= self.options.log)
            && length >= bytes()
            && self
                .setback
                .is_none_or(|(until, then)| self.env.now() >= until || bytes() < then / 2)
    }

    /// Begins a checkpoint when one is due or wanted.
    pub(super) fn begin_checkpoint(&mut self) {
        if self.checkpoint.is_some() || self.want_checkpoint.is_empty() && !self.checkpoint_is_due()
        {
            return;
        }
        let (place, segment) = (self.node.place().clone(), self.log.oldest());
        let (files, state, index) = (self.files.clone(), self.machine.state(), place.index);
        let bytes = state.status().bytes;
        let write = checkpoint::write_in_background(self.env.clone(), files, place, segment, state);
        let waiting = std::mem::take(&mut self.want_checkpoint);
        let work = async move {
            let written = write
                .await
                .map_err(|e| io_error("write", "a checkpoint", e));
            for answer in waiting {
                let _ = answer.send(written.clone());
            }
            Done::Checkpoint(written.map(|()| index), bytes)
        };
        self.checkpoint =
            Some(self.report("checkpoint", work, move |e| Done::Checkpoint(Err(e), bytes)));
    }

    /// With a checkpoint in place, what it covers can go.
    pub(super) fn checkpointed(&mut self, written: Result<u64>, bytes: u64) {
        self.setback = written.is_err().then(|| (self.env.now() + BACKOFF, bytes));
        self.checkpoint = None;
        match written {
            Ok(index) => {
                self.checkpointed = index;
                self.sweep(index);
            }
            // the log has everything
            Err(e) => tracing::warn!(error = %e, "no checkpoint could be written"),
        }
    }

    /// Removes what a checkpoint at `index` covers.
    pub(super) fn sweep(&mut self, index: u64) {
        self.log.forget(index);
        let (disk, oldest) = (self.files.disk.clone(), self.log.oldest());
        let earlier = OptionFuture::from(self.sweep.take());
        let remove = async move {
            earlier.await;
            let mut old = checkpoint::list(&*disk)?;
            old.retain(|n| *n < checkpoint::name(index, 0));
            log::remove_before(&*disk, oldest)?;
            old.iter().try_for_each(|name| disk.remove(name))?;
            disk.sync()
        };
        let remove = remove.inspect_err(
            |error| tracing::warn!(%error, "old files stay until the next checkpoint"),
        );
        self.sweep = Some(self.beside("sweep", remove));
    }
}
