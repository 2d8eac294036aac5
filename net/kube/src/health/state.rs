//! The responses of the health checks.
//!
//! Sources: `pkg/proxy/healthcheck/proxy_health.go` and `pkg/proxy/healthcheck/service_health.go`.

use super::{HealthCheck, PROXY_HEALTH_PORT, PROXY_STATUS_PORT};
use k8s_openapi::{
    api::core::v1::Node,
    serde_json::{Value, json},
};
use luthier_env::{Env, MonotonicTime, WallTime};
use luthier_kube::{ObjectKey, Objects, time};
use std::{collections::BTreeMap, time::Duration};

/// Twice kube-proxy's default sync period.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
const AUTOSCALER_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

#[derive(Debug)]
pub(super) struct Proxy {
    pub(super) nodes: Objects<Node>,
    pub(super) node: ObjectKey,
    pub(super) mode: &'static str,
}

impl Proxy {
    /// Returns whether the node exists and is not about to be removed.
    fn is_eligible(&self) -> bool {
        self.nodes.get(&self.node).is_some_and(|node| {
            let mut taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
            node.metadata.deletion_timestamp.is_none() && taints.all(|t| t.key != AUTOSCALER_TAINT)
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The health check of each node port.
    pub(super) services: BTreeMap<u16, (ObjectKey, HealthCheck)>,
    pub(super) proxy: Option<Proxy>,
    /// The start of the oldest sync that no successful one has followed.
    pub(super) pending_since: Option<MonotonicTime>,
    pub(super) updated_at: Option<WallTime>,
}

impl State {
    /// Returns the HTTP response to a request for `path` at `port`.
    pub(super) fn respond(&self, env: &Env, port: u16, path: &str) -> String {
        // Judged at each request, so that a sync that never returns shows too.
        let is_healthy = (self.pending_since).is_none_or(|since| env.now() - since < SYNC_TIMEOUT);

        if let Some((service, check)) = self.services.get(&port) {
            let count = check.local_endpoints;
            let body = json!({
                "service": { "namespace": service.namespace, "name": service.name },
                "localEndpoints": count,
                "serviceProxyHealthy": is_healthy,
            });
            let weight = format!("X-Load-Balancing-Endpoint-Weight: {count}\r\n");
            return verdict(count > 0 && is_healthy, &weight, &body);
        }

        match (&self.proxy, port, path) {
            (Some(proxy), PROXY_HEALTH_PORT, "/healthz") => {
                self.proxy_health(env.wall(), is_healthy, Some(proxy.is_eligible()))
            }
            (Some(_), PROXY_HEALTH_PORT, "/livez") => {
                self.proxy_health(env.wall(), is_healthy, None)
            }
            (Some(proxy), PROXY_STATUS_PORT, "/proxyMode") => text("200 OK", proxy.mode),
            (Some(_), PROXY_STATUS_PORT, "/healthz") => text("200 OK", "ok"),
            _ => text("404 Not Found", "404 page not found\n"),
        }
    }

    fn proxy_health(&self, now: WallTime, is_healthy: bool, is_eligible: Option<bool>) -> String {
        let passes = is_healthy && is_eligible != Some(false);
        // Clients of early kube-proxy releases take an old time for a fault.
        let updated_at = if passes {
            now
        } else {
            self.updated_at.unwrap_or_default()
        };

        let mut body = json!({
            "lastUpdated": time(updated_at),
            "currentTime": time(now),
            "healthy": is_healthy,
        });
        if let Some(is_eligible) = is_eligible {
            body["nodeEligible"] = is_eligible.into();
        }
        verdict(passes, "", &body)
    }
}

fn verdict(passes: bool, headers: &str, body: &Value) -> String {
    let status = if passes {
        "200 OK"
    } else {
        "503 Service Unavailable"
    };
    response(status, "application/json", headers, &format!("{body}\n"))
}

fn text(status: &str, body: &str) -> String {
    response(status, "text/plain; charset=utf-8", "", body)
}

fn response(status: &str, content_type: &str, headers: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\n\
         X-Content-Type-Options: nosniff\r\n{headers}\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_core::MemoryCache;
    use std::sync::Arc;

    const NODE_PORT: u16 = 31000;

    fn state(node: Option<Value>) -> State {
        let key = ObjectKey::new("", "here");
        let nodes = Arc::new(MemoryCache::<ObjectKey, Node>::synced());
        if let Some(node) = node {
            let node: Node = serde_json::from_value(node).unwrap();
            nodes.put(key.clone(), node);
        }
        let check = HealthCheck {
            port: NODE_PORT,
            local_endpoints: 1,
        };
        State {
            services: [(NODE_PORT, (ObjectKey::new("a", "web"), check))].into(),
            proxy: Some(Proxy {
                nodes,
                node: key,
                mode: "nftables",
            }),
            ..State::default()
        }
    }

    /// Returns the status of `/healthz`, of `/livez` and of the Service's health check.
    fn codes(env: &Env, state: &State) -> [u16; 3] {
        let requests = [(10256, "/healthz"), (10256, "/livez"), (NODE_PORT, "/")];
        requests.map(|(port, path)| state.respond(env, port, path)[9..12].parse().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn node_that_is_being_removed_fails_healthz_alone() {
        let env = Env::simulated(1);
        let tainted =
            |key| json!({ "spec": { "taints": [{ "key": key, "effect": "NoSchedule" }] } });
        let deleted = json!({ "metadata": { "deletionTimestamp": "2026-01-01T00:00:00Z" } });
        for (node, healthz) in [
            (Some(tainted("other")), 200),
            (Some(tainted(AUTOSCALER_TAINT)), 503),
            (Some(deleted), 503),
            (None, 503),
        ] {
            assert_eq!(codes(&env, &state(node)), [healthz, 200, 200]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sync_that_is_pending_for_a_minute_fails_every_check() {
        let env = Env::simulated(1);
        let mut state = state(Some(json!({})));
        state.pending_since = Some(env.now());

        env.sleep(Duration::from_secs(59)).await;
        assert_eq!(codes(&env, &state), [200; 3]);
        env.sleep(Duration::from_secs(2)).await;
        assert_eq!(codes(&env, &state), [503; 3]);
    }
}
