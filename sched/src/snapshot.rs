use crate::{
    DisruptionBudget, HostPort, LabelMap, NodeId, NodeInfo, NodeSet, PodInfo, PodUid, Resources,
    Taint,
};
use columns::Column;
use std::{collections::BTreeMap, fmt, sync::Arc};

mod columns;
pub(crate) mod devices;
mod history;
pub(crate) mod inventory;
mod labels;
mod nominations;
mod pods;
mod storage;
mod taints;

pub use columns::ColumnKey;
use history::History;
pub use history::{Change, SnapshotVersion};
pub use labels::NodeLabelIndex;
pub(crate) use pods::LabelBloom;
use pods::NodePods;
pub use storage::{ClaimBinding, Storage};
use taints::Taints;

/// A cluster as a scheduler sees it: nodes, and the pods on them, in columns with a place for each [`NodeId`].
///
/// The loop that watches the cluster keeps one and changes it as events come in; each change costs what it changes. [`fork`](Self::fork) gives
/// a second one to try things on; the two share what neither has changed since.
#[derive(Debug, Default)]
pub struct Snapshot {
    state: State,
    /// Which of the states that are in the history.
    number: u64,
    history: Arc<History>,
}

/// How much of one resource each node has, and how much of it its pods have asked for.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ResourceColumns {
    /// For pods, by [`NodeId`].
    pub allocatable: Vec<i64>,
    /// By the pods that are there, by [`NodeId`].
    pub requested: Vec<i64>,
}

/// Which pods have a port of the host for themselves.
type Ports = BTreeMap<(crate::Protocol, u16), Vec<(NodeId, HostPort)>>;

/// By name: the size that the first node told, and the nodes that have it, lowest first.
type Images = BTreeMap<Arc<str>, (i64, Vec<NodeId>)>;

#[derive(Clone, Debug, Default)]
struct State {
    names: Arc<Vec<Arc<str>>>,
    by_name: Arc<BTreeMap<Arc<str>, NodeId>>,
    free: Vec<NodeId>,
    live: NodeSet,
    unschedulable: NodeSet,
    infos: Arc<Vec<Option<Arc<NodeInfo>>>>,
    pods: Arc<Vec<Arc<NodePods>>>,
    /// Each change of a node's pods gives it a number that no other has had.
    pods_versions: Arc<Vec<u64>>,
    /// Nodes with pods that say something about others.
    choosy: NodeSet,
    /// When a node last came, went or said something else about itself.
    nodes_version: u64,
    namespaces: Arc<BTreeMap<Arc<str>, LabelMap>>,
    /// Pods for which room is being made, and where.
    nominated: Arc<nominations::Nominations>,
    budgets: Arc<BTreeMap<Arc<str>, DisruptionBudget>>,
    cpu: Arc<ResourceColumns>,
    memory: Arc<ResourceColumns>,
    ephemeral_storage: Arc<ResourceColumns>,
    pod_counts: Arc<ResourceColumns>,
    others: BTreeMap<Arc<str>, Arc<ResourceColumns>>,
    /// Like `requested` of cpu and memory, with [`PodInfo::floor`].
    floors: Arc<(Vec<i64>, Vec<i64>)>,
    labels: Arc<NodeLabelIndex>,
    taints: Arc<Taints>,
    ports: Arc<Ports>,
    images: Arc<Images>,
    storage: Arc<Storage>,
    devices: Arc<devices::Devices>,
    /// By driver, how many volumes each node takes.
    attach_limits: Arc<BTreeMap<Arc<str>, Vec<i64>>>,
    columns: Vec<Arc<dyn Column>>,
}

impl Snapshot {
    /// The nodes that are there now.
    pub fn nodes(&self) -> &NodeSet {
        &self.state.live
    }

    /// How long the columns are: every [`NodeId`] is below it.
    pub fn slots(&self) -> usize {
        self.state.names.len()
    }

