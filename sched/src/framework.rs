use crate::{
    Decision, Event, Explanation, ExtenderResponse, NodeId, NodeSet, PodInfo, PodUid, Reason,
    Rejection, Resolution, Scheduler, Snapshot, Ticket,
};
use kept::{Kept, Memory, Plugins};
use std::{borrow::Borrow, sync::Arc};
use tried::Attempts;

mod activity;
mod asking;
mod choice;
mod explaining;
mod extension;
mod kept;
mod preemption;
mod report;
mod scalar;
mod tried;

pub use activity::PluginActivity;
pub use choice::TieBreak;
pub use extension::{FilterPlugin, PreFilterResult, Scope, ScorePlugin};
pub use preemption::PreemptionCandidate;
pub use scalar::{NodeFilter, PerNodeFilter, ReasonId};

/// A [`Scheduler`] made of plugins: filters in their order, then the node with the most points.
///
/// Among nodes with equally many points the pod's uid decides, so that pods spread and a repeated question gets the same answer.
///
/// By default it rates every node that fits; [`with_percentage_of_nodes_to_score`](Self::with_percentage_of_nodes_to_score) makes it content with fewer.
#[derive(Debug)]
pub struct Framework {
    /// In percent. 0: by the size of the cluster.
    sample: usize,
    ties: TieBreak,
    activity: PluginActivity,
    questions: asking::Questions,
    reported: Option<report::Reported>,
    /// How many nodes are tried for preemption: so many percent, and no fewer than this. `None`: nobody has to make room.
    tried: Option<(usize, usize)>,
    filters: Vec<Box<dyn FilterPlugin>>,
    scores: Vec<(Box<dyn ScorePlugin>, i64)>,
    memory: Option<Memory>,
    attempts: Option<Attempts>,
    /// Like the cluster that was seen last, to try things on.
    trial: Snapshot,
    /// Another such, for nominated pods in their places.
    crowd: Snapshot,
    /// Off where everything is to be worked out the long way.
    shortcuts: bool,
    ids: Vec<NodeId>,
    totals: Vec<i64>,
    points: Vec<i64>,
}

impl Default for Framework {
    fn default() -> Self {
        Self {
            sample: 100,
            ties: TieBreak::default(),
            activity: PluginActivity::default(),
            questions: asking::Questions::default(),
            reported: None,
            tried: Some((10, 100)),
            filters: vec![],
            scores: vec![],
            memory: Some(Memory::default()),
            attempts: Some(Attempts::default()),
            trial: Snapshot::default(),
            crowd: Snapshot::default(),
            shortcuts: true,
            ids: vec![],
            totals: vec![],
            points: vec![],
        }
    }
}

impl Framework {
    /// Adds a filter after those that are there.
    pub fn filter(mut self, plugin: impl FilterPlugin + 'static) -> Self {
        let plugin = self.activity.trace(plugin.name(), plugin);
        self.filters.push(Box::new(plugin));
        self
    }

    /// Adds a score that counts `weight` times.
    pub fn score(mut self, plugin: impl ScorePlugin + 'static, weight: i64) -> Self {
        let plugin = self.activity.trace(plugin.name(), plugin);
        self.scores.push((Box::new(plugin), weight));
        self
    }

    /// Rates only so many percent of the nodes, but no fewer than a hundred. 0 leaves it to the size of the cluster, as kube-scheduler does: 500 of
    /// 5,000. More than 100 is all.
    pub fn with_percentage_of_nodes_to_score(mut self, percent: u32) -> Self {
        self.sample = percent as usize;
        self
    }

    /// Sets which node is taken when several have the most points.
    pub fn with_ties(mut self, ties: TieBreak) -> Self {
        self.ties = ties;
        self
    }

    /// How many nodes are tried for one on which others can make room: so many percent of those that are possible, and at least `least`.
    pub fn with_candidates(mut self, percent: usize, least: usize) -> Self {
        self.tried = Some((percent, least));
        self
    }

