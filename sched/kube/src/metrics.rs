//! Source: `pkg/scheduler/metrics/metrics.go`.

use luthier_sched::PendingCounts;
use prometheus_client::{
    encoding::text::encode_registry,
    metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{Metric, Registry},
};
use std::{fmt, sync::Arc, time::Duration};

/// The scheduler's metrics, with kube-scheduler's names and labels. Clones share their values, and
/// `Display` writes the Prometheus text format.
///
/// # Examples
///
/// ```
/// use luthier_sched_kube::Profiles;
///
/// let text = Profiles::default().metrics().to_string();
/// assert!(text.contains("scheduler_preemption_attempts_total 0"));
/// ```
#[derive(Clone, Debug)]
pub struct Metrics(Arc<Families>);

type By<const N: usize, M> = Family<[(&'static str, String); N], M>;

#[derive(Debug)]
struct Families {
    attempts: By<2, Counter>,
    attempt_duration: By<2, Histogram>,
    algorithm_duration: Histogram,
    pod_attempts: Histogram,
    pod_duration: By<1, Histogram>,
    group_attempts: By<2, Counter>,
    preemptions: Counter,
    victims: Histogram,
    pending: By<1, Gauge>,
    cache_size: By<1, Gauge>,
    registry: Registry,
}

/// The result of a scheduling attempt, for the `result` label.
#[derive(Copy, Clone, Debug)]
pub(crate) enum AttemptResult {
    Scheduled,
    Unschedulable,
    Error,
}

impl AttemptResult {
    fn labels(self, profile: &str) -> [(&'static str, String); 2] {
        let result = match self {
            Self::Scheduled => "scheduled",
            Self::Unschedulable => "unschedulable",
            Self::Error => "error",
        };
        [("profile", profile.into()), ("result", result.into())]
    }
}

fn doubling(first: f64, buckets: u16) -> Histogram {
    Histogram::new(exponential_buckets(first, 2.0, buckets))
}

fn add<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register(name, help, metric.clone());
    metric
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("scheduler");
        let r = &mut registry;
        Self(Arc::new(Families {
            attempts: add(
                r,
                "schedule_attempts",
                "Number of attempts to schedule pods",
                By::default(),
            ),
            attempt_duration: add(
                r,
                "scheduling_attempt_duration_seconds",
                "Latency of a scheduling attempt, including binding",
                By::new_with_constructor(|| doubling(0.001, 15)),
            ),
            algorithm_duration: add(
                r,
                "scheduling_algorithm_duration_seconds",
                "Latency of the scheduling algorithm",
                doubling(0.001, 15),
            ),
            pod_attempts: add(
                r,
                "pod_scheduling_attempts",
                "Number of attempts until a pod was bound",
                doubling(1.0, 5),
            ),
            pod_duration: add(
                r,
                "pod_scheduling_sli_duration_seconds",
                "Time from entering the queue until the pod was bound",
                By::new_with_constructor(|| doubling(0.01, 20)),
            ),
            group_attempts: add(
                r,
                "podgroup_schedule_attempts",
                "Number of attempts to schedule pod groups",
                By::default(),
            ),
            preemptions: add(
                r,
                "preemption_attempts",
                "Number of preemptions started",
                Counter::default(),
            ),
            victims: add(
                r,
                "preemption_victims",
                "Number of victims of a preemption",
                doubling(1.0, 7),
            ),
            pending: add(
                r,
                "pending_pods",
                "Number of pending pods, by queue",
                By::default(),
            ),
            cache_size: add(
                r,
                "cache_size",
                "Number of nodes and pods in the scheduler cache",
                By::default(),
            ),
            registry,
        }))
    }
}

impl Metrics {
    pub(crate) fn decided(&self, duration: Duration) {
        self.0.algorithm_duration.observe(duration.as_secs_f64());
    }

    pub(crate) fn attempted(&self, profile: &str, outcome: AttemptResult, duration: Duration) {
        let labels = outcome.labels(profile);
        self.0.attempts.get_or_create(&labels).inc();
        self.0
            .attempt_duration
            .get_or_create(&labels)
            .observe(duration.as_secs_f64());
    }

    pub(crate) fn gang_attempted(&self, profile: &str, outcome: AttemptResult) {
        self.0
            .group_attempts
            .get_or_create(&outcome.labels(profile))
            .inc();
    }

    pub(crate) fn bound(&self, attempts: u32, waited: Duration) {
        self.0.pod_attempts.observe(attempts.into());
        let attempts = match attempts {
            ..15 => attempts.to_string(),
            _ => "15+".into(),
        };
        let duration = self.0.pod_duration.get_or_create(&[("attempts", attempts)]);
        duration.observe(waited.as_secs_f64());
    }

    pub(crate) fn preempted(&self, victims: usize) {
        self.0.preemptions.inc();
        self.0.victims.observe(victims as f64);
    }

    pub(crate) fn sizes(&self, pending: PendingCounts, nodes: usize, pods: usize) {
        let queues = (&self.0.pending, "queue");
        let caches = (&self.0.cache_size, "type");
        for ((family, label), value, count) in [
            (queues, "active", pending.active),
            (queues, "backoff", pending.backoff),
            (queues, "unschedulable", pending.unschedulable),
            (queues, "gated", pending.gated),
            (caches, "nodes", nodes),
            (caches, "pods", pods),
        ] {
            family
                .get_or_create(&[(label, value.into())])
                .set(count as i64);
        }
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        encode_registry(f, &self.0.registry)
    }
}
