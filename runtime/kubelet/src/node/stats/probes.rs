//! `/metrics/probes` (Kubernetes: pkg/kubelet/prober/prober_manager.go).

use crate::agent::pod_manager::PodManager;
use luthier_core::MetricSet;
use luthier_env::lock;
use std::collections::BTreeMap;

/// Returns the runs of the probes of all pods that have not ended.
pub(crate) fn render(pods: &PodManager) -> String {
    let mut probes = Vec::new();
    let entries = lock(&pods.entries).clone();
    for (uid, entry) in &entries {
        if let Some(key) = &entry.key
            && entry.worker.snapshot().is_active()
        {
            let all = entry.worker.probe_metrics.read().into_iter();
            probes.extend(all.map(|runs| (uid, key, runs.probe_type.to_string(), runs)));
        }
    }

    let mut results = Vec::new();
    // A map, because the durations have no UID: a pod and its successor may share their labels.
    let mut durations = BTreeMap::new();
    for (uid, key, probe_type, runs) in &probes {
        let labels @ [container, namespace, pod, probe_type] = [
            ("container", runs.container.as_str()),
            ("namespace", &*key.namespace),
            ("pod", &*key.name),
            ("probe_type", probe_type.as_str()),
        ];
        durations.insert(labels, runs.durations.clone());

        let counts = [
            ("successful", runs.successes),
            ("failed", runs.failures),
            ("unknown", runs.unknown),
        ];
        for (result, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
            let (uid, result) = (("pod_uid", uid.as_str()), ("result", result));
            results.push((
                [container, namespace, pod, uid, probe_type, result],
                count as f64,
            ));
        }
    }
    MetricSet::default()
        .with_counter("prober_probe_total", "Runs of a probe by result", results)
        .with_histogram(
            "prober_probe_duration_seconds",
            "Duration of a run of a probe that did not fail",
            durations,
        )
        .to_string()
}
