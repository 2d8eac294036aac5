//! The scheduling framework: runs filter and score plugins, and falls back to preemption.
//!
//! Source: `pkg/scheduler/schedule_one.go`.

use crate::{
    Decision, Event, Explanation, ExtenderResponse, NodeId, NodeSet, PodInfo, PodUid, Reason,
    Rejection, Resolution, Scheduler, Snapshot, Ticket,
};
use candidate_cache::CandidateCache;
use equivalence_cache::{CacheEntry, EquivalenceCache, Plugins};
use std::{borrow::Borrow, sync::Arc};

mod activity;
mod candidate_cache;
mod equivalence_cache;
mod explain;
mod extender;
mod extension;
mod per_node;
mod preemption;
mod report;
mod selection;

use crate::activity::PluginActivity;
pub use extension::{FilterPlugin, PreFilterResult, Scope, ScorePlugin};
pub use per_node::{NodeFilter, PerNodeFilter, ReasonId};
pub use selection::TieBreak;

/// A [`Scheduler`] built from plugins, like kube-scheduler's scheduling framework.
///
/// It runs the filter plugins in order, then picks the feasible node with the highest score. By
/// default, ties are broken by a hash of the pod's UID, so pods spread and decisions are
/// repeatable. All feasible nodes are scored unless
/// [`with_percentage_of_nodes_to_score`](Self::with_percentage_of_nodes_to_score) sets a limit.
///
/// ```
/// use luthier_sched::{plugins::NodeResourcesFit, *};
///
/// let mut cluster = Snapshot::default();
/// let [_, large] = [("small", 1_000), ("large", 8_000)].map(|(name, cpu)| {
///     cluster.set_node(NodeInfo::new(name).with_allocatable(Resources::new(cpu, 1 << 30)))
/// });
/// let mut scheduler = Framework::default()
///     .filter(NodeResourcesFit::default())
///     .score(NodeResourcesFit::default(), 1);
/// let pod = PodInfo::new("web").with_requests(Resources::new(500, 0));
/// assert_eq!(scheduler.schedule(&[pod.into()], &cluster), Decision::Bind(large));
/// ```
#[derive(Debug)]
pub struct Framework {
    /// 0 selects an adaptive percentage that depends on the cluster size.
    percentage_of_nodes_to_score: usize,
    ties: TieBreak,
    activity: PluginActivity,
    extender: extender::ExtenderState,
    last_dry_run: Option<report::CachedDryRun>,
    /// The percentage and the minimum number of preemption candidates to find. `None` disables
    /// preemption.
    candidate_limits: Option<(usize, usize)>,
    filters: Vec<Box<dyn FilterPlugin>>,
    scores: Vec<(Box<dyn ScorePlugin>, i64)>,
    equivalence_cache: Option<EquivalenceCache>,
    candidate_cache: Option<CandidateCache>,
    /// A fork of the last snapshot, for dry runs.
    trial_fork: Snapshot,
    /// A second fork, on which nominated pods are placed on their nodes.
    nominee_fork: Snapshot,
    /// False when caches and shortcuts are disabled.
    fast_paths: bool,
    ids: Vec<NodeId>,
    totals: Vec<i64>,
    node_scores: Vec<i64>,
}

impl Default for Framework {
    fn default() -> Self {
        Self {
            percentage_of_nodes_to_score: 100,
            ties: TieBreak::default(),
            activity: PluginActivity::default(),
            extender: extender::ExtenderState::default(),
            last_dry_run: None,
            candidate_limits: Some((10, 100)),
            filters: vec![],
            scores: vec![],
            equivalence_cache: Some(EquivalenceCache::default()),
            candidate_cache: Some(CandidateCache::default()),
            trial_fork: Snapshot::default(),
            nominee_fork: Snapshot::default(),
            fast_paths: true,
            ids: vec![],
            totals: vec![],
            node_scores: vec![],
        }
    }
}

impl Framework {
    /// Appends a filter plugin. Filters run in the order in which they were added.
    pub fn filter(mut self, plugin: impl FilterPlugin + 'static) -> Self {
        if let Some(cache) = &mut self.equivalence_cache {
            cache.by_annotations |= plugin.reads_annotations() && plugin.scope() != Scope::Cluster;
        }
        if let Some(cache) = &mut self.candidate_cache {
            cache.by_annotations |= plugin.reads_annotations();
        }
        let plugin = self.activity.trace(plugin.name(), plugin);
        self.filters.push(Box::new(plugin));
        self.forget_results();
        self
    }

