//! The metrics of requests for resources. Only the first request of a series allocates.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/metrics/metrics.go`.

use super::is_served;
use crate::{
    extend::Context, http::route::is_stream, registry::Call, request::Request,
    response::Attachment, storage::BOUNDS_SECONDS,
};
use luthier_core::{Histogram, MetricSet};
use luthier_env::{Clock, HashMap, MonotonicTime, lock};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, RwLock},
};

const BOUNDS_BYTES: &[f64] = &[1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];

/// The series of each resource, by `GROUP/PLURAL`.
#[derive(Debug, Default)]
pub(crate) struct Requests(RwLock<HashMap<Arc<str>, Vec<Arc<Series>>>>);

/// The requests that share all labels but `code` and `dry_run`.
#[derive(Debug)]
struct Series {
    group: String,
    version: String,
    resource: String,
    subresource: String,
    verb: &'static str,
    scope: &'static str,
    is_custom: bool,
    clock: Arc<dyn Clock>,
    counts: Mutex<Counts>,
}

#[derive(Clone, Debug)]
struct Counts {
    in_flight: u64,
    /// By `dry_run` and status code.
    finished: BTreeMap<(&'static str, u16), u64>,
    /// By `dry_run`.
    seconds: BTreeMap<&'static str, Histogram>,
    bytes: Histogram,
}

/// A request in progress. It is counted when this is dropped.
#[derive(Debug)]
pub(crate) struct InFlight {
    series: Arc<Series>,
    started_at: MonotonicTime,
    dry_run: bool,
    /// The status code; 0 if the client went away before the response.
    pub(crate) code: u16,
    sent_bytes: usize,
}

impl Requests {
    /// Starts to measure a request. Its path has been resolved, so a client cannot invent labels.
    pub(crate) fn start(&self, call: &Call, started_at: MonotonicTime) -> InFlight {
        let series = self.series(call);
        lock(&series.counts).in_flight += 1;
        InFlight {
            started_at,
            series,
            dry_run: call.request.dry_run(),
            code: 0,
            sent_bytes: 0,
        }
    }

    fn series(&self, call: &Call) -> Arc<Series> {
        let info = &call.request.info;
        let (verb, scope) = (verb(call), scope(&call.request));
        let find = |all: &HashMap<Arc<str>, Vec<Arc<Series>>>| {
            let found = all.get(&call.resource.collection)?.iter().find(|s| {
                (s.verb, s.scope, &s.subresource) == (verb, scope, &info.subresource)
                    && (&s.version, &s.group) == (&info.version, &info.group)
            });
            found.cloned()
        };
        if let Some(found) = find(&self.0.read().unwrap_or_else(PoisonError::into_inner)) {
            return found;
        }
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(found) = find(&all) {
            return found;
        }
        if call.kind.custom && !all.contains_key(&call.resource.collection) {
            retain_served(&mut all, &call.cx);
        }
        let new = Arc::new(Series {
            group: info.group.clone(),
            version: info.version.clone(),
            resource: info.resource.clone(),
            subresource: info.subresource.clone(),
            verb,
            scope,
            is_custom: call.kind.custom,
            clock: call.cx.env.clock().clone(),
            counts: Mutex::new(Counts {
                in_flight: 0,
                finished: BTreeMap::new(),
                seconds: BTreeMap::new(),
                bytes: Histogram::new(BOUNDS_BYTES),
            }),
        });
        all.entry(call.resource.collection.clone())
            .or_default()
            .push(new.clone());
        new
    }

    /// Drops the series of custom resources whose definition has been deleted.
    pub(super) fn forget_deleted(&self, cx: &Context) {
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        retain_served(&mut all, cx);
    }

