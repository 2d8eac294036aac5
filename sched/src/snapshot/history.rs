//! The change log, which lets caches and forks catch up incrementally.

use super::Snapshot;
use crate::{NodeId, PodInfo};
use luthier_env::lock;
use std::{
    collections::VecDeque,
    fmt,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// An entry in the change log of a [`Snapshot`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Change {
    /// A pod was added to a node.
    #[doc(alias = "PodAdded")]
    Placed(Arc<PodInfo>, NodeId),
    /// A pod was removed from a node.
    #[doc(alias = "PodRemoved")]
    Left(Arc<PodInfo>, NodeId),
    /// A node was added, updated or removed.
    Nodes,
    /// A disruption budget changed.
    Budgets,
    /// A namespace was added, removed or relabelled.
    Namespaces,
    /// A pod's nomination was set or cleared.
    Nominations,
    /// Any other part of the [`Snapshot`] changed.
    Others,
}

impl Change {
    fn inverse(&self) -> Self {
        match self {
            Self::Placed(pod, node) => Self::Left(pod.clone(), *node),
            Self::Left(pod, node) => Self::Placed(pod.clone(), *node),
            other => other.clone(),
        }
    }
}

/// The change log shared by a snapshot and its forks. Every state has a number, a parent state and
/// the change that produced it.
#[derive(Debug, Default)]
pub(super) struct History {
    log: Mutex<Log>,
    /// The counter for [`Snapshot::pods_versions`] and [`Snapshot::nodes_version`].
    versions: AtomicU64,
}

#[derive(Debug, Default)]
struct Log {
    /// The parent and the change of each state, ending with state `latest`. State 0 has no entry.
    steps: VecDeque<(u64, Change)>,
    latest: u64,
}

/// The maximum length of the log. A cache that is further behind must be rebuilt.
const MAX_LOG_ENTRIES: usize = 8192;

/// The length of a smaller cluster's log. Entries keep deleted pods in memory, and the caches of
/// few nodes are cheap to rebuild.
const MIN_LOG_ENTRIES: usize = 512;
const LOG_ENTRIES_PER_NODE: usize = 16;

impl History {
    fn log(&self) -> MutexGuard<'_, Log> {
        lock(&self.log)
    }

    pub(super) fn version(&self) -> u64 {
        self.versions.fetch_add(1, Relaxed) + 1
    }

    /// Records `change` applied to state `from`, and returns the number of the new state.
    fn add(&self, from: u64, change: Change, nodes: usize) -> u64 {
        let limit = MAX_LOG_ENTRIES.min(MIN_LOG_ENTRIES + LOG_ENTRIES_PER_NODE * nodes);
        let mut log = self.log();
        log.steps.push_back((from, change));
        if log.steps.len() > limit {
            log.steps.pop_front();
        }
        log.latest += 1;
        log.latest
    }

    /// Appends the changes that lead from one state to another, in order. Returns `false` if they
    /// are no longer in the log.
    fn path(&self, mut from: u64, mut to: u64, path: &mut Vec<Change>) -> bool {
        if from == to {
            return true;
        }
        let log = self.log();
        let first = log.latest + 1 - log.steps.len() as u64;
        let mut forward = vec![];
        // A state's number is higher than its parent's, so walking back from the later state
        // reaches the common ancestor.
        while from != to {
            let later = from.max(to);
            if later < first {
                return false;
            }
            let (before, change) = &log.steps[(later - first) as usize];
            if from > to {
                path.push(change.inverse());
                from = *before;
            } else {
                forward.push(change.clone());
                to = *before;
            }
        }
        path.extend(forward.into_iter().rev());
        true
    }
}

/// The identifier of one state of a snapshot. Equal versions imply identical contents, so plugins
/// can use it as a cache key.
#[derive(Clone)]
pub struct SnapshotVersion {
    pub(super) history: Arc<History>,
    pub(super) state: u64,
}

impl PartialEq for SnapshotVersion {
    fn eq(&self, other: &Self) -> bool {
        self.has_same_origin(other) && self.state == other.state
    }
}

impl Eq for SnapshotVersion {}

impl SnapshotVersion {
    /// Returns whether both versions descend from the same snapshot, so that their [pod
    /// versions](Snapshot::pods_versions) are comparable.
    pub fn has_same_origin(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.history, &other.history)
    }
}

impl fmt::Debug for SnapshotVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotVersion({})", self.state)
    }
}

impl Snapshot {
    /// Returns the identifier of the current state.
    pub fn version(&self) -> SnapshotVersion {
        SnapshotVersion {
            history: self.history.clone(),
            state: self.number,
        }
    }