    /// Adds a score plugin whose scores are multiplied by `weight`.
    pub fn score(mut self, plugin: impl ScorePlugin + 'static, weight: i64) -> Self {
        if let Some(cache) = &mut self.equivalence_cache {
            cache.by_annotations |= plugin.reads_annotations() && CacheEntry::covers(&plugin);
        }
        let plugin = self.activity.trace(plugin.name(), plugin);
        self.scores.push((Box::new(plugin), weight));
        self.forget_results();
        self
    }

    /// Adds a score plugin in place of any that have the same [name](ScorePlugin::name). A weight
    /// of 0 only removes them, unlike in kube-scheduler's configuration, where it stands for 1.
    ///
    /// This scheduler fills one node before it uses the next, and is otherwise the default one:
    ///
    /// ```
    /// use luthier_sched::{plugins::*, *};
    ///
    /// let mut cluster = Snapshot::default();
    /// let [small, large] = [("small", 1_000), ("large", 8_000)].map(|(name, size)| {
    ///     cluster.set_node(NodeInfo::new(name).with_allocatable(Resources::new(size, size << 20)))
    /// });
    /// let pod = [PodInfo::new("web").with_requests(Resources::new(500, 500 << 20)).into()];
    ///
    /// let mut spreading = plugins::kubernetes();
    /// assert_eq!(spreading.schedule(&pod, &cluster), Decision::Bind(large));
    ///
    /// let fullest = NodeResourcesFit::new(ScoringStrategy::MostAllocated, [("cpu".into(), 1)]);
    /// let mut packing = spreading.replace_score(fullest, 1);
    /// assert_eq!(packing.schedule(&pod, &cluster), Decision::Bind(small));
    /// ```
    pub fn replace_score(mut self, plugin: impl ScorePlugin + 'static, weight: i64) -> Self {
        self.scores.retain(|(old, _)| old.name() != plugin.name());
        if weight == 0 {
            self.forget_results();
            return self;
        }
        self.score(plugin, weight)
    }

    /// Drops the cached results, which hold only for the plugins that computed them.
    fn forget_results(&mut self) {
        if let Some(cache) = &mut self.equivalence_cache {
            cache.clear();
        }
        if let Some(cache) = &mut self.candidate_cache {
            cache.clear();
        }
        self.last_dry_run = None;
    }

    /// Limits scoring to `percent` of the nodes, but at least 100 nodes.
    ///
    /// 0 selects kube-scheduler's adaptive default, for example 500 of 5,000 nodes. Values above
    /// 100 mean all nodes. Filters always see all nodes.
    ///
    /// ```
    /// let scheduler = luthier_sched::Framework::default().with_percentage_of_nodes_to_score(0);
    /// assert_eq!(scheduler.num_nodes_to_score(5_000), 500);
    /// assert_eq!(scheduler.num_nodes_to_score(50), 50);
    /// ```
    pub fn with_percentage_of_nodes_to_score(mut self, percent: u32) -> Self {
        self.percentage_of_nodes_to_score = percent as usize;
        self
    }

    /// Sets how a node is chosen among those with the highest score.
    pub fn with_ties(mut self, ties: TieBreak) -> Self {
        self.ties = ties;
        self
    }

    /// Sets how many preemption candidates to find: `percent` of the nodes on which preemption
    /// might help (`minCandidateNodesPercentage`), but at least `min_nodes`
    /// (`minCandidateNodesAbsolute`).
    pub fn with_candidates(mut self, percent: usize, min_nodes: usize) -> Self {
        self.candidate_limits = Some((percent, min_nodes));
        self
    }

    /// Disables preemption.
    pub fn without_preemption(mut self) -> Self {
        self.candidate_limits = None;
        self
    }

    /// Disables the framework's caches. Decisions are the same, but take more time and less memory.
    pub fn without_caches(mut self) -> Self {
        self.equivalence_cache = None;
        self.candidate_cache = None;
        self.fast_paths = false;
        self
    }

    /// Returns the number of nodes that are scored in a cluster of `nodes` nodes.
    pub fn num_nodes_to_score(&self, nodes: usize) -> usize {
        selection::num_nodes_to_score(nodes, self.percentage_of_nodes_to_score)
    }

    /// Returns the feasible nodes for `pod`. If the pod fits on its nominated node, returns only
    /// that node.
    ///
    /// # Errors
    ///
    /// Returns the reasons if no node is feasible.
    pub fn feasible(&mut self, pod: &PodInfo, cluster: &Snapshot) -> Result<NodeSet, Rejection> {
        let nominated = pod.nominated.as_ref().and_then(|name| cluster.node(name));
        if let Some(nominated) = nominated.map(|node| NodeSet::from_iter([node]))
            && !self
                .filter_nodes(pod, cluster, &nominated, &mut Rejection::default())
                .is_empty()
        {
            return Ok(nominated);
        }
        let mut why = Rejection::of(cluster.nodes().len());
        let nodes = self.filter_nodes(pod, cluster, cluster.nodes(), &mut why);
        if nodes.is_empty() {
            Err(why)
        } else {
            Ok(nodes)
        }
    }

