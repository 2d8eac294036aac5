//! What was worked out for pods that ask the same of nodes: after one has been placed, only the node that it went to is looked at again.

use super::{
    Scope, ScorePlugin,
    choice::{self, TieBreak},
};
use crate::{
    Change, FilterPlugin, NodeId, NodeSet, PodInfo, Rejection, Snapshot, SnapshotVersion, lru::Lru,
    node_set::bits,
};
use std::sync::Arc;

/// Answers for the kinds of pods that were seen lately.
#[derive(Debug, Default)]
pub(super) struct Memory {
    kept: Lru<Kept, 24>,
    /// Pods that were seen once. What is worked out for all nodes pays when it is needed again.
    once: Lru<Arc<PodInfo>, 24>,
    changes: Vec<Change>,
}

/// Everything about one kind of pods that does not depend on other nodes.
#[derive(Debug)]
pub(super) struct Kept {
    like: Arc<PodInfo>,
    at: SnapshotVersion,
    /// Of the filters that look at a node's pods: whether they have something to say.
    active: Vec<bool>,
    /// The nodes that will do as far as their pods do not matter.
    open: NodeSet,
    /// The nodes that will do.
    pub(super) fits: NodeSet,
    /// Why the others will not.
    closed: Rejection,
    full: Rejection,
    /// Weighted points by node of all plugins whose points stand alone, and the part of it that does not depend on pods.
    pub(super) points: Vec<i64>,
    fixed: Vec<i64>,
    /// For each 64 nodes the most points of one that fits, and which have them.
    tops: Vec<(i64, u64)>,
    /// Points that are still to be brought to scale, by plugin; those that are the same everywhere are left out.
    pub(super) relative: Vec<(usize, Vec<i64>)>,
}

/// A framework's plugins, as this module needs them.
pub(super) struct Plugins<'a> {
    pub(super) filters: &'a mut [Box<dyn FilterPlugin>],
    pub(super) scores: &'a mut [(Box<dyn ScorePlugin>, i64)],
}

impl Plugins<'_> {
    /// How many of the first filters look at nothing but the node, and how many after them at its pods too. The order of filters decides which of them
    /// is blamed, so what comes later is not kept.
    pub(super) fn leading(&self) -> (usize, usize) {
        let scopes = || self.filters.iter().map(|f| f.scope());
        let nodes = scopes().take_while(|s| *s == Scope::Node).count();
        let loads = scopes().skip(nodes).take_while(|s| *s == Scope::Load);
        (nodes, nodes + loads.count())
    }
}

impl Memory {
    /// What is known for pods like this one, up to date. `None` when too little is, or this pod is refused whatever the nodes.
    pub(super) fn recall(
        &mut self,
        pod: &Arc<PodInfo>,
        cluster: &Snapshot,
        plugins: &mut Plugins<'_>,
    ) -> Option<Kept> {
        if let Some(mut kept) = self.kept.take(|k| k.like.is_equivalent_to(pod)) {
            if kept.update(cluster, plugins, &mut self.changes) {
                return Some(kept);
            }
        } else if self.once.take(|p| p.is_equivalent_to(pod)).is_none() {
            self.once.put(pod.clone());
            return None;
        }
        Kept::new(pod, cluster, plugins)
    }

    pub(super) fn keep(&mut self, kept: Kept) {
        self.kept.put(kept);
    }
}

impl Kept {
    fn new(pod: &Arc<PodInfo>, cluster: &Snapshot, plugins: &mut Plugins<'_>) -> Option<Self> {
        let (nodes, loads) = plugins.leading();
        let mut closed = Rejection::of(cluster.nodes().len());
        let (inside, active) =
            super::prepare(&mut plugins.filters[..loads], pod, cluster, &mut closed)?;
        let mut open = inside;
        super::run(
            &mut plugins.filters[..nodes],
            &active,
            pod,
            cluster,
            &mut open,
            &mut closed,
        );
        let mut fits = open.clone();
        let mut full = Rejection::default();
        let active = active[nodes..].to_vec();
        let load = &mut plugins.filters[nodes..loads];
        super::run(load, &active, pod, cluster, &mut fits, &mut full);

        let slots = cluster.slots();
        let mut kept = Self {
            like: pod.clone(),
            at: cluster.version(),
            active,
            open,
            fits,
            closed,
            full,
            points: vec![0; slots],
            fixed: vec![0; slots],
            tops: vec![],
            relative: vec![],
        };
        let ids: Vec<_> = kept.open.iter().collect();
        let mut raw = vec![0; ids.len()];
        for (i, (plugin, weight)) in plugins.scores.iter_mut().enumerate() {
            let alone = plugin.stands_alone();
            if plugin.scope() != Scope::Node || !plugin.prepare(pod, cluster) {
                continue;
            }
            raw.fill(0);
            plugin.score(pod, cluster, &ids, &mut raw);
            if alone {
                for (id, points) in ids.iter().zip(&raw) {
                    kept.fixed[id.index()] += points * *weight;
                }
            } else if raw.windows(2).any(|two| two[0] != two[1]) {
                let mut column = vec![0; slots];
                for (id, points) in ids.iter().zip(&raw) {
                    column[id.index()] = *points;
                }
                kept.relative.push((i, column));
            }
        }
        kept.rate(&ids, cluster, plugins);
        kept.tops = vec![(i64::MIN, 0); kept.fits.words().len()];
        (0..kept.tops.len()).for_each(|block| kept.top(block));
        Some(kept)
    }

