//! The scheduler's view of a cluster.

use crate::{
    DisruptionBudget, HostPort, LabelMap, NodeId, NodeInfo, NodeSet, PodInfo, PodUid, Resources,
    Taint,
};
use columns::Column;
use std::{collections::BTreeMap, fmt, sync::Arc};

mod classes;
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

/// The scheduler's view of a cluster: nodes and their pods, in columns indexed by [`NodeId`].
///
/// The scheduling loop owns one snapshot and updates it incrementally as events arrive.
/// [`fork`](Self::fork) returns a copy-on-write copy for dry runs.
///
/// ```
/// use luthier_sched::{NodeInfo, PodInfo, Resources, Snapshot};
///
/// let mut cluster = Snapshot::default();
/// let node = cluster.set_node(NodeInfo::new("a").with_allocatable(Resources::new(4_000, 0)));
/// cluster.place(&PodInfo::new("web").with_requests(Resources::new(500, 0)).into(), node);
/// assert_eq!(cluster.cpu().requested[node.index()], 500);
/// ```
#[derive(Debug, Default)]
pub struct Snapshot {
    state: State,
    /// The number of this state in the history.
    number: u64,
    history: Arc<History>,
}

/// The allocatable and requested amounts of one resource on every node.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ResourceColumns {
    /// The allocatable amount, indexed by [`NodeId`].
    pub allocatable: Vec<i64>,
    /// The sum of the requests of the node's pods, indexed by [`NodeId`].
    pub requested: Vec<i64>,
}

/// The host ports in use, keyed by protocol and port number.
type Ports = BTreeMap<(crate::Protocol, u16), Vec<(NodeId, HostPort)>>;

/// For each image name, the size reported by the first node and the nodes that have it, in
/// ascending order.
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
    /// For each node, a version that gets a new, unique value whenever its pods change.
    pods_versions: Arc<Vec<u64>>,
    /// The nodes that have pods with affinity or anti-affinity terms.
    nodes_with_pod_affinity: NodeSet,
    /// A version that changes whenever a node or a namespace changes.
    nodes_version: u64,
    namespaces: Arc<BTreeMap<Arc<str>, LabelMap>>,
    /// The nominated pods and their nodes.
    nominated: Arc<nominations::Nominations>,
    budgets: Arc<BTreeMap<Arc<str>, DisruptionBudget>>,
    cpu: Arc<ResourceColumns>,
    memory: Arc<ResourceColumns>,
    ephemeral_storage: Arc<ResourceColumns>,
    pod_counts: Arc<ResourceColumns>,
    others: BTreeMap<Arc<str>, Arc<ResourceColumns>>,
    /// The CPU and memory requests on each node, summed from [`PodInfo::floor`].
    floors: Arc<(Vec<i64>, Vec<i64>)>,
    labels: Arc<NodeLabelIndex>,
    taints: Arc<Taints>,
    ports: Arc<Ports>,
    images: Arc<Images>,
    storage: Arc<Storage>,
    devices: Arc<devices::Devices>,
    /// The volume attach limit of each node, by driver.
    attach_limits: Arc<BTreeMap<Arc<str>, Vec<i64>>>,
    columns: Vec<Arc<dyn Column>>,
}

impl Snapshot {
    /// Returns the nodes that currently exist.
    pub fn nodes(&self) -> &NodeSet {
        &self.state.live
    }

    /// Returns the length of the columns. Every [`NodeId`] is less than this.
    pub fn slots(&self) -> usize {
        self.state.names.len()
    }

    /// Returns a node's name.
    ///
    /// # Panics
    ///
    /// If `node` is out of range, as an ID from another snapshot may be.
    pub fn name(&self, node: NodeId) -> &str {
        &self.state.names[node.index()]
    }

    /// Returns the ID of the node with this name, if it exists.
    pub fn node(&self, name: &str) -> Option<NodeId> {
        let id = *self.state.by_name.get(name)?;
        self.state.live.contains(id).then_some(id)
    }

    /// Returns a node's current properties.
    pub fn info(&self, node: NodeId) -> Option<&Arc<NodeInfo>> {
        self.state.infos.get(node.index())?.as_ref()
    }

    /// Returns the pods on a node, in no particular order.
    pub fn pods(&self, node: NodeId) -> &[Arc<PodInfo>] {
        self.state.pods.get(node.index()).map_or(&[], |p| &p[..])
    }

    /// Returns a version for each node that changes with its pods and is never reused. Use it to
    /// cache results that depend on a node's pods.
    pub fn pods_versions(&self) -> &[u64] {
        &self.state.pods_versions
    }

    /// Returns a version that changes whenever a node is added, updated or removed.
    pub fn nodes_version(&self) -> u64 {
        self.state.nodes_version
    }

