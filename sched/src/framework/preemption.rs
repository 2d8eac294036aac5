use super::{Framework, Scope, choice::draw, prepare};
use crate::{NodeId, NodeSet, PodInfo, Rejection, Snapshot};
use luthier_env::Wall;
use std::{cmp::Reverse, sync::Arc};

/// A node on which a pod fits once others have ended.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PreemptionCandidate {
    /// Where.
    pub node: NodeId,
    /// Who has to end, most important first.
    pub victims: Vec<Arc<PodInfo>>,
    /// How many of them against a [`DisruptionBudget`](crate::DisruptionBudget).
    pub violations: usize,
}

/// More important first: by priority, then by how long it has been running. One that has not begun is the youngest.
fn rank(pod: &PodInfo) -> (Reverse<i32>, Wall) {
    (Reverse(pod.priority), pod.started.unwrap_or(Wall(u64::MAX)))
}

/// Where room may be made for a pod.
struct Search {
    nodes: NodeSet,
    /// Where the search begins.
    first: NodeId,
    /// So many that will do are enough.
    most: usize,
    /// The filters that have something to say.
    active: Vec<bool>,
    /// They can say so offhand.
    offhand: bool,
    contested: NodeSet,
}

impl Search {
    /// `nodes` in the order in which they are tried.
    fn in_order(&self, nodes: &NodeSet) -> impl Iterator<Item = NodeId> {
        let before = nodes.iter().take_while(|node| *node < self.first);
        nodes
            .iter()
            .skip_while(|node| *node < self.first)
            .chain(before)
    }
}

pub(super) type Cost = (usize, i32, i64, usize, Reverse<Wall>);

