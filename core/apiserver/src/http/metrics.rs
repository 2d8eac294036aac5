//! The Prometheus metrics of the server, under the names and labels of kube-apiserver.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/metrics/metrics.go`.

mod probes;
mod requests;

pub(crate) use requests::InFlight;

use super::Router;
use crate::extend::Context;
use luthier_core::MetricSet;
use std::fmt;

/// A source of metrics, displayed in the Prometheus text format.
pub(crate) trait MetricsSource: fmt::Display + fmt::Debug + Send + Sync {}
impl<T: fmt::Display + fmt::Debug + Send + Sync> MetricsSource for T {}

/// The counters of one server.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) requests: requests::Requests,
    pub(crate) probes: probes::Probes,
}

/// Renders `/metrics` in the Prometheus text format.
pub(crate) async fn render(router: &Router) -> String {
    let Router { cx, settings, .. } = router;
    let store = cx.storage.status_metrics().await;
    let view = cx.view();
    let objects = || {
        view.resources().map(|(resource, all)| {
            let (group, plural) = split(resource);
            ([("group", group), ("resource", plural)], all.len() as f64)
        })
    };
    let help = "Number of stored objects by resource";
    let own = MetricSet::default()
        .with_gauge("apiserver_storage_objects", help, objects())
        .with_gauge("apiserver_resource_objects", help, objects())
        .with_counter(
            "luthier_apiserver_watch_encodings_total",
            "Changes encoded for watchers that do not take the stored JSON",
            [([], router.renderer.encodings_made() as f64)],
        )
        .with_gauge(
            "luthier_apiserver_revision",
            "Revision of the store that the cache has reached",
            [([], view.revision() as f64)],
        )
        .with_health(cx.env.health());
    router.metrics.requests.forget_deleted(cx);
    let own = router.metrics.requests.export(own);
    let own = settings
        .aggregator
        .export(cx, settings.fairness.export(&view, own));
    let mut out = format!("{own}{}{store}", cx.storage.metrics);
    out.extend(settings.metrics.iter().map(ToString::to_string));
    out
}

/// Splits `GROUP/PLURAL`.
fn split(resource: &str) -> (&str, &str) {
    resource.split_once('/').unwrap_or(("", resource))
}

/// Returns whether the series of `GROUP/PLURAL` are still needed. Dropping those of deleted custom
/// resources bounds the number of series. The empty name stands for no resource.
fn is_served(cx: &Context, resource: &str) -> bool {
    let ((group, plural), kinds) = (split(resource), cx.kinds());
    resource.is_empty() || kinds.versions(group, plural).next().is_some()
}