    /// Returns the nodes that have pods with affinity or anti-affinity terms.
    pub fn nodes_with_pod_affinity(&self) -> &NodeSet {
        &self.state.nodes_with_pod_affinity
    }

    /// Returns the labels of a namespace, or `None` if it is unknown.
    pub fn namespace(&self, name: &str) -> Option<&LabelMap> {
        self.state.namespaces.get(name)
    }

    /// Sets the labels of a namespace, or removes the namespace if `labels` is `None`.
    pub fn set_namespace(&mut self, name: impl Into<Arc<str>>, labels: Option<LabelMap>) {
        self.record_change(Change::Namespaces);
        self.state.nodes_version = self.history.version();
        let all = Arc::make_mut(&mut self.state.namespaces);
        match labels {
            Some(labels) => all.insert(name.into(), labels),
            None => all.remove(&name.into()),
        };
    }

    /// Sets or removes a disruption budget, under a name that the caller chooses.
    pub fn set_budget(&mut self, name: impl Into<Arc<str>>, budget: Option<DisruptionBudget>) {
        self.record_change(Change::Budgets);
        let all = Arc::make_mut(&mut self.state.budgets);
        match budget {
            Some(budget) => all.insert(name.into(), budget),
            None => all.remove(&name.into()),
        };
    }

    /// Returns the disruption budgets in name order.
    pub fn budgets(&self) -> impl Iterator<Item = &DisruptionBudget> + Clone {
        self.state.budgets.values()
    }

    /// Returns the CPU columns, in millicores.
    pub fn cpu(&self) -> &ResourceColumns {
        &self.state.cpu
    }

    /// Returns the memory columns, in bytes.
    pub fn memory(&self) -> &ResourceColumns {
        &self.state.memory
    }

    /// Returns the ephemeral storage columns, in bytes.
    pub fn ephemeral_storage(&self) -> &ResourceColumns {
        &self.state.ephemeral_storage
    }

    /// Returns the pod capacity and the pod count of each node.
    pub fn pod_counts(&self) -> &ResourceColumns {
        &self.state.pod_counts
    }

    /// Returns the columns of any other resource, or `None` if no node or placed pod has ever named
    /// it.
    pub fn other(&self, resource: &str) -> Option<&ResourceColumns> {
        self.state.others.get(resource).map(|a| &**a)
    }

    /// Returns the CPU and memory requests on each node, summed from [`PodInfo::floor`].
    #[doc(alias = "non_zero_requested")]
    pub fn floors(&self) -> (&[i64], &[i64]) {
        (&self.state.floors.0, &self.state.floors.1)
    }

    /// Returns the index of nodes by label.
    pub fn labels(&self) -> &NodeLabelIndex {
        &self.state.labels
    }

    /// Returns the distinct taint sets, and for each node the index of its set.
    pub fn taints(&self) -> (impl Iterator<Item = &[Taint]>, &[u32]) {
        let taints = &self.state.taints;
        (taints.sets.iter().map(|(set, _)| &set[..]), &taints.of)
    }

    /// Returns each node's volume attach limit for `driver`, or `None` if no node has one.
    pub fn attach_limits(&self, driver: &str) -> Option<&[i64]> {
        self.state.attach_limits.get(driver).map(|l| &l[..])
    }

    /// Returns the cordoned nodes.
    pub fn unschedulable(&self) -> &NodeSet {
        &self.state.unschedulable
    }

    /// Returns the nodes on which a pod uses a host port that conflicts with `port`.
    pub fn port_taken<'a>(&'a self, port: &'a HostPort) -> impl Iterator<Item = NodeId> + 'a {
        let key = (port.protocol, port.port);
        let users = self.state.ports.get(&key).into_iter().flatten();
        users.filter(|(_, p)| p.conflicts(port)).map(|(n, _)| *n)
    }

    /// Returns an image's size in bytes and the nodes that have it, in ascending order. Returns
    /// `None` if no node has it.
    pub fn image(&self, name: &str) -> Option<(i64, &[NodeId])> {
        let (size, nodes) = self.state.images.get(name)?;
        Some((*size, nodes))
    }

