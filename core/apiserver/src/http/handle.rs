//! The request pipeline: parses the path, authenticates, authorizes and dispatches.

use super::{
    ApiResponse, Body, Format, Media, Offer,
    execute::{self, Caller},
    websocket,
};
use crate::{
    Identity, discovery, hooks,
    kinds::Kind,
    limits::{MAX_WARNINGS, abridged},
    registry::Call,
    request::{Info, Query, Request},
    server::Server,
    status::Status,
};
use bytes::Bytes;
use http::{HeaderValue, Method, Response, header};
use hyper::upgrade::OnUpgrade;
use luthier_env::Cancel;
use std::sync::Arc;

/// The maximum number of bytes in the names and values of a request's headers.
pub(super) const MAX_HEADER_BYTES: usize = 64 << 10;
/// The text of all warnings in a response, as in Kubernetes.
const MAX_WARNINGS_BYTES: usize = 4 << 10;
/// Each warning is cut to this if they do not all fit.
const ABRIDGED_WARNING_BYTES: usize = 256;

/// Handles a request. `identity` is given for an in-process client; others are authenticated here.
/// Long-running responses end with `closing`.
pub(crate) async fn handle<B>(
    server: Arc<Server>,
    request: http::Request<B>,
    identity: Option<Identity>,
    certificate: Option<Bytes>,
    closing: Cancel,
) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let work = respond(server, request, identity, certificate, closing);
    let done = execute::catch_panic(work).await;
    done.unwrap_or_else(|status| ApiResponse::status(status).into())
}

async fn respond<B>(
    server: Arc<Server>,
    request: http::Request<B>,
    identity: Option<Identity>,
    certificate: Option<Bytes>,
    closing: Cancel,
) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    if server.closing.is_cancelled() {
        let status = Status::new(503, "ServiceUnavailable", "the API server has stopped");
        return ApiResponse::status(status).into();
    }
    let (mut parts, body) = request.into_parts();
    let headers = parts.headers.iter();
    let header_bytes: usize = headers
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    if header_bytes > MAX_HEADER_BYTES {
        let message = format!("the headers have {header_bytes} bytes, limit is {MAX_HEADER_BYTES}");
        return ApiResponse::status(Status::new(431, "RequestEntityTooLarge", message)).into();
    }
    let upgrade = parts.extensions.remove::<OnUpgrade>();
    // HTTP/2 has the host in the URI.
    if let Some(authority) = parts.uri.authority()
        && !parts.headers.contains_key(header::HOST)
        && let Ok(host) = HeaderValue::from_str(authority.as_str())
    {
        parts.headers.insert(header::HOST, host);
    }
    let query = Query::parse(parts.uri.query().unwrap_or(""));
    let info = Info::new(&parts.method, &parts.uri, &query);
    let head = parts.method == Method::HEAD;
    let in_process = identity.is_some();
    let found = match identity {
        Some(identity) => hooks::impersonate(&server, identity, &parts.headers, &info),
        None => {
            let certificate = certificate.as_deref();
            hooks::authenticate(&server, &parts.headers, certificate, &info).await
        }
    };
    let identity = match found {
        Ok(identity) => identity,
        Err(status) => {
            let accept = parts.headers.get(header::ACCEPT);
            let accept = accept.and_then(|accept| accept.to_str().ok());
            return readable(&server, accept, ApiResponse::status(status)).into();
        }
    };
    websocket::remove_token(&mut parts.headers);
    let accept = parts.headers.get(header::ACCEPT).cloned();
    let caller = Caller {
        account: server.flow.account(&identity),
        in_process,
    };
    let request = Request::new(identity, info, query, parts.headers);
    let answer = route(
        &server,
        request,
        &parts.method,
        body,
        &caller,
        (closing, upgrade),
    )
    .await;
    let accept = accept.as_ref().and_then(|accept| accept.to_str().ok());
    let mut response: Response<Body> = readable(&server, accept, answer).into();
    if head {
        *response.body_mut() = Body::full(Bytes::new());
    }
    response.extensions_mut().insert(caller.account);
    response
}

