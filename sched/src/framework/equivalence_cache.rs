//! A cache of filter and score results for equivalent pods.
//!
//! After a pod is placed, only the node that received it is evaluated again.

use super::{
    Scope, ScorePlugin,
    selection::{self, TieBreak},
};
use crate::{
    Change, FilterPlugin, NodeId, NodeSet, PodInfo, Rejection, Snapshot, SnapshotVersion, lru::Lru,
    node_set::bits,
};
use std::sync::Arc;

/// Cached results for the most recently seen classes of equivalent pods.
#[derive(Debug, Default)]
pub(super) struct EquivalenceCache {
    entries: Lru<CacheEntry, 24>,
    /// Pods seen only once. Evaluating all nodes pays off only if an equivalent pod follows.
    seen_once: Lru<Arc<PodInfo>, 24>,
    changes: Vec<Change>,
    /// Whether a cached plugin reads annotations, so that they distinguish classes of pods.
    pub(super) by_annotations: bool,
}

/// The results for one class of pods that do not depend on other nodes.
#[derive(Debug)]
pub(super) struct CacheEntry {
    template: Arc<PodInfo>,
    synced_to: SnapshotVersion,
    /// For each [`Scope::Load`] filter, whether it is active.
    active: Vec<bool>,
    /// The nodes that pass the [`Scope::Node`] filters.
    static_feasible: NodeSet,
    /// The nodes that pass all cached filters.
    pub(super) fits: NodeSet,
    /// The rejections by the [`Scope::Node`] filters and by the [`Scope::Load`] filters.
    static_rejection: Rejection,
    load_rejection: Rejection,
    /// For each node, the weighted sum of the scores that need no normalization, and the part of it
    /// that does not depend on pods.
    pub(super) node_scores: Vec<i64>,
    static_scores: Vec<i64>,
    /// For each block of 64 nodes, the highest score of a feasible node and a mask of the nodes
    /// that have it.
    block_maxima: Vec<(i64, u64)>,
    /// Raw scores that still need normalization, by plugin index. Plugins that score all nodes
    /// equally are omitted.
    pub(super) relative: Vec<(usize, Vec<i64>)>,
}

/// A mutable view of a framework's plugins.
pub(super) struct Plugins<'a> {
    pub(super) filters: &'a mut [Box<dyn FilterPlugin>],
    pub(super) scores: &'a mut [(Box<dyn ScorePlugin>, i64)],
}

impl Plugins<'_> {
    /// Returns the end index of the leading [`Scope::Node`] filters, and that of the
    /// [`Scope::Load`] filters that follow them.
    ///
    /// Later filters are not cached, because filter order determines which plugin a rejection is
    /// attributed to.
    pub(super) fn cacheable_filter_counts(&self) -> (usize, usize) {
        let scopes = || self.filters.iter().map(|f| f.scope());
        let static_end = scopes().take_while(|s| *s == Scope::Node).count();
        let load_filters = scopes().skip(static_end).take_while(|s| *s == Scope::Load);
        (static_end, static_end + load_filters.count())
    }
}

impl EquivalenceCache {
    pub(super) fn clear(&mut self) {
        self.entries = Lru::default();
    }

    /// Takes the entry for pods equivalent to `pod` and brings it up to date. Returns `None` if
    /// this is the first such pod, or if PreFilter rejects it.
    pub(super) fn take_refreshed(
        &mut self,
        pod: &Arc<PodInfo>,
        cluster: &Snapshot,
        plugins: &mut Plugins<'_>,
    ) -> Option<CacheEntry> {
        let same = |other: &PodInfo| {
            other.is_equivalent_to(pod)
                && (!self.by_annotations || other.annotations == pod.annotations)
        };
        if let Some(mut cached) = self.entries.take(|k| same(&k.template)) {
            if cached.update(cluster, plugins, &mut self.changes) {
                return Some(cached);
            }
        } else if self.seen_once.take(|p| same(p)).is_none() {
            self.seen_once.put(pod.clone());
            return None;
        }
        CacheEntry::new(pod, cluster, plugins)
    }

