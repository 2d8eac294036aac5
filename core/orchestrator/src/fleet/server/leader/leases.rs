//! The loop that counts a leased run as stopped once its lease must have ended.
//!
//! The leader marks the run's lost agent in the store, and each renewal deletes that mark before it
//! succeeds. So a mark that has lasted for twice the lease proves that the lease ended a whole
//! length ago. The leader measures that on its monotonic clock, and a new one starts over.

use crate::{
    Mirror, Record,
    fleet::{
        protocol::Offer,
        server::records::{LAPSES, LEASED, write_entry},
        status::{Entry, Event, LeasedRun},
        work::Spec,
    },
};
use async_trait::async_trait;
use luthier_core::{Cache, ControlLoop, Ctx, Next, Options, Runner, Sources};
use luthier_env::{MonotonicTime, lock};
use luthier_store::{
    Compare, CompareOp, CompareTarget, Error, KeyRange, Put, Result, Revision, StoreExt, Txn,
};
use std::{collections::BTreeMap, sync::Mutex, time::Duration};

const MAX_WRITES_IN_FLIGHT: usize = 64;

pub(super) struct Leases<W> {
    work: Mirror<Entry<W>>,
    hosts: Mirror<Offer>,
    /// By the name of the work.
    waits: Mutex<BTreeMap<String, Wait>>,
}

struct Wait {
    run: LeasedRun,
    /// The revision that created the agent's mark.
    marked: Revision,
    until: MonotonicTime,
}

impl<W: Spec> Leases<W> {
    pub(super) fn add(runner: &mut Runner, work: Mirror<Entry<W>>, hosts: Mirror<Offer>) {
        let leases = Self {
            work,
            hosts,
            waits: Mutex::default(),
        };
        let options = Options::default().with_workers(MAX_WRITES_IN_FLIGHT);
        runner.add(leases, options);
    }

    /// Returns the revision that created the mark `key`, unless a renewal has just deleted it.
    async fn mark(&self, key: &str) -> Result<Option<Revision>> {
        let store = &self.work.store;
        let absent = Txn::new().when(Compare::version(key.to_owned(), 0));
        store.txn(absent.then(Put::new(key.to_owned(), ""))).await?;
        Ok(store.get(key.to_owned()).await?.map(|kv| kv.created))
    }
}

#[async_trait]
impl<W: Spec> ControlLoop for Leases<W> {
    /// The name of a work.
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "leases"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        let leased = self.work.subscribe_in_turns(LEASED, "");
        sources.deltas(leased, |entry: &Record<Entry<W>>| {
            vec![entry.name().to_owned()]
        });

        let work = self.work.clone();
        sources.watch(&self.hosts, move |host: &Record<Offer>| {
            let entries = work.by_index(LEASED, host.name());
            Vec::from_iter(entries.iter().map(|it| it.name().to_owned()))
        });
    }

    async fn reconcile(&self, cx: &Ctx, name: &String) -> Result<Next> {
        let wait = lock(&self.waits).remove(name);
        let Some(seen) = self.work.get(name) else {
            return Ok(Next::Done);
        };
        let run = seen.status.leased_run();
        let Some(run) = run.filter(|run| self.hosts.get(&run.agent).is_none()) else {
            return Ok(Next::Done);
        };

        let key = format!("{LAPSES}{}", run.agent);
        let wait = match wait.filter(|wait| wait.run == run) {
            Some(wait) => wait,
            None => match self.mark(&key).await? {
                Some(marked) => Wait {
                    until: cx.env.now() + 2 * run.length,
                    marked,
                    run,
                },
                None => return Ok(Next::After(Duration::ZERO)),
            },
        };
        let now = cx.env.now();
        if now < wait.until {
            let left = wait.until - now;
            lock(&self.waits).insert(name.clone(), wait);
            return Ok(Next::After(left));
        }

        let created = CompareTarget::Created(wait.marked);
        let is_marked = Compare::new(KeyRange::one(key), CompareOp::Equal, created);
        let mut entry = seen.value().clone();
        entry.apply(Event::LeaseEnded);
        let txn = Txn::new().when(seen.unchanged()).when(is_marked);
        let txn = txn.then(write_entry(name, &entry)?);
        if !self.work.store.txn(txn).await?.succeeded {
            return Ok(Next::After(Duration::ZERO));
        }
        let agent = wait.run.agent;
        tracing::warn!(work = name, agent, "the run's lease has ended");
        Ok(Next::Done)
    }
}
