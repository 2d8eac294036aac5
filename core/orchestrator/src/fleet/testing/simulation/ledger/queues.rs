//! The invariant that no queue passes its limits.

use super::{Ledger, Recorded, amounts};
use crate::{
    Workload,
    fleet::{Spec, grant::scope_of},
    scheduling::QueueRules,
};
use luthier_env::lock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// Amounts by the name of the resource.
type Amounts = BTreeMap<String, i64>;

/// The queues of each version of the program that has started a server. Clones share them.
#[derive(Clone, Default)]
pub(in crate::fleet::testing) struct DeclaredQueues(Arc<Mutex<Vec<QueueRules>>>);

impl DeclaredQueues {
    pub(in crate::fleet::testing) fn add(&self, rules: QueueRules) {
        let mut all = lock(&self.0);
        if !all.contains(&rules) {
            all.push(rules);
        }
    }
}

impl<W: Spec> Ledger<W> {
    /// Any version may have bound the work, so it must be within the limits of one of them.
    pub(super) fn check_limits(&self) {
        let excess = |rules: &QueueRules| {
            rules.0.iter().find_map(|(queue, rule)| {
                let mut members = self.members(rules, queue);
                members.retain(|it| {
                    // An update may have raised the requests of one that is about to lose its room.
                    !it.entry.is_finished()
                        && it.work.agent.is_some()
                        && !it.entry.status.has_broken_seat()
                });
                let used = requests(&members);
                let is_exceeded =
                    |(resource, limit): &(&String, &i64)| used.get(*resource) > Some(limit);
                let (resource, limit) = rule.limits.iter().find(is_exceeded)?;
                Some(format!(
                    "the queue {queue} has {used:?}, above its limit of {limit} {resource}"
                ))
            })
        };
        let all: Option<Vec<_>> = lock(&self.queues.0).iter().map(excess).collect();
        if let Some(violation) = all.and_then(|mut all| all.pop()) {
            panic!("{violation}");
        }
    }

    /// Returns whether its queue may be the reason why `work` waits, since one of the `units` that
    /// wait in it exceeds what its limits leave.
    pub(in crate::fleet::testing) fn may_wait_for_queue(
        &self,
        work: &Recorded<W>,
        units: &[Vec<&Recorded<W>>],
    ) -> bool {
        lock(&self.queues.0).iter().any(|rules| {
            let Some(queue) = queue_of(rules, work) else {
                return true;
            };
            let Some(rule) = rules.0.get(queue) else {
                return false;
            };
            let mut holders = self.members(rules, queue);
            holders.retain(|it| {
                let is_bound = !it.entry.is_finished() && it.work.agent.is_some();
                is_bound || it.entry.status.kept_place().is_some()
            });

            // So does an update that waits for room at a kept place.
            let is_resizing = holders.iter().any(|it| it.entry.status.is_resizing());
            let mut units = units
                .iter()
                .filter(|unit| queue_of(rules, unit[0]) == Some(queue));
            (is_resizing && !rule.limits.is_empty())
                || units.any(|unit| {
                    let wanted = requests(&[holders.as_slice(), unit].concat());
                    rule.limits
                        .iter()
                        .any(|(resource, limit)| wanted.get(resource) > Some(limit))
                })
        })
    }

    fn members(&self, rules: &QueueRules, queue: &str) -> Vec<&Recorded<W>> {
        let all = self.work.values();
        all.filter(|it| queue_of(rules, it) == Some(queue))
            .collect()
    }
}

fn queue_of<'a, W>(rules: &QueueRules, work: &'a Recorded<W>) -> Option<&'a str> {
    let named = work
        .entry
        .status
        .policy()
        .and_then(|it| it.queue.as_deref());
    rules.name_for(named, scope_of(&work.work.name)).ok()
}

fn requests<W: Spec>(works: &[&Recorded<W>]) -> Amounts {
    let mut sum = Amounts::new();
    for pod in works
        .iter()
        .filter_map(|it| it.entry.demand(&it.work.name)?.pod.ok())
    {
        for (resource, amount) in amounts(&pod.requests, 1) {
            *sum.entry(resource.to_owned()).or_default() += amount;
        }
    }
    sum
}
