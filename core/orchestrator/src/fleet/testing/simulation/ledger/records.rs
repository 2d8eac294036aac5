//! The ledger's view of the store: each change of each work, in order.

use super::Ledger;
use crate::fleet::{
    Availability, Spec, State, Work,
    server::records::{AGENTS, AVAILABILITY, WORK, decode},
    spec::{self, Json},
    status::Entry,
};
use futures::StreamExt;
use luthier_env::{Env, lock};
use luthier_sched::PodInfo;
use luthier_store::{Event, EventKind, KeyRange, KeyValue, RangeRequest, Store, WatchRequest};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

const REWATCH_DELAY: Duration = Duration::from_millis(100);

pub(in crate::fleet) type Invariant<W> = Arc<dyn Fn(&[Work<W>]) + Send + Sync>;

/// A work as the store has it.
pub(in crate::fleet) struct Recorded<W> {
    pub(in crate::fleet) work: Work<Json>,
    /// Its description, unless the spec's code fails.
    pub(in crate::fleet) pod: Option<Arc<PodInfo>>,
    pub(in crate::fleet) entry: Entry<W>,
}

impl<W: Spec> Recorded<W> {
    fn decode(name: &str, kv: &KeyValue) -> Option<Self> {
        let entry: Entry<W> = decode(kv).ok()?;
        let work = entry
            .clone()
            .into_work(name.to_owned(), entry.uid(kv.created), kv.modified.0);
        let pod = spec::read(&work.spec, |spec: W| spec.describe(PodInfo::new(name)));
        let pod = pod.ok().map(|pod| Arc::new(pod.with_uid(name)));
        Some(Self { work, pod, entry })
    }

    /// Returns the ID of the run that should be alive.
    pub(in crate::fleet) fn current_run(&self) -> Option<String> {
        let has_run = matches!(self.work.state, State::Starting | State::Running(_));
        self.work.run_id().filter(|_| has_run)
    }

    fn is_update_of(&self, old: &Self) -> bool {
        self.entry.status.version() != old.entry.status.version()
    }

    fn may_preempt(&self, victim: &Self) -> bool {
        let pods = self.pod.as_ref().zip(victim.pod.as_ref());
        self.entry.status.is_unbound()
            && pods.is_some_and(|(own, victim)| !own.patient && own.priority > victim.priority)
    }
}

/// Passes the changes of a server's store to the ledger, in a task of that server. No network lies
/// between them, so the ledger has a change before any agent acts on it.
///
/// A store that `is_new`, because it was founded or restored, replaces what the ledger has recorded.
pub(in crate::fleet) async fn follow<W: Spec>(
    env: &Env,
    store: Arc<dyn Store>,
    ledger: Arc<Mutex<Ledger<W>>>,
    is_new: bool,
) {
    if is_new {
        let all = store.range(RangeRequest::new(KeyRange::prefix(""))).await;
        let all = all.expect("the only server should read its store");
        let mut ledger = lock(&ledger);
        ledger.revision = all.revision;
        ledger.load(all.kvs);
    }

    let clock = env.clone();
    let task = async move {
        loop {
            let request =
                WatchRequest::new(KeyRange::prefix("")).with_after(lock(&ledger).revision);
            if let Ok(mut watch) = store.watch(request).await {
                while let Some(Ok(changes)) = watch.next().await {
                    for txn in changes
                        .events
                        .chunk_by(|a, b| a.kv.modified == b.kv.modified)
                    {
                        lock(&ledger).commit(txn);
                    }
                }
            }
            clock.sleep(REWATCH_DELAY).await;
        }
    };
    env.spawn("ledger", task).detach();
}

impl<W: Spec> Ledger<W> {
    fn load(&mut self, kvs: Vec<KeyValue>) {
        self.work.clear();
        self.draining.clear();
        for kv in kvs {
            self.apply(&Event::put(kv, None));
        }

        // A restore asks for the end of the runs that its backup lacks, or lacks an update of.
        let mut lost = self.recorded.clone();
        for work in self.work.values() {
            let version = work.entry.status.version();
            if let Some(id) = work.current_run()
                && self.updated.get(&id).is_none_or(|it| *it == version)
            {
                lost.remove(&id);
            }
        }
        self.excused.append(&mut lost);
        self.before_restore = self.recorded.clone();
    }

