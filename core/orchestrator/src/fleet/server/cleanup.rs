//! The loop that stops waiting for the runs of removed agents.

use super::records::{AGENTS, BY_AGENT, Registration, write_entry};
use crate::{
    Mirror, Record,
    fleet::{status::Entry, work::Spec},
};
use async_trait::async_trait;
use luthier_core::{Cache, ControlLoop, Ctx, Next, Sources};
use luthier_store::{Compare, Error, Result, Txn};

pub(super) struct Cleanup<W> {
    pub(super) work: Mirror<Entry<W>>,
    pub(super) agents: Mirror<Registration>,
}

#[async_trait]
impl<W: Spec> ControlLoop for Cleanup<W> {
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "removed-agents"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        let work = self.work.clone();
        sources.watch(&self.work, name_if_waiting).watch(
            &self.agents,
            move |agent: &Record<Registration>| {
                let entries = work.by_index(BY_AGENT, agent.name());
                entries.iter().flat_map(|e| name_if_waiting(e)).collect()
            },
        );
    }

    async fn reconcile(&self, _: &Ctx, name: &String) -> Result<Next> {
        let Some(seen) = self.work.get(name) else {
            return Ok(Next::Done);
        };
        let mut entry = seen.value().clone();
        let mut txn = Txn::new().when(seen.unchanged());
        for (agent, _) in seen.status.strays() {
            if self.agents.get(agent).is_none() {
                entry.status.forget(agent);
                // The mirror may only be late.
                txn = txn.when(Compare::version(format!("{AGENTS}{agent}"), 0));
            }
        }

        // After a conflict, the other write causes another reconcile.
        if entry.status != seen.status {
            let txn = txn.then(write_entry(name, &entry)?);
            self.work.store.txn(txn).await?;
        }
        Ok(Next::Done)
    }
}

fn name_if_waiting<W>(entry: &Record<Entry<W>>) -> Vec<String> {
    let first = entry.status.strays().take(1);
    first.map(|_| entry.name().to_owned()).collect()
}
