//! The paths that name no resource: health checks, the version, metrics, discovery and OpenAPI.
//!
//! Source: `k8s.io/apiserver/pkg/server/healthz/healthz.go`.

use super::{
    Router,
    discovery::{self, document},
    metrics, openapi,
    route::{is_builtin_group, page_not_found},
};
use crate::{
    offload,
    request::Request,
    response::{ApiResponse, Body, ROUTED, check_routable},
};
use futures::FutureExt;
use http::{Method, header};
use luthier_env::{Impact, error_chain};
use luthier_object::status::{Result, Status};
use serde_json::{Value, json};
use std::{sync::atomic::Ordering, time::Duration};

/// The Kubernetes version whose API is served.
const VERSION: (&str, &str, &str) = ("1", "36", "v1.36.2");
/// The minor version before it, which Kubernetes reports as the oldest compatible one.
const MIN_COMPATIBILITY_MINOR: &str = "35";

/// The time that `/readyz` waits for the store.
const READYZ_TIMEOUT: Duration = Duration::from_secs(2);

/// The paths that `/` lists besides those of groups.
const LISTED: [&str; 13] = [
    "/.well-known/openid-configuration",
    "/api",
    "/api/v1",
    "/apis",
    "/healthz",
    "/livez",
    "/metrics",
    "/metrics/slis",
    "/openapi/v2",
    "/openapi/v3",
    "/openid/v1/jwks",
    "/readyz",
    "/version",
];

pub(super) fn is_health_check(path: &str) -> bool {
    matches!(path.split('/').nth(1), Some("healthz" | "livez" | "readyz"))
}

pub(super) async fn respond(
    router: &Router,
    request: &Request,
    method: &Method,
) -> Result<ApiResponse> {
    let (Router { cx, settings, .. }, path) = (router, request.info.path.as_str());
    let parts = Vec::from_iter(path.split('/').filter(|part| !part.is_empty()));
    // Kubernetes checks method and media type only for the paths in its router.
    let routed = |produced: &[&str]| match *method {
        Method::GET => check_routable(request.header(header::ACCEPT), produced),
        _ => Err(Status::method_not_allowed()),
    };
    let resources = |group, version| match discovery::resources(cx, group, version) {
        Some(list) if is_builtin_group(cx, group) => {
            routed(ROUTED).and_then(|()| document(request, &list))
        }
        Some(list) => document(request, &list),
        None if is_builtin_group(cx, group) => Err(Status::no_such_resource()),
        None => Ok(page_not_found()),
    };
    match parts[..] {
        [] | ["index.html"] => Ok(ApiResponse::json(200, index(router).to_string())),
        ["healthz" | "livez" | "readyz"] | ["healthz" | "livez" | "readyz", _]
            if !path.ends_with('/') =>
        {
            Ok(health(router, request, &parts).await)
        }
        ["version"] => routed(&ROUTED[..1]).map(|()| ApiResponse::json(200, version().to_string())),
        ["metrics"] => Ok(exposition(Box::pin(metrics::render(router)).await)),
        ["metrics", "slis"] => Ok(exposition(router.metrics.probes.render())),
        ["reports", name] => {
            routed(&ROUTED[..1])?;
            Box::pin(settings.reports.respond(&cx.env, name)).await
        }
        ["openapi", ..] => Ok(Box::pin(publish(router, request, &parts[1..])).await),
        ["api"] => routed(ROUTED).and_then(|()| discovery::root(router, request, true)),
        ["apis"] => discovery::root(router, request, false),
        ["apis", name] => discovery::group(router, name)
            .map_or_else(|| Ok(page_not_found()), |group| document(request, &group)),
        ["api", version] => resources("", version),
        ["apis", group, version] => resources(group, version),
        ["api" | "version", ..] => Err(Status::no_such_resource()),
        [".well-known", "openid-configuration"] | ["openid", "v1", "jwks"]
            if method != Method::GET =>
        {
            Err(Status::method_not_allowed())
        }
        [".well-known", "openid-configuration"] => {
            let address = request.header(header::HOST).unwrap_or("");
            Ok(ApiResponse::json(
                200,
                settings.authenticator.configuration(address).to_string(),
            ))
        }
        ["openid", "v1", "jwks"] => {
            let keys = settings.authenticator.key_set().to_string();
            Ok(ApiResponse::new(
                200,
                "application/jwk-set+json",
                Body::full(keys),
            ))
        }
        _ => Ok(page_not_found()),
    }
}

