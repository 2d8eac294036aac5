//! The loop that passes the decisions of [`Trials`] to the scheduler, and stores them for clients
//! and for the next leader.

use super::{Mirrors, Restraints, trials::Trials};
use crate::{
    Mirror, Record,
    fleet::{
        protocol::{Availability, Offer, Probation},
        server::records::Registration,
        status::Entry,
        work::Spec,
    },
    scheduling::{Changes, Restraint},
};
use async_trait::async_trait;
use futures::{StreamExt, future::ready, stream};
use luthier_core::{Cache, ControlLoop, Ctx, Delta, Leadership, MemoryCache, Next, Sources};
use luthier_env::{Env, lock};
use luthier_store::{Error, Result};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The time between two looks at the timers, while any agent is restrained.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Quarantine<W> {
    env: Env,
    /// It is `None` if the quarantine is turned off.
    inbox: Option<Arc<Mutex<Inbox<W>>>>,
    hosts: Mirror<Offer>,
    agents: Mirror<Registration>,
    records: Mirror<Probation>,
    /// The agents whose records are known to have existed. A client deletes one to release its agent.
    stored: Arc<Mutex<BTreeSet<String>>>,
    trials: Arc<Mutex<Trials>>,
    restraints: Arc<MemoryCache<String, Restraint>>,
}

/// The changes of work that the trials have yet to see.
struct Inbox<W> {
    changes: Changes<Delta<Record<Entry<W>>>>,
    /// Whether an earlier one has led to a decision for which no reconcile is triggered yet.
    has_decided: bool,
}

impl<W: Spec> Quarantine<W> {
    /// Creates the loop. Unless it `is_enabled`, it only deletes the records of earlier leaders.
    pub(super) fn new(
        env: &Env,
        mirrors: &Mirrors<W>,
        term: &Leadership,
        is_enabled: bool,
    ) -> Self {
        let inbox = is_enabled.then(|| Inbox {
            changes: Changes::new(mirrors.work.subscribe()),
            has_decided: false,
        });
        Self {
            env: env.clone(),
            inbox: inbox.map(|it| Arc::new(Mutex::new(it))),
            hosts: mirrors.hosts.clone(),
            agents: mirrors.agents.clone(),
            records: mirrors.probations.fenced(term),
            stored: Arc::default(),
            trials: Arc::default(),
            restraints: Arc::new(MemoryCache::synced()),
        }
    }

    /// Returns the restraints for the scheduler. Each poll first observes all changes of work, so
    /// that work whose failure closes an agent cannot be bound there again before that is known.
    pub(super) fn restraints(&self) -> Restraints {
        let this = self.clone();
        let mut changes = self.restraints.subscribe();
        let current = stream::poll_fn(move |cx| {
            this.catch_up();
            changes.poll_next_unpin(cx)
        });
        current.boxed()
    }

    fn catch_up(&self) {
        if let Some(inbox) = &self.inbox {
            let mut inbox = lock(inbox);
            while let Some(delta) = inbox.changes.pop() {
                inbox.has_decided |= self.observe(&delta);
            }
        }
    }

    /// Changes the trials, and passes the result to the scheduler. Returns whether there was any.
    fn decide(&self, change: impl FnOnce(&mut Trials)) -> bool {
        let mut trials = lock(&self.trials);
        change(&mut trials);

        let changes = trials.take_changes();
        for (host, takes_trial) in &changes {
            match *takes_trial {
                Some(takes_trial) => {
                    let restraint = Restraint {
                        host: host.clone(),
                        takes_trial,
                    };
                    self.restraints.put(host.clone(), restraint);
                }
                None => self.restraints.remove(host),
            }
        }
        !changes.is_empty()
    }

    fn observe(&self, delta: &Delta<Record<Entry<W>>>) -> bool {
        let (work, run) = match delta {
            Delta::Upsert { new, .. } => (new.name(), new.attempt()),
            Delta::Delete(old) => (old.name(), None),
            _ => return false,
        };
        self.decide(|trials| trials.observe(self.env.now(), work, run))
    }

    /// Takes over the records of earlier leaders, and releases the agents whose records are gone.
    fn follow_records(&self, trials: &mut Trials) {
        let mut stored = lock(&self.stored);
        for agent in stored.extract_if(.., |agent| self.records.get(agent).is_none()) {
            trials.release(&agent);
        }
        for record in self.records.list() {
            if stored.insert(record.name().to_owned()) && self.inbox.is_some() {
                trials.restrain(self.env.now(), record.name(), record.failed_trials);
            }
        }
        for agent in trials.restrained().keys() {
            if self.agents.get(agent).is_none() {
                trials.release(agent);
            }
        }
    }

    /// Makes the records match the trials. After a conflict, the other write causes a reconcile.
    async fn store(&self) -> Result<()> {
        let restrained = lock(&self.trials).restrained();
        for record in self.records.list() {
            let agent = record.name();
            if !restrained.contains_key(agent) && self.records.delete(&record).await?.is_some() {
                lock(&self.stored).remove(agent);
                tracing::info!(agent, "the agent is no longer restrained");
            }
        }

        for (agent, failed_trials) in restrained {
            let new = Probation { failed_trials };
            let had_record = lock(&self.stored).contains(&agent);
            let written = match self.records.get(&agent) {
                Some(old) if *old.value() != new => self.records.update(&old, &new).await?,
                None if !had_record => self.records.create(&agent, &new).await?,
                _ => None,
            };
            if written.is_some() {
                let health = new.health();
                tracing::warn!(agent, failed_trials, "the agent is {health}");
                lock(&self.stored).insert(agent);
            }
        }
        Ok(())
    }
}

#[async_trait]
impl<W: Spec> ControlLoop for Quarantine<W> {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "quarantine"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        sources.watch(&self.records, |_| vec![()]);
        let Some(inbox) = self.inbox.clone() else {
            return;
        };

        let this = self.clone();
        sources.watch(&self.hosts, move |host: &Record<Offer>| {
            let offer = this.hosts.get(host.name());
            let is_available =
                offer.is_some_and(|it| it.is_healthy() && it.availability == Availability::Active);
            lock(&this.trials).set_available(host.name(), is_available);
            vec![]
        });

        // An agent that fails runs at once must be closed without waiting for a reconcile.
        let this = self.clone();
        let arrivals = stream::iter([vec![()]]).chain(lock(&inbox).changes.triggers());
        sources.stream(arrivals.filter(move |_| {
            this.catch_up();
            ready(std::mem::take(&mut lock(&inbox).has_decided))
        }));

        let this = self.clone();
        sources.watch(&self.agents, move |agent: &Record<Registration>| {
            let is_removed = this.agents.get(agent.name()).is_none();
            let has_changed = is_removed && this.decide(|trials| trials.release(agent.name()));
            Vec::from_iter(has_changed.then_some(()))
        });
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next> {
        self.decide(|trials| {
            self.follow_records(trials);
            trials.tick(self.env.now());
        });
        self.store().await?;

        let has_timers = !lock(&self.trials).restrained().is_empty();
        Ok(if has_timers {
            Next::After(TICK_INTERVAL)
        } else {
            Next::Done
        })
    }
}
