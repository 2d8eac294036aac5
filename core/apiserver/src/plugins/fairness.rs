//! API priority and fairness: FlowSchemas assign each request to a priority level, which has a
//! number of seats and shares them among its flows by fair queuing.
//!
//! Source: `k8s.io/apiserver/pkg/server/filters/priority-and-fairness.go`.

mod borrowing;
mod config;
mod level;
mod matching;
mod metrics;
mod objects;
mod pacing;
mod queues;

pub(crate) use level::Seats;
pub(crate) use objects::start;

use crate::{
    extend::{Context, Extensions},
    request::{Request, Selector},
    storage::{Derived, Scope, View},
};
use config::{Config, Schema};
use http::{HeaderMap, HeaderName};
use luthier_env::{Env, MonotonicTime};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// The seats of a server, as in Kubernetes.
pub(crate) const DEFAULT_SEATS: usize = 600;
/// A list takes one more seat for each multiple of this size.
const LIST_BYTES_PER_SEAT: usize = 16 << 10;
/// A node's pods are counted up to this number, which is worth more seats than a request can get.
const MAX_COUNTED_PODS: usize = 2000;
const BORROWING_PERIOD_SECONDS: u64 = 10;

const SCHEMAS: &str = "flowcontrol.apiserver.k8s.io/flowschemas";
const LEVELS: &str = "flowcontrol.apiserver.k8s.io/prioritylevelconfigurations";

/// The priority levels of one server.
pub(crate) struct Fairness {
    env: Env,
    seats: usize,
    /// Whether the API group is served. If not, the suggested objects apply.
    is_configurable: bool,
    config: Derived<Config>,
    /// The number of the period for which the seats are divided.
    period: AtomicU64,
}

/// The classification of a request.
#[derive(Clone)]
pub(crate) struct Ticket {
    schema: Arc<Schema>,
    /// The hash of the FlowSchema's name and the distinguisher.
    flow: u64,
    /// The seats that the work is worth, before the level's cap.
    width: usize,
}

pub(crate) fn install(extensions: &mut Extensions, env: &Env, seats: usize) -> Fairness {
    let (group, version, plural) = objects::SCHEMA_PATH;
    Fairness {
        env: env.clone(),
        seats,
        is_configurable: extensions
            .enabled
            .resource(group, version, plural)
            .is_some(),
        config: Derived::default(),
        period: AtomicU64::new(0),
    }
}

impl Fairness {
    pub(crate) fn classify(&self, cx: &Context, request: &Request, now: MonotonicTime) -> Ticket {
        let view = cx.view();
        let config = self.config(&view);
        // Requests drive the borrowing, so that an idle server has no timer.
        let period = now.0.as_secs() / BORROWING_PERIOD_SECONDS;
        if self.period.load(Relaxed) < period {
            let elapsed = period.saturating_sub(self.period.fetch_max(period, Relaxed));
            config.divide_seats(elapsed);
        }
        let matching = config.schemas.iter().find(|schema| {
            schema
                .rules
                .iter()
                .any(|rule| rule.matches(&request.identity, &request.info))
        });
        let schema = matching.unwrap_or(&config.catch_all).clone();
        Ticket {
            flow: schema.flow(request),
            width: width(cx, &view, request),
            schema,
        }
    }

    fn config(&self, view: &View) -> Arc<Config> {
        self.config.get(view, &[SCHEMAS, LEVELS], |previous| {
            Config::new(self, view, previous)
        })
    }
}

impl Ticket {
    /// Adds the response headers with the UIDs of the FlowSchema and the priority level.
    pub(crate) fn add_headers(&self, headers: &mut HeaderMap) {
        static NAMES: [HeaderName; 2] = [
            HeaderName::from_static("x-kubernetes-pf-flowschema-uid"),
            HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid"),
        ];
        for (name, uid) in NAMES.iter().zip(&self.schema.uids) {
            headers.insert(name, uid.clone());
        }
    }
}

