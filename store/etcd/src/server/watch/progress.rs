//! Watch progress notifications.

use super::{ALL_WATCHES, ProgressReason, WatchStream};
use luthier_store::{self as store, Revision, Store};

impl WatchStream {
    /// Requests a progress notification from all of the store's watches.
    pub(super) fn request_progress(&mut self) {
        if self.progress_call.is_some() {
            self.repeat_progress_call = true;
            return;
        }
        let core = self.core.clone();
        self.progress_call = Some(Box::pin(async move {
            core.store.progress().await.inspect(|()| core.feeds.flush())
        }));
    }

    pub(super) fn request_stream_progress(&mut self) {
        for watch in self.watches.values_mut() {
            watch.progress_reason = ProgressReason::Stream;
        }
        (self.waiting, self.min_reported) = (self.watches.len(), None);
        self.request_progress();
    }

    pub(super) async fn all_have_started(&mut self) -> bool {
        if let Some(last) = self
            .watches
            .values()
            .filter_map(|watch| watch.future_start)
            .max()
        {
            if !self.core.status().await.is_ok_and(|s| s.revision >= last) {
                return false;
            }
            self.watches
                .values_mut()
                .for_each(|watch| watch.future_start = None);
        }
        true
    }

    pub(super) fn cancel_progress(&mut self) {
        let all = self.watches.values_mut();
        all.for_each(|watch| watch.progress_reason = ProgressReason::NotNeeded);
        (self.waiting, self.min_reported) = (0, None);
    }

    pub(super) fn on_progress_call_done(&mut self, result: store::Result<()>) {
        self.progress_call = None;
        if let Err(error) = result {
            // The client can repeat its request.
            tracing::debug!(%error, "progress request to the store failed");
            self.cancel_progress();
        } else if std::mem::take(&mut self.repeat_progress_call) {
            self.request_progress();
        }
    }

    /// Handles the store's notification that watch `id` has seen everything up to `at`.
    pub(super) fn on_progress(&mut self, id: i64, at: Revision) {
        let Some(watch) = self.watches.get_mut(&id) else {
            return;
        };
        match std::mem::replace(&mut watch.progress_reason, ProgressReason::NotNeeded) {
            ProgressReason::NotNeeded => {} // Requested by another stream or watch.
            ProgressReason::Idle => self.send(self.response(id, at)),
            ProgressReason::Stream => {
                self.waiting -= 1;
                self.min_reported = Some(self.min_reported.map_or(at, |all| all.min(at)));
                self.send_stream_progress();
            }
        }
    }

    pub(super) fn send_stream_progress(&mut self) {
        if self.waiting == 0
            && let Some(at) = self.min_reported.take()
        {
            if at < self.max_revision {
                self.request_stream_progress();
            } else {
                self.send(self.response(ALL_WATCHES, at));
            }
        }
    }

    /// Requests periodic progress notifications for the watches that were idle.
    pub(super) fn notify_idle_watches(&mut self) {
        let mut any = false;
        for watch in self
            .watches
            .values_mut()
            .filter(|watch| watch.progress_notify)
        {
            if !std::mem::take(&mut watch.sent_events)
                && watch.progress_reason == ProgressReason::NotNeeded
            {
                watch.progress_reason = ProgressReason::Idle;
                any = true;
            }
        }
        if any {
            self.request_progress();
        }
    }
}
