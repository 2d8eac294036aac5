//! The `proxy` subresources of pods, services and nodes.
//!
//! The application gets the path below `proxy` and the query as they were sent, and the client
//! gets the application's status, headers and body. Redirects and links in HTML that point to the
//! application are rewritten to point to the proxy.

mod links;
mod target;
mod tls;

use super::{
    Call,
    exchange::{self, end_to_end_headers},
    forward::with_query,
};
use crate::{
    hooks::{self, Operation},
    http::{ApiResponse, Body},
    nodes::NodeStream,
    status::{Result, Status},
    tree::Tree,
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{HeaderValue, Method, Response, StatusCode, header};
use hyper::body::Incoming;
use links::Links;
use std::{fmt::Display, io::Read, net::SocketAddr, time::Duration};
use target::Target;

/// For the TCP connection and the TLS handshake together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// A larger page is passed on with its links unchanged.
const MAX_HTML_BYTES: usize = 8 << 20;

impl Call {
    pub(super) async fn proxy(&self, method: &Method, body: Bytes) -> Result<ApiResponse> {
        let write = self.write(Operation::Connect, self.name(), None);
        hooks::admit(&self.server, &write, Some(&Tree::object())).await?;
        let target = self.proxy_target().await?;
        let (prefix, path) = split_path(&self.request.info.path, self.kind.namespaced);
        let query = self.request.query.raw();
        let mut headers = end_to_end_headers(&self.request.headers);
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        if path.is_empty() && is_read && !headers.contains_key(header::UPGRADE) {
            // Relative links resolve below the proxy only if its URL ends in a slash.
            let location = header_value(&with_query(&format!("{prefix}/"), query))?;
            let mut redirect = ApiResponse::new(301, "", Body::full(""));
            redirect.headers.push((header::LOCATION, location));
            return Ok(redirect);
        }
        let (stream, address) = match target {
            Target::Agent(node) => (self.dial_node(&node).await?, node.name),
            Target::Socket { .. } if !self.server.pod_proxy => {
                let why = "pods of this cluster are simulated and cannot be proxied to; use \
                           port-forward";
                return Err(Status::new(503, "ServiceUnavailable", why));
            }
            Target::Socket { address, tls } => {
                (self.connect(address, tls).await?, address.to_string())
            }
        };
        let host = self.request.header(header::HOST).unwrap_or(&address);
        headers.insert(header::HOST, header_value(host)?);
        headers.insert("x-forwarded-uri", header_value(&self.request.info.path)?);
        let uri = with_query(if path.is_empty() { "/" } else { path }, query);
        let request = exchange::request(method, &uri, headers, body)?;
        let response = self.exchange(stream, request).await.map_err(unreachable)?;
        let links = Links {
            prefix,
            hosts: [host, &address],
        };
        self.relay_rewritten(response, method, &links).await
    }

    async fn connect(&self, address: SocketAddr, secure: bool) -> Result<NodeStream> {
        let connect = async {
            let stream = tokio::net::TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            match secure {
                true => tls::connect(stream, address.ip()).await,
                false => Ok(Box::new(stream) as NodeStream),
            }
        };
        let connected = self.server.env.timeout(CONNECT_TIMEOUT, connect).await;
        let connected =
            connected.map_err(|_| unreachable(format!("dial tcp {address}: timeout")))?;
        connected.map_err(|error| unreachable(format!("dial tcp {address}: {error}")))
    }

    async fn relay_rewritten(
        &self,
        mut response: Response<Incoming>,
        method: &Method,
        links: &Links<'_>,
    ) -> Result<ApiResponse> {
        let text = |name| {
            let value = response.headers().get(name);
            value.and_then(|value| value.to_str().ok()).unwrap_or("")
        };
        if let Some(location) = links.url(text(header::LOCATION)) {
            response
                .headers_mut()
                .insert(header::LOCATION, header_value(&location)?);
            return Ok(self.relay(response));
        }
        let code = response.status();
        let media = text(header::CONTENT_TYPE).split(';').next().unwrap_or("");
        let encoding = text(header::CONTENT_ENCODING);
        let is_complete = method != Method::HEAD
            && !matches!(
                code,
                StatusCode::PARTIAL_CONTENT | StatusCode::SWITCHING_PROTOCOLS
            );
        if !is_complete || media.trim() != "text/html" || !matches!(encoding, "" | "gzip") {
            return Ok(self.relay(response));
        }
        let (gzipped, mut headers) = (encoding == "gzip", end_to_end_headers(response.headers()));
        let mut chunks = Box::pin(exchange::chunks(response.into_body()));
        let (received, ended) = exchange::read_up_to(&mut chunks, MAX_HTML_BYTES).await;
        if !ended {
            let all = stream::iter([Bytes::from(received)]).chain(chunks);
            return Ok(exchange::api_response(code, &headers, Body::stream(all)));
        }
        let announced = headers.get(header::CONTENT_LENGTH);
        if !received.is_empty()
            && announced.is_some_and(|length| *length != received.len().to_string())
        {
            return Err(unreachable("the response ended before its Content-Length"));
        }
        let page = match gzipped {
            true => gunzip(&received).map(|page| links.html(&page)),
            false => Some(links.html(&received)),
        };
        if page.is_some() {
            headers.remove(header::CONTENT_ENCODING);
            headers.remove(header::CONTENT_LENGTH);
        }
        Ok(exchange::api_response(
            code,
            &headers,
            Body::full(page.unwrap_or(received)),
        ))
    }
}

/// Splits a request's path after the `proxy` segment, without decoding it.
fn split_path(path: &str, namespaced: bool) -> (&str, &str) {
    // /api/v1/namespaces/NAMESPACE/pods/NAME/proxy, or /api/v1/nodes/NAME/proxy
    let segments = if namespaced { 7 } else { 5 };
    let end = path.match_indices('/').nth(segments);
    path.split_at(end.map_or(path.len(), |(at, _)| at))
}

/// Decompresses a page; `None` if it is corrupt or too large.
fn gunzip(compressed: &[u8]) -> Option<Vec<u8>> {
    let mut page = Vec::new();
    let mut decoder = flate2::read::MultiGzDecoder::new(compressed).take(MAX_HTML_BYTES as u64 + 1);
    let size = decoder.read_to_end(&mut page).ok()?;
    (size <= MAX_HTML_BYTES).then_some(page)
}

fn header_value(text: &str) -> Result<HeaderValue> {
    HeaderValue::from_str(text)
        .map_err(|_| Status::bad_request(format!("{text:?} cannot be sent in a header")))
}

fn unreachable(why: impl Display) -> Status {
    let message = format!("error trying to reach service: {why}");
    Status::new(503, "ServiceUnavailable", message)
}
