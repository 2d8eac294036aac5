//! The only stop that an agent makes without a verdict: that of a run past its deadline.

use super::{BACKOFF, Runs};
use crate::fleet::{
    status::Observation,
    work::{Spec, State},
};
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use luthier_env::error_chain;
use std::{convert::Infallible, pin::pin, time::Duration};

/// The time that the servers get to extend a deadline that has passed.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

impl<W: Spec> Runs<W> {
    pub(in crate::fleet::agent) async fn enforce_deadlines(&self) -> Infallible {
        let mut saving = pin!(self.deadlines.keep_saved());
        let mut stops = FuturesUnordered::new();
        loop {
            luthier_env::select! {
                never = &mut saving => match never {},
                Some(()) = stops.next() => {}
                due = self.deadlines.next_due() => stops.push(self.end_overdue(due)),
            }
        }
    }

    async fn end_overdue(&self, due: Vec<String>) {
        // A run whose step is slow may have missed an update. The verdicts set the deadlines.
        let queries = due.iter().map(|id| self.report(id, Observation::Overdue));
        let _ = self.env.timeout(QUERY_TIMEOUT, join_all(queries)).await;

        // The supervisor reports a driver that cannot list, and that may still be able to stop.
        let mut listed = self.list().await.unwrap_or_default();
        let stops =
            due.iter()
                .filter_map(|id| match listed.remove(id).unwrap_or(State::Starting) {
                    State::Exited(_) => None,
                    state => self
                        .deadlines
                        .begin_stop(id, state)
                        .then(|| self.stop_overdue(id)),
                });
        join_all(Vec::from_iter(stops)).await;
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
            self.env.sleep(backoff.next_delay()).await;
        }
        self.deadlines.end_stop(id);
        self.changed.notify_one();
    }
}
