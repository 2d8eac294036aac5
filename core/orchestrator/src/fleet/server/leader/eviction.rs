//! The loop that takes work from agents that are lost, failing, draining or removed.
//!
//! It withdraws the readiness of a silent agent's runs even while it moves none, as Kubernetes' node
//! lifecycle controller does. The module `readiness` gives it back.

use super::{
    Mirrors,
    liveness::{Liveness, Presence, Survey},
    transitions::Transitions,
};
use crate::{
    Mirror, Record, Workload,
    fleet::{
        protocol::{Availability, Offer, agent_health},
        server::{
            backend::Servers,
            census::{Census, Holder},
            records::{AGENTS, BY_AGENT, HOSTS, Registration, write_entry},
        },
        status::{Entry, Event, Trouble},
        work::Spec,
    },
};
use async_trait::async_trait;
use futures::future::try_join_all;
use luthier_core::{Cache, ControlLoop, Ctx, Leadership, MetricRecorder, Next, Sources};
use luthier_env::{Check, Env, Impact, lock};
use luthier_membership::MachineState;
use luthier_store::{Compare, Error, ErrorKind, Lease, LeaseId, Result, Store, StoreExt, Txn};
use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

const MAX_WRITES_IN_FLIGHT: usize = 64;
const MAX_READS_IN_FLIGHT: usize = 256;
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
/// An election dates from when it is noticed, so an old one must not be left for a survey to find.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct Eviction<W> {
    env: Env,
    store: Arc<dyn Store>,
    work: Mirror<Entry<W>>,
    census: Arc<Census>,
    hosts: Mirror<Offer>,
    agents: Mirror<Registration>,
    servers: Servers,
    liveness: Arc<Mutex<Liveness>>,
    /// Held during a survey, so that other reconciles wait for its result.
    surveying: Arc<futures::lock::Mutex<()>>,
    check: Arc<Check>,
    transitions: Arc<Mutex<Transitions>>,
}

impl<W: Spec> Eviction<W> {
    pub(super) fn new(
        env: &Env,
        store: &Arc<dyn Store>,
        mirrors: &Mirrors<W>,
        term: &Leadership,
        timeout: Duration,
        metrics: &MetricRecorder,
    ) -> Self {
        let liveness = Arc::new(Mutex::new(Liveness::new(env.now(), timeout)));
        let sampling = keep_sampling(
            env.clone(),
            Arc::downgrade(store),
            Arc::downgrade(&liveness),
        );
        env.spawn("fleet liveness", sampling).detach();
        Self {
            env: env.clone(),
            store: store.clone(),
            work: mirrors.work.fenced(term),
            census: mirrors.census.clone(),
            hosts: mirrors.hosts.clone(),
            agents: mirrors.agents.clone(),
            servers: mirrors.servers.clone(),
            liveness,
            surveying: Arc::default(),
            transitions: Arc::new(Mutex::new(Transitions::new(metrics.clone()))),
            check: Arc::new(env.check("agents", "the heartbeats", Impact::Advisory)),
        }
    }

    /// Records the presence of `agent`. Returns it, and the time for which its runs must stay.
    fn observe(&self, agent: &str) -> (Presence, Option<Duration>) {
        let mut liveness = lock(&self.liveness);
        // Failures of runs take no work from an agent, so its probation is left out.
        let offer = self.hosts.get(agent);
        let presence = match agent_health(offer.as_deref().map(Record::value), None).state {
            MachineState::Lost if self.agents.get(agent).is_none() => Presence::Removed,
            MachineState::Lost => {
                let entries = self.work.by_index(BY_AGENT, agent);
                let mut statuses = entries.iter().map(|entry| &entry.status);
                let has_work = statuses.any(|it| it.is_bound_to(agent) && !it.waits_at_home());
                Presence::Silent { has_work }
            }
            MachineState::Quarantined => Presence::Failing,
            _ => Presence::Live,
        };
        liveness.observe(self.env.now(), agent, presence);
        let patience = liveness.patience(self.env.now(), agent);
        lock(&self.transitions).agent(agent, presence, patience.is_some());
        (presence, patience)
    }

