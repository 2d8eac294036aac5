//! The loop that takes the room of a whole gang once one member has given up its run.

use crate::{
    Mirror, Record,
    fleet::{
        server::records::{SEATED, write_entry},
        status::{Breakup, Entry, Event},
        work::Spec,
    },
};
use async_trait::async_trait;
use luthier_core::{Cache, ControlLoop, Ctx, Next, Options, Runner, Sources};
use luthier_store::{Error, Result, Txn};
use std::time::Duration;

const MAX_WRITES_IN_FLIGHT: usize = 16;

pub(super) struct Gangs<W> {
    work: Mirror<Entry<W>>,
}

impl<W: Spec> Gangs<W> {
    pub(super) fn add(runner: &mut Runner, work: Mirror<Entry<W>>) {
        let options = Options::default().with_workers(MAX_WRITES_IN_FLIGHT);
        runner.add(Self { work }, options);
    }
}

#[async_trait]
impl<W: Spec> ControlLoop for Gangs<W> {
    /// The name of a binding.
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "gangs"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        let broken = self.work.subscribe_in_turns(SEATED, "");
        sources.deltas(broken, |entry: &Record<Entry<W>>| {
            Vec::from_iter(entry.status.binding().map(str::to_owned))
        });
    }

    async fn reconcile(&self, _: &Ctx, binding: &String) -> Result<Next> {
        let seated = self.work.by_index(SEATED, binding);
        let Some(breakup) = Breakup::of(&seated) else {
            return Ok(Next::Done);
        };

        let mut txn = Txn::new();
        for seen in &seated {
            let mut entry = seen.value().clone();
            entry.apply(Event::Disbanded(&breakup));
            txn = txn
                .when(seen.unchanged())
                .then(write_entry(seen.name(), &entry)?);
        }
        if self.work.store.txn(txn).await?.succeeded {
            tracing::info!(binding, "the gang gives up its room");
            return Ok(Next::Done);
        }

        // The change of a member whose seat is whole causes no reconcile.
        self.work.refresh().await;
        Ok(Next::After(Duration::ZERO))
    }
}
