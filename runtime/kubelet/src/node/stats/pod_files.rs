//! The storage of pods for scrapes, and `kubelet_volume_stats_*` (Kubernetes:
//! pkg/kubelet/metrics/collectors/volume_stats.go).
//!
//! A walk of a pod's files can take minutes, and a volume can hang. So a scrape starts a task for
//! each pod that is due, waits briefly, and serves what has been measured. Without scrapes, nothing
//! is measured.

use super::{StatsCollector, file_systems, summary};
use crate::{
    agent::stats_cache::{PodFiles, ScrapedFiles},
    spec::{claim_name, volumes},
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use luthier_core::MetricSet;
use luthier_env::{Task, lock};
use luthier_runtime::PodStatus;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The default of the kubelet's `volumeStatsAggPeriod`.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(60);
/// The age at which a measurement is no longer served, because its successor hangs or fails.
const MAX_AGE: Duration = Duration::from_secs(300);
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Each family's name, help text and field in the Summary API's `VolumeStats`.
#[rustfmt::skip]
const VOLUME_FAMILIES: [(&str, &str, &str); 6] = [
    ("kubelet_volume_stats_capacity_bytes", "Size of the volume", "capacityBytes"),
    ("kubelet_volume_stats_available_bytes", "Bytes available in the volume", "availableBytes"),
    ("kubelet_volume_stats_used_bytes", "Bytes in use in the volume", "usedBytes"),
    ("kubelet_volume_stats_inodes", "Inodes of the volume", "inodes"),
    ("kubelet_volume_stats_inodes_free", "Free inodes of the volume", "inodesFree"),
    ("kubelet_volume_stats_inodes_used", "Inodes in use in the volume", "inodesUsed"),
];

/// The pods whose storage a scrape needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    AllPods,
    PodsWithClaims,
}

/// Returns the recent measurements of the pods in `views`, by UID, and renews the `wanted` ones.
pub(super) async fn recent(
    collector: &StatsCollector,
    views: &[PodStatus],
    wanted: Wanted,
) -> BTreeMap<String, Arc<PodFiles>> {
    if collector.host.is_none() {
        return BTreeMap::new();
    }

    let (env, scraped) = (&collector.env, &collector.stats.scraped);
    lock(scraped).retain(|uid, _| views.iter().any(|view| view.pod_uid == *uid));
    let tasks = Vec::from_iter(
        views
            .iter()
            .filter_map(|view| start(collector, view, wanted)),
    );
    if env.timeout(MAX_WAIT, join_all(tasks)).await.is_err() {
        tracing::debug!("the storage of some pods is still being measured");
    }

    let now = env.now();
    let scraped = lock(scraped);
    let fresh = scraped.iter().filter_map(|(uid, slot)| {
        let (at, files) = slot.result.as_ref()?;
        (now - *at < MAX_AGE).then(|| (uid.clone(), files.clone()))
    });
    fresh.collect()
}

/// Adds the usage of each claim. One that several pods mount has one series.
pub(super) fn with_claims(mut set: MetricSet, pods: &BTreeMap<String, Arc<PodFiles>>) -> MetricSet {
    let volumes = pods.values().flat_map(|files| &files.claims);
    let claims = BTreeMap::from_iter(volumes.filter_map(|volume| {
        let claim = &volume["pvcRef"];
        let labels = [
            ("namespace", claim["namespace"].as_str()?),
            ("persistentvolumeclaim", claim["name"].as_str()?),
        ];
        Some((labels, volume))
    }));

    for (name, help, field) in VOLUME_FAMILIES {
        let samples = claims.iter();
        let samples =
            samples.filter_map(|(labels, volume)| Some((*labels, volume[field].as_f64()?)));
        set = set.with_gauge(name, help, samples);
    }
    set
}

/// Starts to measure a pod, if that is due and not under way.
fn start(collector: &StatsCollector, view: &PodStatus, wanted: Wanted) -> Option<Task<()>> {
    // Before a container exists, the directory of a volume may not have its mount yet.
    let sandbox = view.sandbox().filter(|sandbox| sandbox.ready)?;
    if !view.containers.iter().any(|c| c.sandbox == sandbox.id) {
        return None;
    }
    let pod = collector.pods.last_synced(&view.pod_uid)?;
    let has_claim = volumes(&pod).any(|volume| claim_name(&pod, volume).is_some());
    if wanted == Wanted::PodsWithClaims && !has_claim {
        return None;
    }

    let now = collector.env.now();
    let running = Arc::new(());
    {
        let mut scraped = lock(&collector.stats.scraped);
        let slot: &mut ScrapedFiles = scraped.entry(view.pod_uid.clone()).or_default();
        if now < slot.due || slot.task.strong_count() > 0 {
            return None;
        }
        slot.due = now + MEASUREMENT_PERIOD;
        slot.task = Arc::downgrade(&running);
    }

    let owned = collector.clone();
    let uid = view.pod_uid.clone();
    Some(collector.env.spawn("storage metrics", async move {
        let _running = running;
        if let Some(files) = measure(&owned, &pod).await
            && let Some(slot) = lock(&owned.stats.scraped).get_mut(&uid)
        {
            slot.result = Some((owned.env.now(), Arc::new(files)));
        }
    }))
}

async fn measure(collector: &StatsCollector, pod: &Arc<Pod>) -> Option<PodFiles> {
    let walk = collector.stats.walks.acquire().await.ok()?;
    let usage = file_systems::of_pod(collector, pod).await?;
    drop(walk); // a claim that hangs must not hold up other pods

    let layers = usage.containers.iter();
    let layer_bytes = layers.map(|(name, usage)| (name.clone(), usage.rootfs.bytes));
    let layer_bytes = layer_bytes.collect();
    Some(PodFiles {
        layer_bytes,
        claims: summary::claims(collector, pod, &usage).await,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn claim_of_two_pods_has_one_series_and_only_the_values_that_were_reported() {
        let files = Arc::new(PodFiles {
            layer_bytes: BTreeMap::new(),
            claims: vec![json!({
                "pvcRef": {"namespace": "ns", "name": "data"}, "usedBytes": 7, "inodes": null
            })],
        });
        let pods = BTreeMap::from([("a".into(), files.clone()), ("b".into(), files)]);

        let text = with_claims(MetricSet::default(), &pods).to_string();
        let samples = Vec::from_iter(text.lines().filter(|line| !line.starts_with('#')));
        let line =
            r#"kubelet_volume_stats_used_bytes{namespace="ns",persistentvolumeclaim="data"} 7"#;
        assert_eq!(samples, [line]);
    }
}
