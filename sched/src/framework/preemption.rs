//! Preemption, as in kube-scheduler's DefaultPreemption plugin.
//!
//! Sources: `pkg/scheduler/framework/preemption/preemption.go` and
//! `pkg/scheduler/framework/plugins/defaultpreemption/default_preemption.go`.

use super::{Framework, Scope, prepare, selection::uid_hash};
use crate::{NodeId, NodeSet, PodInfo, Rejection, Snapshot, scheduler::PreemptionCandidate};
use luthier_env::WallTime;
use std::{cmp::Reverse, sync::Arc};

/// Returns a key that sorts more important pods first: by priority, then by start time. A pod that
/// has not started counts as the youngest.
fn importance(pod: &PodInfo) -> (Reverse<i32>, WallTime) {
    (
        Reverse(pod.priority),
        pod.started.unwrap_or(WallTime(u64::MAX)),
    )
}

/// The parameters of a search for preemption candidates.
struct Search {
    nodes: NodeSet,
    /// The node at which the search starts.
    first: NodeId,
    /// The number of candidates after which the search may stop.
    max_candidates: usize,
    /// For each filter, whether it is active.
    active: Vec<bool>,
    /// Whether all active filters can evaluate a preemption without a fork.
    forkless: bool,
    contested: NodeSet,
}

impl Search {
    /// Returns `nodes` in the order in which they are evaluated.
    fn in_order(&self, nodes: &NodeSet) -> impl Iterator<Item = NodeId> {
        let before = nodes.iter().take_while(|node| *node < self.first);
        nodes
            .iter()
            .skip_while(|node| *node < self.first)
            .chain(before)
    }
}

pub(super) type Cost = (usize, i32, i64, usize, Reverse<WallTime>);

impl PreemptionCandidate {
    /// Returns a key that sorts better candidates first: fewer budget violations, then less
    /// important, fewer and younger victims.
    fn cost(&self) -> Cost {
        let highest = self.victims.first().map_or(i32::MIN, |v| v.priority);
        // The offset makes every victim add to the sum, even one with a negative priority.
        let each = |v: &Arc<PodInfo>| i64::from(v.priority) + (1 << 31);
        let oldest = self
            .victims
            .first()
            .map_or(WallTime(0), |v| importance(v).1);
        let sum = self.victims.iter().map(each).sum();
        (
            self.violations,
            highest,
            sum,
            self.victims.len(),
            Reverse(oldest),
        )
    }
}

impl Framework {
    /// Returns the best of the [`preemption_candidates`](Self::preemption_candidates) for `pod`,
    /// which was rejected with `why`.
    pub fn select_candidate(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        why: &Rejection,
    ) -> Option<PreemptionCandidate> {
        let search = self.search(pod, cluster, why)?;
        let cached = self.candidate_cache.take_if(|_| search.forkless);
        let Some(mut candidate_cache) = cached else {
            let candidates = self.find_candidates(pod, cluster, &search);
            return candidates
                .into_iter()
                .min_by(|a, b| a.cost().cmp(&b.cost()));
        };
        let mut evaluated = candidate_cache.take_refreshed(pod, cluster);
        // A cached result for a node is valid only while no competing pod is nominated to it.
        let mut known = evaluated.nodes.clone();
        known.intersect(&search.nodes);
        known.subtract(&search.contested);
        let candidates = evaluated
            .candidates
            .values()
            .filter(|(_, candidate)| known.contains(candidate.node));
        let mut found = 0;
        let mut best = candidates
            .inspect(|_| found += 1)
            .min_by_key(|(cost, _)| cost)
            .cloned();
        let mut unevaluated = search.nodes.clone();
        unevaluated.subtract(&known);
        for node in search.in_order(&unevaluated) {
            let respects_budgets = best
                .as_ref()
                .is_some_and(|(_, candidate)| candidate.violations == 0);
            if found >= search.max_candidates && respects_budgets {
                break;
            }
            let contested = search.contested.contains(node);
            let candidate =
                self.select_victims_on_node(pod, node, cluster, &search.active, contested);
            let candidate = candidate.map(|candidate| (candidate.cost(), candidate));
            if let Some((cost, _)) = &candidate {
                found += 1;
                if best.as_ref().is_none_or(|(least, _)| cost < least) {
                    best.clone_from(&candidate);
                }
            }
            if !contested {
                evaluated.nodes.insert(node);
                evaluated
                    .candidates
                    .extend(candidate.map(|candidate| (node, candidate)));
            }
        }
        candidate_cache.put_back(evaluated);
        self.candidate_cache = Some(candidate_cache);
        best.map(|(_, candidate)| candidate)
    }

