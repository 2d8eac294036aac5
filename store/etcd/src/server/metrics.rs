//! Prometheus metrics, under etcd's names so that its dashboards and alerts work.

use super::ServerState;
use crate::wire::signed;
use luthier_store::{ClusterStatus, Latencies, Store};
use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet, text::encode},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::Registry,
};
use std::fmt;
use tonic::Status;

/// A metric's name, help text and getter.
type MetricSpec = (&'static str, &'static str, fn(&ClusterStatus) -> u64);

#[rustfmt::skip]
const GAUGES: &[MetricSpec] = &[
    ("server_has_leader", "1 if this member has a leader", |c| c.leader().is_some().into()),
    ("server_is_leader", "1 if this member is the leader", |c| (c.leader() == Some(c.member)).into()),
    ("server_is_learner", "1 if this member is a learner", |c| c.get(c.member).is_some_and(|m| !m.votes).into()),
    ("mvcc_db_total_size_in_bytes", "Size of the state, including history", |c| c.store.bytes),
    ("mvcc_db_total_size_in_use_in_bytes", "Size of the state in use, always equal to the total", |c| c.store.bytes),
    ("debugging_mvcc_keys_total", "Number of keys", |c| c.store.keys),
    ("debugging_mvcc_current_revision", "The current revision", |c| c.store.revision.0),
    ("debugging_mvcc_compact_revision", "The oldest readable revision", |c| c.store.compacted.0),
];

#[rustfmt::skip]
const LOG_GAUGES: &[MetricSpec] = &[
    ("server_proposals_committed_total", "Index of the last committed entry", |c| c.committed),
    ("server_proposals_applied_total", "Index of the last applied entry", |c| c.applied),
    ("server_proposals_pending", "Proposals waiting to be committed", |c| c.proposals_pending),
];

/// The encoder appends `_total`.
#[rustfmt::skip]
const LOG_COUNTERS: &[MetricSpec] = &[
    ("server_proposals_failed", "Proposals that no quorum committed in time", |c| c.proposals_failed),
    ("server_leader_changes_seen", "Leader changes seen by this member", |c| c.leader_changes),
];

impl ServerState {
    /// Renders the metrics in the OpenMetrics text format.
    pub(super) async fn metrics(&self) -> Result<String, Status> {
        let cluster = self.cluster().await?;
        let replicated = self.store.membership().is_some();
        let mut all = Registry::default();
        if let Some(bytes) = resident_memory() {
            let help = "Resident memory of the whole process";
            all.register(
                "process_resident_memory_bytes",
                help,
                ConstGauge::new(bytes),
            );
        }
        let registry = all.sub_registry_with_prefix("etcd");
        for (name, help, value) in GAUGES
            .iter()
            .chain(LOG_GAUGES.iter().filter(|_| replicated))
        {
            registry.register(*name, *help, ConstGauge::new(signed(value(&cluster))));
        }
        if let Some(quota) = self.quota() {
            let help = "Size at which the NOSPACE alarm is raised";
            registry.register(
                "server_quota_backend_bytes",
                help,
                ConstGauge::new(signed(quota)),
            );
        }
        if replicated {
            for (name, help, value) in LOG_COUNTERS {
                registry.register(*name, *help, ConstCounter::new(value(&cluster)));
            }
            let help = "Time to write and sync one WAL record";
            registry.register(
                "disk_wal_fsync_duration_seconds",
                help,
                Histogram(cluster.log_syncs),
            );
        }
        let mut text = String::new();
        encode(&mut text, &all).map_err(|e| Status::internal(e.to_string()))?;
        Ok(text)
    }
}

/// Returns the resident set size in bytes, if `/proc` has it. `etcdctl check datascale` needs it.
fn resident_memory() -> Option<i64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<i64>().ok()? << 10)
}

#[derive(Debug)]
struct Histogram(Latencies);

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let Latencies { buckets, sum, .. } = self.0;
        let bounds = (0..buckets.len() - 1).map(|i| f64::from(1u32 << i) / 1000.0);
        let bounded: Vec<_> = bounds.chain([f64::INFINITY]).zip(buckets).collect();
        encoder.encode_histogram::<NoLabelSet>(
            sum.as_secs_f64(),
            buckets.iter().sum(),
            &bounded,
            None,
        )
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