    /// Writes to `changes` the changes that lead from the state `since` to this one. Plugins use it
    /// to update their caches incrementally.
    ///
    /// If `since` belongs to a fork, the fork's own changes come first, inverted. Returns `false`
    /// if the changes are no longer known, in which case the cache must be rebuilt.
    ///
    /// ```
    /// use luthier_sched::{Change, NodeInfo, PodInfo, Snapshot};
    ///
    /// let mut cluster = Snapshot::default();
    /// let node = cluster.set_node(NodeInfo::new("a"));
    /// let (before, mut changes) = (cluster.version(), vec![]);
    /// cluster.place(&PodInfo::new("web").into(), node);
    /// assert!(cluster.changes_since(&before, &mut changes));
    /// assert!(matches!(changes[..], [Change::Placed(..)]));
    /// ```
    pub fn changes_since(&self, since: &SnapshotVersion, changes: &mut Vec<Change>) -> bool {
        changes.clear();
        Arc::ptr_eq(&self.history, &since.history)
            && self.history.path(since.state, self.number, changes)
    }

    /// Makes this fork equal to `other`. If only pods and nominations differ, the cost is
    /// proportional to the difference.
    pub fn follow(&mut self, other: &Self) {
        let mut path = vec![];
        let known = other.changes_since(&self.version(), &mut path);
        let pods = |c: &Change| {
            matches!(
                c,
                Change::Placed(..) | Change::Left(..) | Change::Nominations
            )
        };
        if !known || !path.iter().all(pods) {
            *self = other.fork();
            return;
        }
        for change in path {
            match change {
                Change::Placed(pod, node) => self.put(&pod, node),
                Change::Left(pod, node) => drop(self.take(&pod.uid, node)),
                Change::Nominations => self.state.nominated = other.state.nominated.clone(),
                _ => {}
            }
        }
        self.number = other.number;
    }

    pub(super) fn record_change(&mut self, change: Change) {
        self.number = self.history.add(self.number, change, self.slots());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeInfo;

    fn describe_changes(cluster: &Snapshot, since: &SnapshotVersion) -> Vec<String> {
        let mut changes = vec![];
        assert!(cluster.changes_since(since, &mut changes));
        let describe = |c: &Change| match c {
            Change::Placed(pod, _) => format!("+{}", pod.name),
            Change::Left(pod, _) => format!("-{}", pod.name),
            other => format!("{other:?}"),
        };
        changes.iter().map(describe).collect()
    }

    #[test]
    fn changes_since_fork_version_inverts_fork_changes_first() {
        let mut main = Snapshot::default();
        let node = main.set_node(NodeInfo::new("n"));
        let pod = |name: &str| Arc::new(PodInfo::new(name));
        main.place(&pod("a"), node);
        let mut fork = main.fork();
        assert_eq!(main.version(), fork.version());
        fork.place(&pod("b"), node);
        main.place(&pod("c"), node);
        fork.remove_pod(&pod("a").uid, node);
        assert_eq!(describe_changes(&main, &fork.version()), ["+a", "-b", "+c"]);
        assert_eq!(describe_changes(&fork, &main.version()), ["-c", "+b", "-a"]);
        fork.follow(&main);
        assert_eq!(main.version(), fork.version());
        let mut names: Vec<_> = fork.pods(node).iter().map(|p| p.name.clone()).collect();
        names.sort();
        assert_eq!(names, ["a".into(), "c".into()]);
    }

    #[test]
    fn small_cluster_soon_forgets_a_deleted_pod() {
        let mut cluster = Snapshot::default();
        let node = cluster.set_node(NodeInfo::new("n"));
        let first = Arc::new(PodInfo::new("first"));
        cluster.place(&first, node);
        cluster.remove_pod(&first.uid, node);

        for number in 0..MIN_LOG_ENTRIES {
            let pod = Arc::new(PodInfo::new(format!("p{number}")));
            cluster.place(&pod, node);
            cluster.remove_pod(&pod.uid, node);
        }
        assert_eq!(Arc::strong_count(&first), 1);
    }

    #[test]
    fn changes_since_fails_for_truncated_or_unrelated_version() {
        let mut cluster = Snapshot::default();
        let begin = cluster.version();
        for i in 0..MAX_LOG_ENTRIES {
            cluster.set_node(NodeInfo::new(format!("n{i}")));
        }
        assert!(!cluster.changes_since(&begin, &mut vec![]));
        assert!(!Snapshot::default().changes_since(&begin, &mut vec![]));
    }
}