    /// Returns the nodes of `within` on which `pod` fits.
    fn filter_nodes(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        within: &NodeSet,
        why: &mut Rejection,
    ) -> NodeSet {
        let Some((mut nodes, active)) = prepare(&mut self.filters, pod, cluster, why) else {
            return NodeSet::default();
        };
        nodes.intersect(within);
        let contested = cluster.contested(pod, &nodes);
        nodes.subtract(&contested);
        run(&mut self.filters, &active, pod, cluster, &mut nodes, why);
        if !contested.is_empty() && self.filters_are_node_local(&active) {
            nodes.union(&self.filter_with_nominees(pod, cluster, &active, contested, why));
        } else {
            for single_node in contested.iter().map(|node| NodeSet::from_iter([node])) {
                nodes.union(&self.filter_with_nominees(pod, cluster, &active, single_node, why));
            }
        }
        nodes
    }

    /// Returns whether every active filter evaluates each node independently, so that the nominated
    /// pods of all nodes can be added at once.
    fn filters_are_node_local(&self, active: &[bool]) -> bool {
        let mut filters = self.filters.iter().zip(active);
        self.fast_paths
            && filters.all(|(filter, active)| !active || filter.scope() != Scope::Cluster)
    }

    /// Returns the `nodes` on which `pod` fits both with and without the competing nominated pods,
    /// which may never be bound there.
    ///
    /// As in kube-scheduler, a filter that is skipped without the nominated pods is also skipped
    /// with them.
    fn filter_with_nominees(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        active: &[bool],
        mut nodes: NodeSet,
        why: &mut Rejection,
    ) -> NodeSet {
        let fork = self.with_nominees(pod, cluster, &nodes);
        for state in [&fork, cluster] {
            prepare(&mut self.filters, pod, state, &mut Rejection::default());
            run(&mut self.filters, active, pod, state, &mut nodes, why);
        }
        self.nominee_fork = fork;
        nodes
    }

    /// Returns a fork with the pod's competing nominees placed on `nodes`. The caller returns it to
    /// `self.nominee_fork`.
    fn with_nominees(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &NodeSet) -> Snapshot {
        let mut fork = std::mem::take(&mut self.nominee_fork);
        fork.follow(cluster);
        for node in nodes.iter() {
            cluster
                .competing_nominees(pod, node)
                .for_each(|nominee| fork.place(nominee, node));
        }
        fork
    }

    /// Fills `self.totals` with the scores of the nodes in `self.ids`. Passes each plugin's name,
    /// scores and weight to `on_scores`.
    fn score_nodes(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        mut on_scores: impl FnMut(&'static str, &[i64], i64),
    ) {
        self.totals.clear();
        self.totals.resize(self.ids.len(), 0);
        for (plugin, weight) in &mut self.scores {
            if !plugin.prepare(pod, cluster) {
                continue;
            }
            self.node_scores.clear();
            self.node_scores.resize(self.ids.len(), 0);
            plugin.score(pod, cluster, &self.ids, &mut self.node_scores);
            plugin.normalize(&mut self.node_scores);
            add(&mut self.totals, &self.node_scores, *weight);
            on_scores(plugin.name(), &self.node_scores, *weight);
        }
    }

    fn schedule_one(
        &mut self,
        pod: &Arc<PodInfo>,
        cluster: &Snapshot,
    ) -> Result<NodeId, Rejection> {
        // The fit of a resource that a device class provides depends on more than each node's load.
        if pod.nominated.is_none()
            && !cluster.devices().provides_for(pod)
            && let Some(mut equivalence_cache) = self.equivalence_cache.take()
        {
            let known = equivalence_cache.take_refreshed(pod, cluster, &mut self.plugins());
            let placed = known.and_then(|cached| {
                let placed = self.schedule_from_cache(&cached, pod, cluster);
                equivalence_cache.put_back(cached);
                placed
            });
            self.equivalence_cache = Some(equivalence_cache);
            if let Some(placed) = placed {
                return placed;
            }
        }
        let nodes = self.feasible(pod, cluster)?;
        let count = self.num_nodes_to_score(cluster.nodes().len());
        selection::sample(pod, &nodes, count, &mut self.ids);
        if let [only] = self.ids[..] {
            return Ok(only);
        }
        self.score_nodes(pod, cluster, |_, _, _| {});
        let best = selection::best(pod, cluster, &self.ids, &self.totals, self.ties);
        Ok(best.expect("the set of feasible nodes is not empty"))
    }

    fn plugins(&mut self) -> Plugins<'_> {
        Plugins {
            filters: &mut self.filters,
            scores: &mut self.scores,
        }
    }

