//! The only stop that an agent makes without a verdict: that of a run past its deadline.

use super::{BACKOFF, Runs};
use crate::fleet::{
    status::Observation,
    work::{Spec, State},
};
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use luthier_env::error_chain;
use std::{collections::BTreeMap, convert::Infallible, pin::pin, time::Duration};

/// The time that the servers get to extend a deadline that has passed.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that a driver which cannot list gets to recover, since a stop discards a timely exit.
const LIST_PATIENCE: Duration = Duration::from_secs(30);

impl<W: Spec> Runs<W> {
    pub(in crate::fleet::agent) async fn enforce_deadlines(&self) -> Infallible {
        let mut saving = pin!(self.deadlines.keep_saved());
        let interrupted = self.deadlines.stopping();
        let mut resumed: FuturesUnordered<_> =
            interrupted.iter().map(|id| self.stop_overdue(id)).collect();
        let mut stops = FuturesUnordered::new();
        loop {
            luthier_env::select! {
                never = &mut saving => match never {},
                Some(()) = resumed.next() => {}
                Some(()) = stops.next() => {}
                due = self.deadlines.next_due() => stops.push(self.end_overdue(due)),
            }
        }
    }

    async fn end_overdue(&self, mut due: Vec<String>) {
        // A run whose step is slow may have missed an update. The verdicts set the deadlines.
        let queries = due.iter().map(|id| self.report(id, Observation::Overdue));
        let _ = self.env.timeout(QUERY_TIMEOUT, join_all(queries)).await;

        // The supervisor reports a driver that cannot list, and that may still be able to stop.
        let mut listed = self.list_patiently().await.unwrap_or_default();
        due.retain(|id| match listed.remove(id).unwrap_or(State::Starting) {
            State::Exited(_) => false,
            state => self.deadlines.begin_stop(id, state),
        });
        if !due.is_empty() {
            self.deadlines.save_stops().await;
        }
        join_all(due.iter().map(|id| self.stop_overdue(id))).await;
    }

    async fn list_patiently(&self) -> Option<BTreeMap<String, State>> {
        let end = self.env.now() + LIST_PATIENCE;
        let mut backoff = BACKOFF;
        loop {
            let listed = self.list().await.ok();
            let now = self.env.now();
            if listed.is_some() || now >= end {
                return listed;
            }
            self.env.sleep(backoff.next_delay().min(end - now)).await;
        }
    }

    async fn stop_overdue(&self, id: &str) {
        tracing::info!(
            run = id,
            "the agent stops the run, whose deadline has passed"
        );
        let mut backoff = BACKOFF;
        while self.deadlines.has_passed(id)
            && let Err(error) = self.stop(id).await
        {
            tracing::warn!(error = error_chain(&error), "a run outlasts its deadline");
            self.report_unlisted(id).await;
            self.env.sleep(backoff.next_delay()).await;
        }
        self.deadlines.end_stop(id);
        self.changed.notify_one();
        self.report_unlisted(id).await;
    }

    /// Reports that the run was not seen to exit in time, if the supervisor has no list to do so.
    async fn report_unlisted(&self, id: &str) {
        if self.is_driver_failing() {
            // If this fails, the next attempt to stop or the next list leads to another report.
            let _ = self.report(id, Observation::Listed(State::Starting)).await;
        }
    }
}
