//! Time limits for calls to the runtime, whose daemon may hang or be away.
//!
//! A pod whose status cannot be read in time is left as it is. A start or a stop without a response
//! is repeated for the same container, and its hooks run only once.

use crate::agent::node_state::NodeState;
use luthier_env::{Env, error_chain};
use luthier_runtime::{ContainerRuntime, Error, ErrorKind, ImageService, PodStatus, Result};
use std::time::Duration;

/// The delay before a call that got no response is repeated.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(8);
/// Kubernetes' limit for its slowest call, `RunPodSandbox`.
const WRITE_TIMEOUT: Duration = Duration::from_secs(240);

/// Awaits a call that only reads the runtime's state.
pub(crate) async fn read<T>(env: &Env, call: impl Future<Output = Result<T>>) -> Result<T> {
    let result = env.timeout(READ_TIMEOUT, call).await;
    result.unwrap_or_else(|_| Err(timed_out()))
}

/// Awaits a call that changes something, or can be as slow. After a timeout its outcome is unknown.
pub(crate) async fn write<T>(env: &Env, call: impl Future<Output = Result<T>>) -> Result<T> {
    let result = env.timeout(WRITE_TIMEOUT, call).await;
    result.unwrap_or_else(|_| Err(timed_out()))
}

/// Returns the status of a pod, once the runtime responds.
pub(crate) async fn view(env: &Env, runtime: &dyn ContainerRuntime, uid: &str) -> PodStatus {
    loop {
        match read(env, runtime.view(uid)).await {
            Ok(view) => return view,
            Err(e) => tracing::debug!(pod = uid, "cannot read the pod from the runtime: {e}"),
        }
        env.sleep(RETRY_DELAY).await;
    }
}

/// Returns the status of all pods, once the runtime responds.
pub(crate) async fn views(env: &Env, runtime: &dyn ContainerRuntime) -> Vec<PodStatus> {
    let mut is_logged = false;
    loop {
        match write(env, runtime.views()).await {
            Ok(views) => return views,
            Err(_) if is_logged => {}
            Err(e) => tracing::warn!("cannot list the runtime's pods: {e}"),
        }
        is_logged = true;
        env.sleep(RETRY_DELAY).await;
    }
}

/// Returns whether a failed call may have taken effect.
pub(crate) fn is_indefinite(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Timeout)
}

/// Awaits a call within the caller's own time limit, and describes its failure.
pub(crate) async fn within<T>(
    env: &Env,
    timeout: Duration,
    call: impl Future<Output = Result<T>>,
) -> std::result::Result<T, String> {
    match env.timeout(timeout, call).await {
        Ok(result) => result.map_err(|e| error_chain(&e)),
        Err(_) => Err(format!("no response within {timeout:?}")),
    }
}

/// Returns the distinct image services of all runtime handlers, the default's first.
pub(crate) fn image_services<'a>(
    runtime: &'a dyn ContainerRuntime,
    node_state: &NodeState,
) -> Vec<&'a dyn ImageService> {
    let handlers = node_state.runtime().status.handlers;
    let mut all: Vec<&dyn ImageService> = Vec::new();
    for name in [""].into_iter().chain(handlers.iter().map(String::as_str)) {
        if let Some(service) = runtime.handler(name).and_then(|h| h.images)
            && !all.iter().any(|known| std::ptr::addr_eq(*known, service))
        {
            all.push(service);
        }
    }
    all
}

fn timed_out() -> Error {
    Error::new(ErrorKind::Timeout, "call", "the container runtime")
}
