//! The metrics of the store, and of the server's requests to it.

use super::Storage;
use luthier_core::{Histogram, MetricSet};
use luthier_env::lock;
use luthier_store::{ClusterStatus, StoreStatus};
use std::{collections::BTreeMap, fmt, sync::Mutex, time::Duration};

/// The buckets of request durations. Recording rules for kube-apiserver select them by value.
pub(crate) const BOUNDS_SECONDS: &[f64] = &[
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0,
    10.0, 15.0, 20.0, 30.0, 45.0, 60.0,
];
/// The time that a scrape waits for the status of the store.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The bounds of `luthier_store::Latencies`.
const SYNC_BOUNDS_SECONDS: &[f64] = &[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192,
];

/// The requests to the store, by `GROUP/PLURAL` and operation.
#[derive(Debug, Default)]
pub(crate) struct Metrics(Mutex<BTreeMap<String, BTreeMap<&'static str, Counts>>>);

#[derive(Clone, Debug)]
struct Counts {
    seconds: Histogram,
    errors: u64,
}

impl Storage {
    /// Runs and counts a request to the store for `resource`, which is `GROUP/PLURAL` or empty.
    pub(super) async fn measured<T>(
        &self,
        operation: &'static str,
        resource: &str,
        request: impl Future<Output = luthier_store::Result<T>>,
    ) -> luthier_store::Result<T> {
        let started_at = self.env.now();
        let result = request.await;
        let took = self.env.now() - started_at;
        let mut all = lock(&self.metrics.0);
        let operations = match all.get_mut(resource) {
            Some(found) => found,
            None => all.entry(resource.to_owned()).or_default(),
        };
        let counts = operations.entry(operation).or_insert_with(|| Counts {
            seconds: Histogram::new(BOUNDS_SECONDS),
            errors: 0,
        });
        counts.seconds.observe(took.as_secs_f64());
        counts.errors += u64::from(result.is_err());
        result
    }

    /// Returns the store's own metrics. There are none while it does not respond, which the health
    /// check `etcd` reports.
    pub(crate) async fn status_metrics(&self) -> MetricSet {
        let read = async {
            match self.store.membership() {
                Some(members) => members.cluster_status().await.map(|s| of_member(&s)),
                None => self.store.status().await.map(|s| of_store(&s)),
            }
        };
        let Ok(Ok(set)) = self.env.timeout(STATUS_TIMEOUT, read).await else {
            return MetricSet::default();
        };
        let quota = self.store.quota().and_then(|quota| quota.limit());
        set.with_gauge(
            "etcd_server_quota_backend_bytes",
            "Size at which the NOSPACE alarm is raised",
            quota.map(|bytes| ([], bytes as f64)),
        )
    }
}

impl Metrics {
    /// Drops the series of resources that are no longer served, which bounds their number.
    pub(super) fn retain(&self, is_served: &dyn Fn(&str) -> bool) {
        lock(&self.0).retain(|resource, _| resource.is_empty() || is_served(resource));
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = lock(&self.0).clone();
        let each = all.iter().flat_map(|(resource, operations)| {
            let (group, plural) = resource.split_once('/').unwrap_or_default();
            operations.iter().map(move |(operation, counts)| {
                let operation = ("operation", *operation);
                ([("group", group), operation, ("resource", plural)], counts)
            })
        });
        MetricSet::default()
            .with_counter(
                "etcd_requests_total",
                "Number of requests to the store",
                each.clone().map(|(l, c)| (l, c.seconds.count() as f64)),
            )
            .with_counter(
                "etcd_request_errors_total",
                "Number of failed requests to the store",
                each.clone().map(|(l, c)| (l, c.errors as f64)),
            )
            .with_histogram(
                "etcd_request_duration_seconds",
                "Time that a request to the store took",
                each.map(|(l, c)| (l, c.seconds.clone())),
            )
            .fmt(f)
    }
}

fn of_store(store: &StoreStatus) -> MetricSet {
    let help = "Size of the state, including history";
    let bytes = store.bytes as f64;
    let labels = [("storage_cluster_id", "etcd-0")];
    MetricSet::default()
        .with_gauge("apiserver_storage_size_bytes", help, [(labels, bytes)])
        .with_gauge("etcd_mvcc_db_total_size_in_bytes", help, [([], bytes)])
}

#[rustfmt::skip]
fn of_member(status: &ClusterStatus) -> MetricSet {
    let one = |value: u64| [([], value as f64)];
    let leader = status.leader();
    let syncs = &status.log_syncs;
    let syncs = Histogram::from_counts(SYNC_BOUNDS_SECONDS, &syncs.buckets, syncs.sum.as_secs_f64());
    of_store(&status.store)
        .with_gauge("etcd_server_has_leader", "1 if this member has a leader", one(leader.is_some().into()))
        .with_gauge("etcd_server_is_leader", "1 if this member is the leader", one((leader == Some(status.member)).into()))
        .with_gauge("etcd_server_proposals_committed_total", "Index of the last committed entry", one(status.committed))
        .with_gauge("etcd_server_proposals_applied_total", "Index of the last applied entry", one(status.applied))
        .with_gauge("etcd_server_proposals_pending", "Proposals waiting to be committed", one(status.proposals_pending))
        .with_counter("etcd_server_proposals_failed_total", "Proposals that no quorum committed in time", one(status.proposals_failed))
        .with_counter("etcd_server_leader_changes_seen_total", "Leader changes seen by this member", one(status.leader_changes))
        .with_histogram("etcd_disk_wal_fsync_duration_seconds", "Time to write and sync one WAL record", [([], syncs)])
}
