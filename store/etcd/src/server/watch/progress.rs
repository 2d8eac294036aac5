//! Telling a client how far its watches have seen.

use super::{ALL, Report, Talk};
use luthier_store::{self as store, Revision, Store};

impl Talk {
    /// Has the store's watches say how far they have seen.
    pub(super) fn ask(&mut self) {
        if self.asking.is_some() {
            self.again = true;
            return;
        }
        let core = self.core.clone();
        self.asking = Some(Box::pin(async move {
            core.store.progress().await.inspect(|()| core.feeds.hurry())
        }));
    }

    pub(super) fn ask_all(&mut self) {
        for known in self.known.values_mut() {
            known.report = Report::Stream;
        }
        (self.waiting, self.seen_by_all) = (self.known.len(), None);
        self.ask();
    }

    pub(super) async fn all_have_begun(&mut self) -> bool {
        if let Some(last) = self.known.values().filter_map(|k| k.ahead).max() {
            if !self.core.status().await.is_ok_and(|s| s.revision >= last) {
                return false;
            }
            self.known.values_mut().for_each(|k| k.ahead = None);
        }
        true
    }

    pub(super) fn give_up_progress(&mut self) {
        let all = self.known.values_mut();
        all.for_each(|k| k.report = Report::Nothing);
        (self.waiting, self.seen_by_all) = (0, None);
    }

    pub(super) fn asked(&mut self, asked: store::Result<()>) {
        self.asking = None;
        if let Err(error) = asked {
            // the client asks again, or does without
            tracing::debug!(%error, "the store does not report progress");
            self.give_up_progress();
        } else if std::mem::take(&mut self.again) {
            self.ask();
        }
    }

    /// A watch has seen everything up to `at`.
    pub(super) fn progressed(&mut self, id: i64, at: Revision) {
        let Some(known) = self.known.get_mut(&id) else {
            return;
        };
        match std::mem::replace(&mut known.report, Report::Nothing) {
            Report::Nothing => {} // somebody else wanted to know
            Report::Quiet => self.send(self.response(id, at)),
            Report::Stream => {
                self.waiting -= 1;
                self.seen_by_all = Some(self.seen_by_all.map_or(at, |all| all.min(at)));
                self.answer_progress();
            }
        }
    }

    pub(super) fn answer_progress(&mut self) {
        if self.waiting == 0
            && let Some(at) = self.seen_by_all.take()
        {
            match at < self.furthest {
                true => self.ask_all(),
                false => self.send(self.response(ALL, at)),
            }
        }
    }

    /// Lets those hear from us for which nothing has happened.
    pub(super) fn remind(&mut self) {
        let mut any = false;
        for known in self.known.values_mut().filter(|k| k.notify) {
            if !std::mem::take(&mut known.told) && known.report == Report::Nothing {
                known.report = Report::Quiet;
                any = true;
            }
        }
        if any {
            self.ask();
        }
    }
}
