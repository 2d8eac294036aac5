//! CPU rates, and totals that do not fall when a container exits.

use luthier_env::WallTime;
use luthier_runtime::{ContainerId, ContainerStats, PodStatus};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The shortest interval over which a rate is computed: five periods of a CPU quota.
pub(crate) const MIN_RATE_WINDOW: Duration = Duration::from_millis(500);
const MAX_RATE_WINDOW: Duration = Duration::from_secs(90);

/// A cumulative CPU time and its recent rate.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counter {
    pub(crate) nanos: u64,
    pub(crate) nano_cores: Option<u64>,
    /// The sample from which the next rate is computed.
    base: Option<(WallTime, u64)>,
}

impl Counter {
    pub(crate) fn record(&mut self, at: WallTime, nanos: u64) -> Self {
        self.nanos = self.nanos.max(nanos);
        if let Some((since, before)) = self.base {
            let window = Duration::from_nanos(at.0.abs_diff(since.0));
            if window < MIN_RATE_WINDOW {
                return *self;
            }
            let rate = u128::from(self.nanos - before) * 1_000_000_000 / window.as_nanos();
            self.nano_cores = (at > since && window <= MAX_RATE_WINDOW).then_some(rate as u64);
        }
        self.base = Some((at, self.nanos));
        *self
    }
}

/// The counters as of the last request.
#[derive(Debug, Default)]
pub(crate) struct CpuHistory {
    pub(crate) node: Counter,
    pub(crate) process: Counter,
    /// The nanoseconds of all containers that were ever measured.
    pub(crate) all_pods: u64,
    /// The same by pod UID.
    pub(crate) pods: BTreeMap<String, u64>,
    containers: BTreeMap<ContainerId, Counter>,
}

impl CpuHistory {
    pub(crate) fn record(
        &mut self,
        uid: &str,
        started: WallTime,
        stats: &ContainerStats,
    ) -> Counter {
        let counter = self.containers.entry(stats.id.clone()).or_insert(Counter {
            base: Some((started, 0)),
            ..Counter::default()
        });
        let added = stats.cpu_usage.saturating_sub(counter.nanos);
        self.all_pods += added;
        *self.pods.entry(uid.to_owned()).or_default() += added;
        counter.record(stats.at, stats.cpu_usage)
    }

    /// Forgets the pods and containers that no longer exist.
    pub(crate) fn prune(&mut self, views: &[PodStatus]) {
        let uids: BTreeSet<_> = views.iter().map(|view| &view.pod_uid).collect();
        let ids: BTreeSet<_> = views
            .iter()
            .flat_map(|view| &view.containers)
            .map(|c| &c.id)
            .collect();
        self.pods.retain(|uid, _| uids.contains(uid));
        self.containers.retain(|id, _| ids.contains(id));
    }
}
