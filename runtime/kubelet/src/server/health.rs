//! `/healthz`, `/readyz` and `/livez`.

use super::{HandlerResult, full, http_error};
use crate::agent::counters::Counters;
use http::{StatusCode, Uri};
use luthier_env::Health;

/// The check that fails when a loop has stopped, which Kubernetes' kubelet calls `syncloop`.
const LOOP_CHECK: &str = "control-loop";

/// Returns the response of a health endpoint, or `None` for any other path.
pub(super) fn respond(
    health: &Health,
    counters: &Counters,
    uri: &Uri,
    show_causes: bool,
) -> Option<HandlerResult> {
    let loops_run = health.failure(LOOP_CHECK).is_none();
    let path = match uri.path() {
        "/healthz/syncloop" if loops_run => "/healthz/ping",
        "/healthz/syncloop" => "/healthz/control-loop",
        path => path,
    };
    let query = uri
        .query()
        .unwrap_or_default()
        .replace("=syncloop", "=control-loop");
    let (code, mut text) = health.respond(path, &query, show_causes)?;

    if path == "/healthz" {
        if loops_run && text.starts_with('[') {
            text.insert_str(0, "[+]syncloop ok\n");
        }
        let checks = health.metrics().into_iter();
        let checks = checks.map(|(name, check)| (name, check.failing == 0));
        counters.count_health_probe(checks.chain([("ping", true), ("syncloop", loops_run)]));
    }
    Some(match code {
        200 => Ok(full("text/plain", text)),
        _ => Err(http_error(StatusCode::INTERNAL_SERVER_ERROR, text)),
    })
}
