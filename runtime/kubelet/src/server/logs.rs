//! The `containerLogs` endpoint.
//!
//! Source: `getContainerLogs` in `pkg/kubelet/server/server.go`.

use super::{Body, HandlerResult, HttpError, KubeletServer, bad_request, http_error, query::Query};
use crate::{
    containers::logs::{in_memory, on_disk},
    lifecycle::{
        Input,
        actions::{PodSyncState, api_status},
        history::History,
    },
    spec::containers::pod_container,
};
use futures::StreamExt;
use http::{Response, StatusCode, header};
use http_body_util::StreamBody;
use hyper::body::Frame;
use k8s_openapi::{api::core::v1::Pod, jiff::Timestamp};
use luthier_containers::logs::{LogFile, LogOptions, OutputStream};
use luthier_env::WallTime;
use luthier_runtime::{ContainerRuntimeExt, State};
use std::time::Duration;

/// Handles `kubectl logs`.
pub(super) async fn handle(
    api: &KubeletServer,
    pod: &Pod,
    container: &str,
    query: &Query,
) -> HandlerResult {
    let context = &api.context;
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    if pod_container(pod, container).is_none() {
        let why = format!("container {container:?} not found in pod {name:?}");
        return Err(http_error(StatusCode::NOT_FOUND, why));
    }
    let options = options(query, context.env.wall())?;

    // The logs of containers that the runtime lost in a reboot are still on the disk. The record is
    // read first, so that it has no run that is newer than the view.
    let record = context.records.get(&uid);
    let view = context.runtime.view(&uid).await;
    let view = view.map_err(|e| http_error(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))?;
    let results = PodSyncState::default();
    let view = History::new(
        record,
        &Input::new(pod, &view, &results, context.env.wall()),
    )
    .view;

    let newest = view
        .container(container)
        .filter(|c| c.state != State::Created);
    let Some(newest) = newest else {
        let reason = waiting_reason(pod, container);
        let why = format!("container {container:?} in pod {name:?} is waiting to start: {reason}");
        return Err(bad_request(why));
    };
    let mut attempt = newest.attempt;
    // In a back-off, `lastState` is the run that has just ended.
    let last = api_status(pod, container).and_then(|s| s.last_state.as_ref()?.terminated.as_ref());
    let last = last.and_then(|t| t.container_id.as_deref()?.split_once("://"));
    if query.flag(&["previous"]) && last.is_none_or(|(_, id)| id != newest.id.0) {
        let before = view.containers.iter().filter(|c| c.name == container);
        let before = before.map(|c| c.attempt).filter(|a| *a < attempt).max();
        attempt = before.ok_or_else(|| {
            bad_request(format!(
                "previous terminated container {container:?} in pod {name:?} not found"
            ))
        })?;
    }
    let path = in_memory(&uid, container, attempt);
    let mut runs = view.containers.iter();
    let shown = runs.find(|c| c.name == container && c.attempt == attempt);
    let id = shown.unwrap_or(newest).id.clone();
    let runtime = context.runtime.clone();
    let ended = async move {
        let over = |v: &luthier_runtime::PodStatus| {
            v.by_id(&id)
                .is_none_or(|c| c.state.exit().is_some())
                .then_some(())
        };
        let _ = runtime.until(&uid, over).await;
    };
    let log = match (
        context.runtime.memory_disk(),
        context.directories.pod_log_dir(pod),
    ) {
        (Some(_), _) => LogFile::new(path),
        (None, Some(logs)) => on_disk(&logs, container, attempt),
        (None, None) => {
            let why = "this node stores no logs: its kubelet has no root directory";
            return Err(bad_request(why));
        }
    };
    let lines = api.log_reader.read(log, options, ended).await;
    let lines = lines
        .map_err(|e| http_error(StatusCode::NOT_FOUND, format!("cannot open the log: {e}")))?;
    let body = StreamBody::new(lines.map(|chunk| chunk.map(Frame::data)));
    let mut response = Response::new(Body::new(body));
    let text = header::HeaderValue::from_static("text/plain");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    Ok(response)
}

/// Returns the reason for which a container has no log yet (`validateContainerLogStatus` in
/// pkg/kubelet/kubelet_pods.go).
fn waiting_reason<'a>(pod: &'a Pod, container: &str) -> &'a str {
    let waiting = api_status(pod, container).and_then(|s| s.state.as_ref()?.waiting.as_ref());
    match waiting.and_then(|waiting| waiting.reason.as_deref()) {
        Some("ErrImagePull") => "image can't be pulled",
        Some("ImagePullBackOff") => "trying and failing to pull image",
        reason => reason.unwrap_or("ContainerCreating"),
    }
}

fn options(query: &Query, now: WallTime) -> Result<LogOptions, HttpError> {
    let number = |name: &str| -> Result<Option<u64>, HttpError> {
        let parse = |text: &str| {
            let invalid = |_| bad_request(format!("invalid {name}: {text:?}"));
            text.parse().map_err(invalid)
        };
        query.get(name).map(parse).transpose()
    };
    let since = match (number("sinceSeconds")?, query.get("sinceTime")) {
        (Some(seconds), _) => {
            let ago = Duration::from_secs(seconds).as_nanos();
            Some(i128::from(now.0) - i128::try_from(ago).unwrap_or(i128::MAX))
        }
        (None, Some(time)) => {
            let invalid = |e| bad_request(format!("invalid sinceTime: {e}"));
            Some(time.parse::<Timestamp>().map_err(invalid)?.as_nanosecond())
        }
        _ => None,
    };
    let since = since.map(|nanos| WallTime(nanos.max(0).try_into().unwrap_or(u64::MAX)));
    let stream = match query.get("stream") {
        Some("Stdout") => Some(OutputStream::Stdout),
        Some("Stderr") => Some(OutputStream::Stderr),
        _ => None,
    };
    Ok(LogOptions::default()
        .with_follow(query.flag(&["follow"]))
        .with_tail(number("tailLines")?)
        .with_since(since)
        .with_timestamps(query.flag(&["timestamps"]))
        .with_limit(number("limitBytes")?)
        .with_stream(stream))
}