    /// Never has pods make room for others.
    pub fn without_preemption(mut self) -> Self {
        self.tried = None;
        self
    }

    /// Works everything out anew for each pod. The answers are the same; it takes longer, and less memory.
    pub fn without_caches(mut self) -> Self {
        self.memory = None;
        self.attempts = None;
        self.shortcuts = false;
        self
    }

    /// How many nodes are rated in a cluster of so many.
    pub fn num_nodes_to_score(&self, nodes: usize) -> usize {
        choice::enough(nodes, self.sample)
    }

    /// The nodes on which `pod` fits now. Where room was made for it, only that node, if it fits there.
    ///
    /// # Errors
    /// When there is none: why.
    pub fn feasible(&mut self, pod: &PodInfo, cluster: &Snapshot) -> Result<NodeSet, Rejection> {
        let own = pod.nominated.as_ref().and_then(|name| cluster.node(name));
        if let Some(own) = own.map(|node| NodeSet::from_iter([node]))
            && !self
                .among(pod, cluster, &own, &mut Rejection::default())
                .is_empty()
        {
            return Ok(own);
        }
        let mut why = Rejection::of(cluster.nodes().len());
        let nodes = self.among(pod, cluster, cluster.nodes(), &mut why);
        if nodes.is_empty() {
            Err(why)
        } else {
            Ok(nodes)
        }
    }

    /// Those of `within` on which `pod` fits.
    fn among(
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
        if !contested.is_empty() && self.is_local(&active) {
            nodes.union(&self.beside_rivals(pod, cluster, &active, contested, why));
        } else {
            for one in contested.iter().map(|node| NodeSet::from_iter([node])) {
                nodes.union(&self.beside_rivals(pod, cluster, &active, one, why));
            }
        }
        nodes
    }

    /// Whether these filters judge each node by itself, so that the rivals of all nodes can be tried at once.
    fn is_local(&self, active: &[bool]) -> bool {
        let mut filters = self.filters.iter().zip(active);
        self.shortcuts
            && filters.all(|(filter, active)| !active || filter.scope() != Scope::Cluster)
    }

    /// Those of `nodes` on which `pod` fits both with and without its rivals: nobody knows yet whether they will come.
    ///
    /// A filter that has nothing to say without the rivals is not asked with them either: so kube-scheduler does it.
    fn beside_rivals(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        active: &[bool],
        mut nodes: NodeSet,
        why: &mut Rejection,
    ) -> NodeSet {
        let crowded = self.crowded(pod, cluster, &nodes);
        for state in [&crowded, cluster] {
            prepare(&mut self.filters, pod, state, &mut Rejection::default());
            run(&mut self.filters, active, pod, state, &mut nodes, why);
        }
        self.crowd = crowded;
        nodes
    }

    /// The cluster with the rivals of `pod` on `nodes`. To be put back into `self.crowd`.
    fn crowded(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &NodeSet) -> Snapshot {
        let mut crowded = std::mem::take(&mut self.crowd);
        crowded.follow(cluster);
        for node in nodes.iter() {
            cluster
                .competing_nominees(pod, node)
                .for_each(|rival| crowded.place(rival, node));
        }
        crowded
    }

