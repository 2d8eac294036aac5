//! The invariants that must hold at every moment. Each method panics if its event breaks one.
//!
//! The ledger learns what runs from the drivers' calls, and what was asked for from the store's
//! history. That the servers have given up a run is by itself no cause to stop it.

mod queues;
mod records;
mod terms;

pub(super) use queues::DeclaredQueues;
pub(in crate::fleet) use records::follow;
pub(super) use records::{Invariant, Recorded};

use crate::{
    fleet::{self, Driver, Spec, State, names::RunId},
    panics::guarded,
};
use luthier_env::Env;
use luthier_sched::{PodInfo, Resources};
use luthier_store::Revision;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use terms::Past;

/// A fault of an agent's driver.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(in crate::fleet) enum Defect {
    StartFails,
    ListHangs,
    ListPanics,
}

pub(in crate::fleet) struct Ledger<W> {
    pub(super) env: Env,
    /// The runs of which anything may exist, by ID.
    pub(in crate::fleet) runs: BTreeMap<String, Run<W>>,
    /// The name of the work of each completed start.
    pub(in crate::fleet) started: Vec<String>,
    pub(in crate::fleet) defects: BTreeMap<String, Defect>,
    /// The agents that a fault may silence, so that their runs may be replaced.
    pub(in crate::fleet) suspects: BTreeSet<String>,
    /// The works whose last start has not succeeded, through no defect.
    pub(super) unstartable: BTreeSet<String>,
    pub(super) work: BTreeMap<String, Recorded<W>>,
    pub(super) removed: BTreeSet<String>,
    draining: BTreeSet<String>,
    revision: Revision,
    /// The runs that any history of the store has had.
    recorded: BTreeSet<String>,
    /// The runs that may be stopped.
    pub(in crate::fleet) excused: BTreeSet<String>,
    /// The runs that may be stopped once a later one has begun.
    replaceable: BTreeSet<String>,
    /// The runs from before the last restore, which may have undone that their work is exclusive.
    before_restore: BTreeSet<String>,
    /// The version of the last update of each run, in any history of the store.
    updated: BTreeMap<String, u64>,
    /// The runs that must not start again.
    ended: BTreeSet<String>,
    past: Past,
    pub(super) queues: DeclaredQueues,
    invariants: Vec<Invariant<W>>,
}

pub(in crate::fleet) struct Run<W> {
    pub(in crate::fleet) agent: String,
    pub(super) phase: Phase,
    requests: Resources,
    /// The last spec that its driver has applied.
    pub(in crate::fleet) spec: W,
    terms: fleet::Run,
    driver: Arc<dyn Driver<W>>,
    /// Whether it was seen to have ended by itself, after its lease.
    has_lapsed: bool,
}

#[derive(Copy, Clone, Debug, PartialEq)]
pub(super) enum Phase {
    Starting,
    /// Its start has failed or was dropped, and may have left something behind.
    Interrupted,
    Started,
    Exited,
}

impl<W: Spec> Ledger<W> {
    pub(in crate::fleet) fn new(env: &Env, invariants: Vec<Invariant<W>>) -> Self {
        Self {
            env: env.clone(),
            runs: BTreeMap::new(),
            started: vec![],
            defects: BTreeMap::new(),
            suspects: BTreeSet::new(),
            unstartable: BTreeSet::new(),
            work: BTreeMap::new(),
            removed: BTreeSet::new(),
            draining: BTreeSet::new(),
            revision: Revision(0),
            recorded: BTreeSet::new(),
            excused: BTreeSet::new(),
            replaceable: BTreeSet::new(),
            before_restore: BTreeSet::new(),
            updated: BTreeMap::new(),
            ended: BTreeSet::new(),
            past: Past::default(),
            queues: DeclaredQueues::default(),
            invariants,
        }
    }

    pub(super) fn excuse(&mut self, id: &str) {
        self.excused.insert(id.to_owned());
    }

    pub(super) fn begin_start(
        &mut self,
        agent: &str,
        capacity: &Resources,
        driver: &Arc<dyn Driver<W>>,
        terms: &fleet::Run,
        spec: &W,
    ) {
        let id = terms.id();
        assert!(
            self.recorded.contains(id),
            "the run {id} starts before it is recorded"
        );
        let is_elsewhere = self.runs.get(id).is_some_and(|run| run.agent != agent);
        assert!(
            !is_elsewhere && !self.ended.contains(id),
            "the run {id} starts twice"
        );

        self.check_terms(agent, terms);

        let run = Run {
            agent: agent.to_owned(),
            phase: Phase::Starting,
            requests: requests_of(id, spec),
            spec: spec.clone(),
            terms: terms.clone(),
            driver: driver.clone(),
            has_lapsed: false,
        };
        self.runs.insert(id.to_owned(), run);
        self.check_overlap(id);
        self.check_capacity(agent, capacity);
    }

