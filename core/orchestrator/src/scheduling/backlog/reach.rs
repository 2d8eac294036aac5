//! An index of the lines by the hosts whose pods can matter to them.
//!
//! A workload that is pinned to a few hosts gains nothing from room on others. Without the index,
//! each freed room would cost an attempt for each distinct selector that waits.

use luthier_sched::{NodeInfo, PodInfo, Rejection, Snapshot};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The number of hosts above which a line is treated as if it could use any.
const MAX_HOSTS_PER_LINE: usize = 64;
/// The number of wide lines, or of those pinned to one host, from which a selector opens no other.
const MAX_LINES_PER_HOST: usize = 32;
const SELECTOR_PLUGIN: &str = "NodeAffinity";
/// The filters whose verdict on a host does not depend on the pods of other hosts.
const LOCAL_PLUGINS: [&str; 6] = [
    SELECTOR_PLUGIN,
    "NodeName",
    "NodePorts",
    "NodeResourcesFit",
    "NodeUnschedulable",
    "TaintToleration",
];

/// Each line, named by its key, is either wide or pinned.
#[derive(Default)]
pub(super) struct Reach {
    wide: BTreeSet<u64>,
    pinned: BTreeMap<u64, Pinned>,
    by_host: BTreeSet<(Arc<str>, u64)>,
}

struct Pinned {
    /// A member, unless the hosts are fixed. All have the same selector.
    pod: Option<Arc<PodInfo>>,
    /// The hosts that match it, or once have.
    hosts: Vec<Arc<str>>,
}

impl Reach {
    /// Records that `pod`, a member of `line`, was refused.
    pub(super) fn refused(
        &mut self,
        line: u64,
        pod: &Arc<PodInfo>,
        why: &Rejection,
        cluster: &Snapshot,
    ) {
        let Some(selector) = pod
            .selector
            .as_ref()
            .filter(|_| is_enforced(why) && is_local(pod, why))
        else {
            return self.widen(line);
        };
        if self.wide.contains(&line) || self.pinned.contains_key(&line) {
            return;
        }
        let selected = cluster.select(selector);
        if selected.len() > MAX_HOSTS_PER_LINE {
            return self.widen(line);
        }

        let hosts = Vec::from_iter(selected.iter().map(|node| Arc::from(cluster.name(node))));
        self.by_host
            .extend(hosts.iter().map(|host| (Arc::clone(host), line)));
        let pod = Some(pod.clone());
        self.pinned.insert(line, Pinned { pod, hosts });
    }

    /// Returns whether `pod` waits only for room on the hosts that it selects, and many lines already
    /// concern one of those.
    pub(super) fn is_crowded(&self, pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> bool {
        let may_be_crowded = self.wide.len() + self.pinned.len() >= MAX_LINES_PER_HOST;
        let selector = pod.selector.as_ref();
        let Some(selector) = selector.filter(|_| may_be_crowded && is_local(pod, why)) else {
            return false;
        };
        let selected = cluster.select(selector);
        if !is_enforced(why) || selected.len() > MAX_HOSTS_PER_LINE {
            return self.wide.len() >= MAX_LINES_PER_HOST;
        }
        let mut hosts = selected.iter().map(|node| cluster.name(node));
        hosts.any(|host| self.pinned_to(host).count() >= MAX_LINES_PER_HOST)
    }

    /// Records that `line` can only use `host`.
    pub(super) fn confine(&mut self, line: u64, host: &str) {
        self.remove(line);
        let hosts = vec![Arc::from(host)];
        self.by_host.insert((Arc::clone(&hosts[0]), line));
        self.pinned.insert(line, Pinned { pod: None, hosts });
    }

    /// Adds a new or changed host to the lines that select it.
    pub(super) fn add_host(&mut self, host: &NodeInfo) {
        let mut outgrown = vec![];
        for (line, pinned) in &mut self.pinned {
            let selector = pinned.pod.as_ref().and_then(|pod| pod.selector.as_ref());
            if selector.is_some_and(|it| it.matches(host))
                && self.by_host.insert((host.name.clone(), *line))
            {
                pinned.hosts.push(host.name.clone());
                outgrown.extend((pinned.hosts.len() > MAX_HOSTS_PER_LINE).then_some(*line));
            }
        }
        outgrown.into_iter().for_each(|line| self.widen(line));
    }

    pub(super) fn remove(&mut self, line: u64) {
        self.wide.remove(&line);
        for host in self.pinned.remove(&line).map_or(vec![], |it| it.hosts) {
            self.by_host.remove(&(host, line));
        }
    }

    /// Returns the lines to which a change of the pods on `host` can matter.
    pub(super) fn lines_on(&self, host: &str) -> Vec<u64> {
        let mut lines = Vec::from_iter(self.wide.iter().copied());
        if !self.by_host.is_empty() {
            lines.extend(self.pinned_to(host));
        }
        lines
    }

    pub(super) fn lines(&self) -> Vec<u64> {
        Vec::from_iter(self.wide.iter().chain(self.pinned.keys()).copied())
    }

    fn pinned_to(&self, host: &str) -> impl Iterator<Item = u64> {
        let host = Arc::<str>::from(host);
        let pinned = self.by_host.range((host.clone(), 0)..=(host, u64::MAX));
        pinned.map(|(_, line)| *line)
    }

    pub(super) fn widen(&mut self, line: u64) {
        self.remove(line);
        self.wide.insert(line);
    }
}

/// Returns whether the selector has ruled out any host.
fn is_enforced(why: &Rejection) -> bool {
    why.plugins().any(|name| name == SELECTOR_PLUGIN)
}

/// Returns whether the scheduler has judged each host by itself.
fn is_local(pod: &PodInfo, why: &Rejection) -> bool {
    // A preemption also has to pass the filters that `why` has not reached.
    let has_peers = !(pod.near.is_empty() && pod.apart.is_empty() && pod.spread.is_empty());
    !has_peers
        && why.plugins().next().is_some()
        && why.plugins().all(|name| LOCAL_PLUGINS.contains(&name))
}
