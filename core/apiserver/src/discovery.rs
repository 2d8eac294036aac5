//! Non-resource paths: health checks, the version and API discovery.

use crate::{
    hooks,
    http::{ApiResponse, Body, Format, Media, Offer},
    kinds::{Kind, Subresource, Table, Verbs},
    metrics, openapi,
    request::Request,
    server::Server,
    status::Status,
    wire::protobuf,
};
use http::{HeaderName, HeaderValue, Method, header};
use luthier_env::Impact;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

/// Kubernetes' own groups, in the order in which discovery lists them.
const GROUPS: [&str; 20] = [
    "apiregistration.k8s.io",
    "apps",
    "events.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "networking.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "storage.k8s.io",
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "discovery.k8s.io",
    "resource.k8s.io",
    "flowcontrol.apiserver.k8s.io",
];

/// The Kubernetes version whose API is served.
const VERSION: (&str, &str, &str) = ("1", "36", "v1.36.2");

/// The time that `/readyz` waits for the store.
const READYZ_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles a request for a non-resource path.
pub(crate) async fn answer(
    server: &Arc<Server>,
    request: &Request,
    method: &Method,
) -> ApiResponse {
    let path = request.info.path.as_str();
    let parts: Vec<&str> = path.split('/').filter(|p| !p.is_empty()).collect();
    let table = server.kinds();
    let read = matches!(*method, Method::GET | Method::HEAD);
    match parts[..] {
        [] => document(server, request, root(&table)),
        ["healthz" | "livez" | "readyz"] | ["healthz" | "livez" | "readyz", _]
            if !path.ends_with('/') =>
        {
            health(server, request, &parts).await
        }
        ["version"] if !read => ApiResponse::status(Status::method_not_allowed()),
        ["version"] => document(server, request, version()),
        ["metrics"] => exposition(Box::pin(metrics::render(server)).await),
        ["metrics", "slis"] => exposition(server.metrics.probes.render()),
        ["openapi", ..] if read => openapi::answer(server, request),
        ["api"] => discover(server, request, true, || {
            let address = request.header(header::HOST).unwrap_or("");
            json!({
                "kind": "APIVersions", "versions": ["v1"],
                "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": address}]
            })
        }),
        ["apis"] => discover(server, request, false, || {
            let groups: Vec<Value> = groups(&table).iter().map(|g| group(&table, g)).collect();
            json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
        }),
        ["apis", name] if groups(&table).iter().any(|g| g == name) => {
            let mut found = json!({"kind": "APIGroup", "apiVersion": "v1"});
            merge(&mut found, group(&table, name));
            document(server, request, found)
        }
        ["api", version] => resources(server, request, method, "", version),
        ["apis", name, version] => resources(server, request, method, name, version),
        _ => {
            let address = request.header(header::HOST).unwrap_or("");
            match hooks::issuer_document(server, path, address) {
                Some(keys) if parts[0] == "openid" => ApiResponse::new(
                    200,
                    "application/jwk-set+json",
                    Body::full(keys.to_string()),
                ),
                Some(json) => ApiResponse::json(200, json.to_string()),
                None if parts[0] == "api" => ApiResponse::status(Status::no_such_resource()),
                None => ApiResponse::text(404, "404 page not found\n"),
            }
        }
    }
}

fn exposition(text: String) -> ApiResponse {
    let media = "text/plain; version=0.0.4; charset=utf-8";
    ApiResponse::new(200, media, Body::full(text))
}

fn merge(into: &mut Value, from: Value) {
    if let (Value::Object(into), Value::Object(from)) = (into, from) {
        into.extend(from);
    }
}

fn document(server: &Server, request: &Request, json: Value) -> ApiResponse {
    let offer = Offer {
        protobuf: json.get("kind").is_some(),
        yaml: true,
        table: true,
    };
    let accept = request.header(header::ACCEPT);
    let format = match Format::choose(accept, false, offer) {
        Ok(format) => format,
        Err(status) => return ApiResponse::status(status),
    };
    let any = server.kinds();
    let text = json.to_string().into_bytes();
    let written = match (format.media, any.iter().next()) {
        (Media::Json, _) | (_, None) => Ok(text),
        (media, Some(kind)) => hooks::encode(server, media, kind, text),
    };
    match written {
        Ok(bytes) => ApiResponse::new(200, format.media.name(), Body::full(bytes)),
        Err(status) => ApiResponse::status(status),
    }
}

