//! The Prometheus metrics of the server, under the names and labels of kube-apiserver.

mod probes;
mod requests;
mod storage;

pub(crate) use requests::InFlight;

use crate::server::Server;
use luthier_core::MetricSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The buckets of request durations. Recording rules for kube-apiserver select them by value.
const BOUNDS_SECONDS: &[f64] = &[
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0,
    10.0, 15.0, 20.0, 30.0, 45.0, 60.0,
];

/// The counters of one server.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) requests: requests::Requests,
    pub(crate) storage: storage::Storage,
    pub(crate) probes: probes::Probes,
}

/// Renders `/metrics` in the Prometheus text format.
pub(crate) async fn render(server: &Server) -> String {
    let store = storage::status(server).await;
    let view = server.view();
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
            [([], server.encodings.made() as f64)],
        )
        .with_gauge(
            "luthier_apiserver_revision",
            "Revision of the store that the cache has reached",
            [([], view.revision() as f64)],
        )
        .with_health(server.env.health());
    let own = server.metrics.requests.export(own);
    let own = server.metrics.storage.export(own);
    let mut out = format!("{own}{store}");
    out.extend(server.other_metrics.iter().map(ToString::to_string));
    out
}

/// Splits `GROUP/PLURAL`.
fn split(resource: &str) -> (&str, &str) {
    resource.split_once('/').unwrap_or(("", resource))
}

/// Returns whether the series of `GROUP/PLURAL` are still needed. Dropping those of deleted custom
/// resources bounds the number of series. The empty name stands for no resource.
fn is_served(server: &Server, resource: &str) -> bool {
    let ((group, plural), kinds) = (split(resource), server.kinds());
    resource.is_empty() || kinds.versions(group, plural).next().is_some()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
