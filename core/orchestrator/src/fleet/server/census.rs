//! Counts of the work, by state and by agent.
//!
//! A subscription to a mirror begins with a copy of all its keys, under its lock. The census takes
//! one while the mirror is still empty, so that neither a scrape nor a new leader's evictions need one.

use crate::{
    Mirror, Record,
    fleet::{
        status::Entry,
        work::{Phase, Spec},
    },
};
use futures::{FutureExt, StreamExt};
use luthier_core::{Cache, Delta, MemoryCache};
use luthier_env::{CancelOnDrop, Env, lock};
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering},
};

const CHANGES_PER_TURN: usize = 16_384;

pub(super) struct Census {
    counts: Arc<Counts>,
    _counting: CancelOnDrop,
}

/// An agent that has runs.
pub(super) struct Holder {
    pub(super) agent: String,
    runs: usize,
}

#[derive(Default)]
struct Counts {
    /// The number of works in each phase.
    states: Mutex<[usize; Phase::ALL.len()]>,
    /// The number of works that earlier servers cannot read.
    guarded: AtomicUsize,
    /// The number of those that servers without kept places cannot read either.
    fixed: AtomicUsize,
    holders: MemoryCache<String, Holder>,
}

impl Census {
    pub(super) fn start<W: Spec>(env: &Env, work: &Mirror<Entry<W>>) -> Arc<Self> {
        let counts = Arc::new(Counts::default());
        let counting = CancelOnDrop::default();
        let changes = work.subscribe().take_until(counting.0.cancelled());
        let mut changes = Box::pin(changes.enumerate());

        let own = counts.clone();
        let count = async move {
            while let Some((number, delta)) = changes.next().await {
                own.apply(&delta);
                if (number + 1) % CHANGES_PER_TURN == 0 {
                    tokio::task::yield_now().await;
                }
            }
        };
        env.spawn("fleet census", count).detach();
        Arc::new(Self {
            counts,
            _counting: counting,
        })
    }

    /// Waits until all work of the mirror's first list is counted.
    pub(super) async fn ready(&self) {
        self.counts.holders.ready().await;
    }

    pub(super) fn works(&self) -> usize {
        lock(&self.counts.states).iter().sum()
    }

    /// Returns whether there is work that earlier servers cannot read, or `None` until that is known.
    pub(super) fn has_guarded(&self) -> Option<bool> {
        self.ready().now_or_never()?;
        Some(self.counts.guarded.load(Ordering::Relaxed) > 0)
    }

    /// Returns the same for servers without kept places, leases, gangs and queues.
    pub(super) fn has_fixed_settings(&self) -> Option<bool> {
        self.ready().now_or_never()?;
        Some(self.counts.fixed.load(Ordering::Relaxed) > 0)
    }

    pub(super) fn works_by_state(&self) -> impl Iterator<Item = (&'static str, usize)> + use<> {
        let names = Phase::ALL.map(Phase::as_str);
        names.into_iter().zip(*lock(&self.counts.states))
    }

    /// Returns the agents that have runs. An item changes with each work that has one there.
    pub(super) fn holders(&self) -> &MemoryCache<String, Holder> {
        &self.counts.holders
    }
}

impl Counts {
    fn apply<W>(&self, delta: &Delta<Record<Entry<W>>>) {
        let (old, new) = match delta {
            Delta::Upsert { old, new } => (old.as_deref(), Some(&**new)),
            Delta::Delete(old) => (Some(&**old), None),
            Delta::Synced => return self.holders.set_synced(),
            _ => return,
        };
        {
            let [old, new] = [old, new].map(|entry| entry.map(|it| it.status.phase()));
            let mut states = lock(&self.states);
            for (count, state) in states.iter_mut().zip(Phase::ALL) {
                *count += usize::from(new == Some(state));
                *count -= usize::from(old == Some(state));
            }
        }
        let count = |counter: &AtomicUsize, counts: fn(&Entry<W>) -> bool| {
            let [old, new] = [old, new].map(|it| it.is_some_and(|it| counts(it.value())));
            counter.fetch_add(new.into(), Ordering::Relaxed);
            counter.fetch_sub(old.into(), Ordering::Relaxed);
        };
        count(&self.guarded, Entry::is_guarded);
        count(&self.fixed, Entry::guards_fixed_settings);

        let mut left = old.map_or(vec![], |old| old.status.agents());
        for agent in new.map_or(vec![], |new| new.status.agents()) {
            let stayed = left.iter().position(|it| *it == agent);
            let has_stayed = stayed.map(|at| left.swap_remove(at)).is_some();
            self.add_runs(agent, isize::from(!has_stayed));
        }
        for agent in left {
            self.add_runs(agent, -1);
        }
    }

    fn add_runs(&self, agent: String, amount: isize) {
        let before = self.holders.get(&agent).map_or(0, |holder| holder.runs);
        match before.saturating_add_signed(amount) {
            0 => self.holders.remove(&agent),
            runs => self.holders.put(agent.clone(), Holder { agent, runs }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Workload;
    use futures::FutureExt;
    use luthier_sched::PodInfo;
    use luthier_store::MemoryStore;
    use std::time::Duration;

    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Empty;

    impl Spec for Empty {
        fn describe(&self, pod: PodInfo) -> PodInfo {
            pod
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_subscriber_gets_one_item_for_each_agent_until_its_last_run_is_gone() {
        let env = Env::simulated(1);
        let work = Mirror::<Entry<Empty>>::start(&env, MemoryStore::new(&env), "work/");
        let census = Census::start(&env, &work);
        for (name, agent) in [("w1", "a"), ("w2", "a"), ("w3", "a"), ("w4", "b")] {
            let mut entry = Entry::new(name, serde_json::value::to_raw_value(&Empty).unwrap());
            entry.set_host(Some(agent.to_owned()));
            work.create(name, &entry).await.unwrap();
        }

        for (deleted, works, expected) in [("w1", 3, "a2 b1 "), ("w4", 2, "a2 ")] {
            work.delete(&work.get(deleted).unwrap()).await.unwrap();
            env.sleep(Duration::from_millis(1)).await;

            let mut deltas = census.holders().subscribe();
            let mut found = String::new();
            while let Some(Some(Delta::Upsert { new, .. })) = deltas.next().now_or_never() {
                found += &format!("{}{} ", new.agent, new.runs);
            }
            assert_eq!((census.works(), &*found), (works, expected));
        }
    }
}