/// Handles the health endpoints. A server that cannot reach its store is live but not ready, which
/// load balancers rely on.
async fn health(server: &Server, request: &Request, parts: &[&str]) -> ApiResponse {
    // `/livez` ignores the store, but its check can be requested by name, as in Kubernetes.
    let parts = match parts {
        ["livez", "etcd"] => &["readyz", "etcd"],
        other => other,
    };
    let store = server.env.check("etcd", "the store", Impact::Unready);
    let store = store.with_grace(Duration::ZERO);
    if matches!(
        parts,
        ["healthz" | "readyz"] | ["healthz" | "readyz", "etcd"]
    ) {
        match server.env.timeout(READYZ_TIMEOUT, server.fresh()).await {
            Ok(Ok(_)) => {}
            Ok(Err(status)) => store.failed(status),
            Err(_) => store.failed(format_args!("no response within {READYZ_TIMEOUT:?}")),
        }
    }
    if let [endpoint] = parts {
        server.metrics.probes.record(server.env.health(), endpoint);
    }
    let excluded = request
        .query
        .all("exclude")
        .map(|name| format!("exclude={name}"));
    let verbose = request.query.get("verbose").map(|_| "verbose".to_owned());
    let query = Vec::from_iter(excluded.chain(verbose)).join("&");
    // The default roles grant the paths below an endpoint to monitoring, not to everybody.
    let path = format!("/{}", parts.join("/"));
    match server.env.health().respond(&path, &query, true) {
        Some((code, text)) => ApiResponse::text(code, text),
        None => ApiResponse::text(404, "404 page not found\n"),
    }
}

fn version() -> Value {
    let (major, minor, git) = VERSION;
    json!({
        "major": major, "minor": minor, "gitVersion": git, "gitCommit": "", "gitTreeState": "clean", "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "", "compiler": "rustc", "platform": format!("{}/{}", std::env::consts::OS, std::env::consts::ARCH)
    })
}

fn root(table: &Table) -> Value {
    let mut paths = vec![
        "/.well-known/openid-configuration".to_owned(),
        "/api".into(),
        "/api/v1".into(),
        "/apis".into(),
    ];
    for name in groups(table) {
        paths.push(format!("/apis/{name}"));
        paths.extend(
            versions(table, &name)
                .iter()
                .map(|v| format!("/apis/{name}/{v}")),
        );
    }
    for path in [
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/openapi/v2",
        "/openapi/v3",
        "/readyz",
        "/version",
    ] {
        paths.push(path.into());
    }
    paths.sort();
    json!({"paths": paths})
}

/// Returns all named groups: Kubernetes' own, then the others by name.
fn groups(table: &Table) -> Vec<String> {
    let mut all: Vec<String> = table.iter().map(|k| k.group.to_string()).collect();
    all.retain(|g| !g.is_empty());
    all.sort_by_key(|g| {
        (
            GROUPS
                .iter()
                .position(|known| known == g)
                .unwrap_or(GROUPS.len()),
            g.clone(),
        )
    });
    all.dedup();
    all
}

/// Returns the versions of a group, the preferred one first: stable before beta before alpha, high
/// before low.
pub(crate) fn versions(table: &Table, group: &str) -> Vec<String> {
    let mut all: Vec<String> = table
        .iter()
        .filter(|k| k.group == group)
        .map(|k| k.version.to_string())
        .collect();
    all.sort_by(|a, b| rank(b).cmp(&rank(a)).then_with(|| a.cmp(b)));
    all.dedup();
    all
}