impl PreemptionCandidate {
    /// What makes one better than another: fewer budgets broken, then less important, fewer and younger victims.
    fn cost(&self) -> Cost {
        let highest = self.victims.first().map_or(i32::MIN, |v| v.priority);
        // Each victim counts, however low its priority
        let each = |v: &Arc<PodInfo>| i64::from(v.priority) + (1 << 31);
        let oldest = self.victims.first().map_or(Wall(0), |v| rank(v).1);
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
    /// Where ending pods of lower priority makes room for `pod`, which was refused with `why`: the best of [`preemption_candidates`](Self::preemption_candidates).
    pub fn select_candidate(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        why: &Rejection,
    ) -> Option<PreemptionCandidate> {
        let search = self.search(pod, cluster, why)?;
        let kept = self.attempts.take_if(|_| search.offhand);
        let Some(mut attempts) = kept else {
            let rooms = self.try_all(pod, cluster, &search);
            return rooms.into_iter().min_by(|a, b| a.cost().cmp(&b.cost()));
        };
        let mut tried = attempts.recall(pod, cluster);
        // What was found on a node holds only while no rival is nominated to it
        let mut known = tried.nodes.clone();
        known.intersect(&search.nodes);
        known.subtract(&search.contested);
        let rooms = tried
            .rooms
            .values()
            .filter(|(_, room)| known.contains(room.node));
        let mut found = 0;
        let mut best = rooms
            .inspect(|_| found += 1)
            .min_by_key(|(cost, _)| cost)
            .cloned();
        let mut untried = search.nodes.clone();
        untried.subtract(&known);
        for node in search.in_order(&untried) {
            let harmless = best.as_ref().is_some_and(|(_, room)| room.violations == 0);
            if found >= search.most && harmless {
                break;
            }
            let contested = search.contested.contains(node);
            let room = self.room_on(pod, node, cluster, &search.active, contested);
            let room = room.map(|room| (room.cost(), room));
            if let Some((cost, _)) = &room {
                found += 1;
                if best.as_ref().is_none_or(|(least, _)| cost < least) {
                    best.clone_from(&room);
                }
            }
            if !contested {
                tried.nodes.insert(node);
                tried.rooms.extend(room.map(|room| (node, room)));
            }
        }
        attempts.keep(tried);
        self.attempts = Some(attempts);
        best.map(|(_, room)| room)
    }

    /// Those among `rooms` than which none is better.
    pub fn best_candidates(
        rooms: &[PreemptionCandidate],
    ) -> impl Iterator<Item = &PreemptionCandidate> {
        let least = rooms.iter().map(PreemptionCandidate::cost).min();
        rooms.iter().filter(move |room| Some(room.cost()) == least)
    }

    /// The nodes on which ending pods of lower priority would make room for `pod`, and whom it would take there.
    pub fn preemption_candidates(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        why: &Rejection,
    ) -> Vec<PreemptionCandidate> {
        let search = self.search(pod, cluster, why);
        search.map_or(vec![], |search| self.try_all(pod, cluster, &search))
    }

    fn try_all(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        search: &Search,
    ) -> Vec<PreemptionCandidate> {
        let mut rooms: Vec<PreemptionCandidate> = vec![];
        for node in search.in_order(&search.nodes) {
            let contested = search.contested.contains(node);
            rooms.extend(self.room_on(pod, node, cluster, &search.active, contested));
            if rooms.len() >= search.most && rooms.iter().any(|r| r.violations == 0) {
                break;
            }
        }
        rooms
    }

    /// Where to look. `None`: this pod has nobody make room for it.
    fn search(&mut self, pod: &PodInfo, cluster: &Snapshot, why: &Rejection) -> Option<Search> {
        let (percent, least) = self.tried?;
        let mut possible = why.resolvable_nodes();
        if pod.patient || possible.is_empty() || why.awaits_victims(pod, cluster) {
            return None;
        }
        let mut scratch = Rejection::default();
        let (_, active) = prepare(&mut self.filters, pod, cluster, &mut scratch)?;
        let count = possible.len();
        let most = least.max(count * percent / 100);
        // Not always the same nodes, where not all are tried
        let skipped = if count > most { draw(pod) % count } else { 0 };
        let first = possible.iter().nth(skipped)?;
        let contested = cluster.contested(pod, &possible);
        if !contested.is_empty() && self.is_local(&active) {
            // Most of them are lost to their rivals whoever ends, which is quickly seen
            let crowded = self.crowded(pod, cluster, &contested);
            for node in contested.iter() {
                if self.fits_without(pod, node, &crowded, &active, &lower(pod, node, cluster))
                    == Some(false)
                {
                    possible.remove(node);
                }
            }
            self.crowd = crowded;
        }
        Some(Search {
            offhand: self
                .fits_without(pod, first, cluster, &active, &[])
                .is_some(),
            contested,
            active,
            nodes: possible,
            first,
            most,
        })
    }

    /// Tries one node.
    pub(super) fn room_on(
        &mut self,
        pod: &PodInfo,
        node: NodeId,
        cluster: &Snapshot,
        active: &[bool],
        contested: bool,
    ) -> Option<PreemptionCandidate> {
        let mut gone = lower(pod, node, cluster);
        if gone.is_empty() {
            return None;
        }
        gone.sort_by(|a, b| rank(a).cmp(&rank(b)).then_with(|| a.uid.cmp(&b.uid)));
        let mut fits = |gone: &[Arc<PodInfo>]| {
            let known = if contested {
                None
            } else {
                self.fits_without(pod, node, cluster, active, gone)
            };
            known.unwrap_or_else(|| self.fits_on_trial(pod, node, cluster, gone))
        };
        if !fits(&gone) {
            return None;
        }
        // Whoever need not end stays: first those that a budget protects, then the more important
        let (protected, free) = protected(&gone, cluster);
        let protected = protected.into_iter().map(|p| (p, true));
        let (mut victims, mut violations) = (vec![], 0);
        for (pod, is_protected) in protected.chain(free.into_iter().map(|p| (p, false))) {
            let at = gone.iter().position(|p| Arc::ptr_eq(p, &pod))?;
            gone.remove(at);
            if !fits(&gone) {
                gone.insert(at, pod.clone());
                victims.push(pod);
                violations += usize::from(is_protected);
            }
        }
        victims.sort_by_key(|p| (rank(p), p.uid.clone()));
        (!victims.is_empty()).then_some(PreemptionCandidate {
            node,
            victims,
            violations,
        })
    }

    /// Whether `pod` fits on `node` without `gone`, if all that are to be asked can say so offhand.
    fn fits_without(
        &self,
        pod: &PodInfo,
        node: NodeId,
        cluster: &Snapshot,
        active: &[bool],
        gone: &[Arc<PodInfo>],
    ) -> Option<bool> {
        let mut fits = true;
        let asked = self.filters.iter().zip(active).filter(|(_, a)| **a);
        // Who looks at the node alone has let it pass
        for (plugin, _) in asked.filter(|(f, _)| f.scope() != Scope::Node) {
            fits &= plugin.fits_without(pod, cluster, node, gone)?;
        }
        Some(fits)
    }

    fn fits_on_trial(
        &mut self,
        pod: &PodInfo,
        node: NodeId,
        cluster: &Snapshot,
        gone: &[Arc<PodInfo>],
    ) -> bool {
        let mut trial = std::mem::take(&mut self.trial);
        trial.follow(cluster);
        for victim in gone {
            trial.remove_pod(&victim.uid, node);
        }
        let one = NodeSet::from_iter([node]);
        let fits = self.among(pod, &trial, &one, &mut Rejection::default());
        self.trial = trial;
        !fits.is_empty()
    }
}

/// The pods of a node that `pod` may preempt.
pub(super) fn lower(pod: &PodInfo, node: NodeId, cluster: &Snapshot) -> Vec<Arc<PodInfo>> {
    let there = cluster.pods(node).iter();
    there
        .filter(|p| p.priority < pod.priority)
        .cloned()
        .collect()
}

/// Those whose end would break a budget, if all of `pods` were to end in this order, and the others.
fn protected(pods: &[Arc<PodInfo>], cluster: &Snapshot) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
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