    /// A node's name.
    ///
    /// # Panics
    /// When `node` is of another cluster.
    pub fn name(&self, node: NodeId) -> &str {
        &self.state.names[node.index()]
    }

    /// The node of that name, if it is there.
    pub fn node(&self, name: &str) -> Option<NodeId> {
        let id = *self.state.by_name.get(name)?;
        self.state.live.contains(id).then_some(id)
    }

    /// What a node said about itself last.
    pub fn info(&self, node: NodeId) -> Option<&Arc<NodeInfo>> {
        self.state.infos.get(node.index())?.as_ref()
    }

    /// The pods on a node, in no order.
    pub fn pods(&self, node: NodeId) -> &[Arc<PodInfo>] {
        self.state.pods.get(node.index()).map_or(&[], |p| &p[..])
    }

    /// For each node a number that changes with its pods and never comes again, so that what was worked out for a node's pods can be kept.
    pub fn pods_versions(&self) -> &[u64] {
        &self.state.pods_versions
    }

    /// A number that changes whenever a node comes, goes or says something else about itself.
    pub fn nodes_version(&self) -> u64 {
        self.state.nodes_version
    }

    /// The nodes with pods that say something about other pods.
    pub fn nodes_with_pod_affinity(&self) -> &NodeSet {
        &self.state.choosy
    }

    /// The labels of a namespace; none for one that is not known.
    pub fn namespace(&self, name: &str) -> Option<&LabelMap> {
        self.state.namespaces.get(name)
    }

    /// Sets the labels of a namespace, or forgets it.
    pub fn set_namespace(&mut self, name: impl Into<Arc<str>>, labels: Option<LabelMap>) {
        self.changed(Change::Namespaces);
        self.state.nodes_version = self.history.version();
        let all = Arc::make_mut(&mut self.state.namespaces);
        match labels {
            Some(labels) => all.insert(name.into(), labels),
            None => all.remove(&name.into()),
        };
    }

    /// Sets how many pods of a kind may be ended now, under a name of the caller's, or forgets it.
    pub fn set_budget(&mut self, name: impl Into<Arc<str>>, budget: Option<DisruptionBudget>) {
        self.changed(Change::Budgets);
        let all = Arc::make_mut(&mut self.state.budgets);
        match budget {
            Some(budget) => all.insert(name.into(), budget),
            None => all.remove(&name.into()),
        };
    }

    /// In the order of their names.
    pub fn budgets(&self) -> impl Iterator<Item = &DisruptionBudget> + Clone {
        self.state.budgets.values()
    }

    /// Thousandths of cores.
    pub fn cpu(&self) -> &ResourceColumns {
        &self.state.cpu
    }

    /// Bytes of memory.
    pub fn memory(&self) -> &ResourceColumns {
        &self.state.memory
    }

    /// Bytes of ephemeral storage.
    pub fn ephemeral_storage(&self) -> &ResourceColumns {
        &self.state.ephemeral_storage
    }

    /// Numbers of pods.
    pub fn pod_counts(&self) -> &ResourceColumns {
        &self.state.pod_counts
    }

    /// Any other resource. `None`: no node ever had it.
    pub fn other(&self, resource: &str) -> Option<&ResourceColumns> {
        self.state.others.get(resource).map(|a| &**a)
    }

    /// What the pods of each node ask for in cpu and in memory, counted with [`PodInfo::floor`].
    pub fn floors(&self) -> (&[i64], &[i64]) {
        (&self.state.floors.0, &self.state.floors.1)
    }

    /// Nodes by label.
    pub fn labels(&self) -> &NodeLabelIndex {
        &self.state.labels
    }

    /// The different sets of taints, and for each node the index of its own.
    pub fn taints(&self) -> (impl Iterator<Item = &[Taint]>, &[u32]) {
        let taints = &self.state.taints;
        (taints.sets.iter().map(|(set, _)| &set[..]), &taints.of)
    }