    pub(super) fn put_back(&mut self, cached: CacheEntry) {
        self.entries.put(cached);
    }
}

impl CacheEntry {
    fn new(pod: &Arc<PodInfo>, cluster: &Snapshot, plugins: &mut Plugins<'_>) -> Option<Self> {
        let (static_end, load_end) = plugins.cacheable_filter_counts();
        let mut static_rejection = Rejection::of(cluster.nodes().len());
        let (inside, active) = super::prepare(
            &mut plugins.filters[..load_end],
            pod,
            cluster,
            &mut static_rejection,
        )?;
        let mut static_feasible = inside;
        super::run(
            &mut plugins.filters[..static_end],
            &active,
            pod,
            cluster,
            &mut static_feasible,
            &mut static_rejection,
        );
        let mut fits = static_feasible.clone();
        let mut load_rejection = Rejection::default();
        let active = active[static_end..].to_vec();
        let load = &mut plugins.filters[static_end..load_end];
        super::run(load, &active, pod, cluster, &mut fits, &mut load_rejection);

        let slots = cluster.slots();
        let mut cached = Self {
            template: pod.clone(),
            synced_to: cluster.version(),
            active,
            static_feasible,
            fits,
            static_rejection,
            load_rejection,
            node_scores: vec![0; slots],
            static_scores: vec![0; slots],
            block_maxima: vec![],
            relative: vec![],
        };
        let ids: Vec<_> = cached.static_feasible.iter().collect();
        let mut raw = vec![0; ids.len()];
        for (i, (plugin, weight)) in plugins.scores.iter_mut().enumerate() {
            let absolute = plugin.stands_alone();
            if plugin.scope() != Scope::Node || !plugin.prepare(pod, cluster) {
                continue;
            }
            raw.fill(0);
            plugin.score(pod, cluster, &ids, &mut raw);
            if absolute {
                for (id, score) in ids.iter().zip(&raw) {
                    cached.static_scores[id.index()] += score * *weight;
                }
            } else if raw.windows(2).any(|two| two[0] != two[1]) {
                let mut column = vec![0; slots];
                for (id, score) in ids.iter().zip(&raw) {
                    column[id.index()] = *score;
                }
                cached.relative.push((i, column));
            }
        }
        cached.score_nodes(&ids, cluster, plugins);
        cached.block_maxima = vec![(i64::MIN, 0); cached.fits.words().len()];
        (0..cached.block_maxima.len()).for_each(|block| cached.update_block_max(block));
        Some(cached)
    }

