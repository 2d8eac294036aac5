//! One HTTP exchange with another server on behalf of a client.

use super::nodes::NodeStream;
use crate::{
    extend::Input,
    response::{ApiResponse, Body, Incoming, erase, header_items},
};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyStream, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use luthier_env::Env;
use luthier_object::status::{Result, Status};
use luthier_outbound::Http1;
use luthier_tunnel::splice::splice;
use std::time::Duration;

/// Headers that concern one connection, and the client's credentials.
const STRIPPED_HEADERS: [&str; 9] = [
    "authorization",
    "proxy-authorization",
    "proxy-connection",
    "host",
    "expect",
    "transfer-encoding",
    "te",
    "trailer",
    "keep-alive",
];

/// The read buffer of a connection, and so the largest head of a response. A stream whose client
/// does not read holds a few of them.
const MAX_BUFFER_BYTES: usize = 64 << 10;

pub(super) type Sender = http1::SendRequest<Full<Bytes>>;

/// Passes a response on to the client. After an upgrade both connections are joined, byte for
/// byte.
pub(crate) fn relay(
    env: &Env,
    input: &Input,
    mut response: Response<Incoming>,
    delivery_timeout: Duration,
) -> ApiResponse {
    let code = response.status();
    let headers = end_to_end_headers(response.headers());
    if code != StatusCode::SWITCHING_PROTOCOLS {
        let chunks = chunks(response.into_body()).take_until(input.closing.cancelled());
        return api_response(code, &headers, Body::stream(chunks));
    }
    let near = input.upgrade.clone();
    let far = hyper::upgrade::on(&mut response);
    let closing = input.closing.clone();
    let slot = input.slot.0.clone();
    let clock = env.clone();
    let work = async move {
        let _slot = slot;
        // A service in this process has no connection of its own, and takes the client's.
        let (Some(near), Ok(far)) = (near, far.await) else {
            return;
        };
        let Ok(near) = near.await else { return };
        luthier_env::select! {
            () = splice(&clock, TokioIo::new(near), TokioIo::new(far), || delivery_timeout) => {}
            () = closing.cancelled() => {}
        }
    };
    env.spawn("apiserver/stream", work).detach();
    api_response(code, &headers, Body::full(""))
}

/// The reason why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("no response within {0:?}")]
    Timeout(Duration),
}

/// Sends a request over a new connection, and waits at most `timeout` for the head of the response.
pub(crate) async fn send(
    env: &Env,
    stream: NodeStream,
    request: Request<Full<Bytes>>,
    timeout: Duration,
) -> std::result::Result<Response<Incoming>, SendError> {
    let mut sender = handshake(env, stream).await?;
    let response = env.timeout(timeout, sender.send_request(request)).await;
    let response = response.map_err(|_| SendError::Timeout(timeout))??;
    Ok(response.map(erase))
}

pub(super) async fn handshake(env: &Env, stream: NodeStream) -> hyper::Result<Sender> {
    let client = Http1::new(env).with_max_buffer_bytes(MAX_BUFFER_BYTES);
    let (sender, connection) = client.open(stream).await?;
    connection.detach();
    Ok(sender)
}

pub(crate) fn request(
    method: &Method,
    uri: &str,
    mut headers: HeaderMap,
    body: Bytes,
) -> Result<Request<Full<Bytes>>> {
    if headers.contains_key(header::CONTENT_LENGTH) {
        headers.insert(header::CONTENT_LENGTH, body.len().into());
    }
    let mut request = Request::new(Full::new(body));
    *request.method_mut() = method.clone();
    *request.uri_mut() = uri
        .parse()
        .map_err(|e| Status::bad_request(format!("invalid path {uri:?}: {e}")))?;
    *request.headers_mut() = headers;
    Ok(request)
}

pub(crate) fn api_response(code: StatusCode, headers: &HeaderMap, body: Body) -> ApiResponse {
    let mut answer = ApiResponse::new(code.as_u16(), "", body);
    let all = headers
        .iter()
        .map(|(name, value)| (name.clone(), value.clone()));
    answer.headers = all.collect();
    answer
}

/// Returns the data of a body, until it ends or fails.
pub(crate) fn chunks(body: Incoming) -> impl Stream<Item = Bytes> + Send {
    let frames = BodyStream::new(body).take_while(|f| std::future::ready(f.is_ok()));
    frames.filter_map(|f| std::future::ready(f.ok().and_then(|f| f.into_data().ok())))
}

/// Reads pieces until they exceed `limit` bytes. Returns them, and whether that was all.
pub(crate) async fn read_up_to(
    pieces: &mut (impl Stream<Item = Bytes> + Unpin),
    limit: usize,
) -> (Vec<u8>, bool) {
    let mut read = Vec::new();
    while read.len() <= limit {
        match pieces.next().await {
            Some(piece) => read.extend_from_slice(&piece),
            None => return (read, true),
        }
    }
    (read, false)
}

/// Returns the headers of a request or response that the next hop gets.
pub(crate) fn end_to_end_headers(headers: &HeaderMap) -> HeaderMap {
    let of_connection = |name: &str| {
        header_items(headers, header::CONNECTION).any(|item| item.eq_ignore_ascii_case(name))
    };
    let upgrades = of_connection("upgrade") && headers.contains_key(header::UPGRADE);
    let is_kept = |name: &HeaderName| match name.as_str() {
        "upgrade" => upgrades,
        "connection" => false,
        name => {
            !STRIPPED_HEADERS.contains(&name)
                && !name.starts_with("impersonate-")
                && !is_identity_header(name)
                && !of_connection(name)
        }
    };
    let kept = headers.iter().filter(|(name, _)| is_kept(name));
    let mut kept: HeaderMap = kept
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    if upgrades {
        kept.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    kept
}

/// Returns whether a header is one by which this server names the user to another.
fn is_identity_header(name: &str) -> bool {
    matches!(name, "x-remote-user" | "x-remote-uid" | "x-remote-group")
        || name.starts_with("x-remote-extra-")
}

pub(crate) fn with_query(path: &str, query: &str) -> String {
    match query {
        "" => path.to_owned(),
        query => format!("{path}?{query}"),
    }
}

/// Percent-encodes all bytes but the unreserved ones of RFC 3986 and those in `kept`.
pub(crate) fn escape(text: &str, kept: &[u8]) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) || kept.contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

/// Returns the 503 for a backend that gives no response.
pub(crate) fn unreachable(why: impl std::fmt::Display) -> Status {
    let message = format!("error trying to reach service: {why}");
    Status::new(503, "ServiceUnavailable", message)
}
