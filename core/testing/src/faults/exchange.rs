//! The passage of one request through the rules.

use super::{
    Traffic,
    expiry::Cursor,
    frames::Framing,
    rule::{Actor, Effect},
    watch::Watch,
};
use crate::{Request, process::Instance, report::described, requests::Call};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use http::{Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kube::{Client, client::Body};
use luthier_env::Rng;
use serde_json::{Value, json};
use std::{io, sync::Arc};

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(super) type Chunks = BoxStream<'static, Result<Bytes, BoxError>>;

/// The reasons that Kubernetes gives for each status.
const REASONS: [(u16, &str); 14] = [
    (400, "BadRequest"),
    (401, "Unauthorized"),
    (403, "Forbidden"),
    (404, "NotFound"),
    (405, "MethodNotAllowed"),
    (406, "NotAcceptable"),
    (409, "Conflict"),
    (410, "Expired"),
    (413, "RequestEntityTooLarge"),
    (422, "Invalid"),
    (429, "TooManyRequests"),
    (500, "InternalError"),
    (503, "ServiceUnavailable"),
    (504, "Timeout"),
];

/// An extension that marks a request as that of a process.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) instance: Arc<Instance>,
    /// In virtual time, the source of the delays of watch events.
    pub(crate) jitter: Option<Rng>,
}

pub(super) fn wrap(traffic: Arc<Traffic>, actor: &str, client: Client) -> Client {
    traffic.lock().actors.insert(actor.to_owned());
    let (actor, namespace) = (actor.to_owned(), client.default_namespace().to_owned());
    let service = tower::service_fn(move |request| {
        let (traffic, actor, client) = (traffic.clone(), actor.clone(), client.clone());
        async move {
            let response = exchange(traffic, actor, client, request).await?;
            Ok::<_, BoxError>(response.map(|chunks| StreamBody::new(chunks.map_ok(Frame::data))))
        }
    });
    Client::new(service, namespace)
}

async fn exchange(
    traffic: Arc<Traffic>,
    name: String,
    client: Client,
    request: http::Request<Body>,
) -> Result<Response<Chunks>, BoxError> {
    let (mut parts, body) = request.into_parts();
    let body = body.collect_bytes().await?;
    let call = Call::new(&parts, &body);
    let origin = parts.extensions.remove::<Origin>();
    let actor = Actor {
        name,
        is_process: origin.is_some(),
    };
    let cursor = Cursor::of(&actor.name, &call.info, &parts.uri);
    let interceptor = traffic.interceptor();
    if let Some((interceptor, origin)) = interceptor.as_ref().zip(origin.as_ref()) {
        let instance = &origin.instance;
        interceptor
            .before_request(&actor.name, instance, &call, &mut parts)
            .await;
    }

    let writer = origin.as_ref().filter(|_| call.is_write());
    let write = match writer {
        Some(origin) => Some(origin.instance.begin_write(&call).await),
        None => None,
    };
    let mut entry = LogEntry {
        request: call.record(traffic.env.now().0, &actor.name),
        traffic: &traffic,
    };
    entry.set(
        None,
        Some("the caller was killed or stopped waiting".to_owned()),
    );

    let traced = if actor.is_process {
        traffic
            .trace(|trace| trace.add_request(entry.request.time, &actor.name, &call, &parts, &body))
            .flatten()
    } else {
        None
    };
    let mut verdict = traffic.judge_request(&actor, &call);
    if write.is_some() && call.info.resource != "leases" {
        verdict.delay = verdict.delay.max(traffic.lock().write_delay);
    }
    if !verdict.delay.is_zero() {
        traffic.env.sleep(verdict.delay).await;
    }
    let rights = &traffic.needed_rights;
    let old = rights.add_request(&actor.name, &call.info);
    let outcome = match verdict.failure {
        Some(Effect::Fail(code)) => injected(code, &call),
        _ => {
            let request = http::Request::from_parts(parts, body.into());
            let response = match interceptor.clone() {
                Some(interceptor) if actor.is_process => {
                    interceptor
                        .send_for_process(&actor.name, &call, client, request)
                        .await
                }
                Some(interceptor) => interceptor.send_for_scenario(client, request).await,
                None => client.send(request).await.map_err(BoxError::from),
            };
            async { receive(response?, &call).await }.await
        }
    };
    let (response, object) = match outcome {
        Ok(answered) => answered,
        Err(error) => {
            entry.set(None, Some(described(&*error)));
            return Err(error);
        }
    };
    let status = response.status();
    let message = object["message"].as_str().unwrap_or_default();
    rights.add_response(&actor.name, &call.info, status, &old, &object);
    if let Some(index) = traced {
        traffic.trace(|trace| trace.add_response(index, &call, status, &object));
    }
    if actor.is_process && status.is_success() {
        traffic.lock().secret_values.record(&object);
        traffic.lock().revisions.record(&object);
        if let Some(interceptor) = &interceptor {
            interceptor.after_success(&call, status, &object);
        }
    }
    if let Some(write) = write {
        write.finish(status, &object).await;
    }
    if verdict.failure == Some(Effect::LoseResponse) {
        traffic.note(format!("{} loses the response", actor.name));
        let message = "connection reset: the test dropped the response";
        entry.set(None, Some(message.to_owned()));
        return Err(io::Error::new(io::ErrorKind::ConnectionReset, message).into());
    }
    entry.set(Some(status), is_error(status).then(|| message.to_owned()));
    let Some(cursor) = cursor.filter(|_| status == StatusCode::OK) else {
        return Ok(response);
    };

    let framing = Framing::of(response.headers());
    if !traffic.lock().expiries.admit(&cursor) {
        let message = "410 Gone in the stream: its resource version has expired";
        entry.set(Some(status), Some(message.to_owned()));
        return Ok(response.map(|_| whole(framing.expiry())));
    }
    if !call.is_watch() {
        return Ok(response);
    }
    let jitter = origin.and_then(|origin| origin.jitter);
    let traffic = traffic.clone();
    Ok(response
        .map(|chunks| Watch::open(traffic, actor, call.info, cursor, framing, jitter, chunks)))
}

