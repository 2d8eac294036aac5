//! Assertions that a process has stopped writing.

use super::{Outcome, Process, Write};
use crate::{Request, Result, TestCluster, report::failure};
use luthier_env::lock;
use luthier_macros::compiled_once;
use std::{collections::BTreeMap, time::Duration};

/// An assertion ends early once it has this many writes to report.
const MAX_REPORTED_WRITES: usize = 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl TestCluster {
    /// Waits for `duration`, and checks that `process` sends no write meanwhile. Call it once the
    /// cluster has [settled](Self::settle), to find a loop that never does.
    ///
    /// Events and the renewal of Leases are ignored. A write counts even if it is rejected or
    /// changes nothing. For an operator that applies its objects again at every resync, use
    /// [`assert_no_changes`](Self::assert_no_changes).
    ///
    /// # Errors
    /// Lists the writes by frequency. Also fails if the silence of the process would prove nothing:
    /// if it is down, restarts, reaches no master, has never sent a request, or is forbidden to
    /// list or watch a resource.
    #[compiled_once]
    pub async fn assert_no_writes(&self, process: &Process, duration: Duration) -> Result {
        self.assert_quiet(process, duration, |_| true).await
    }

    /// Checks as [`assert_no_writes`](Self::assert_no_writes) does, but allows writes that are
    /// rejected or change nothing.
    ///
    /// In virtual time without `interpose!()`, this can miss a status that is rewritten with
    /// `Timestamp::now()`: the system clock hardly moves, so the write may change nothing.
    ///
    /// # Errors
    /// As for `assert_no_writes`.
    #[compiled_once]
    pub async fn assert_no_changes(&self, process: &Process, duration: Duration) -> Result {
        self.assert_quiet(process, duration, has_changed).await
    }

    async fn assert_quiet(
        &self,
        process: &Process,
        duration: Duration,
        counts: fn(&Write) -> bool,
    ) -> Result {
        let (env, name, ledger) = (self.env(), process.name(), &process.0.ledger);
        let (started, starts) = (env.now(), process.starts());
        let earlier = lock(ledger).sent;
        let mut found = BTreeMap::new();
        loop {
            let is_running = {
                let ledger = lock(ledger);
                let new = ledger
                    .writes
                    .iter()
                    .rev()
                    .take_while(|w| w.number > earlier);
                let counted = new.filter(|write| !write.is_event && counts(write));
                found.extend(counted.map(|write| (write.number, write.clone())));
                ledger.running.is_some() && ledger.starts == starts
            };
            let is_up = is_running && self.shared().reaches_a_master(name);
            let waited = env.now() - started;
            if is_up && waited < duration && found.len() < MAX_REPORTED_WRITES {
                env.sleep(CHECK_INTERVAL.min(duration - waited)).await;
            } else if !found.is_empty() {
                return Err(failure(report(name, waited, found.into_values().collect())));
            } else {
                let has_sent_request = lock(ledger).has_sent_request;
                let cause = match self.forbidden_read(process) {
                    _ if !is_running => "it is down or was restarted".to_owned(),
                    _ if !is_up => "it is partitioned, or no master is running".to_owned(),
                    _ if !has_sent_request => format!("it {}", lock(ledger).silence()),
                    Some(request) => format!("it cannot see its objects:\n  {request}"),
                    None => return Ok(()),
                };
                return Err(failure(format!(
                    "cannot tell whether {name:?} has settled: {cause}"
                )));
            }
        }
    }

    /// Returns a forbidden list or watch that the running instance keeps trying. Its backoff may
    /// outlast an assertion, so earlier attempts count too. A single one may be a probe.
    fn forbidden_read(&self, process: &Process) -> Option<Request> {
        let (name, since) = (process.name(), lock(&process.0.ledger).started_at);
        let (traffic, mut refusals) = (self.faults().traffic().lock(), BTreeMap::new());
        let is_read = |r: &&Request| {
            r.actor == name && r.time >= since && matches!(&*r.verb, "list" | "watch")
        };
        for request in traffic.log.iter().filter(is_read) {
            let key = (&request.verb, &request.resource, &request.namespace);
            let earlier = refusals.remove(&key).map_or(0, |(count, _)| count);
            if request.status == Some(403) {
                refusals.insert(key, (earlier + 1, request));
            }
        }
        let found = refusals.into_values().find(|(count, _)| *count > 1);
        found.map(|(_, last)| last.clone())
    }
}

fn has_changed(write: &Write) -> bool {
    matches!(write.outcome, Outcome::Accepted { changed: true, .. })
}

fn report(process: &str, waited: Duration, writes: Vec<Write>) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for write in &writes {
        let outcome = match write.outcome {
            Outcome::Accepted { changed: true, .. } => String::new(),
            Outcome::Accepted { .. } => " (changed nothing)".to_owned(),
            Outcome::Rejected(status) => format!(" (rejected with {status})"),
            Outcome::Unanswered => " (no response yet)".to_owned(),
        };
        *counts
            .entry(format!("{}{outcome}", write.summary))
            .or_default() += 1;
    }
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let total = writes.len();
    let mut lines = vec![format!(
        "the process {process:?} has not settled: {total} writes in {waited:.1?}"
    )];
    let frequent = counts.iter().take(MAX_REPORTED_WRITES);
    lines.extend(frequent.map(|(write, count)| format!("  {count} x {write}")));
    if !writes.iter().any(has_changed) {
        lines.push("If it repeats such writes by design, use `assert_no_changes`".to_owned());
    }
    lines.join("\n")
}