    /// Schedules a pod from cached filter and score results. Returns `None` if they are not
    /// sufficient.
    fn schedule_from_cache(
        &mut self,
        cached: &CacheEntry,
        pod: &Arc<PodInfo>,
        cluster: &Snapshot,
    ) -> Option<Result<NodeId, Rejection>> {
        let (_, first_uncached) = self.plugins().cacheable_filter_counts();
        let mut why = Rejection::of(cluster.nodes().len());
        let rest = &mut self.filters[first_uncached..];
        let mut active = Vec::with_capacity(rest.len());
        for plugin in rest.iter_mut() {
            active.push(match plugin.prepare(pod, cluster) {
                PreFilterResult::Skip => false,
                PreFilterResult::Filter => true,
                PreFilterResult::Only(_) => return None,
                PreFilterResult::Refuse(text) => {
                    why.refuse_pod(plugin.name(), text);
                    return Some(Err(why));
                }
            });
        }
        let mut nodes = cached.fits.clone();
        let contested = cluster.contested(pod, cluster.nodes());
        nodes.subtract(&contested);
        run(rest, &active, pod, cluster, &mut nodes, &mut why);
        if nodes.is_empty() && contested.is_empty() {
            let mut all = cached.why();
            all.extend(&why);
            return Some(Err(all));
        }
        let mut contested_feasible = contested;
        contested_feasible.intersect(&cached.fits);
        if !contested_feasible.is_empty() {
            nodes.union(&self.filter_nodes(
                pod,
                cluster,
                &contested_feasible,
                &mut Rejection::default(),
            ));
        }
        if nodes.is_empty() {
            return None;
        }
        let mut uncached = vec![];
        for (i, (plugin, weight)) in self.scores.iter_mut().enumerate() {
            if !CacheEntry::covers(&**plugin) && plugin.prepare(pod, cluster) {
                uncached.push((i, *weight));
            }
        }
        if uncached.is_empty() && cached.relative.is_empty() {
            return cached.best(pod, cluster, &nodes, self.ties).map(Ok);
        }
        let count = self.num_nodes_to_score(cluster.nodes().len());
        selection::sample(pod, &nodes, count, &mut self.ids);
        self.totals.clear();
        let known = self.ids.iter().map(|id| cached.node_scores[id.index()]);
        self.totals.extend(known);
        for (i, raw) in &cached.relative {
            let (plugin, weight) = &self.scores[*i];
            self.node_scores.clear();
            self.node_scores
                .extend(self.ids.iter().map(|id| raw[id.index()]));
            plugin.normalize(&mut self.node_scores);
            add(&mut self.totals, &self.node_scores, *weight);
        }
        for (i, weight) in uncached {
            let plugin = &mut self.scores[i].0;
            self.node_scores.clear();
            self.node_scores.resize(self.ids.len(), 0);
            plugin.score(pod, cluster, &self.ids, &mut self.node_scores);
            plugin.normalize(&mut self.node_scores);
            add(&mut self.totals, &self.node_scores, weight);
        }
        selection::best(pod, cluster, &self.ids, &self.totals, self.ties).map(Ok)
    }
}

/// Adds each score, multiplied by `weight`, to its total.
#[inline]
pub(crate) fn add(
    totals: &mut [i64],
    node_scores: impl IntoIterator<Item: Borrow<i64>>,
    weight: i64,
) {
    let both = totals.iter_mut().zip(node_scores);
    match weight {
        // Baseline x86-64 has no vector multiplication of 64-bit integers, so the default weights
        // are constants.
        1 => both.for_each(|(total, score)| *total += score.borrow()),
        2 => both.for_each(|(total, score)| *total += score.borrow() * 2),
        3 => both.for_each(|(total, score)| *total += score.borrow() * 3),
        _ => both.for_each(|(total, score)| *total += score.borrow() * weight),
    }
}