/// Returns a response, and also its object if it answers a write or reports a failure.
async fn receive(
    response: Response<Body>,
    call: &Call,
) -> Result<(Response<Chunks>, Value), BoxError> {
    let (parts, body) = response.into_parts();
    if !call.is_write() && !is_error(parts.status) {
        let chunks = body.into_data_stream().map_err(BoxError::from).boxed();
        return Ok((Response::from_parts(parts, chunks), Value::Null));
    }
    let bytes = body.collect_bytes().await?;
    let object = serde_json::from_slice(&bytes).unwrap_or_default();
    Ok((Response::from_parts(parts, whole(bytes)), object))
}

fn injected(code: u16, call: &Call) -> Result<(Response<Chunks>, Value), BoxError> {
    let mut status = failure_status(code, "the test injected this failure");
    if code == 409 && call.info.verb == "create" && call.info.subresource.is_empty() {
        status["reason"] = "AlreadyExists".into();
    }
    let response = Response::builder()
        .status(code)
        .header(header::CONTENT_TYPE, "application/json")
        .body(whole(status.to_string().into()))?;
    Ok((response, status))
}

/// Returns the Status object with which Kubernetes reports `code`.
pub(crate) fn failure_status(code: u16, message: &str) -> Value {
    let reason = REASONS.iter().find(|(known, _)| *known == code);
    json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "message": message,
        "reason": reason.map_or("", |(_, reason)| reason),
        "code": code,
    })
}

fn whole(bytes: Bytes) -> Chunks {
    stream::iter([Ok(bytes)]).boxed()
}

fn is_error(status: StatusCode) -> bool {
    status.as_u16() >= 400
}

/// A guard that logs a request however its exchange ends.
struct LogEntry<'a> {
    traffic: &'a Traffic,
    request: Request,
}

impl LogEntry<'_> {
    fn set(&mut self, status: Option<StatusCode>, error: Option<String>) {
        self.request.status = status.map(|status| status.as_u16());
        self.request.error = error;
    }
}

impl Drop for LogEntry<'_> {
    fn drop(&mut self) {
        self.traffic.log(self.request.clone());
    }
}
