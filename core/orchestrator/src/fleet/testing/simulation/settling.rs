//! The invariant that holds in the end: all work that fits runs, and nothing else does.

use super::{
    deployment::Deployment,
    ledger::{Ledger, Phase, Recorded, work_name},
};
use crate::{
    Host, Workload,
    fleet::{
        AgentStatus, Availability, Client, MachineReason, Result, Spec, State,
        protocol::Offer,
        spec::{self, Json},
    },
    scheduling::audit,
};
use luthier_env::{Env, lock};
use luthier_sched::{NodeInfo, PodInfo, Snapshot};
use serde_json::value::to_raw_value;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// This is shorter than the periodic retries, which would hide a missed change.
const PATIENCE: Duration = Duration::from_secs(240);
const AUDIT_INTERVAL: Duration = Duration::from_secs(2);

/// Waits until nothing is outstanding, and panics if one thing stays so. A fleet whose loops keep
/// it busy passes after twice the patience.
pub(super) async fn settle<W: Spec>(
    env: &Env,
    fleet: &Deployment<W>,
    client: &Client<W>,
) -> Result<()> {
    let end = env.now() + 2 * PATIENCE;
    let mut since = BTreeMap::new();
    loop {
        let agents = client.agents().await?;
        let outstanding = Audit {
            fleet,
            ledger: &lock(&fleet.ledger),
            agents,
        }
        .outstanding();
        if outstanding.is_empty() || env.now() > end {
            return Ok(());
        }

        // Work that fits waits for as long as room is reserved for other work.
        if let Some(server) = fleet.servers.values().next()
            && audit::is_room_reserved(&**server.store()).await
        {
            since.clear();
        }
        since.retain(|item, _| outstanding.contains_key(item));
        for (item, context) in outstanding {
            let waited = env.now() - *since.entry(item.clone()).or_insert(env.now());
            assert!(
                waited < PATIENCE,
                "the fleet does not settle: {item}: {context}"
            );
        }
        env.sleep(AUDIT_INTERVAL).await;
    }
}

/// Returns whether an agent gets only trials, so that it needs work to become healthy.
pub(super) fn awaits_trial(agent: &AgentStatus) -> bool {
    use MachineReason::{RunsFail, TrialsFail};
    matches!(agent.health().reason, Some(RunsFail | TrialsFail))
}

struct Audit<'a, W> {
    fleet: &'a Deployment<W>,
    ledger: &'a Ledger<W>,
    agents: Vec<AgentStatus>,
}