    /// Returns the candidates that tie for the lowest cost.
    pub fn best_candidates(
        candidates: &[PreemptionCandidate],
    ) -> impl Iterator<Item = &PreemptionCandidate> {
        let least = candidates.iter().map(PreemptionCandidate::cost).min();
        candidates
            .iter()
            .filter(move |candidate| Some(candidate.cost()) == least)
    }

    /// Returns nodes on which preempting lower-priority pods would let `pod` fit, each with its
    /// victims.
    ///
    /// ```
    /// use luthier_sched::*;
    ///
    /// let mut cluster = Snapshot::default();
    /// let node = cluster.set_node(NodeInfo::new("a").with_allocatable(Resources::new(1_000, 0)));
    /// let pod = |name: &str| PodInfo::new(name).with_requests(Resources::new(1_000, 0));
    /// cluster.place(&pod("batch").into(), node);
    ///
    /// let (mut scheduler, urgent) = (plugins::kubernetes(), pod("urgent").with_priority(10));
    /// let rejection = scheduler.feasible(&urgent, &cluster).unwrap_err();
    /// let candidates = scheduler.preemption_candidates(&urgent, &cluster, &rejection);
    /// assert_eq!(&*candidates[0].victims[0].name, "batch");
    /// ```
    pub fn preemption_candidates(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        why: &Rejection,
    ) -> Vec<PreemptionCandidate> {
        let search = self.search(pod, cluster, why);
        search.map_or(vec![], |search| self.find_candidates(pod, cluster, &search))
    }

    fn find_candidates(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        search: &Search,
    ) -> Vec<PreemptionCandidate> {
        let mut candidates: Vec<PreemptionCandidate> = vec![];
        for node in search.in_order(&search.nodes) {
            let contested = search.contested.contains(node);
            candidates.extend(self.select_victims_on_node(
                pod,
                node,
                cluster,
                &search.active,
                contested,
            ));
            if candidates.len() >= search.max_candidates
                && candidates.iter().any(|r| r.violations == 0)
            {
                break;
            }
        }
        candidates
    }

    /// Returns the search parameters, or `None` if preemption is disabled or cannot help the pod.
    fn search(&mut self, pod: &PodInfo, cluster: &Snapshot, why: &Rejection) -> Option<Search> {
        let (percent, least) = self.candidate_limits?;
        let mut resolvable = why.resolvable_nodes();
        if pod.patient || resolvable.is_empty() || why.awaits_victims(pod, cluster) {
            return None;
        }
        let mut scratch = Rejection::default();
        let (_, active) = prepare(&mut self.filters, pod, cluster, &mut scratch)?;
        let count = resolvable.len();
        let max_candidates = least.max(count * percent / 100);
        // Vary the starting node between pods if the search may stop early.
        let skipped = if count > max_candidates {
            uid_hash(pod) % count
        } else {
            0
        };
        let first = resolvable.iter().nth(skipped)?;
        let contested = cluster.contested(pod, &resolvable);
        if !contested.is_empty() && self.filters_are_node_local(&active) {
            // Fast path: on most contested nodes, the nominated pods leave too little even without
            // any lower-priority pod.
            let with_nominees = self.with_nominees(pod, cluster, &contested);
            for node in contested.iter() {
                if self.fits_without(
                    pod,
                    node,
                    &with_nominees,
                    &active,
                    &lower_priority_pods(pod, node, cluster),
                ) == Some(false)
                {
                    resolvable.remove(node);
                }
            }
            self.nominee_fork = with_nominees;
        }
        Some(Search {
            forkless: self
                .fits_without(pod, first, cluster, &active, &[])
                .is_some(),
            contested,
            active,
            nodes: resolvable,
            first,
            max_candidates,
        })
    }