    /// Learns what pods came and went. `false` when it is not only that.
    fn update(
        &mut self,
        cluster: &Snapshot,
        plugins: &mut Plugins<'_>,
        changes: &mut Vec<Change>,
    ) -> bool {
        if !cluster.changes_since(&self.at, changes) {
            return false;
        }
        let mut touched = NodeSet::default();
        for change in changes.drain(..) {
            match change {
                Change::Placed(_, node) | Change::Left(_, node) => touched.insert(node),
                Change::Nodes => return false,
                _ => {}
            }
        }
        self.at = cluster.version();
        touched.intersect(&self.open);
        if touched.is_empty() {
            return true;
        }
        let (nodes, loads) = plugins.leading();
        let load = &mut plugins.filters[nodes..loads];
        let pod = self.like.clone();
        for (plugin, _) in load.iter_mut().zip(&self.active).filter(|(_, a)| **a) {
            plugin.prepare(&pod, cluster);
        }
        self.full.forget(&touched);
        self.fits.subtract(&touched);
        let mut left = touched.clone();
        super::run(load, &self.active, &pod, cluster, &mut left, &mut self.full);
        self.fits.union(&left);
        let ids: Vec<_> = touched.iter().collect();
        self.rate(&ids, cluster, plugins);
        let mut last = usize::MAX;
        for block in ids.iter().map(|id| id.index() / 64) {
            if block != last {
                self.top(block);
                last = block;
            }
        }
        true
    }

    /// Rates nodes anew as far as it depends on their pods.
    fn rate(&mut self, ids: &[NodeId], cluster: &Snapshot, plugins: &mut Plugins<'_>) {
        for id in ids {
            self.points[id.index()] = self.fixed[id.index()];
        }
        let mut raw = vec![0; ids.len()];
        for (plugin, weight) in plugins.scores.iter_mut() {
            let kept = plugin.scope() == Scope::Load && plugin.stands_alone();
            if kept && plugin.prepare(&self.like, cluster) {
                raw.fill(0);
                plugin.score(&self.like, cluster, ids, &mut raw);
                for (id, points) in ids.iter().zip(&raw) {
                    self.points[id.index()] += points * *weight;
                }
            }
        }
    }

    fn top(&mut self, block: usize) {
        let word = self.fits.words().get(block).copied().unwrap_or(0);
        if let Some(top) = self.tops.get_mut(block) {
            *top = most(&self.points, block, word);
        }
    }

    /// Whether this plugin's points are in [`points`](Self::points) or [`relative`](Self::relative), or are the same for all.
    pub(super) fn knows(plugin: &dyn ScorePlugin) -> bool {
        match plugin.scope() {
            Scope::Node => true,
            Scope::Load => plugin.stands_alone(),
            Scope::Cluster => false,
        }
    }

    /// Why the nodes are refused that do not fit.
    pub(super) fn why(&self) -> Rejection {
        let mut why = self.closed.clone();
        why.extend(&self.full);
        why
    }

    /// The one of `nodes`, which all fit, that has the most [`points`](Self::points).
    pub(super) fn best(
        &self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &NodeSet,
        ties: TieBreak,
    ) -> Option<NodeId> {
        let words = || nodes.words().iter().enumerate().filter(|(_, w)| **w != 0);
        let top = |block: usize, word: u64| match self.tops[block] {
            (points, which) if which & word != 0 => (points, which & word),
            _ => most(&self.points, block, word),
        };
        let (mut highest, mut count) = (i64::MIN, 0);
        let mut tops = Vec::with_capacity(nodes.words().len());
        for (block, word) in words() {
            let (points, which) = top(block, *word);
            if points > highest {
                tops.clear();
                (highest, count) = (points, 0);
            }
            if points == highest {
                tops.push((block, which));
                count += which.count_ones() as usize;
            }
        }
        let equal = |(block, which): &(usize, u64)| {
            let first = *block as u32 * 64;
            bits(*which).map(move |bit| NodeId(first + bit as u32))
        };
        match ties {
            TieBreak::First => tops.iter().flat_map(equal).next(),
            TieBreak::Name => tops.iter().flat_map(equal).min_by_key(|n| cluster.name(*n)),
            TieBreak::Random => {
                let mut nth = choice::draw(pod) % count.max(1);
                let block = tops.iter().find(|(_, which)| {
                    let nodes = which.count_ones() as usize;
                    let here = nth < nodes;
                    nth -= if here { 0 } else { nodes };
                    here
                });
                block.and_then(|block| equal(block).nth(nth))
            }
        }
    }
}

/// The most points among the nodes of a block that are in `word`, and which of them have them.
fn most(points: &[i64], block: usize, word: u64) -> (i64, u64) {
    let (mut highest, mut which) = (i64::MIN, 0);
    for bit in bits(word) {
        let here = points[block * 64 + bit];
        if here > highest {
            (highest, which) = (here, 0);
        }
        which |= u64::from(here == highest) << bit;
    }
    (highest, which)
}