    /// How many volumes a driver can attach to each node. `None`: any number everywhere.
    pub fn attach_limits(&self, driver: &str) -> Option<&[i64]> {
        self.state.attach_limits.get(driver).map(|l| &l[..])
    }

    /// Cordoned nodes.
    pub fn unschedulable(&self) -> &NodeSet {
        &self.state.unschedulable
    }

    /// The nodes on which a pod has a port that conflicts with `port`.
    pub fn port_taken<'a>(&'a self, port: &'a HostPort) -> impl Iterator<Item = NodeId> + 'a {
        let key = (port.protocol, port.port);
        let users = self.state.ports.get(&key).into_iter().flatten();
        users.filter(|(_, p)| p.conflicts(port)).map(|(n, _)| *n)
    }

    /// An image's size in bytes and the nodes that have it, lowest first. `None`: no node has it.
    pub fn image(&self, name: &str) -> Option<(i64, &[NodeId])> {
        let (size, nodes) = self.state.images.get(name)?;
        Some((*size, nodes))
    }

    /// Adds a node, or says anew what it is like. Its pods stay.
    pub fn set_node(&mut self, info: impl Into<Arc<NodeInfo>>) -> NodeId {
        let info = info.into();
        let id = self.slot(&info.name);
        self.forget_info(id);
        self.changed(Change::Nodes);
        self.state.nodes_version = self.history.version();
        let s = &mut self.state;
        s.live.insert(id);
        if info.unschedulable {
            s.unschedulable.insert(id);
        }
        set_allocatable(s, id, &info.allocatable);
        Arc::make_mut(&mut s.labels).add(id, &info);
        Arc::make_mut(&mut s.taints).put(id, &info.taints);
        for (name, size) in &info.images {
            let image = Arc::make_mut(&mut s.images).entry(name.clone());
            let (_, nodes) = image.or_insert_with(|| (*size, vec![]));
            let at = nodes.binary_search(&id).unwrap_or_else(|at| at);
            nodes.insert(at, id);
        }
        if !info.attach_limits.is_empty() {
            let limits = Arc::make_mut(&mut s.attach_limits);
            for (driver, limit) in &info.attach_limits {
                let of = limits.entry(driver.clone());
                of.or_insert_with(|| vec![i64::MAX; s.names.len()])[id.index()] = *limit;
            }
        }
        Arc::make_mut(&mut s.infos)[id.index()] = Some(info);
        id
    }

    /// Takes a node out. Pods that are still said to be on it are kept for when it comes back.
    pub fn remove_node(&mut self, name: &str) -> Option<NodeId> {
        let id = self.node(name)?;
        self.forget_info(id);
        self.free_if_unused(id);
        Some(id)
    }

    /// The place of a node that may not have been seen yet. For pods that are on it already: follow it with [`place`](Self::place).
    pub fn slot(&mut self, name: &str) -> NodeId {
        if let Some(id) = self.state.by_name.get(name) {
            return *id;
        }
        self.changed(Change::Nodes);
        let s = &mut self.state;
        let name: Arc<str> = name.into();
        let id = s.free.pop().unwrap_or(NodeId(s.names.len() as u32));
        if id.index() == s.names.len() {
            s.grow();
        }
        Arc::make_mut(&mut s.names)[id.index()] = name.clone();
        Arc::make_mut(&mut s.by_name).insert(name, id);
        for column in &mut s.columns {
            columns::owned(column).reset(id.index());
        }
        id
    }

    /// Puts a pod on a node and counts what it takes.
    pub fn place(&mut self, pod: &Arc<PodInfo>, node: NodeId) {
        self.changed(Change::Placed(pod.clone(), node));
        self.put(pod, node);
    }

    /// Takes a pod off a node. `None` when it is not there.
    pub fn remove_pod(&mut self, pod: &PodUid, node: NodeId) -> Option<Arc<PodInfo>> {
        let pod = self.take(pod, node)?;
        self.changed(Change::Left(pod.clone(), node));
        self.free_if_unused(node);
        Some(pod)
    }

