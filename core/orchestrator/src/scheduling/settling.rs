//! The writes of a plan, from their transactions until their outcomes are known.

use super::{DECISIONS, Host, SchedulingLoop, Workload, planner::Write};
use futures::future::join_all;
use luthier_core::MetricRecorder;
use luthier_env::{Env, error_chain, lock};
use luthier_store::{
    Compare, CompareOp, CompareTarget, Error, ErrorKind, KeyRange, Result, Revision, Txn,
};
use std::{cmp::Reverse, collections::VecDeque};

/// The writes that are sent concurrently. The renewals of leases queue behind them in the store.
const MAX_ROUND_WRITES: usize = 1024;

pub(super) struct Unsettled<W> {
    write: Write<W>,
    txn: Txn,
    /// The number of times that `txn` was sent.
    sent: u32,
    /// Whether it still waits for a round other than the plan's first.
    may_be_withdrawn: bool,
}

impl<W> Unsettled<W> {
    pub(super) fn new(write: Write<W>, txn: Txn) -> Self {
        Self {
            write,
            txn,
            sent: 0,
            may_be_withdrawn: false,
        }
    }
}

/// Sorts a plan of several rounds by priority and then by host, so that an agent gets its share in
/// one message, and reports on it in one.
pub(super) fn arrange<W>(plan: &mut VecDeque<Unsettled<W>>) {
    if plan.len() <= MAX_ROUND_WRITES {
        return;
    }
    plan.make_contiguous().sort_by(|one, other| {
        let [one, other] = [one, other].map(|it| (Reverse(it.write.priority()), &it.write.host));
        one.cmp(&other)
    });
    for later in plan.range_mut(MAX_ROUND_WRITES..) {
        later.may_be_withdrawn = true;
    }
}

impl<W: Workload, H: Host> SchedulingLoop<W, H> {
    pub(super) fn txn(&self, write: &Write<W>) -> Result<Txn> {
        let mut txn = Txn::new();
        if let Some((name, created)) = &write.host {
            let key = KeyRange::one(self.hosts.key(name));
            let created = CompareTarget::Created(*created);
            txn = txn.when(Compare::new(key, CompareOp::Equal, created));
        }
        for (seen, value) in &write.updates {
            txn = txn
                .when(seen.unchanged())
                .then(self.workloads.updating(seen, value)?);
        }
        Ok(txn)
    }

    /// Sends the unsettled writes, and waits until the mirror shows those that were applied.
    ///
    /// # Errors
    /// Fails if the outcome of a write is still unknown.
    pub(super) async fn settle(&self, env: &Env) -> Result<()> {
        while !lock(&self.state).unsettled.is_empty() {
            self.settle_round(env).await?;
        }
        Ok(())
    }

    /// Returns the transactions of the next round, whose writes are then the first unsettled ones.
    fn begin_round(&self, env: &Env) -> Vec<Txn> {
        let state = &mut *lock(&self.state);
        let mut txns = vec![];
        while txns.len() < MAX_ROUND_WRITES
            && let Some(next) = state.unsettled.get_mut(txns.len())
        {
            // An agent may have been cordoned while the earlier rounds were written.
            let has_changed = |host| {
                let current = self.hosts.get(host);
                current.is_none_or(|it| it.revision() > state.hosts_revision)
            };
            if next.may_be_withdrawn && next.write.hosts().any(has_changed) {
                state.planner.failed(env.now(), &next.write);
                state.unsettled.remove(txns.len());
                continue;
            }
            next.may_be_withdrawn = false;
            next.sent = next.sent.saturating_add(1);
            txns.push(next.txn.clone());
        }
        txns
    }

    async fn settle_round(&self, env: &Env) -> Result<()> {
        let txns = self.begin_round(env);
        let results = join_all(txns.into_iter().map(|txn| self.workloads.store.txn(txn))).await;

        let mut unknown = Ok(());
        let mut latest = Revision::default();
        let was_stale = {
            let state = &mut *lock(&self.state);
            let round = Vec::from_iter(state.unsettled.drain(..results.len()));
            for (unsettled, result) in round.into_iter().zip(results) {
                let write = &unsettled.write;
                let repeated = unsettled.sent > 1;
                match result {
                    Ok(response) if response.succeeded => {
                        latest = latest.max(response.revision);
                        state.planner.applied(write);
                        if write.host.is_some() {
                            state.failing.remove(write.name());
                        }
                        log(write, &self.metrics);
                    }
                    Ok(_) => {
                        // The conflict may be with an earlier attempt of this write.
                        state.stale |= repeated;
                        state.fail(
                            env,
                            write,
                            "the workload or its host differs from the mirror",
                        );
                    }
                    Err(error) if may_be_applied(&error, repeated) => {
                        state.unsettled.push_back(unsettled);
                        unknown = Err(error);
                    }
                    Err(error) => state.fail(env, write, &error_chain(&error)),
                }
            }
            // The wait below may be dropped.
            std::mem::replace(&mut state.stale, true)
        };
        if self.workloads.shows(latest).await {
            lock(&self.state).stale = was_stale;
        }
        unknown
    }
}

fn log<W: Workload>(write: &Write<W>, metrics: &MetricRecorder) {
    for (seen, value) in &write.updates {
        let workload = seen.name();
        let decision = match (seen.host(), value.host()) {
            (None, Some(host)) => {
                tracing::info!(workload, host, "bound to the scheduler's choice");
                "bound"
            }
            // Its message has changed, or it has got the room for an update.
            (Some(from), Some(host)) if from == host => continue,
            (Some(from), Some(host)) => {
                tracing::info!(workload, from, host, "moved after failed starts");
                "moved"
            }
            (Some(host), None) if workload == write.name() => {
                tracing::warn!(workload, host, "unbound from a missing host");
                "unbound"
            }
            (Some(host), None) => {
                tracing::info!(workload, host, by = write.name(), "preempted");
                "preempted"
            }
            (None, None) => continue,
        };
        metrics.add(&DECISIONS, [decision], 1);
    }
}

/// Returns whether a write that failed with `error` was perhaps applied, or may yet be.
fn may_be_applied(error: &Error, repeated: bool) -> bool {
    match error.kind() {
        ErrorKind::Indeterminate => true,
        // An earlier attempt would have been rejected too.
        ErrorKind::Invalid | ErrorKind::TooLarge | ErrorKind::Unsupported => false,
        _ => repeated,
    }
}