    /// Surveys the leases of the live agents, if that could shorten the wait for `agent`.
    async fn look_ahead(&self, agent: &str) {
        let _surveying = self.surveying.lock().await;
        let Some(mut survey) = lock(&self.liveness).survey(self.env.now(), agent) else {
            return;
        };
        let reads = self.read_leases(&mut survey);
        match self.env.timeout(SURVEY_TIMEOUT, reads).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "failed to read the agents' leases"),
            Err(_) => tracing::warn!("reading the agents' leases timed out"),
        }

        let mut liveness = lock(&self.liveness);
        liveness.observe_raft_term(self.env.now(), raft_term(&*self.store));
        liveness.conclude(self.env.now(), survey);
    }

    async fn read_leases(&self, survey: &mut Survey) -> Result<()> {
        loop {
            let agents = survey.next_batch(MAX_READS_IN_FLIGHT);
            if agents.is_empty() {
                return Ok(());
            }
            let asked = self.env.now();
            let leases = try_join_all(agents.iter().map(|agent| self.lease(agent))).await?;
            for (agent, lease) in agents.into_iter().zip(leases) {
                if let Some(lease) = lease {
                    survey.record(agent, lease.ttl, asked + lease.remaining);
                }
            }
        }
    }

    async fn lease(&self, agent: &str) -> Result<Option<Lease>> {
        let id = self.hosts.get(agent).map(|offer| offer.kv.lease);
        lease(&*self.store, id).await
    }

    /// Returns whether `agent` is live, able to start work, and not draining.
    fn keeps_its_work(&self, agent: &str) -> bool {
        let offer = self.hosts.get(agent);
        offer.is_some_and(|it| it.is_healthy() && it.availability != Availability::Draining)
    }

    /// Returns the offer of `agent`, if it is live and draining.
    fn draining(&self, agent: &str) -> Option<Arc<Record<Offer>>> {
        self.hosts
            .get(agent)
            .filter(|offer| offer.availability == Availability::Draining)
    }

    async fn evict(
        &self,
        seen: &Record<Entry<W>>,
        agent: &str,
        presence: Presence,
        is_lost: bool,
    ) -> Result<()> {
        // A mirror may only be late, so the store checks that the key is missing.
        let without = |prefix| Txn::new().when(Compare::version(format!("{prefix}{agent}"), 0));
        let (trouble, txn, cause) = match (self.draining(agent), presence) {
            (Some(offer), _) => (
                Trouble::Draining,
                Txn::new().when(offer.unchanged()),
                "is draining",
            ),
            (_, Presence::Live) => return Ok(()),
            (_, Presence::Failing) => (Trouble::Failing, Txn::new(), "can start nothing"),
            (_, Presence::Silent { .. }) if is_lost => (Trouble::Lost, without(HOSTS), "is silent"),
            (_, Presence::Silent { .. }) => (Trouble::Silent, without(HOSTS), "is silent"),
            (_, Presence::Removed) => (Trouble::Removed, without(AGENTS), "was removed"),
        };
        let mut entry = seen.value().clone();
        if !entry.apply(Event::Troubled(agent, trouble)).must_store {
            return Ok(());
        }
        let only_loses_readiness = entry.status.is_bound_to(agent) && trouble == Trouble::Silent;
        if !only_loses_readiness && !self.servers.earlier().await?.is_empty() {
            entry.apply(Event::Exposed(agent));
        }

        // After a conflict, the other write causes another reconcile.
        let work = seen.name();
        let txn = txn.when(seen.unchanged()).then(write_entry(work, &entry)?);
        if self.work.store.txn(txn).await?.succeeded && entry.host() != seen.host() {
            tracing::warn!(work, agent, "the work leaves its agent, which {cause}");
            lock(&self.transitions).count("evicted");
        }
        Ok(())
    }
}

/// Reports the Raft term and the ages of a few leases, whose changes have no events, until the loop
/// is dropped. It does not keep the store open.
async fn keep_sampling(env: Env, store: Weak<dyn Store>, liveness: Weak<Mutex<Liveness>>) {
    while let Some((store, liveness)) = store.upgrade().zip(liveness.upgrade()) {
        lock(&liveness).observe_raft_term(env.now(), raft_term(&*store));

        let agents = lock(&liveness).sample();
        let ages = try_join_all(agents.iter().map(|agent| lease_age(&*store, agent)));
        // The mirrors report a store that fails, and no lease expires in it.
        if let Ok(Ok(ages)) = env.timeout(SURVEY_TIMEOUT, ages).await {
            lock(&liveness).observe_ages(env.now(), &ages);
        }

        drop((store, liveness));
        env.sleep(SAMPLE_INTERVAL).await;
    }
}

/// Returns the time since the lease of `agent` was renewed, or zero if it has none.
async fn lease_age(store: &dyn Store, agent: &str) -> Result<Duration> {
    let offer = store.get(format!("{HOSTS}{agent}")).await?;
    let lease = lease(store, offer.map(|kv| kv.lease)).await?;
    Ok(lease.map_or(Duration::ZERO, |it| it.ttl.saturating_sub(it.remaining)))
}

async fn lease(store: &dyn Store, id: Option<LeaseId>) -> Result<Option<Lease>> {
    let Some((leases, id)) = store.leases().zip(id) else {
        return Ok(None);
    };
    match leases.lease(id).await {
        Err(error) if matches!(error.kind(), ErrorKind::LeaseNotFound) => Ok(None),
        found => found.map(Some),
    }
}

fn raft_term(store: &dyn Store) -> u64 {
    store.membership().map_or(0, |membership| membership.term())
}

#[async_trait]
impl<W: Spec> ControlLoop for Eviction<W> {
    /// The name of an agent.
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "eviction"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        let this = self.clone();
        sources.watch(self.census.holders(), move |holder: &Holder| {
            // The others are reconciled, with all their work, when their offers change.
            Vec::from_iter((!this.keeps_its_work(&holder.agent)).then(|| holder.agent.clone()))
        });

        let this = self.clone();
        sources
            .watch(&self.agents, |agent: &Record<Registration>| {
                vec![agent.name().to_owned()]
            })
            .watch(&self.hosts, move |host: &Record<Offer>| {
                // The count of silent agents must not wait behind the writes of a reconcile.
                this.observe(host.name());
                vec![host.name().to_owned()]
            });
    }

    async fn reconcile(&self, _: &Ctx, agent: &String) -> Result<Next> {
        if let (_, Some(_)) = self.observe(agent) {
            self.look_ahead(agent).await;
        }

        // Work that the agent takes back after this read conflicts with the write.
        let entries = if self.keeps_its_work(agent) {
            vec![]
        } else {
            self.work.by_index(BY_AGENT, agent)
        };
        let (presence, patience) = self.observe(agent);

        let is_disrupted = lock(&self.liveness).is_disrupted();
        lock(&self.transitions).hold(is_disrupted);
        if is_disrupted {
            self.check.failed(
                "most agents are silent, so their work stays; remove those that are gone for good",
            );
        } else {
            self.check.passed();
        }

        for batch in entries.chunks(MAX_WRITES_IN_FLIGHT) {
            let writes = batch
                .iter()
                .map(|seen| self.evict(seen, agent, presence, patience.is_none()));
            try_join_all(writes).await?;
        }
        Ok(patience.map_or(Next::Done, Next::After))
    }
}
