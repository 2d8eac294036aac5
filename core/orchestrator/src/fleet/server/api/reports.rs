//! The application of agents' reports to the store.
//!
//! A verdict comes from a linearizable read, and is returned only once its change is stored. The
//! changes of a batch share a transaction. If that fails, each report is applied alone, so that a
//! contended or damaged work holds up no other.

use super::{Api, pages};
use crate::fleet::{
    error::{Error, ErrorKind, Result},
    names::{RunId, check_name},
    protocol::{MAX_BATCH_REPORTS, Observation, Outcome, Process, Report, Verdict},
    server::{
        backend::Servers,
        records::{WORK, decode, write_entry},
    },
    spec::Json,
    status::{Entry, Event, Received, Stamp, Trouble},
    work::Spec,
};
use futures::future::{join_all, try_join_all};
use luthier_env::error_chain;
use luthier_membership::{AgentId, MachineState, Permit};
use luthier_store::{Compare, KeyRange, Op, RangeRequest, Revision, Txn};
use std::{borrow::Cow, collections::BTreeSet};

/// The size of the entries after which a transaction takes no more. etcd accepts 1.5 MiB.
const MAX_TXN_BYTES: usize = 512 << 10;
const MAX_PEER_BYTES: usize = 200;

/// The effect of a report, before it is stored.
struct Decision<'a> {
    verdict: Verdict<Json>,
    write: Option<Write<'a>>,
    /// The line for the log, once the write has succeeded.
    event: Option<Cow<'static, str>>,
}

struct Write<'a> {
    name: &'a str,
    unchanged: Compare,
    op: Op,
}

/// A transaction that changes each work at most once.
struct Batch<'a> {
    txn: Txn,
    names: BTreeSet<&'a str>,
    bytes: usize,
}

impl<W: Spec> Api<W> {
    /// Applies one report.
    pub(super) async fn report(
        &self,
        agent: &AgentId,
        process: Process,
        report: &Report,
    ) -> Result<Verdict<Json>> {
        loop {
            let permit = self.agents.permit(agent, process).await?;
            let mut decision = self.decide(&permit, report).await?;
            let mut batch = Batch::new(&permit);
            if batch.add(&mut decision) && self.commit(batch).await? {
                return Ok(decision.conclude(&permit, report));
            }
        }
    }

    /// Applies reports on different runs, and returns their outcomes in the same order. If the
    /// agent `takes_pages`, those whose verdicts would exceed a page are left out, and have no effect.
    pub(super) async fn report_all(
        &self,
        agent: &AgentId,
        process: Process,
        reports: &[Report],
        takes_pages: bool,
    ) -> Result<Vec<Outcome>> {
        if reports.len() > MAX_BATCH_REPORTS {
            let why = format!("a batch has at most {MAX_BATCH_REPORTS}");
            return Err(Error::new(ErrorKind::Invalid, "apply", "the reports", why));
        }
        let permit = &self.agents.permit(agent, process).await?;

        let mut decided = join_all(reports.iter().map(|it| self.decide(permit, it))).await;
        if takes_pages {
            let sizes = decided
                .iter()
                .map(|it| it.as_ref().map_or(0, |it| spec_bytes(&it.verdict)));
            decided.truncate(pages::fitting(sizes));
        }

        let mut batch = Batch::new(permit);
        let mut decisions = vec![];
        for decided in decided {
            let mut decision = isolate(decided)?.ok();
            decisions.push(decision.take_if(|it| batch.add(it)));
        }
        let is_stored = isolate(self.commit(batch).await)?.unwrap_or(false);

        let outcomes = decisions
            .into_iter()
            .zip(reports)
            .map(|(decision, report)| async move {
                match decision.filter(|_| is_stored) {
                    Some(decision) => Ok(Ok(decision.conclude(permit, report))),
                    None => isolate(Box::pin(self.report(agent, process, report)).await),
                }
            });
        try_join_all(outcomes).await
    }