    /// Selects the victims on one node. Returns `None` if preemption does not help there.
    pub(super) fn select_victims_on_node(
        &mut self,
        pod: &PodInfo,
        node: NodeId,
        cluster: &Snapshot,
        active: &[bool],
        contested: bool,
    ) -> Option<PreemptionCandidate> {
        let mut removed = lower_priority_pods(pod, node, cluster);
        if removed.is_empty() {
            return None;
        }
        removed.sort_by(|a, b| {
            importance(a)
                .cmp(&importance(b))
                .then_with(|| a.uid.cmp(&b.uid))
        });
        let mut fits = |removed: &[Arc<PodInfo>]| {
            let known = if contested {
                None
            } else {
                self.fits_without(pod, node, cluster, active, removed)
            };
            known.unwrap_or_else(|| self.fits_on_fork(pod, node, cluster, removed))
        };
        if !fits(&removed) {
            return None;
        }
        // Reprieve as many pods as possible: first those protected by a budget, then the rest by
        // importance.
        let (protected, free) = partition_by_budget_violation(&removed, cluster);
        let protected = protected.into_iter().map(|p| (p, true));
        let mut victims = vec![];
        let mut violations = 0;
        for (pod, is_protected) in protected.chain(free.into_iter().map(|p| (p, false))) {
            let at = removed.iter().position(|p| Arc::ptr_eq(p, &pod))?;
            removed.remove(at);
            if !fits(&removed) {
                removed.insert(at, pod.clone());
                victims.push(pod);
                violations += usize::from(is_protected);
            }
        }
        victims.sort_by_key(|p| (importance(p), p.uid.clone()));
        (!victims.is_empty()).then_some(PreemptionCandidate {
            node,
            victims,
            violations,
        })
    }

    /// Returns whether `pod` fits on `node` without the `removed` pods, or `None` if an active
    /// filter needs a fork to decide.
    fn fits_without(
        &self,
        pod: &PodInfo,
        node: NodeId,
        cluster: &Snapshot,
        active: &[bool],
        removed: &[Arc<PodInfo>],
    ) -> Option<bool> {
        let mut fits = true;
        let asked = self.filters.iter().zip(active).filter(|(_, a)| **a);
        // Filters that depend only on the node have already accepted it.
        for (plugin, _) in asked.filter(|(f, _)| f.scope() != Scope::Node) {
            fits &= plugin.fits_without(pod, cluster, node, removed)?;
        }
        Some(fits)
    }

    fn fits_on_fork(
        &mut self,
        pod: &PodInfo,
        node: NodeId,
        cluster: &Snapshot,
        removed: &[Arc<PodInfo>],
    ) -> bool {
        let mut trial_fork = std::mem::take(&mut self.trial_fork);
        trial_fork.follow(cluster);
        for victim in removed {
            trial_fork.remove_pod(&victim.uid, node);
        }
        let one = NodeSet::from_iter([node]);
        let fits = self.filter_nodes(pod, &trial_fork, &one, &mut Rejection::default());
        self.trial_fork = trial_fork;
        !fits.is_empty()
    }
}

/// Returns the pods on `node` that `pod` may preempt.
pub(super) fn lower_priority_pods(
    pod: &PodInfo,
    node: NodeId,
    cluster: &Snapshot,
) -> Vec<Arc<PodInfo>> {
    if !cluster.has_pod_below(node, pod.priority) {
        return vec![];
    }
    let there = cluster.pods(node).iter();
    there
        .filter(|p| p.priority < pod.priority)
        .cloned()
        .collect()
}

/// Splits `pods` into those whose preemption would violate a budget, if all were preempted in this
/// order, and the others.
fn partition_by_budget_violation(
    pods: &[Arc<PodInfo>],
    cluster: &Snapshot,
) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let mut left: Vec<_> = cluster.budgets().map(|b| b.allowed).collect();
    pods.iter().cloned().partition(|pod| {
        let mut broken = false;
        for (budget, left) in cluster.budgets().zip(&mut left) {
            if budget.counts(pod) {
                *left -= 1;
                broken |= *left < 0;
            }
        }
        broken
    })
}