    fn put(&mut self, pod: &Arc<PodInfo>, node: NodeId) {
        let version = self.history.version();
        let s = &mut self.state;
        Arc::make_mut(&mut s.pods_versions)[node.index()] = version;
        if pod.has_pod_affinity() {
            s.choosy.insert(node);
        }
        if !pod.volumes.is_empty() {
            Arc::make_mut(&mut s.storage).use_claims(pod, node);
        }
        Arc::make_mut(&mut Arc::make_mut(&mut s.pods)[node.index()]).push(pod.clone());
        s.count(pod, node, 1);
        for port in &pod.ports {
            let users = Arc::make_mut(&mut s.ports)
                .entry((port.protocol, port.port))
                .or_default();
            let entry = (node, port.clone());
            let at = users.binary_search(&entry).unwrap_or_else(|at| at);
            users.insert(at, entry);
        }
    }

    fn take(&mut self, pod: &PodUid, node: NodeId) -> Option<Arc<PodInfo>> {
        let at = self.pods(node).iter().position(|p| p.uid == *pod)?;
        let version = self.history.version();
        let s = &mut self.state;
        Arc::make_mut(&mut s.pods_versions)[node.index()] = version;
        let pod = Arc::make_mut(&mut Arc::make_mut(&mut s.pods)[node.index()]).swap_remove(at);
        s.count(&pod, node, -1);
        if !pod.volumes.is_empty() {
            Arc::make_mut(&mut s.storage).leave_claims(&pod, node);
        }
        if pod.has_pod_affinity() && !s.pods[node.index()].iter().any(|p| p.has_pod_affinity()) {
            s.choosy.remove(node);
        }
        for port in &pod.ports {
            let key = (port.protocol, port.port);
            let ports = Arc::make_mut(&mut s.ports);
            if let Some(users) = ports.get_mut(&key) {
                if let Ok(at) = users.binary_search(&(node, port.clone())) {
                    users.remove(at);
                }
                if users.is_empty() {
                    ports.remove(&key);
                }
            }
        }
        Some(pod)
    }

    /// Another cluster that is like this one now. What happens to either is not seen by the other.
    pub fn fork(&self) -> Self {
        Self {
            state: self.state.clone(),
            number: self.number,
            history: self.history.clone(),
        }
    }

    /// Adds a column of one's own, with `T::default()` for every node. It is forked with the rest.
    pub fn add_column<T>(&mut self) -> ColumnKey<T>
    where
        T: Clone + Default + fmt::Debug + Send + Sync + 'static,
    {
        self.changed(Change::Others);
        let column = vec![T::default(); self.slots()];
        self.state.columns.push(Arc::new(column));
        ColumnKey::new(self.state.columns.len() - 1)
    }

    /// A column of one's own.
    ///
    /// # Panics
    /// When the key is from another cluster.
    pub fn column<T: 'static>(&self, key: ColumnKey<T>) -> &[T] {
        columns::read(&*self.state.columns[key.index()])
    }

    /// A column of one's own, to be changed.
    ///
    /// # Panics
    /// When the key is from another cluster.
    pub fn column_mut<T: 'static>(&mut self, key: ColumnKey<T>) -> &mut [T] {
        self.changed(Change::Others);
        columns::write(columns::owned(&mut self.state.columns[key.index()]))
    }

    fn forget_info(&mut self, id: NodeId) {
        let Some(old) = self.state.infos[id.index()].clone() else {
            return;
        };
        self.changed(Change::Nodes);
        let s = &mut self.state;
        s.nodes_version = self.history.version();
        Arc::make_mut(&mut s.infos)[id.index()] = None;
        s.live.remove(id);
        s.unschedulable.remove(id);
        set_allocatable(s, id, &Resources::default());
        Arc::make_mut(&mut s.labels).remove(id, &old);
        Arc::make_mut(&mut s.taints).put(id, &[]);
        for driver in old.attach_limits.keys() {
            if let Some(limits) = Arc::make_mut(&mut s.attach_limits).get_mut(driver) {
                limits[id.index()] = i64::MAX;
            }
        }
        for name in old.images.keys() {
            let images = Arc::make_mut(&mut s.images);
            if let Some((_, nodes)) = images.get_mut(name) {
                nodes.retain(|n| *n != id);
                if nodes.is_empty() {
                    images.remove(name);
                }
            }
        }
    }

    fn free_if_unused(&mut self, id: NodeId) {
        let s = &self.state;
        let known = s.infos[id.index()].is_some() || !s.pods[id.index()].is_empty();
        if !known && self.nominees(id).next().is_none() {
            self.changed(Change::Nodes);
            let s = &mut self.state;
            let name = std::mem::take(&mut Arc::make_mut(&mut s.names)[id.index()]);
            Arc::make_mut(&mut s.by_name).remove(&name);
            s.free.push(id);
        }
    }
}