/// Returns a version's sort key: `v2beta1` is (1, 2, 1). Names of another form sort last.
fn rank(version: &str) -> (u8, u32, u32) {
    let parse = || {
        let rest = version.strip_prefix('v')?;
        let end = rest
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(rest.len());
        let (major, rest) = (rest[..end].parse().ok()?, &rest[end..]);
        let (level, minor) = match rest {
            "" => (3, "0"),
            r if r.starts_with("beta") => (2, &r[4..]),
            r if r.starts_with("alpha") => (1, &r[5..]),
            _ => return None,
        };
        Some((level, major, minor.parse().ok()?))
    };
    parse().unwrap_or((0, 0, 0))
}

fn gv(group: &str, version: &str) -> String {
    match group {
        "" => version.to_owned(),
        group => format!("{group}/{version}"),
    }
}

fn group(table: &Table, name: &str) -> Value {
    let versions: Vec<Value> = versions(table, name)
        .iter()
        .map(|v| json!({"groupVersion": gv(name, v), "version": v}))
        .collect();
    json!({"name": name, "preferredVersion": versions.first(), "versions": versions})
}

fn kinds_of<'a>(
    table: &'a Table,
    group: &'a str,
    version: &'a str,
) -> impl Iterator<Item = &'a Arc<Kind>> {
    table
        .iter()
        .filter(move |k| k.group == group && k.version == version)
}

fn resources(
    server: &Arc<Server>,
    request: &Request,
    method: &Method,
    group: &str,
    version: &str,
) -> ApiResponse {
    let table = server.kinds();
    let mut kinds = kinds_of(&table, group, version).peekable();
    if kinds.peek().is_none() {
        let mut of_group = table.iter().filter(|k| k.group == group).peekable();
        let known = of_group.peek().is_some() && of_group.all(|k| !k.custom);
        return match known {
            true => ApiResponse::status(Status::no_such_resource()),
            false => ApiResponse::text(404, "404 page not found\n"),
        };
    }
    if !matches!(*method, Method::GET | Method::HEAD) {
        return ApiResponse::status(Status::method_not_allowed());
    }
    let mut all = Vec::new();
    for kind in kinds {
        all.push(resource(kind));
        all.extend(kind.subresources.iter().map(|s| subresource(kind, s)));
    }
    let mut list =
        json!({"kind": "APIResourceList", "groupVersion": gv(group, version), "resources": all});
    if !group.is_empty() {
        list["apiVersion"] = "v1".into();
    }
    document(server, request, list)
}

/// Lists verbs for discovery. Kubernetes uses another order for custom resources.
fn verbs(verbs: Verbs, custom: bool) -> Value {
    const CUSTOM: [&str; 8] = [
        "delete",
        "deletecollection",
        "get",
        "list",
        "patch",
        "create",
        "update",
        "watch",
    ];
    match custom {
        true => CUSTOM.into_iter().filter(|v| verbs.contains(v)).collect(),
        false => verbs.iter().collect(),
    }
}

fn resource(kind: &Kind) -> Value {
    let mut out = json!({
        "name": kind.plural, "singularName": kind.singular, "namespaced": kind.namespaced, "kind": kind.kind, "verbs": verbs(kind.verbs, kind.custom)
    });
    if !kind.short_names.is_empty() {
        out["shortNames"] = json!(kind.short_names);
    }
    if !kind.categories.is_empty() {
        out["categories"] = json!(kind.categories);
    }
    if !kind.storage_hash.is_empty() {
        out["storageVersionHash"] = json!(kind.storage_hash);
    }
    out
}

fn subresource(kind: &Kind, sub: &Subresource) -> Value {
    let mut out = json!({
        "name": format!("{}/{}", kind.plural, sub.name), "singularName": "", "namespaced": kind.namespaced, "kind": sub.kind, "verbs": verbs(sub.verbs, false)
    });
    if (&sub.group, &sub.version) != (&kind.group, &kind.version) {
        out["group"] = json!(sub.group);
        out["version"] = json!(sub.version);
    }
    out
}

const AGGREGATED_PROTOBUF: &str =
    "application/vnd.kubernetes.protobuf;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Serves legacy discovery, or aggregated discovery if the client accepts it.
