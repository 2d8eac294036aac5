//! The loop that takes the timed steps of policies: restarts, deadlines and expiry.

use super::records::write_entry;
use crate::{
    Mirror, Record,
    fleet::{status::Entry, work::Spec},
};
use async_trait::async_trait;
use luthier_core::{ControlLoop, Ctx, Next, Options, Runner, Sources};
use luthier_env::WallTime;
use luthier_store::{Error, Result, Txn};

const MAX_WRITES_IN_FLIGHT: usize = 64;

pub(super) struct Policies<W> {
    work: Mirror<Entry<W>>,
}

impl<W: Spec> Policies<W> {
    pub(super) fn add(runner: &mut Runner, work: Mirror<Entry<W>>) {
        let options = Options::default().with_workers(MAX_WRITES_IN_FLIGHT);
        runner.add(Self { work }, options);
    }
}

#[async_trait]
impl<W: Spec> ControlLoop for Policies<W> {
    /// The name of a work.
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "policies"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        sources.deltas(
            self.work.subscribe_in_turns(),
            |entry: &Record<Entry<W>>| {
                let due = entry.due_in(WallTime::default());
                Vec::from_iter(due.map(|_| entry.name().to_owned()))
            },
        );
    }

    async fn reconcile(&self, cx: &Ctx, name: &String) -> Result<Next> {
        let Some(seen) = self.work.get(name) else {
            return Ok(Next::Done);
        };
        let now = cx.env.wall();
        let Some(wait) = seen.due_in(now) else {
            return Ok(Next::Done);
        };
        if !wait.is_zero() {
            return Ok(Next::After(wait));
        }

        let mut entry = seen.value().clone();
        entry.advance(now);

        // This write, or the one that it conflicts with, causes the next reconcile.
        let txn = Txn::new()
            .when(seen.unchanged())
            .then(write_entry(name, &entry)?);
        if self.work.store.txn(txn).await?.succeeded
            && let Some(decision) = entry.status.decision(&seen.status)
        {
            tracing::info!(work = name, "{decision}");
        }
        Ok(Next::Done)
    }
}