async fn route<B>(
    server: &Arc<Server>,
    request: Request,
    method: &Method,
    body: B,
    caller: &Caller,
    (closing, upgrade): (Cancel, Option<OnUpgrade>),
) -> ApiResponse
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    if let Err(status) = hooks::authorize(server, &request).await {
        return ApiResponse::status(status);
    }
    if !request.info.is_resource {
        let answer = discovery::answer(server, &request, method);
        let done = execute::non_resource(&server.env, &request, caller, answer).await;
        return done.unwrap_or_else(ApiResponse::status);
    }
    let call = match find(server, request, method) {
        Ok(mut call) => {
            (call.closing, call.upgrade) = (closing, upgrade);
            Arc::new(call)
        }
        Err(answer) => return *answer,
    };
    if let Some(warning) = deprecation(&call.request.info) {
        call.request.warn(warning);
    }
    if let Some(definition) = &call.kind.definition
        && let Some(warning) = &definition.warning
    {
        call.request.warn(warning);
    }
    let mut measured = server.metrics.requests.start(&call);
    let done = execute::resource(&call, method, body, caller).await;
    let mut answer = done.unwrap_or_else(ApiResponse::status);
    measured.code = answer.code;
    answer.body.measure(measured);
    with_warnings(answer, call.request.warnings())
}

fn with_warnings(
    mut answer: ApiResponse,
    warnings: impl IntoIterator<Item = impl AsRef<str>>,
) -> ApiResponse {
    let warnings: Vec<_> = warnings.into_iter().take(MAX_WARNINGS).collect();
    let max_bytes = match warnings.iter().map(|w| w.as_ref().len()).sum() {
        0..=MAX_WARNINGS_BYTES => MAX_WARNINGS_BYTES,
        _ => ABRIDGED_WARNING_BYTES,
    };
    let mut written = 0;
    for warning in &warnings {
        if written >= MAX_WARNINGS_BYTES {
            break;
        }
        let warning = abridged(warning.as_ref(), max_bytes);
        written += warning.len();
        let text = format!("299 - {}", quoted(&warning));
        if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
            answer.headers.push((header::WARNING, value));
        }
    }
    answer
}

/// Returns the deprecation warning for a kind that has a successor.
fn deprecation(info: &Info) -> Option<&'static str> {
    match (&*info.group, &*info.resource) {
        ("", "componentstatuses") => Some("v1 ComponentStatus is deprecated in v1.19+"),
        ("", "endpoints") => {
            Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice")
        }
        _ => None,
    }
}

fn quoted(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{text}\"")
}

/// Encodes an error response in a media type that the client accepts.
fn readable(server: &Server, accept: Option<&str>, mut answer: ApiResponse) -> ApiResponse {
    let media = Format::negotiate(accept, false).map(|format| format.media);
    let media = media.unwrap_or(Media::Json);
    let json = answer
        .body
        .whole()
        .filter(|_| answer.media == "application/json");
    if answer.code >= 400
        && media != Media::Json
        && let Some(json) = json.cloned()
        && let Some(kind) = crate::kinds::BUILTIN.iter().next()
        && let Ok(bytes) = hooks::encode(server, media, kind, json.into())
    {
        (answer.media, answer.body) = (media.name(), Body::full(bytes));
    }
    answer
}