fn discover(
    server: &Arc<Server>,
    request: &Request,
    core: bool,
    short: impl FnOnce() -> Value,
) -> ApiResponse {
    let wanted = request.header(header::ACCEPT).unwrap_or("");
    let mut aggregated = None;
    for choice in crate::http::choices(wanted) {
        let of = (choice.get("g"), choice.get("v"), choice.get("as"));
        if of == ("apidiscovery.k8s.io", "v2", "APIGroupDiscoveryList") {
            aggregated = Some(choice.media == Media::Protobuf.name());
            break;
        }
        if choice.get("as").is_empty() {
            break;
        }
    }
    let Some(binary) = aggregated else {
        return document(server, request, short());
    };
    let table = server.kinds();
    let names = if core {
        vec![String::new()]
    } else {
        groups(&table)
    };
    let items: Vec<Value> = names.iter().map(|g| aggregate(&table, g)).collect();
    let list = json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": items});
    let (media, text) = match binary {
        true => (AGGREGATED_PROTOBUF, protobuf::document::discovery(&list)),
        false => (AGGREGATED, list.to_string().into_bytes()),
    };
    let digest = ring::digest::digest(&ring::digest::SHA512, &text);
    let hex: String = digest.as_ref().iter().map(|b| format!("{b:02X}")).collect();
    let tag = format!("\"{hex}\"");
    let mut answer = match request.header(header::IF_NONE_MATCH) == Some(tag.as_str()) {
        true => ApiResponse::new(304, "", Body::full("")),
        false => ApiResponse::new(200, media, Body::full(text)),
    };
    let vary: (HeaderName, HeaderValue) = (header::VARY, HeaderValue::from_static("Accept"));
    answer.headers.push(vary);
    if let Ok(tag) = HeaderValue::from_str(&tag) {
        answer.headers.push((header::ETAG, tag));
    }
    answer
}

fn aggregate(table: &Table, group: &str) -> Value {
    let versions: Vec<Value> = versions(table, group)
        .iter()
        .map(|version| {
            let all: Vec<Value> = kinds_of(table, group, version)
                .map(|k| aggregated(k))
                .collect();
            json!({"version": version, "resources": all, "freshness": "Current"})
        })
        .collect();
    let metadata = match group {
        "" => json!({}),
        name => json!({"name": name}),
    };
    json!({"metadata": metadata, "versions": versions})
}

fn aggregated(kind: &Kind) -> Value {
    let custom = kind.custom;
    // Kubernetes' own kinds leave group and version of their own kind empty.
    let response = |group: &str, version: &str, name: &str| match (group, version)
        == (&*kind.group, &*kind.version)
        && !custom
    {
        true => json!({"group": "", "version": "", "kind": name}),
        false => json!({"group": group, "version": version, "kind": name}),
    };
    let mut out = json!({
        "resource": kind.plural, "responseKind": response(&kind.group, &kind.version, &kind.kind),
        "scope": if kind.namespaced { "Namespaced" } else { "Cluster" }, "singularResource": kind.singular, "verbs": verbs(kind.verbs, kind.custom)
    });
    if !kind.short_names.is_empty() {
        out["shortNames"] = json!(kind.short_names);
    }
    if !kind.categories.is_empty() {
        out["categories"] = json!(kind.categories);
    }
    if !kind.subresources.is_empty() {
        let all = kind.subresources.iter().map(|s| {
            json!({"subresource": s.name, "responseKind": response(&s.group, &s.version, &s.kind), "verbs": verbs(s.verbs, false)})
        });
        out["subresources"] = all.collect();
    }
    out
}

#[cfg(test)]
mod tests {
    use super::rank;

    #[test]
    fn stable_versions_come_first_and_high_ones_before_low_ones() {
        let mut all = ["v1beta1", "v1", "v2alpha1", "v10", "x", "v1beta2"];
        all.sort_by_key(|v| std::cmp::Reverse(rank(v)));
        assert_eq!(all, ["v10", "v1", "v1beta2", "v1beta1", "v2alpha1", "x"]);
    }
}