    /// Adds or updates a node. Its pods are kept.
    pub fn set_node(&mut self, info: impl Into<Arc<NodeInfo>>) -> NodeId {
        let info = info.into();
        let id = self.slot(&info.name);
        self.clear_node_info(id);
        self.record_change(Change::Nodes);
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

    /// Removes a node. Pods that are still assigned to it are kept in case it is added again.
    pub fn remove_node(&mut self, name: &str) -> Option<NodeId> {
        let id = self.node(name)?;
        self.clear_node_info(id);
        self.free_if_unused(id);
        Some(id)
    }

    /// Returns the ID for a node name, and allocates one if the node is not known yet. Use it to
    /// [`place`](Self::place) a pod that is seen before its node.
    pub fn slot(&mut self, name: &str) -> NodeId {
        if let Some(id) = self.state.by_name.get(name) {
            return *id;
        }
        self.record_change(Change::Nodes);
        let s = &mut self.state;
        let name: Arc<str> = name.into();
        let id = s.free.pop().unwrap_or(NodeId(s.names.len() as u32));
        if id.index() == s.names.len() {
            s.grow();
        }
        Arc::make_mut(&mut s.names)[id.index()] = name.clone();
        Arc::make_mut(&mut s.by_name).insert(name, id);
        for column in &mut s.columns {
            columns::make_mut(column).reset(id.index());
        }
        id
    }

    /// Adds a pod to a node and accounts for its requests.
    #[doc(alias = "add_pod")]
    pub fn place(&mut self, pod: &Arc<PodInfo>, node: NodeId) {
        self.record_change(Change::Placed(pod.clone(), node));
        self.put(pod, node);
    }

    /// Removes a pod from a node. Returns `None` if it is not on that node.
    pub fn remove_pod(&mut self, pod: &PodUid, node: NodeId) -> Option<Arc<PodInfo>> {
        let pod = self.take(pod, node)?;
        self.record_change(Change::Left(pod.clone(), node));
        self.free_if_unused(node);
        Some(pod)
    }

    fn put(&mut self, pod: &Arc<PodInfo>, node: NodeId) {
        let version = self.history.version();
        let s = &mut self.state;
        Arc::make_mut(&mut s.pods_versions)[node.index()] = version;
        if pod.has_pod_affinity() {
            s.nodes_with_pod_affinity.insert(node);
        }
        if !pod.volumes.is_empty() {
            Arc::make_mut(&mut s.storage).add_claim_users(pod, node);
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
        // Pods change most while they are new, and those are last.
        let at = self.pods(node).iter().rposition(|p| p.uid == *pod)?;
        let version = self.history.version();
        let s = &mut self.state;
        Arc::make_mut(&mut s.pods_versions)[node.index()] = version;
        let pod = Arc::make_mut(&mut Arc::make_mut(&mut s.pods)[node.index()]).swap_remove(at);
        s.count(&pod, node, -1);
        if !pod.volumes.is_empty() {
            Arc::make_mut(&mut s.storage).remove_claim_users(&pod, node);
        }
        if pod.has_pod_affinity() && !s.pods[node.index()].iter().any(|p| p.has_pod_affinity()) {
            s.nodes_with_pod_affinity.remove(node);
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

    /// Returns a copy-on-write copy. Later changes to either snapshot do not affect the other.
    ///
    /// ```
    /// use luthier_sched::{NodeInfo, Snapshot};
    ///
    /// let cluster = Snapshot::default();
    /// let mut fork = cluster.fork();
    /// fork.set_node(NodeInfo::new("a"));
    /// assert!(fork.node("a").is_some() && cluster.node("a").is_none());
    /// ```
    pub fn fork(&self) -> Self {
        Self {
            state: self.state.clone(),
            number: self.number,
            history: self.history.clone(),
        }
    }

    /// Adds a custom column with `T::default()` for every node. Forks include it.
    ///
    /// ```
    /// use luthier_sched::{NodeInfo, Snapshot};
    ///
    /// let mut cluster = Snapshot::default();
    /// let price = cluster.add_column::<u32>();
    /// let node = cluster.set_node(NodeInfo::new("a"));
    /// cluster.column_mut(price)[node.index()] = 90;
    /// assert_eq!(cluster.column(price), [90]);
    /// ```
    pub fn add_column<T>(&mut self) -> ColumnKey<T>
    where
        T: Clone + Default + fmt::Debug + Send + Sync + 'static,
    {
        self.record_change(Change::Others);
        let column = vec![T::default(); self.slots()];
        self.state.columns.push(Arc::new(column));
        ColumnKey::new(self.state.columns.len() - 1)
    }

    /// Returns a custom column.
    ///
    /// # Panics
    ///
    /// May panic if `key` belongs to an unrelated snapshot.
    pub fn column<T: 'static>(&self, key: ColumnKey<T>) -> &[T] {
        columns::read(&*self.state.columns[key.index()])
    }

    /// Returns a custom column mutably.
    ///
    /// # Panics
    ///
    /// May panic if `key` belongs to an unrelated snapshot.
    pub fn column_mut<T: 'static>(&mut self, key: ColumnKey<T>) -> &mut [T] {
        self.record_change(Change::Others);
        columns::write(columns::make_mut(&mut self.state.columns[key.index()]))
    }

    fn clear_node_info(&mut self, id: NodeId) {
        let Some(old) = self.state.infos[id.index()].clone() else {
            return;
        };
        self.record_change(Change::Nodes);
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
            self.record_change(Change::Nodes);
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
            columns::make_mut(column).grow();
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
        let i = node.index();
        let r = &pod.requests;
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