    pub(super) fn export(&self, set: MetricSet) -> MetricSet {
        let map = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let mut series: Vec<Arc<Series>> = map.values().flatten().cloned().collect();
        drop(map);
        series.sort_by(|a, b| a.labels().cmp(&b.labels()));
        let (mut totals, mut seconds, mut bytes) = (vec![], vec![], vec![]);
        let (mut served_seconds, mut long_running) = (vec![], vec![]);
        let (mut reads, mut writes) = (0.0, 0.0);
        for series in &series {
            let labels = series.labels();
            let counts = lock(&series.counts).clone();
            match series.verb {
                "WATCH" | "CONNECT" => long_running.push((labels, counts.in_flight as f64)),
                "GET" | "LIST" => reads += counts.in_flight as f64,
                _ => writes += counts.in_flight as f64,
            }
            if let "GET" | "LIST" = series.verb {
                bytes.push((labels, counts.bytes));
            }
            served_seconds.extend(counts.seconds.get("").map(|h| (labels, h.clone())));
            let [component, a, b, c, d, e, f] = labels;
            let with = |dry_run| [component, ("dry_run", dry_run), a, b, c, d, e, f];
            for (dry_run, histogram) in counts.seconds {
                seconds.push((with(dry_run), histogram));
            }
            for ((dry_run, code), count) in counts.finished {
                totals.push((code.to_string(), with(dry_run), count as f64));
            }
        }
        let totals = totals.iter().map(|(code, labels, count)| {
            let [a, b, c, d, e, f, g, h] = *labels;
            ([("code", code.as_str()), a, b, c, d, e, f, g, h], *count)
        });
        set.with_counter(
            "apiserver_request_total",
            "Number of finished requests",
            totals,
        )
        .with_histogram(
            "apiserver_request_duration_seconds",
            "Time from the head of the request to the end of the response",
            seconds,
        )
        .with_histogram(
            "apiserver_request_sli_duration_seconds",
            "Duration of the requests that are not dry runs",
            served_seconds,
        )
        .with_histogram(
            "apiserver_response_sizes",
            "Bytes in responses to reads",
            bytes,
        )
        .with_gauge(
            "apiserver_longrunning_requests",
            "Number of open watches and streamed responses",
            long_running,
        )
        .with_gauge(
            "apiserver_current_inflight_requests",
            "Number of requests in progress that are not long-running",
            [("mutating", writes), ("readOnly", reads)].map(|(k, n)| ([("request_kind", k)], n)),
        )
    }
}

impl Series {
    fn labels(&self) -> [(&'static str, &str); 7] {
        [
            ("component", "apiserver"),
            ("group", &self.group),
            ("resource", &self.resource),
            ("scope", self.scope),
            ("subresource", &self.subresource),
            ("verb", self.verb),
            ("version", &self.version),
        ]
    }
}

impl Attachment for InFlight {
    fn add_sent(&mut self, bytes: usize) {
        self.sent_bytes = self.sent_bytes.saturating_add(bytes);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let took = self.series.clock.now() - self.started_at;
        let dry_run = if self.dry_run { "All" } else { "" };
        let mut counts = lock(&self.series.counts);
        counts.in_flight -= 1;
        *counts.finished.entry((dry_run, self.code)).or_default() += 1;
        counts.bytes.observe(self.sent_bytes as f64);
        let seconds = counts.seconds.entry(dry_run);
        let seconds = seconds.or_insert_with(|| Histogram::new(BOUNDS_SECONDS));
        seconds.observe(took.as_secs_f64());
    }
}

fn retain_served(all: &mut HashMap<Arc<str>, Vec<Arc<Series>>>, cx: &Context) {
    all.retain(|resource, series| !series.iter().any(|s| s.is_custom) || is_served(cx, resource));
}

fn verb(
    Call {
        request, resource, ..
    }: &Call,
) -> &'static str {
    match &*request.info.verb {
        _ if is_stream(resource, &request.info) => "CONNECT",
        "get" => "GET",
        "list" => "LIST",
        "watch" => "WATCH",
        "create" => "POST",
        "update" => "PUT",
        "patch" if request.is_apply() => "APPLY",
        "patch" => "PATCH",
        "delete" | "deletecollection" => "DELETE",
        _ => "other",
    }
}

fn scope(Request { info, .. }: &Request) -> &'static str {
    if !info.name.is_empty() || info.verb == "create" {
        "resource"
    } else if !info.namespace.is_empty() {
        "namespace"
    } else {
        "cluster"
    }
}
