//! The pages on which the kubelet describes itself: its pods, settings and version.
//!
//! The formats of `/statusz` and `/flagz` are those of staging/src/k8s.io/apiserver/pkg/server.

use super::{Body, HandlerResult, full, http_error};
use crate::{
    agent::{
        config::{ClusterDns, ResolvConf},
        pod_manager::PodManager,
        runtime_calls,
    },
    node::KUBELET_VERSION,
    settings::options::KubeletOptions,
};
use http::{HeaderMap, Response, StatusCode, header};
use k8s_openapi::api::core::v1::{Node, Pod};
use luthier_env::{Env, WallTime, error_chain};
use luthier_runtime::ContainerRuntime;
use serde_json::{Value, json};
use std::{path::PathBuf, sync::Arc};

/// The paths that `/statusz` lists.
const PATHS: [&str; 8] = [
    "/configz", "/flagz", "/healthz", "/livez", "/metrics", "/pods", "/readyz", "/statusz",
];

/// The settings that are in force.
pub(super) struct Settings {
    pub(super) options: KubeletOptions,
    pub(super) node: Arc<Node>,
    pub(super) max_pods: u32,
    pub(super) dns: ClusterDns,
    pub(super) resolv_conf: ResolvConf,
    pub(super) root: Option<PathBuf>,
}

impl Settings {
    fn port(&self) -> Option<i32> {
        let endpoints = self.node.status.as_ref()?.daemon_endpoints.as_ref()?;
        Some(endpoints.kubelet_endpoint.as_ref()?.port)
    }
}

/// Returns the pods that are bound to the node.
pub(super) fn pods(pods: &PodManager) -> Response<Body> {
    let all = pods.all();
    pod_list(Vec::<&Pod>::from_iter(all.iter().map(|pod| &**pod)))
}

/// Returns the pods of which the runtime runs a sandbox or a container (`ToAPIPod` in
/// pkg/kubelet/container/runtime.go).
pub(super) async fn running_pods(env: &Env, runtime: &dyn ContainerRuntime) -> HandlerResult {
    let views = runtime_calls::read(env, runtime.views()).await;
    let views =
        views.map_err(|e| http_error(StatusCode::INTERNAL_SERVER_ERROR, error_chain(&e)))?;
    let pods = views.iter().filter_map(|view| {
        let running = view.containers.iter().filter(|c| c.state.is_running());
        let running = Vec::from_iter(running.map(|c| json!({"name": c.name, "image": c.image})));
        let sandbox = view.sandbox().filter(|s| s.ready || !running.is_empty())?;
        Some(json!({
            "metadata": {"name": sandbox.name, "namespace": sandbox.namespace, "uid": view.pod_uid},
            "spec": {"containers": running},
            "status": {},
        }))
    });
    Ok(pod_list(Vec::from_iter(pods)))
}

fn pod_list(items: impl serde::Serialize) -> Response<Body> {
    let list = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items});
    full("application/json", list.to_string())
}

/// Returns a KubeletConfiguration with only the fields that have a counterpart here.
pub(super) fn configz(settings: &Settings) -> Response<Body> {
    let resolv_conf = match &settings.resolv_conf {
        ResolvConf::Empty => Some(String::new()),
        ResolvConf::File(path) => Some(path.display().to_string()),
        ResolvConf::System => None, // the file is chosen at each use
    };
    let logs = settings
        .root
        .as_ref()
        .map(|root| root.join("logs").display().to_string());
    let of_node = [
        ("apiVersion", json!("kubelet.config.k8s.io/v1beta1")),
        ("kind", json!("KubeletConfiguration")),
        ("authentication", json!({"anonymous": {"enabled": false}})),
        ("clusterDNS", json!(settings.dns.servers)),
        ("clusterDomain", json!(settings.dns.domain)),
        ("cpuManagerPolicy", json!("none")),
        ("enableDebugFlagsHandler", json!(false)),
        ("enableDebuggingHandlers", json!(true)),
        ("enableProfilingHandler", json!(false)),
        ("enableSystemLogHandler", json!(true)),
        ("enableSystemLogQuery", json!(false)),
        ("failSwapOn", json!(false)),
        ("maxPods", json!(settings.max_pods)),
        ("memoryManagerPolicy", json!("None")),
        ("podLogsDir", json!(logs)),
        ("port", json!(settings.port())),
        ("readOnlyPort", json!(0)),
        ("resolvConf", json!(resolv_conf)),
        ("topologyManagerPolicy", json!("none")),
    ];

    let fields = of_node
        .into_iter()
        .chain(settings.options.configuration_fields());
    let config = Value::from_iter(fields.filter(|(_, value)| !value.is_null()));
    full(
        "application/json",
        json!({"kubeletconfig": config}).to_string(),
    )
}

/// Returns the value of each of the kubelet's flags.
pub(super) fn flagz(settings: &Settings, headers: &HeaderMap) -> Response<Body> {
    let mut flags = settings.options.flag_values();
    let servers = Vec::from_iter(settings.dns.servers.iter().map(ToString::to_string));
    flags.insert("cluster-dns", servers.join(","));
    flags.insert("cluster-domain", settings.dns.domain.clone());
    flags.insert("max-pods", settings.max_pods.to_string());

    let text = String::from_iter(
        flags
            .iter()
            .map(|(name, value)| format!("{name}={value}\n")),
    );
    page("Flagz", headers, json!({"flags": flags}), &text)
}

/// Returns the start time and the version.
pub(super) fn statusz(started: WallTime, now: WallTime, headers: &HeaderMap) -> Response<Body> {
    let seconds = now.0.saturating_sub(started.0) / 1_000_000_000;
    let started = luthier_kube::time(started);
    let version = KUBELET_VERSION.trim_start_matches('v');
    let text = format!(
        "Started: {}\nUp: {} hr {:02} min {:02} sec\nBinary version: {version}\nPaths: {}\n",
        started.0,
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60,
        PATHS.join(" "),
    );
    let object = json!({
        "startTime": started,
        "uptimeSeconds": seconds,
        "binaryVersion": version,
        "paths": PATHS,
    });
    page("Statusz", headers, object, &text)
}

/// Returns `object` to a client that asks for its kind in JSON, and `text` to any other.
fn page(kind: &str, headers: &HeaderMap, mut object: Value, text: &str) -> Response<Body> {
    let accepted = headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok());
    let version = accepted
        .unwrap_or_default()
        .split(',')
        .find_map(|media_type| {
            let has = |wanted: &str| media_type.split(';').any(|part| part.trim() == wanted);
            let has_kind =
                has("application/json") && has("g=config.k8s.io") && has(&format!("as={kind}"));
            ["v1beta1", "v1alpha1"]
                .into_iter()
                .find(|v| has_kind && has(&format!("v={v}")))
        });
    let Some(version) = version else {
        let title = kind.to_ascii_lowercase();
        let text =
            format!("\nkubelet {title}\nWarning: The format of this page may change.\n\n{text}");
        return full("text/plain; charset=utf-8", text);
    };

    object["kind"] = json!(kind);
    object["apiVersion"] = json!(format!("config.k8s.io/{version}"));
    object["metadata"] = json!({"name": "kubelet"});
    full("application/json", object.to_string())
}
