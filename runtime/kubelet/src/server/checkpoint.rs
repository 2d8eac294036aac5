//! `/checkpoint`, which has the runtime write a running container's state to an archive
//! (`checkpoint` in pkg/kubelet/server/server.go, `CheckpointContainer` in pkg/kubelet/kubelet.go).

use super::{
    HandlerResult, HttpError, KubeletServer, bad_request, exec::running, full, http_error,
    query::Query,
};
use crate::{lifecycle::status::time, spec::environment::namespace, volumes::private_directory};
use http::StatusCode;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::error_chain;
use luthier_runtime::ErrorKind;
use serde_json::json;
use std::{io, path::PathBuf, time::Duration};

/// Kubernetes' `runtimeRequestTimeout`, which the parameter `timeout` can only raise
/// (`CheckpointContainer` in `k8s.io/cri-client/pkg/remote_runtime.go`).
const MIN_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn handle(
    api: &KubeletServer,
    pod: &Pod,
    container: &str,
    query: &Query,
) -> HandlerResult {
    let timeout = timeout(query)?;
    let id = running(api, pod, container).await?;

    let name = format!(
        "checkpoint-{}_{}-{container}-{}.tar",
        pod.metadata.name.as_deref().unwrap_or_default(),
        namespace(pod),
        time(api.context.env.wall()).0,
    );
    let archive = directory(api).await?.join(name);

    let runtime = &api.context.runtime;
    let written = runtime.checkpoint(&id, &archive, timeout).await;
    written.map_err(|error| {
        let code = match error.kind {
            ErrorKind::Unsupported(_) => StatusCode::NOT_IMPLEMENTED,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        http_error(code, error_chain(&error))
    })?;

    let items = json!({"items": [archive.to_string_lossy()]});
    Ok(full("application/json", items.to_string()))
}

/// Returns the last `timeout` of the query, or the minimum.
fn timeout(query: &Query) -> Result<Duration, HttpError> {
    let text = query.all("timeout").last().unwrap_or("0");
    match text.parse::<u32>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds.into()).max(MIN_TIMEOUT)),
        Err(_) => Err(bad_request(format!(
            "timeout must be a number of seconds, not {text:?}"
        ))),
    }
}

/// Creates the directory of the archives. They hold a container's memory, so it is private.
async fn directory(api: &KubeletServer) -> Result<PathBuf, HttpError> {
    let Some(root) = &api.context.directories.root else {
        let why = "this node has no root directory for checkpoints";
        return Err(http_error(StatusCode::NOT_IMPLEMENTED, why));
    };

    let directory = root.join("checkpoints");
    let path = directory.clone();
    let create = move || private_directory(&path, false);
    let created = api.context.env.blocking(create).await;
    match created.unwrap_or_else(|error| Err(io::Error::other(error))) {
        Ok(()) => Ok(directory),
        Err(error) => Err(http_error(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("cannot create {}: {error}", directory.display()),
        )),
    }
}