/// Runs PreFilter. Returns the nodes to filter and which filters are active, or `None` if a plugin
/// rejects the pod itself.
fn prepare(
    filters: &mut [Box<dyn FilterPlugin>],
    pod: &PodInfo,
    cluster: &Snapshot,
    why: &mut Rejection,
) -> Option<(NodeSet, Vec<bool>)> {
    let mut nodes = cluster.nodes().clone();
    let mut narrowing_plugins = vec![];
    let mut active = Vec::with_capacity(filters.len());
    for plugin in filters {
        let prepared = plugin.prepare(pod, cluster);
        active.push(prepared != PreFilterResult::Skip);
        match prepared {
            PreFilterResult::Filter | PreFilterResult::Skip => {}
            PreFilterResult::Only(these) => {
                nodes.intersect(&these);
                narrowing_plugins.push(plugin.name());
            }
            PreFilterResult::Refuse(text) => {
                why.refuse_pod(plugin.name(), text);
                return None;
            }
        }
    }
    if let Some(first) = narrowing_plugins.first() {
        let mut outside = cluster.nodes().clone();
        outside.subtract(&nodes);
        why.refuse(first, &excluded_reason(&narrowing_plugins), &outside);
    }
    Some((nodes, active))
}

/// Runs the filters that [`prepare`] marked as active.
fn run(
    filters: &mut [Box<dyn FilterPlugin>],
    active: &[bool],
    pod: &PodInfo,
    cluster: &Snapshot,
    nodes: &mut NodeSet,
    why: &mut Rejection,
) {
    for (plugin, _) in filters.iter_mut().zip(active).filter(|(_, a)| **a) {
        if nodes.is_empty() {
            return;
        }
        plugin.filter(pod, cluster, nodes, why);
    }
}

fn excluded_reason(plugins: &[&str]) -> Reason {
    Reason {
        text: format!("node(s) didn't satisfy plugin(s) [{}]", plugins.join(" ")).into(),
        cure: Resolution::None,
    }
}

impl Scheduler for Framework {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        if pods.iter().any(|pod| self.extender.is_interested(pod)) {
            if let [pod] = pods {
                return self.call_extender(pod.clone(), cluster);
            }
            let mut why = Rejection::of(cluster.nodes().len());
            why.refuse_pod(Self::EXTENDER, "these pods must be placed one by one");
            return Decision::Wait(why);
        }
        if let [pod] = pods {
            return match self.schedule_one(pod, cluster) {
                Ok(node) => Decision::Bind(node),
                Err(why) => Decision::preempt_or_wait(
                    self.select_candidate(pod, cluster, &why).as_ref(),
                    why,
                ),
            };
        }
        let mut trial_fork = std::mem::take(&mut self.trial_fork);
        trial_fork.follow(cluster);
        let mut placements = Vec::with_capacity(pods.len());
        let result = pods.iter().try_for_each(|pod| {
            let node = self.schedule_one(pod, &trial_fork)?;
            self.reserve(pod, node, &mut trial_fork);
            placements.push(node);
            Ok(())
        });
        // Every Reserve call on a plugin is paired with an Unreserve call, even on a fork.
        for (pod, node) in pods.iter().zip(&placements) {
            for plugin in &mut self.filters {
                plugin.release(&pod.uid, *node, &mut trial_fork);
            }
        }
        self.trial_fork = trial_fork;
        result.map_or_else(Decision::Wait, |()| Decision::Group(placements))
    }

    fn resume(
        &mut self,
        ticket: Ticket,
        response: ExtenderResponse,
        cluster: &Snapshot,
    ) -> Decision {
        self.resume_with_response(ticket, response, cluster)
    }

    fn describe(&mut self, pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> String {
        self.report(pod, why, cluster)
    }

    fn activity(&self) -> PluginActivity {
        self.activity.clone()
    }

    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId, cluster: &mut Snapshot) {
        // A pod that is already bound needs no volumes or devices reserved.
        if pod.node_name.is_none() {
            for plugin in &mut self.filters {
                plugin.reserve(pod, node, cluster);
            }
        }
        cluster.place(pod, node);
    }

    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        cluster.remove_pod(pod, node);
        for plugin in &mut self.filters {
            plugin.release(pod, node, cluster);
        }
    }

    fn may_help(&self, pod: &PodInfo, why: &Rejection, event: &Event) -> bool {
        let rejected_by = |name| why.plugins().any(|p| p == name);
        let mut rejecting = self
            .filters
            .iter()
            .filter(|f| rejected_by(f.name()))
            .peekable();
        // If no filter rejected the pod, there were no nodes or another scheduler rejected it.
        rejecting.peek().is_none()
            || rejected_by(Self::EXTENDER)
            || rejecting.any(|f| f.may_help(pod, event))
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        self.explain_nodes(pod, cluster)
    }
}

#[cfg(test)]
mod tests;