    pub(super) fn end_start(&mut self, id: &str, has_succeeded: bool) {
        let work = work_name(id).to_owned();
        let phase = if has_succeeded {
            self.unstartable.remove(&work);
            self.started.push(work);
            Phase::Started
        } else {
            self.unstartable.insert(work);
            self.excuse(id);
            Phase::Interrupted
        };
        if let Some(run) = self
            .runs
            .get_mut(id)
            .filter(|run| run.phase == Phase::Starting)
        {
            run.phase = phase;
        }
    }

    pub(super) fn apply_update(&mut self, capacity: &Resources, id: &str, spec: W) {
        let Some(run) = self.runs.get_mut(id) else {
            return;
        };
        run.requests = requests_of(id, &spec);
        run.spec = spec;
        let agent = run.agent.clone();
        self.check_capacity(&agent, capacity);
    }

    pub(super) fn begin_stop(&self, agent: &str, id: &str) {
        let Some(run) = self.runs.get(id).filter(|run| run.agent == agent) else {
            return;
        };
        let work = self.work.get(work_name(id));
        let is_overdue = work.is_some_and(|it| it.entry.status.is_overdue(self.env.wall()));
        let has_cause = self.excused.contains(id) || is_overdue || run.is_past_its_lease();
        if has_cause || self.removed.contains(agent) {
            return;
        }
        match run.phase {
            Phase::Exited => panic!("the exit of the run {id} on {agent} is not recorded"),
            _ => panic!("the run {id} on {agent} is stopped without a cause"),
        }
    }

    pub(super) fn end_run(&mut self, agent: &str, id: &str) {
        if self.runs.get(id).is_some_and(|run| run.agent == agent) {
            self.runs.remove(id);
            self.ended.insert(id.to_owned());
        }
    }

    /// Returns the runs that a list which begins now shows, unless they are gone.
    pub(super) fn listable(&self, agent: &str) -> Vec<(String, Phase)> {
        let own = self
            .runs
            .iter()
            .filter(|(_, run)| run.agent == agent && run.phase != Phase::Starting);
        own.map(|(id, run)| (id.clone(), run.phase)).collect()
    }

    pub(super) fn listed(
        &mut self,
        agent: &str,
        expected: &[(String, Phase)],
        listed: &BTreeMap<String, State>,
    ) {
        for (id, phase) in expected.iter().filter(|(id, _)| !listed.contains_key(id)) {
            if *phase != Phase::Interrupted {
                self.end_run(agent, id);
            } else if self.runs.get(id).is_some_and(|run| run.phase == *phase) {
                self.runs.remove(id);
            }
        }
        for (id, state) in listed {
            if let (Some(run), State::Exited(_)) = (self.runs.get_mut(id), state) {
                run.phase = Phase::Exited;
            }
        }
    }

    pub(in crate::fleet) fn cut_power(&mut self, agent: &str) {
        let lost = self.runs.extract_if(.., |_, run| run.agent == agent);
        self.ended.extend(lost.map(|(id, _)| id));
    }

    /// Returns the runs whose stop has not returned, also those that have exited. The runs of a
    /// removed agent count as stopped.
    fn unstopped(&self) -> impl Iterator<Item = (&String, &Run<W>)> {
        self.runs
            .iter()
            .filter(|(_, run)| !self.removed.contains(&run.agent))
    }

    fn check_overlap(&self, id: &str) {
        let runs = self
            .unstopped()
            .filter(|(other, run)| work_name(other) == work_name(id) && !run.has_lapsed);
        let runs = Vec::from_iter(runs);
        let is_exclusive = runs.iter().any(|(id, run)| {
            (run.spec.is_exclusive() || run.terms.lease().is_some())
                && !self.before_restore.contains(*id)
        });
        let runs = Vec::from_iter(runs.into_iter().map(|(id, run)| (id, &run.agent)));
        assert!(
            !is_exclusive || runs.len() < 2,
            "runs of exclusive work overlap: {runs:?}"
        );
    }

    fn check_capacity(&self, agent: &str, capacity: &Resources) {
        let mut free = BTreeMap::from_iter(amounts(capacity, capacity.pods));
        let mut ids = vec![];
        for (id, run) in self.unstopped().filter(|(_, run)| run.agent == agent) {
            ids.push(id);
            for (resource, amount) in amounts(&run.requests, 1) {
                *free.entry(resource).or_default() -= amount;
            }
        }
        for (resource, amount) in free {
            assert!(
                amount >= 0,
                "{agent} is over its capacity of {resource} with the runs {ids:?}"
            );
        }
    }
}

fn requests_of(id: &str, spec: &impl Spec) -> Resources {
    let pod = guarded("describe", || spec.describe(PodInfo::new(work_name(id))));
    pod.map(|pod| pod.requests).unwrap_or_default()
}

fn amounts(resources: &Resources, works: i64) -> impl Iterator<Item = (&str, i64)> {
    let basic = [
        ("cpu", resources.cpu),
        ("memory", resources.memory),
        ("storage", resources.ephemeral_storage),
        ("works", works),
    ];
    let others = resources.others.iter().map(|(name, n)| (&**name, *n));
    basic.into_iter().chain(others)
}

pub(super) fn work_name(id: &str) -> &str {
    RunId::parse(id).map_or(id, |id| id.name)
}