async fn publish(router: &Router, request: &Request, parts: &[&str]) -> ApiResponse {
    let cx = &*router.cx;
    let aggregator = &router.settings.aggregator;
    let mut remote = openapi::Remote {
        paths: aggregator.paths(cx),
        ..Default::default()
    };
    match parts {
        ["v3"] if router.settings.host_proxies.is_some() => {
            offload::long_stage().await;
            return ApiResponse::text(200, openapi::index_for_host(&cx.kinds()).to_string());
        }
        ["v2"] => remote.v2 = aggregator.openapi_v2(cx).await,
        ["v3"] => remote.index = aggregator.openapi_index(cx).await,
        _ => {}
    }
    router.publisher.answer(cx, request, &remote).await
}

fn index(Router { cx, settings, .. }: &Router) -> Value {
    let mut paths = Vec::from(LISTED.map(String::from));
    for group in settings
        .aggregator
        .groups(cx, &cx.kinds())
        .iter()
        .filter(|group| !group.name.is_empty())
    {
        paths.push(format!("/apis/{}", group.name));
        paths.extend(
            group
                .versions
                .iter()
                .map(|(version, _)| format!("/apis/{}/{version}", group.name)),
        );
    }
    paths.sort();
    json!({"paths": paths})
}

fn exposition(text: String) -> ApiResponse {
    let media = "text/plain; version=0.0.4; charset=utf-8";
    ApiResponse::new(200, media, Body::full(text))
}

/// Handles the health endpoints. A server that cannot reach its store is live but not ready, which
/// load balancers rely on. One whose store has failed for good is not live, since it needs a restart.
async fn health(
    Router { cx, metrics, .. }: &Router,
    request: &Request,
    parts: &[&str],
) -> ApiResponse {
    let failure = cx.storage.store.failed().now_or_never();
    let excludes_store = request.query.all("exclude").any(|name| name == "etcd");
    if parts == ["livez"] && failure.is_some() && !excludes_store {
        let text = "[+]ping ok\n[-]etcd failed: reason withheld\nlivez check failed\n";
        return ApiResponse::text(500, text.to_owned());
    }

    // `/livez` ignores an outage, but the check can be requested by name, as in Kubernetes.
    let parts = match parts {
        ["livez", "etcd"] | ["healthz" | "readyz", "etcd-readiness"] => &["readyz", "etcd"],
        other => other,
    };
    // Probes that were written for kube-apiserver request and exclude checks by its names.
    cx.env.health().add_alias("etcd", "etcd-readiness");
    cx.env.health().add_alias("store-cache", "informer-sync");

    let store = cx.env.check("etcd", "the store", Impact::Unready);
    let store = store.with_grace(Duration::ZERO);
    if let Some(cause) = failure {
        store.failed(error_chain(&cause));
    } else if matches!(
        parts,
        ["healthz" | "readyz"] | ["healthz" | "readyz", "etcd"]
    ) {
        match cx.env.timeout(READYZ_TIMEOUT, cx.storage.fresh()).await {
            Ok(Ok(_)) => {}
            Ok(Err(status)) => store.failed(status),
            Err(_) => store.failed(format_args!("no response within {READYZ_TIMEOUT:?}")),
        }
    }
    let shutdown = cx.env.check("shutdown", "the API server", Impact::Unready);
    let shutdown = shutdown.with_grace(Duration::ZERO);
    if cx.has_withdrawn.load(Ordering::Relaxed) {
        shutdown.failed("it is shutting down");
    }
    if let [endpoint] = parts {
        metrics.probes.record(cx.env.health(), endpoint);
    }
    let excluded = request
        .query
        .all("exclude")
        .map(|name| format!("exclude={name}"));
    let verbose = request.query.get("verbose").map(|_| "verbose".to_owned());
    let query = Vec::from_iter(excluded.chain(verbose)).join("&");
    // The default roles grant the paths below an endpoint to monitoring, not to everybody.
    let path = format!("/{}", parts.join("/"));
    match cx.env.health().respond(&path, &query, true) {
        Some((code, text)) => ApiResponse::text(code, text),
        None => page_not_found(),
    }
}

fn version() -> Value {
    let (major, minor, git) = VERSION;
    json!({
        "major": major, "minor": minor, "gitVersion": git, "gitCommit": "", "gitTreeState": "clean", "buildDate": "1970-01-01T00:00:00Z",
        "emulationMajor": major, "emulationMinor": minor,
        "minCompatibilityMajor": major, "minCompatibilityMinor": MIN_COMPATIBILITY_MINOR,
        "goVersion": "", "compiler": "rustc", "platform": format!("{}/{}", std::env::consts::OS, std::env::consts::ARCH)
    })
}