    /// Applies the pod additions and removals since the last update. Returns `false` if the entry
    /// must be rebuilt.
    fn update(
        &mut self,
        cluster: &Snapshot,
        plugins: &mut Plugins<'_>,
        changes: &mut Vec<Change>,
    ) -> bool {
        if !cluster.changes_since(&self.synced_to, changes) {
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
        self.synced_to = cluster.version();
        touched.intersect(&self.static_feasible);
        if touched.is_empty() {
            return true;
        }
        let (static_end, load_end) = plugins.cacheable_filter_counts();
        let load = &mut plugins.filters[static_end..load_end];
        let pod = self.template.clone();
        for (plugin, _) in load.iter_mut().zip(&self.active).filter(|(_, a)| **a) {
            plugin.prepare(&pod, cluster);
        }
        self.load_rejection.forget(&touched);
        self.fits.subtract(&touched);
        let mut left = touched.clone();
        super::run(
            load,
            &self.active,
            &pod,
            cluster,
            &mut left,
            &mut self.load_rejection,
        );
        self.fits.union(&left);
        let ids: Vec<_> = touched.iter().collect();
        self.score_nodes(&ids, cluster, plugins);
        let mut last = usize::MAX;
        for block in ids.iter().map(|id| id.index() / 64) {
            if block != last {
                self.update_block_max(block);
                last = block;
            }
        }
        true
    }

    /// Recomputes the scores of `ids` that depend on the pods of each node.
    fn score_nodes(&mut self, ids: &[NodeId], cluster: &Snapshot, plugins: &mut Plugins<'_>) {
        for id in ids {
            self.node_scores[id.index()] = self.static_scores[id.index()];
        }
        let mut raw = vec![0; ids.len()];
        for (plugin, weight) in plugins.scores.iter_mut() {
            let cached = plugin.scope() == Scope::Load && plugin.stands_alone();
            if cached && plugin.prepare(&self.template, cluster) {
                raw.fill(0);
                plugin.score(&self.template, cluster, ids, &mut raw);
                for (id, score) in ids.iter().zip(&raw) {
                    self.node_scores[id.index()] += score * *weight;
                }
            }
        }
    }

    fn update_block_max(&mut self, block: usize) {
        let word = self.fits.words().get(block).copied().unwrap_or(0);
        if let Some(block_max) = self.block_maxima.get_mut(block) {
            *block_max = max_in_block(&self.node_scores, block, word);
        }
    }

    /// Returns whether the entry accounts for this plugin's scores: they are cached, or equal for
    /// all nodes.
    pub(super) fn covers(plugin: &dyn ScorePlugin) -> bool {
        match plugin.scope() {
            Scope::Node => true,
            Scope::Load => plugin.stands_alone(),
            Scope::Cluster => false,
        }
    }

    /// Returns the reasons for which the infeasible nodes were rejected.
    pub(super) fn why(&self) -> Rejection {
        let mut why = self.static_rejection.clone();
        why.extend(&self.load_rejection);
        why
    }

    /// Returns the node with the highest cached score. All `nodes` must be feasible.
    pub(super) fn best(
        &self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &NodeSet,
        ties: TieBreak,
    ) -> Option<NodeId> {
        let words = || nodes.words().iter().enumerate().filter(|(_, w)| **w != 0);
        let block_max = |block: usize, word: u64| match self.block_maxima[block] {
            (score, mask) if mask & word != 0 => (score, mask & word),
            _ => max_in_block(&self.node_scores, block, word),
        };
        let mut highest = i64::MIN;
        let mut count = 0;
        let mut block_maxima = Vec::with_capacity(nodes.words().len());
        for (block, word) in words() {
            let (score, mask) = block_max(block, *word);
            if score > highest {
                block_maxima.clear();
                (highest, count) = (score, 0);
            }
            if score == highest {
                block_maxima.push((block, mask));
                count += mask.count_ones() as usize;
            }
        }
        let nodes_in_mask = |(block, mask): &(usize, u64)| {
            let first = *block as u32 * 64;
            bits(*mask).map(move |bit| NodeId(first + bit as u32))
        };
        match ties {
            TieBreak::First => block_maxima.iter().flat_map(nodes_in_mask).next(),
            TieBreak::Name => block_maxima
                .iter()
                .flat_map(nodes_in_mask)
                .min_by_key(|n| cluster.name(*n)),
            TieBreak::Random => {
                let mut nth = selection::uid_hash(pod) % count.max(1);
                let block = block_maxima.iter().find(|(_, mask)| {
                    let nodes = mask.count_ones() as usize;
                    let here = nth < nodes;
                    nth -= if here { 0 } else { nodes };
                    here
                });
                block.and_then(|block| nodes_in_mask(block).nth(nth))
            }
        }
    }
}

/// Returns the highest score among the nodes of `block` that are set in `word`, and a mask of the
/// nodes that have it.
fn max_in_block(node_scores: &[i64], block: usize, word: u64) -> (i64, u64) {
    let mut highest = i64::MIN;
    let mut mask = 0;
    for bit in bits(word) {
        let here = node_scores[block * 64 + bit];
        if here > highest {
            (highest, mask) = (here, 0);
        }
        mask |= u64::from(here == highest) << bit;
    }
    (highest, mask)
}