    /// Fills `self.totals` with the points of the nodes `self.ids`, and hands each plugin's own and its weight to `each`.
    fn rate(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        mut each: impl FnMut(&'static str, &[i64], i64),
    ) {
        self.totals.clear();
        self.totals.resize(self.ids.len(), 0);
        for (plugin, weight) in &mut self.scores {
            if !plugin.prepare(pod, cluster) {
                continue;
            }
            self.points.clear();
            self.points.resize(self.ids.len(), 0);
            plugin.score(pod, cluster, &self.ids, &mut self.points);
            plugin.normalize(&mut self.points);
            add(&mut self.totals, &self.points, *weight);
            each(plugin.name(), &self.points, *weight);
        }
    }

    fn place_one(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Result<NodeId, Rejection> {
        if pod.nominated.is_none()
            && let Some(mut memory) = self.memory.take()
        {
            let known = memory.recall(pod, cluster, &mut self.plugins());
            let placed = known.and_then(|kept| {
                let placed = self.place_by(&kept, pod, cluster);
                memory.keep(kept);
                placed
            });
            self.memory = Some(memory);
            if let Some(placed) = placed {
                return placed;
            }
        }
        let nodes = self.feasible(pod, cluster)?;
        let count = self.num_nodes_to_score(cluster.nodes().len());
        choice::sample(pod, &nodes, count, &mut self.ids);
        if let [only] = self.ids[..] {
            return Ok(only);
        }
        self.rate(pod, cluster, |_, _, _| {});
        let best = choice::best(pod, cluster, &self.ids, &self.totals, self.ties);
        Ok(best.expect("some node fits"))
    }

    fn plugins(&mut self) -> Plugins<'_> {
        Plugins {
            filters: &mut self.filters,
            scores: &mut self.scores,
        }
    }

    /// Places a pod of which most is known already. `None`: it takes a closer look.
    fn place_by(
        &mut self,
        kept: &Kept,
        pod: &Arc<PodInfo>,
        cluster: &Snapshot,
    ) -> Option<Result<NodeId, Rejection>> {
        let (_, leading) = self.plugins().leading();
        let mut why = Rejection::of(cluster.nodes().len());
        let rest = &mut self.filters[leading..];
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
        let mut nodes = kept.fits.clone();
        let contested = cluster.contested(pod, cluster.nodes());
        nodes.subtract(&contested);
        run(rest, &active, pod, cluster, &mut nodes, &mut why);
        if nodes.is_empty() && contested.is_empty() {
            let mut all = kept.why();
            all.extend(&why);
            return Some(Err(all));
        }
        let mut promised = contested;
        promised.intersect(&kept.fits);
        if !promised.is_empty() {
            nodes.union(&self.among(pod, cluster, &promised, &mut Rejection::default()));
        }
        if nodes.is_empty() {
            return None;
        }
        let mut each = vec![];
        for (i, (plugin, weight)) in self.scores.iter_mut().enumerate() {
            if !Kept::knows(&**plugin) && plugin.prepare(pod, cluster) {
                each.push((i, *weight));
            }
        }
        if each.is_empty() && kept.relative.is_empty() {
            return kept.best(pod, cluster, &nodes, self.ties).map(Ok);
        }
        let count = self.num_nodes_to_score(cluster.nodes().len());
        choice::sample(pod, &nodes, count, &mut self.ids);
        self.totals.clear();
        let known = self.ids.iter().map(|id| kept.points[id.index()]);
        self.totals.extend(known);
        for (i, raw) in &kept.relative {
            let (plugin, weight) = &self.scores[*i];
            self.points.clear();
            self.points
                .extend(self.ids.iter().map(|id| raw[id.index()]));
            plugin.normalize(&mut self.points);
            add(&mut self.totals, &self.points, *weight);
        }
        for (i, weight) in each {
            let plugin = &mut self.scores[i].0;
            self.points.clear();
            self.points.resize(self.ids.len(), 0);
            plugin.score(pod, cluster, &self.ids, &mut self.points);
            plugin.normalize(&mut self.points);
            add(&mut self.totals, &self.points, weight);
        }
        choice::best(pod, cluster, &self.ids, &self.totals, self.ties).map(Ok)
    }
}

/// Adds `weight` times each of `points` to its total.
#[inline]
pub(crate) fn add(totals: &mut [i64], points: impl IntoIterator<Item: Borrow<i64>>, weight: i64) {
    let both = totals.iter_mut().zip(points);
    match weight {
        // There is no instruction that multiplies several of these at once, so the default weights are spelled out
        1 => both.for_each(|(total, points)| *total += points.borrow()),
        2 => both.for_each(|(total, points)| *total += points.borrow() * 2),
        3 => both.for_each(|(total, points)| *total += points.borrow() * 3),
        _ => both.for_each(|(total, points)| *total += points.borrow() * weight),
    }
}

/// Which nodes are to be looked at, and which filters have something to say. `None` when the pod is refused as such.
fn prepare(
    filters: &mut [Box<dyn FilterPlugin>],
    pod: &PodInfo,
    cluster: &Snapshot,
    why: &mut Rejection,
) -> Option<(NodeSet, Vec<bool>)> {
    let mut nodes = cluster.nodes().clone();
    let mut narrowed = vec![];
    let mut active = Vec::with_capacity(filters.len());
    for plugin in filters {
        let prepared = plugin.prepare(pod, cluster);
        active.push(prepared != PreFilterResult::Skip);
        match prepared {
            PreFilterResult::Filter | PreFilterResult::Skip => {}
            PreFilterResult::Only(these) => {
                nodes.intersect(&these);
                narrowed.push(plugin.name());
            }
            PreFilterResult::Refuse(text) => {
                why.refuse_pod(plugin.name(), text);
                return None;
            }
        }
    }
    if let Some(first) = narrowed.first() {
        let mut outside = cluster.nodes().clone();
        outside.subtract(&nodes);
        why.refuse(first, &outside_of(&narrowed), &outside);
    }
    Some((nodes, active))
}

/// Runs the filters that [`prepare`] found to have something to say.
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

fn outside_of(plugins: &[&str]) -> Reason {
    Reason {
        text: format!("node(s) didn't satisfy plugin(s) [{}]", plugins.join(" ")).into(),
        cure: Resolution::None,
    }
}

impl Scheduler for Framework {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        if pods.iter().any(|pod| self.questions.concern(pod)) {
            if let [pod] = pods {
                return self.ask(pod.clone(), cluster);
            }
            let mut why = Rejection::of(cluster.nodes().len());
            why.refuse_pod(Self::EXTENDER, "these pods must be placed one by one");
            return Decision::Wait(why);
        }
        if let [pod] = pods {
            return match self.place_one(pod, cluster) {
                Ok(node) => Decision::Bind(node),
                Err(why) => {
                    Decision::by_room(self.select_candidate(pod, cluster, &why).as_ref(), why)
                }
            };
        }
        let mut trial = std::mem::take(&mut self.trial);
        trial.follow(cluster);
        let mut places = Vec::with_capacity(pods.len());
        let tried = pods.iter().try_for_each(|pod| {
            let node = self.place_one(pod, &trial)?;
            self.reserve(pod, node, &mut trial);
            places.push(node);
            Ok(())
        });
        // Every reserve of a plugin has its release, on a fork too
        for (pod, node) in pods.iter().zip(&places) {
            for plugin in &mut self.filters {
                plugin.release(&pod.uid, *node, &mut trial);
            }
        }
        self.trial = trial;
        tried.map_or_else(Decision::Wait, |()| Decision::Group(places))
    }

    fn resume(&mut self, ticket: Ticket, answer: ExtenderResponse, cluster: &Snapshot) -> Decision {
        self.answered(ticket, answer, cluster)
    }

    fn describe(&mut self, pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> String {
        self.report(pod, why, cluster)
    }

    fn activity(&self) -> PluginActivity {
        self.activity.clone()
    }

    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId, cluster: &mut Snapshot) {
        // One that is there already has all that it needs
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
        let refused = |name| why.plugins().any(|p| p == name);
        let mut blamed = self.filters.iter().filter(|f| refused(f.name())).peekable();
        // With nobody to blame there was no node at all, or the refusal is another scheduler's
        blamed.peek().is_none() || refused(Self::EXTENDER) || blamed.any(|f| f.may_help(pod, event))
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        self.speak(pod, cluster)
    }
}
