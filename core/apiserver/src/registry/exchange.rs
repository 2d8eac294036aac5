//! One HTTP exchange with a node or an application on behalf of a client.

use super::Call;
use crate::{
    http::{ApiResponse, Body, header_items},
    nodes::NodeStream,
    status::{Result, Status},
};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyStream, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use luthier_env::Env;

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

impl Call {
    /// Sends a request over a new connection and returns the head of the response.
    pub(super) async fn exchange(
        &self,
        stream: NodeStream,
        request: Request<Full<Bytes>>,
    ) -> hyper::Result<Response<Incoming>> {
        send(&self.server.env, stream, request).await
    }

    /// Passes a response on to the client. After an upgrade both connections are joined, byte for
    /// byte.
    pub(super) fn relay(&self, mut response: Response<Incoming>) -> ApiResponse {
        let (code, headers) = (response.status(), end_to_end_headers(response.headers()));
        if code != StatusCode::SWITCHING_PROTOCOLS {
            return api_response(code, &headers, Body::stream(chunks(response.into_body())));
        }
        let (near, far) = (self.upgrade.clone(), hyper::upgrade::on(&mut response));
        let closing = self.closing.clone();
        let work = async move {
            let Some(near) = near else { return };
            let (Ok(near), Ok(far)) = (near.await, far.await) else {
                return;
            };
            let (mut near, mut far) = (TokioIo::new(near), TokioIo::new(far));
            luthier_env::select! {
                _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                () = closing.cancelled() => {}
            }
        };
        self.server.env.spawn("apiserver/stream", work).detach();
        api_response(code, &headers, Body::full(""))
    }
}

/// Like [`Call::exchange`], for a request of the server itself.
pub(super) async fn send(
    env: &Env,
    stream: NodeStream,
    request: Request<Full<Bytes>>,
) -> hyper::Result<Response<Incoming>> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let work = async move {
        // A failure reaches the caller through the response or its body.
        let _ = connection.with_upgrades().await;
    };
    env.spawn("apiserver/node connection", work).detach();
    sender.send_request(request).await
}

pub(super) fn request(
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

pub(super) fn api_response(code: StatusCode, headers: &HeaderMap, body: Body) -> ApiResponse {
    let mut answer = ApiResponse::new(code.as_u16(), "", body);
    let all = headers
        .iter()
        .map(|(name, value)| (name.clone(), value.clone()));
    answer.headers = all.collect();
    answer
}

/// Returns the data of a body, until it ends or fails.
pub(super) fn chunks(body: Incoming) -> impl Stream<Item = Bytes> + Send {
    let frames = BodyStream::new(body).take_while(|f| std::future::ready(f.is_ok()));
    frames.filter_map(|f| std::future::ready(f.ok().and_then(|f| f.into_data().ok())))
}

/// Reads pieces until they exceed `limit` bytes. Returns them, and whether that was all.
pub(super) async fn read_up_to(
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
pub(super) fn end_to_end_headers(headers: &HeaderMap) -> HeaderMap {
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
