use super::Snapshot;
use crate::{NodeId, PodInfo};
use std::{
    collections::VecDeque,
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// Something that happened to a cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Change {
    /// A pod came onto a node.
    Placed(Arc<PodInfo>, NodeId),
    /// A pod left a node.
    Left(Arc<PodInfo>, NodeId),
    /// A node came, went or said something else about itself.
    Nodes,
    /// Other pods may be ended than before.
    Budgets,
    /// A namespace came, went or has other labels.
    Namespaces,
    /// A pod was nominated to a node, or is no longer.
    Nominations,
    /// Anything else that a [`Snapshot`] holds.
    Others,
}

impl Change {
    fn undone(&self) -> Self {
        match self {
            Self::Placed(pod, node) => Self::Left(pod.clone(), *node),
            Self::Left(pod, node) => Self::Placed(pod.clone(), *node),
            other => other.clone(),
        }
    }
}

/// What all clusters share that began as one: a number for each state that one of them was in, and how it came from another.
#[derive(Debug, Default)]
pub(super) struct History {
    log: Mutex<Log>,
    /// Numbers for [`Snapshot::pods_versions`].
    versions: AtomicU64,
}

#[derive(Debug, Default)]
struct Log {
    /// The state before, and what led from there. The last is that of state `made`; the first state, 0, came from nowhere.
    steps: VecDeque<(u64, Change)>,
    made: u64,
}

/// Beyond it, whoever wants to know what changed must look at everything.
const MOST: usize = 8192;

impl History {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn version(&self) -> u64 {
        self.versions.fetch_add(1, Relaxed) + 1
    }

    /// The number of the state that `change` leads to from state `from`.
    pub(super) fn add(&self, from: u64, change: Change) -> u64 {
        let mut log = self.log();
        log.steps.push_back((from, change));
        if log.steps.len() > MOST {
            log.steps.pop_front();
        }
        log.made += 1;
        log.made
    }

    /// What leads from one state to another, in order. `false`: that is too long ago.
    fn way(&self, mut from: u64, mut to: u64, way: &mut Vec<Change>) -> bool {
        if from == to {
            return true;
        }
        let log = self.log();
        let first = log.made + 1 - log.steps.len() as u64;
        let mut forth = vec![];
        // A state has a higher number than the one that it came from, so the two ways back meet where they parted
        while from != to {
            let later = from.max(to);
            if later < first {
                return false;
            }
            let (before, change) = &log.steps[(later - first) as usize];
            if from > to {
                way.push(change.undone());
                from = *before;
            } else {
                forth.push(change.clone());
                to = *before;
            }
        }
        way.extend(forth.into_iter().rev());
        true
    }
}

/// Which state of which cluster. Equal stamps mean that nothing at all differs, so a plugin may key its caches by it.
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
    /// Whether both are of clusters that began as one: then their [versions](Snapshot::pods_versions) can be compared.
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
    /// Which state this is.
    pub fn version(&self) -> SnapshotVersion {
        SnapshotVersion {
            history: self.history.clone(),
            state: self.number,
        }
    }

    /// Writes to `changes` what makes this cluster of the one that `stamp` was taken of, forks included: what happened there since they parted is
    /// taken back first. `false` when nobody knows any more, and everything must be looked at.
    ///
    /// This is how a plugin keeps what it has worked out up to date for the price of what changed.
    pub fn changes_since(&self, stamp: &SnapshotVersion, changes: &mut Vec<Change>) -> bool {
        changes.clear();
        Arc::ptr_eq(&self.history, &stamp.history)
            && self.history.way(stamp.state, self.number, changes)
    }

    /// Makes this cluster what `other` is, from which it was forked. Costs what differs.
    pub fn follow(&mut self, other: &Self) {
        let mut way = vec![];
        let known = other.changes_since(&self.version(), &mut way);
        let pods = |c: &Change| {
            matches!(
                c,
                Change::Placed(..) | Change::Left(..) | Change::Nominations
            )
        };
        if !known || !way.iter().all(pods) {
            *self = other.fork();
            return;
        }
        for change in way {
            match change {
                Change::Placed(pod, node) => self.put(&pod, node),
                Change::Left(pod, node) => drop(self.take(&pod.uid, node)),
                Change::Nominations => self.state.nominated = other.state.nominated.clone(),
                _ => {}
            }
        }
        self.number = other.number;
    }

    pub(super) fn changed(&mut self, change: Change) {
        self.number = self.history.add(self.number, change);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeInfo;

    fn said(cluster: &Snapshot, since: &SnapshotVersion) -> Vec<String> {
        let mut changes = vec![];
        assert!(cluster.changes_since(since, &mut changes));
        let say = |c: &Change| match c {
            Change::Placed(pod, _) => format!("+{}", pod.name),
            Change::Left(pod, _) => format!("-{}", pod.name),
            other => format!("{other:?}"),
        };
        changes.iter().map(say).collect()
    }

    #[test]
    fn what_happened_on_a_fork_is_taken_back_first() {
        let mut main = Snapshot::default();
        let node = main.set_node(NodeInfo::new("n"));
        let pod = |name: &str| Arc::new(PodInfo::new(name));
        main.place(&pod("a"), node);
        let mut fork = main.fork();
        assert_eq!(main.version(), fork.version());
        fork.place(&pod("b"), node);
        main.place(&pod("c"), node);
        fork.remove_pod(&pod("a").uid, node);
        assert_eq!(said(&main, &fork.version()), ["+a", "-b", "+c"]);
        assert_eq!(said(&fork, &main.version()), ["-c", "+b", "-a"]);
        fork.follow(&main);
        assert_eq!(main.version(), fork.version());
        let mut names: Vec<_> = fork.pods(node).iter().map(|p| p.name.clone()).collect();
        names.sort();
        assert_eq!(names, ["a".into(), "c".into()]);
    }

    #[test]
    fn what_is_too_long_ago_is_not_known() {
        let mut cluster = Snapshot::default();
        let begin = cluster.version();
        for i in 0..MOST {
            cluster.set_node(NodeInfo::new(format!("n{i}")));
        }
        assert!(!cluster.changes_since(&begin, &mut vec![]));
        assert!(!Snapshot::default().changes_since(&begin, &mut vec![]));
    }
}