/// Returns the resource that a path names.
fn find(
    server: &Arc<Server>,
    request: Request,
    method: &Method,
) -> std::result::Result<Call, Box<ApiResponse>> {
    let info = &request.info;
    let kinds = server.kinds();
    let Some(kind) = kinds.resource(&info.group, &info.version, &info.resource) else {
        let mut group = kinds.iter().filter(|k| k.group == info.group).peekable();
        let known = group.peek().is_some() && !group.any(|k| k.custom);
        return Err(Box::new(match known {
            true => ApiResponse::status(Status::no_such_resource()),
            false => not_found(),
        }));
    };
    let custom = kind.custom;
    if custom && !info.subresource.is_empty() && kind.subresource(&info.subresource).is_none() {
        let missing = Status::not_found(&kind.group, &kind.plural, &info.name);
        return Err(Box::new(ApiResponse::status(missing)));
    }
    let outside = !info.is_route_of(kind);
    let unknown = !info.subresource.is_empty() && kind.subresource(&info.subresource).is_none();
    if outside || unknown {
        return Err(Box::new(match custom {
            true => not_found(),
            false => ApiResponse::status(Status::no_such_resource()),
        }));
    }
    if info.verb == "watch" && kind.verbs.contains("list") && !kind.verbs.contains("watch") {
        // The path exists; only its storage does not support the verb.
        let answer = ApiResponse::status(not_allowed(kind, info, true));
        return Err(Box::new(with_warnings(answer, deprecation(info))));
    }
    let reads = matches!(info.verb.as_str(), "list" | "watch");
    if custom && kind.namespaced && info.namespace.is_empty() && !reads {
        return Err(Box::new(not_found()));
    }
    // A proxy passes on HEAD and OPTIONS too.
    let proxied = info.subresource == "proxy"
        && matches!(*method, Method::HEAD | Method::OPTIONS)
        && info.verb != "watch"
        && kind.namespaced != info.namespace.is_empty();
    let watches_by_write = info.verb == "watch" && method != Method::GET;
    if !proxied && (method == Method::HEAD || watches_by_write || !allows(kind, info)) {
        return Err(Box::new(ApiResponse::status(not_allowed(
            kind, info, custom,
        ))));
    }
    let pretty = request.query.is_on("pretty");
    // For a forwarded connection, the Accept header is meant for the backend.
    let connects = matches!(
        &*info.subresource,
        "proxy" | "exec" | "attach" | "portforward"
    );
    let accept = request.header(header::ACCEPT).filter(|_| !connects);
    match Format::choose(accept, pretty, offer(kind, info)) {
        Ok(format) => {
            kind.deprecation()
                .into_iter()
                .for_each(|text| request.warn(text));
            Ok(Call::new(server.clone(), request, kind.clone(), format))
        }
        Err(status) => Err(Box::new(ApiResponse::status(status))),
    }
}

/// Returns the forms in which a resource can be returned. This is known before anything is written.
fn offer(kind: &Kind, info: &Info) -> Offer {
    let is_review = kind.storage_hash.is_empty() && !kind.custom && info.verb == "create";
    let is_action = matches!(&*info.subresource, "binding" | "eviction" | "token");
    Offer {
        protobuf: !kind.custom,
        yaml: info.verb != "watch",
        table: !is_review && !is_action,
    }
}

fn not_allowed(kind: &Kind, info: &Info, custom: bool) -> Status {
    if !custom {
        return Status::method_not_allowed();
    }
    let of = kind.qualified();
    let message = format!(
        "{} is not supported on resources of kind \"{of}\"",
        info.verb
    );
    let mut status = Status::new(405, "MethodNotAllowed", message).with_empty_details();
    if let Some(details) = &mut status.details {
        details.group = kind.group.to_string();
        details.kind = kind.plural.to_string();
    }
    status
}

fn allows(kind: &Kind, info: &Info) -> bool {
    let verbs = match kind.subresource(&info.subresource) {
        Some(sub) => sub.verbs,
        None => kind.verbs,
    };
    let everywhere = kind.namespaced && info.namespace.is_empty();
    match info.verb.as_str() {
        "list" | "watch" => verbs.contains(&info.verb),
        "deletecollection" => verbs.contains("deletecollection") && !everywhere,
        "create" => {
            verbs.contains("create")
                && !everywhere
                && info.name.is_empty() == info.subresource.is_empty()
        }
        verb => verbs.contains(verb) && !everywhere && !info.name.is_empty(),
    }
}

fn not_found() -> ApiResponse {
    ApiResponse::text(404, "404 page not found\n")
}
