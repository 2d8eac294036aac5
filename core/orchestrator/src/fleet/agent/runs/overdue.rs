//! The stop of a run past its deadline, which needs no verdict.

use super::{BACKOFF, Runs};
use crate::fleet::{
    protocol::{Observation, Verdict},
    work::{Spec, State},
};
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use luthier_env::error_chain;
use std::{convert::Infallible, pin::pin, time::Duration};

/// The time that the servers get to extend a deadline that has passed.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two attempts to learn the state of a run that is due.
const RECHECK_DELAY: Duration = Duration::from_secs(5);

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

    /// A stop discards an exit that is not yet reported. So a run is stopped only once the driver has
    /// listed it as not exited, or a server no longer waits for its exit.
    async fn end_overdue(&self, due: Vec<String>) {
        let unwanted = join_all(due.iter().map(|id| self.is_exit_unwanted(id))).await;
        // The supervisor reports a driver that cannot list, and that may still be able to stop.
        let listed = self.list().await.ok();

        let recheck = self.env.now() + RECHECK_DELAY;
        let mut stopping = vec![];
        for (id, is_unwanted) in due.iter().zip(unwanted) {
            let state = listed.as_ref().and_then(|listed| listed.get(id).cloned());
            match state.unwrap_or(State::Starting) {
                _ if listed.is_none() && !is_unwanted => self.deadlines.postpone(id, recheck),
                State::Exited(_) => {}
                state => stopping.extend(self.deadlines.begin_stop(id, state).then_some(id)),
            }
        }
        if !stopping.is_empty() {
            self.deadlines.save_stops().await;
        }
        join_all(stopping.into_iter().map(|id| self.stop_overdue(id))).await;
    }

    /// Asks a server about a run that is due. The verdict also sets the deadline, since a run whose
    /// step is slow may have missed an update.
    async fn is_exit_unwanted(&self, id: &str) -> bool {
        let query = self.report(id, Observation::Overdue);
        let verdict = self.env.timeout(QUERY_TIMEOUT, query).await;
        matches!(verdict, Ok(Ok(Verdict::Stop)))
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