    async fn decide<'a>(&self, permit: &Permit<'_>, report: &'a Report) -> Result<Decision<'a>> {
        // The verdict on unknown work is the same as on another agent's, so it discloses nothing.
        let Some(id) = RunId::parse(&report.run).filter(|id| check_name(id.name).is_ok()) else {
            return Ok(Decision::unchanged(Verdict::Stop));
        };
        let read = RangeRequest::new(KeyRange::one(format!("{WORK}{}", id.name)));
        let mut found = self.store.range(read).await.map_err(Error::store)?;
        let Some(kv) = found.kvs.pop() else {
            return Ok(Decision::unchanged(Verdict::Stop));
        };
        let mut entry: Entry<W> = decode(&kv)?;
        if entry.uid(kv.created) != id.uid {
            return Ok(Decision::unchanged(Verdict::Stop));
        }

        let agent = permit.name;
        let was_bound = entry.status.is_bound_to(agent);
        let mut has_changed = false;
        if entry.status.is_in_doubt(&report.observation) {
            let earlier = self.servers.earlier().await.map_err(Error::store)?;
            has_changed = !earlier.is_empty() && entry.apply(Event::Exposed(agent)).must_store;
        }
        // Otherwise a drain could seem complete, and a run begin before the leader has held it.
        if entry.status.waits_at_home() && self.agents.is_draining(agent).await? {
            has_changed |= entry
                .apply(Event::Troubled(agent, Trouble::Draining))
                .must_store;
        }
        let is_agent_to_blame = matches!(report.observation, Observation::StartFailed(_))
            && self.agents.state_by_runs(agent).await? != MachineState::Healthy;
        let stamp = Stamp {
            epoch: permit.epoch.0,
            sequence: report.sequence,
        };
        let time = self.monitor.time().map_err(Error::membership)?;
        let received = Received {
            agent,
            is_legacy: !report.takes_updates,
            takes_terms: report.takes_terms,
            fence: self.fence_at(found.revision),
            is_past_deadline: report.is_past_deadline,
            is_agent_to_blame,
            blames_machine: report.blames_machine,
            updated_to: report.updated_to,
            run: id.run,
            stamp,
            observation: &report.observation,
            exit_message: report.exit_message.as_deref().unwrap_or_default(),
            detail: report.detail.as_ref(),
            time,
        };
        let mut effects = entry.apply(Event::Reported(&received));
        if let Some(terms) = effects
            .verdict
            .terms_mut()
            .filter(|it| !it.peers.is_empty())
        {
            Box::pin(self.agents.add_addresses(&mut terms.peers)).await?;
        }
        if !effects.must_store && !has_changed {
            return Ok(Decision::unchanged(effects.verdict));
        }

        let write = Write {
            name: id.name,
            unchanged: Compare::modified(kv.key, kv.modified),
            op: write_entry(id.name, &entry).map_err(Error::store)?,
        };
        let event = match (was_bound, entry.status.is_bound_to(agent)) {
            (false, true) => Some("the run is taken back"),
            (true, false) => Some("the run has ended"),
            _ => None,
        };
        Ok(Decision {
            verdict: effects.verdict,
            write: Some(write),
            event: effects.decision.map(Cow::from).or(event.map(Cow::from)),
        })
    }

    /// Returns the fence of a run that begins after the store has reached `revision`.
    ///
    /// Raft skips the revisions that a restore has lost. The user's store may repeat them, but its
    /// restore has a number that is above the time in microseconds, and so above all lost fences.
    fn fence_at(&self, revision: Revision) -> u64 {
        match self.servers {
            Servers::Raft(_) => revision.0,
            Servers::Plugged(_) => revision.0.saturating_add(self.restored),
        }
    }

    /// Returns `false` after a conflict.
    async fn commit(&self, batch: Batch<'_>) -> Result<bool> {
        if batch.names.is_empty() {
            return Ok(true);
        }
        let response = self.store.txn(batch.txn).await;
        Ok(response.map_err(Error::store)?.succeeded)
    }
}

fn spec_bytes(verdict: &Verdict<Json>) -> usize {
    match verdict {
        Verdict::Start(spec) | Verdict::Update(_, spec) => spec.get().len(),
        Verdict::Timed(_, verdict) => spec_bytes(verdict),
        Verdict::StartWith(terms, spec) => spec.get().len() + terms.peers.len() * MAX_PEER_BYTES,
        Verdict::Keep | Verdict::Stop | Verdict::Release(_) => 0,
    }
}

/// Separates the failure of one work, as the inner error, from one of the whole request.
fn isolate<T>(result: Result<T>) -> Result<Result<T, (ErrorKind, String)>> {
    match result {
        Err(error) if *error.kind() == ErrorKind::Failed => {
            Ok(Err((ErrorKind::Failed, error_chain(&error))))
        }
        result => result.map(Ok),
    }
}

impl Decision<'_> {
    fn unchanged(verdict: Verdict<Json>) -> Self {
        Self {
            verdict,
            write: None,
            event: None,
        }
    }

    /// Logs a decision that is stored, and releases its verdict.
    fn conclude(self, permit: &Permit<'_>, report: &Report) -> Verdict<Json> {
        if let Some(event) = self.event {
            let Report {
                run, observation, ..
            } = report;
            tracing::info!(%run, agent = permit.name, ?observation, "{event}");
        }
        self.verdict
    }
}

impl<'a> Batch<'a> {
    fn new(permit: &Permit<'_>) -> Self {
        Self {
            txn: permit.txn(),
            names: BTreeSet::new(),
            bytes: 0,
        }
    }

    /// Takes the write of `decision`. Returns `false` if it does not fit, which voids the decision.
    fn add(&mut self, decision: &mut Decision<'a>) -> bool {
        let Some(write) = decision.write.take() else {
            return true;
        };
        if self.bytes >= MAX_TXN_BYTES || !self.names.insert(write.name) {
            return false;
        }
        if let Op::Put(put) = &write.op {
            self.bytes += put.value.len();
        }
        self.txn.when.push(write.unchanged);
        self.txn.then.push(write.op);
        true
    }
}
