//! `/metrics` and `/metrics/resource`, with the metric names of Kubernetes' kubelet.
//!
//! Sources: `pkg/kubelet/metrics/metrics.go` and
//! `pkg/kubelet/metrics/collectors/resource_metrics.go`.

use super::{
    SCRAPE_TIMEOUT, pod_files,
    snapshot::{Sample, Snapshot},
};
use crate::{
    agent::{pod_manager::PodManager, runtime_calls},
    lifecycle::status::{RESIZE_IN_PROGRESS, RESIZE_PENDING},
    node::{KUBELET_VERSION, stats::StatsCollector},
    spec::{uid_of, volumes},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::MetricSet;
use luthier_env::lock;
use luthier_runtime::{PodStatus, State};
use std::sync::Arc;

/// A metric of `/metrics/resource`. Its name follows `node_`, `pod_` or `container_`.
struct Family {
    name: &'static str,
    kind: &'static str,
    help: &'static str,
    value: fn(&Sample) -> Option<f64>,
}

const FAMILIES: [Family; 3] = [
    Family {
        name: "cpu_usage_seconds_total",
        kind: "counter",
        help: "CPU time in core-seconds",
        value: |sample| Some(seconds(sample.cpu_nanos)),
    },
    Family {
        name: "memory_working_set_bytes",
        kind: "gauge",
        help: "Working set in bytes",
        value: |sample| Some(sample.working_set as f64),
    },
    Family {
        name: "swap_usage_bytes",
        kind: "gauge",
        help: "Swap in use in bytes",
        value: |sample| Some(sample.swap? as f64),
    },
];

/// Returns the usage of the node, its pods and their containers.
pub(crate) async fn resource(collector: &StatsCollector) -> String {
    let snapshot = Snapshot::take(collector).await;
    let snapshot = snapshot.inspect_err(|e| tracing::warn!("cannot serve resource metrics: {e}"));
    let failed = MetricSet::default().with_gauge(
        "resource_scrape_error",
        "1 if the containers could not be measured",
        [([], f64::from(snapshot.is_err()))],
    );
    snapshot.as_ref().map(usage).unwrap_or_default() + &failed.to_string()
}

/// Formats samples with the timestamps that metrics-server computes rates from. [`MetricSet`] has
/// none.
fn usage(snapshot: &Snapshot) -> String {
    let (mut pods, mut containers, mut starts) = (Vec::new(), Vec::new(), Vec::new());
    for pod in &snapshot.pods {
        let (namespace, name) = (&*pod.sandbox.namespace, &*pod.sandbox.name);
        let labels = format!("namespace={namespace:?},pod={name:?}");
        pods.push((format!("{{{labels}}}"), &pod.total));
        for (container, sample) in &pod.containers {
            containers.push((format!("{{container={container:?},{labels}}}"), sample));
            let labels = [
                ("container", &**container),
                ("namespace", namespace),
                ("pod", name),
            ];
            starts.push((labels, seconds(sample.started.0)));
        }
    }
    let node = vec![(String::new(), &snapshot.node)];
    let mut text = String::new();
    for (scope, samples) in [("node", node), ("pod", pods), ("container", containers)] {
        for Family {
            name,
            kind,
            help,
            value,
        } in FAMILIES
        {
            text += &format!("# HELP {scope}_{name} {help}.\n# TYPE {scope}_{name} {kind}\n");
            for (labels, sample) in &samples {
                if let Some(value) = value(sample) {
                    let millis = sample.at.0 / 1_000_000;
                    text += &format!("{scope}_{name}{labels} {value} {millis}\n");
                }
            }
        }
    }
    let starts = MetricSet::default().with_gauge(
        "container_start_time_seconds",
        "Start time in seconds since the Unix epoch",
        starts,
    );
    text + &starts.to_string()
}

/// Returns the metrics of the agent itself.
pub(crate) async fn kubelet(collector: &StatsCollector) -> String {
    let views =
        runtime_calls::within(&collector.env, SCRAPE_TIMEOUT, collector.runtime.views()).await;
    let evictions = lock(&collector.node_state.evictions).clone();
    let images = lock(&collector.node_state.images).removed.clone();
    let counters = collector.node_state.counters.metrics();
    let mut set = with_resizes(counters, &collector.pods.active())
        .with_health(collector.env.health())
        .with_gauge(
            "kubernetes_build_info",
            "Always 1",
            [([("git_version", KUBELET_VERSION)], 1.0)],
        )
        .with_gauge(
            "kubelet_node_name",
            "Always 1",
            [([("node", &*collector.node.name)], 1.0)],
        )
        .with_gauge(
            "kubelet_active_pods",
            "Number of admitted pods that have not ended",
            [([], collector.pods.active().len() as f64)],
        )
        .with_counter(
            "kubelet_evictions",
            "Number of pods evicted under node pressure",
            evictions
                .into_iter()
                .map(|(signal, n)| ([("eviction_signal", signal)], n as f64)),
        )
        .with_counter(
            "kubelet_image_garbage_collected_total",
            "Number of unused images that were removed",
            images
                .into_iter()
                .map(|(reason, n)| ([("reason", reason)], n as f64)),
        );
    if let Ok(views) = views {
        set = with_running(set, &views);
        set = with_volumes(set, &collector.pods, &views);
        let files = pod_files::recent(collector, &views, pod_files::Wanted::PodsWithClaims).await;
        set = pod_files::with_claims(set, &files);
    }
    if collector.host.is_some() {
        set = set.with_process();
    }
    format!("{set}{}", collector.node_state.metrics)
}

fn with_resizes(set: MetricSet, pods: &[Arc<Pod>]) -> MetricSet {
    let count = |type_: &str, reason: Option<&str>| {
        let statuses = pods.iter().filter_map(|pod| pod.status.as_ref());
        let conditions = statuses.flat_map(|status| status.conditions.iter().flatten());
        let found = conditions
            .filter(|c| c.type_ == type_ && (reason.is_none() || c.reason.as_deref() == reason));
        found.count() as f64
    };
    let pending = [("deferred", "Deferred"), ("infeasible", "Infeasible")]
        .map(|(label, reason)| ([("reason", label)], count(RESIZE_PENDING, Some(reason))));
    set.with_gauge(
        "kubelet_pod_pending_resizes",
        "Number of pods whose resize is not admitted",
        pending,
    )
    .with_gauge(
        "kubelet_pod_in_progress_resizes",
        "Number of pods that are being resized",
        [([], count(RESIZE_IN_PROGRESS, None))],
    )
}

fn with_running(set: MetricSet, views: &[PodStatus]) -> MetricSet {
    let pods = views
        .iter()
        .filter(|view| view.sandboxes.iter().any(|s| s.ready));
    let count = |name, is: fn(&State) -> bool| {
        let all = views.iter().flat_map(|view| &view.containers);
        (
            [("container_state", name)],
            all.filter(|c| is(&c.state)).count() as f64,
        )
    };
    let containers = [
        count("created", |state| *state == State::Created),
        count("running", State::is_running),
        count("exited", |state| state.exit().is_some()),
    ];
    set.with_gauge(
        "kubelet_running_pods",
        "Number of pods with a ready sandbox",
        [([], pods.count() as f64)],
    )
    .with_gauge(
        "kubelet_running_containers",
        "Number of containers",
        containers,
    )
}

/// Adds the volumes that the active pods have, and those of the pods for which all are set up.
fn with_volumes(set: MetricSet, pods: &PodManager, views: &[PodStatus]) -> MetricSet {
    // A restarted agent has set up nothing itself, but no container exists before its volumes.
    let has_container = |uid: &str| {
        let mut all = views.iter();
        all.any(|view| view.pod_uid == uid && !view.containers.is_empty())
    };
    let is_mounted = |uid: &str| pods.snapshot(uid).is_some_and(|worker| worker.is_mounted);

    let mut desired = 0;
    let mut actual = 0;
    for pod in pods.active() {
        let count = volumes(&pod).count();
        desired += count;
        if is_mounted(uid_of(&pod)) || has_container(uid_of(&pod)) {
            actual += count;
        }
    }
    let states = [
        ([("state", "actual_state_of_world")], actual as f64),
        ([("state", "desired_state_of_world")], desired as f64),
    ];
    set.with_gauge(
        "volume_manager_total_volumes",
        "Number of the pods' volumes",
        states,
    )
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}
