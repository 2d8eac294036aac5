//! The loop that gives runs their readiness back when their agent is no longer silent, and lets work
//! with a kept place start again after a drain.
//!
//! Every server runs it, because a leader of an earlier release would leave the readiness withdrawn.
//! The store checks all that a write relies on, so it needs no term.

use super::Mirrors;
use crate::{
    Mirror, Record,
    fleet::{
        protocol::{Availability, Offer},
        server::records::{UNHEARD, write_entry},
        status::{Entry, Event},
        work::Spec,
    },
};
use async_trait::async_trait;
use luthier_core::{Cache, ControlLoop, Ctx, Next, Options, Runner, Sources};
use luthier_env::Env;
use luthier_store::{Error, Result, Txn};

const MAX_WRITES_IN_FLIGHT: usize = 64;

pub(super) struct Readiness<W> {
    work: Mirror<Entry<W>>,
    hosts: Mirror<Offer>,
}

impl<W: Spec> Readiness<W> {
    pub(super) fn runner(env: &Env, mirrors: &Mirrors<W>) -> Runner {
        let readiness = Self {
            work: mirrors.work.clone(),
            hosts: mirrors.hosts.clone(),
        };
        let options = Options::default().with_workers(MAX_WRITES_IN_FLIGHT);
        let mut runner = Runner::new(env.clone());
        runner.add(readiness, options);
        runner
    }
}

#[async_trait]
impl<W: Spec> ControlLoop for Readiness<W> {
    /// The name of a work.
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "readiness"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        let unheard = self.work.subscribe_in_turns(UNHEARD, "");
        sources.deltas(unheard, |entry: &Record<Entry<W>>| {
            vec![entry.name().to_owned()]
        });

        let work = self.work.clone();
        sources.watch(&self.hosts, move |host: &Record<Offer>| {
            let entries = work.by_index(UNHEARD, host.name());
            entries
                .iter()
                .map(|it| it.name().to_owned())
                .collect::<Vec<_>>()
        });
    }

    async fn reconcile(&self, _: &Ctx, name: &String) -> Result<Next> {
        let Some(seen) = self.work.get(name) else {
            return Ok(Next::Done);
        };
        let agent = seen.status.awaited_agent();
        let Some(offer) = agent.and_then(|agent| self.hosts.get(agent)) else {
            return Ok(Next::Done);
        };

        let mut entry = seen.value().clone();
        let mut must_store = entry.apply(Event::Heard(offer.name())).must_store;
        if offer.availability != Availability::Draining {
            must_store |= entry.apply(Event::Undrained(offer.name())).must_store;
        }
        if !must_store {
            return Ok(Next::Done);
        }
        // After a conflict, the other write causes another reconcile.
        let txn = Txn::new().when(seen.unchanged()).when(offer.unchanged());
        self.work
            .store
            .txn(txn.then(write_entry(name, &entry)?))
            .await?;
        Ok(Next::Done)
    }
}