fn set_allocatable(s: &mut State, id: NodeId, to: &Resources) {
    for (column, amount) in [
        (&mut s.cpu, to.cpu),
        (&mut s.memory, to.memory),
        (&mut s.ephemeral_storage, to.ephemeral_storage),
        (&mut s.pod_counts, to.pods),
    ] {
        Arc::make_mut(column).allocatable[id.index()] = amount;
    }
    for name in to.others.keys() {
        s.other(name);
    }
    for (name, column) in &mut s.others {
        let amount = to.others.get(name).copied().unwrap_or(0);
        if column.allocatable[id.index()] != amount {
            Arc::make_mut(column).allocatable[id.index()] = amount;
        }
    }
}

impl State {
    fn grow(&mut self) {
        Arc::make_mut(&mut self.names).push("".into());
        Arc::make_mut(&mut self.infos).push(None);
        Arc::make_mut(&mut self.pods).push(Arc::default());
        Arc::make_mut(&mut self.pods_versions).push(0);
        let amounts = [
            &mut self.cpu,
            &mut self.memory,
            &mut self.ephemeral_storage,
            &mut self.pod_counts,
        ];
        for amounts in amounts.into_iter().chain(self.others.values_mut()) {
            let amounts = Arc::make_mut(amounts);
            amounts.allocatable.push(0);
            amounts.requested.push(0);
        }
        let floors = Arc::make_mut(&mut self.floors);
        floors.0.push(0);
        floors.1.push(0);
        Arc::make_mut(&mut self.taints).grow();
        if !self.attach_limits.is_empty() {
            let limits = Arc::make_mut(&mut self.attach_limits).values_mut();
            limits.for_each(|l| l.push(i64::MAX));
        }
        for column in &mut self.columns {
            columns::owned(column).grow();
        }
    }

    fn other(&mut self, name: &Arc<str>) -> &mut Arc<ResourceColumns> {
        let len = self.names.len();
        self.others.entry(name.clone()).or_insert_with(|| {
            Arc::new(ResourceColumns {
                allocatable: vec![0; len],
                requested: vec![0; len],
            })
        })
    }

    fn count(&mut self, pod: &PodInfo, node: NodeId, sign: i64) {
        let (i, r) = (node.index(), &pod.requests);
        for (column, amount) in [
            (&mut self.cpu, r.cpu),
            (&mut self.memory, r.memory),
            (&mut self.ephemeral_storage, r.ephemeral_storage),
            (&mut self.pod_counts, 1),
        ] {
            if amount != 0 {
                Arc::make_mut(column).requested[i] += sign * amount;
            }
        }
        for (name, amount) in &r.others {
            Arc::make_mut(self.other(name)).requested[i] += sign * amount;
        }
        let floors = Arc::make_mut(&mut self.floors);
        floors.0[i] += sign * pod.floor.cpu;
        floors.1[i] += sign * pod.floor.memory;
    }
}