/// Estimates the seats of a request from the bytes that it reads.
fn width(cx: &Context, view: &View, Request { info, query, .. }: &Request) -> usize {
    let reads_many = info.name.is_empty()
        && match &*info.verb {
            "list" | "deletecollection" => true,
            "watch" => {
                query.is_on("sendInitialEvents")
                    || matches!(query.some("resourceVersion"), None | Some("0"))
            }
            _ => false,
        };
    let Some(resource) = reads_many
        .then(|| cx.catalog.get(&info.group, &info.version, &info.resource))
        .flatten()
    else {
        return 1;
    };
    let all = view.collection(&resource.collection);
    let is_filtered = !info.fields.is_empty() || query.some("labelSelector").is_some();
    let limit = query.get("limit").and_then(|limit| limit.parse().ok());
    let is_at_past_revision = info.verb != "watch"
        && query.some("resourceVersion").is_some_and(|at| at != "0")
        && match query.some("resourceVersionMatch") {
            Some(matching) => matching == "Exact",
            None => limit.is_some(),
        };
    let limit = limit.filter(|limit| {
        let is_any_version = query.get("resourceVersion") == Some("0");
        *limit > 0 && !is_filtered && !is_any_version && !is_at_past_revision
    });

    // A past revision may come from the store, which has no index. An invalid selector is rejected
    // later.
    let has_index = !is_at_past_revision && query.some("continue").is_none();
    let fields = if has_index { &*info.fields } else { "" };
    let selector = Selector::parse("", fields).unwrap_or_default();
    let namespace = resource.kind.namespaced.then_some(&*info.namespace);
    let scope = Scope::of(&resource.collection, namespace, &selector);
    let count = match &scope {
        Scope::All => all.len(),
        Scope::Namespace(namespace) => all.count(namespace),
        Scope::Object(_) | Scope::Node(_) => all.scan(&scope, "").take(MAX_COUNTED_PODS).count(),
    };

    let sample = all.scan(&scope, "").take(4);
    let object_bytes = sample.map(|object| object.stored().len()).max();
    1 + count.min(limit.unwrap_or(usize::MAX)) * object_bytes.unwrap_or(0) / LIST_BYTES_PER_SEAT
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ApiServer, Identity,
        request::{Info, Query},
    };
    use luthier_store::{MemoryStore, StoreExt};

    #[tokio::test(start_paused = true)]
    async fn list_of_one_nodes_pods_takes_seats_for_those_alone() {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let api = ApiServer::builder(env, store.clone())
            .build()
            .await
            .unwrap();
        let padding = "x".repeat(LIST_BYTES_PER_SEAT);
        for n in 0..50 {
            let node = n % 25;
            let pod = format!(
                r#"{{"kind":"Pod","apiVersion":"v1","metadata":{{}},"spec":{{"nodeName":"n{node}","hostname":"{padding}"}}}}"#
            );
            let key = format!("/registry/core/pods/default/p{n}");
            store.put(key, pod).await.unwrap();
        }

        let cx = &api.server().cx;
        let view = cx.storage.fresh().await.unwrap();
        for (fields, seats) in [
            ("", 51),
            ("spec.nodeName%3Dn1", 3),
            ("spec.nodeName%3Dx", 1),
            ("spec.nodeName%3Dx&continue=a", 51),
            ("spec.nodeName%3Dx&resourceVersion=9&limit=1", 51),
            ("&resourceVersion=9&resourceVersionMatch=Exact&limit=1", 51),
        ] {
            let text = format!("fieldSelector={fields}");
            let uri = format!("/api/v1/pods?{text}").parse().unwrap();
            let query = Query::parse(&text);
            let info = Info::new(&http::Method::GET, &uri, &query);
            let request = Request::new(Identity::admin(), info, query, HeaderMap::new());
            assert_eq!(width(cx, &view, &request), seats, "{fields}");
        }
    }
}