impl<W: Spec> Audit<'_, W> {
    /// Returns what the fleet has yet to do, each item with its context.
    fn outstanding(&self) -> BTreeMap<String, String> {
        let ledger = self.ledger;
        let mut items = BTreeMap::new();
        for name in &self.fleet.agent_names {
            let agent = self.agents.iter().find(|agent| agent.name == *name);
            if !agent.is_some_and(|agent| agent.is_live) && !ledger.removed.contains(name) {
                items.insert(
                    format!("the agent {name} is not live"),
                    format!("{agent:?}"),
                );
            }
        }
        for (id, run) in ledger
            .runs
            .iter()
            .filter(|(_, run)| !ledger.removed.contains(&run.agent))
        {
            let wanted = ledger
                .work
                .get(work_name(id))
                .and_then(Recorded::current_run);
            if wanted.as_ref() != Some(id) {
                items.insert(
                    format!("the run {id} is unwanted"),
                    format!("it is on {}", run.agent),
                );
            }
        }
        for (name, recorded) in &ledger.work {
            if let Some(flaw) = self.flaw(recorded) {
                let work = &recorded.work;
                items.insert(
                    format!("{name} {flaw}, after {} runs", work.runs),
                    format!("{work:?}"),
                );
            }
        }
        items
    }

    fn flaw(&self, recorded: &Recorded<W>) -> Option<&'static str> {
        let work = &recorded.work;
        if work.is_deleting || !work.unconfirmed.is_empty() {
            return Some("waits for the end of a run");
        }
        match work.state {
            State::Exited(_) => return None,
            State::Running(_) => {
                let run = work.run_id().and_then(|id| self.ledger.runs.get(&id));
                let Some(run) = run.filter(|run| run.phase != Phase::Exited) else {
                    return Some("is recorded as running, but has ended");
                };
                // An update that the driver fails to apply has a message.
                let is_current = !work.is_outdated && self.is_view_of(&run.spec, &work.spec);
                return (!is_current && work.message.is_empty())
                    .then_some("runs with another spec");
            }
            _ => {}
        }

        // The delay before a restart may be of any length.
        let next_step = recorded.entry.due_in(self.ledger.env.wall());
        let is_idle = work.agent.is_none() || recorded.entry.status.is_in_restart_delay();
        if work.restarts > 0 && is_idle && next_step > Some(Duration::ZERO) {
            return None;
        }

        let versions = &self.fleet.settings.versions;
        let is_readable = versions
            .iter()
            .all(|version| (version.view)(&work.spec).is_some());
        let can_run = match (&recorded.pod, &work.agent) {
            (Some(_), Some(agent)) if self.is_draining(agent) => false,
            (Some(_), Some(_)) => !self.ledger.unstartable.contains(&work.name),
            (Some(pod), None) if !pod.gates.is_empty() => return None,
            (Some(_), None) => self.may_be_placed(recorded),
            (None, _) => false,
        };
        if is_readable && can_run {
            return Some("fits, but does not run");
        }
        work.message
            .is_empty()
            .then_some("does not run, and has no message")
    }

    /// Returns whether an agent of some version would make `applied` of the spec `stored`.
    fn is_view_of(&self, applied: &W, stored: &Json) -> bool {
        let versions = self.fleet.settings.versions.iter();
        let views = versions.filter_map(|version| (version.view)(stored));
        let mut views = views.flat_map(|view| to_raw_value(&view));
        to_raw_value(applied)
            .is_ok_and(|applied| views.any(|view| spec::is_same::<W>(&view, &applied)))
    }

    fn is_draining(&self, agent: &str) -> bool {
        let mut draining = self
            .agents
            .iter()
            .filter(|it| it.availability == Availability::Draining);
        draining.any(|it| it.name == agent)
    }

    /// Returns whether its gang is complete, its queue admits that, and it fits.
    fn may_be_placed(&self, recorded: &Recorded<W>) -> bool {
        let units = self.waiting_units();
        let is_own = |it: &&Recorded<W>| it.work.name == recorded.work.name;
        let Some(unit) = units.iter().find(|unit| unit.iter().any(is_own)) else {
            return false;
        };
        let pods = Vec::from_iter(unit.iter().filter_map(|it| it.pod.as_deref()));
        !self.ledger.may_wait_for_queue(recorded, &units) && self.fits(&pods)
    }

    /// Returns each waiting work that needs no other, and the oldest members of each complete gang.
    fn waiting_units(&self) -> Vec<Vec<&Recorded<W>>> {
        let mut waiting = Vec::from_iter(self.ledger.work.values());
        waiting.retain(|it| it.entry.status.is_unbound());
        waiting.sort_by_key(|it| it.work.uid);

        let mut units = vec![];
        let mut gangs = BTreeMap::new();
        for work in waiting {
            let Some(demand) = work.entry.demand(&work.work.name) else {
                continue;
            };
            match demand.gang {
                None => units.push(vec![work]),
                Some(_) if !demand.pod.is_ok_and(|pod| pod.gates.is_empty()) => {}
                Some(gang) => gangs
                    .entry(gang.key)
                    .or_insert((gang.size, vec![]))
                    .1
                    .push(work),
            }
        }
        units.extend(
            gangs
                .into_values()
                .filter_map(|(size, all)| Some(all.get(..size)?.to_vec())),
        );
        units
    }

    /// Asks a new scheduler, which has missed no event.
    fn fits(&self, pods: &[&PodInfo]) -> bool {
        let mut cluster = Snapshot::default();
        // The pause before a trial can outlast the patience.
        let is_open = |agent: &&AgentStatus| agent.is_live && !awaits_trial(agent);
        for agent in self.agents.iter().filter(is_open) {
            let mut offer = Offer::new(&agent.capacity());
            offer.labels = agent.labels.clone();
            offer.availability = agent.availability;
            cluster.set_node(Arc::new(offer.describe(NodeInfo::new(agent.name.as_str()))));
        }

        let mut scheduler = (self.fleet.settings.scheduler)();
        let mut rooms = vec![];
        for (name, it) in &self.ledger.work {
            let home = it.entry.status.kept_place().map(|(agent, _)| agent);
            let bound = it.work.agent.as_deref().filter(|_| !it.entry.is_finished());
            let pod = it.entry.demand(name).and_then(|demand| demand.pod.ok());
            rooms.extend(
                pod.map(|pod| pod.with_uid(name.as_str()))
                    .zip(home.or(bound)),
            );
        }
        let rooms = rooms.iter().map(|(pod, agent)| (pod, *agent));
        audit::fits(&mut *scheduler, pods, cluster, rooms)
    }
}