    /// Applies the events of one transaction, unless another server has delivered them.
    fn commit(&mut self, events: &[Event]) {
        if events[0].kv.modified <= self.revision {
            return;
        }
        self.revision = events[0].kv.modified;
        events.iter().for_each(|event| self.apply(event));

        let changes_work = events
            .iter()
            .any(|it| it.kv.key.starts_with(WORK.as_bytes()));
        if changes_work {
            self.check_gangs();
            self.check_limits();
        }
        if changes_work && !self.invariants.is_empty() {
            let typed = |it: &Recorded<W>| serde_json::from_slice(&serde_json::to_vec(&it.work)?);
            let all: Vec<Work<W>> = self.work.values().flat_map(typed).collect();
            self.invariants.iter().for_each(|invariant| invariant(&all));
        }
    }

    fn apply(&mut self, Event { kind, kv, .. }: &Event) {
        let key = String::from_utf8_lossy(&kv.key);
        if let Some(name) = key.strip_prefix(WORK) {
            tracing::trace!(at = ?self.env.now().0, name, entry = %String::from_utf8_lossy(&kv.value), "the work is stored");
            let old = self.work.remove(name);
            let Some(new) = Recorded::decode(name, kv) else {
                return self.excused.extend(old.and_then(|old| old.work.run_id()));
            };
            if let Some(old) = &old {
                self.check_change(old, &new);
                self.find_causes(old, &new);
            }
            self.follow_terms(old.as_ref(), &new);
            self.recorded.extend(new.work.run_id());
            self.work.insert(name.to_owned(), new);
        } else if let Some(agent) = key.strip_prefix(AVAILABILITY) {
            match decode(kv) {
                Ok(Availability::Draining) => self.draining.insert(agent.to_owned()),
                _ => self.draining.remove(agent),
            };
        } else if let Some(agent) = key
            .strip_prefix(AGENTS)
            .filter(|_| *kind == EventKind::Delete)
        {
            self.removed.insert(agent.to_owned());
        }
    }

    fn check_change(&self, old: &Recorded<W>, new: &Recorded<W>) {
        let (before, after) = (&old.work, &new.work);
        assert!(
            before.spec.get() == after.spec.get() || new.is_update_of(old),
            "the spec of {} has changed without an update, from {} to {}",
            after.name,
            before.spec,
            after.spec,
        );
        if let State::Exited(_) = before.state {
            assert!(
                (&before.state, before.runs, &before.detail)
                    == (&after.state, after.runs, &after.detail),
                "a recorded exit has changed, from {before:?} to {after:?}"
            );
        }
        if let Some(id) = after.run_id().filter(|_| after.run_id() != before.run_id()) {
            assert!(
                !self.recorded.contains(&id),
                "the ID {id} is given to a second run"
            );
        }
    }

    /// Notes whether a change allows the end of the work's latest run.
    fn find_causes(&mut self, old: &Recorded<W>, new: &Recorded<W>) {
        let Some(id) = old.work.run_id() else {
            return;
        };
        let mut has_cause = new.work.is_deleting || matches!(new.work.state, State::Exited(_));
        has_cause |= new.work.last_exit != old.work.last_exit;
        let [before, after] = [old, new].map(|it| &it.entry.status);
        has_cause |= before.kept_place().is_some() && after.kept_place().is_none();
        has_cause |= before.is_seated() && !after.is_seated();
        if new.is_update_of(old) {
            self.updated.insert(id.clone(), new.entry.status.version());
            // An agent goes by the last deadline that it has received, which may be either.
            let is_timed = |it: &Recorded<W>| it.entry.due_in(self.env.wall()).is_some();
            has_cause |= new.current_run().is_none() || is_timed(old) || is_timed(new);
        }

        let is_given_up = old.current_run().is_some() && old.current_run() != new.current_run();
        if let Some(agent) = old.work.agent.as_ref().filter(|_| is_given_up) {
            // An update is a cause only until the run has applied it.
            has_cause |= old.work.is_outdated && old.entry.status.version() > 0;
            has_cause |= self.draining.contains(agent);
            has_cause |= self.work.values().any(|other| other.may_preempt(old));
            if self.suspects.contains(agent) {
                self.replaceable.insert(id.clone());
            }
        }

        has_cause |= self.replaceable.contains(&id) && new.work.runs > old.work.runs;
        if has_cause {
            self.excuse(&id);
        }
    }
}
