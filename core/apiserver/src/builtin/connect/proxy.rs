//! The `proxy` subresources of pods, services and nodes.
//!
//! The application gets the path below `proxy` and the query as they were sent, and the client
//! gets the application's status, headers and body. Redirects and links in HTML that point to the
//! application are rewritten to point to the proxy.
//!
//! Source: `k8s.io/apimachinery/pkg/util/proxy/upgradeaware.go`.

mod buffers;
mod links;
mod target;

pub(super) use buffers::PageBuffers;

use super::{Connection, Proxied};
use crate::{
    dial::{
        exchange::{self, end_to_end_headers, unreachable, with_query},
        timeouts::PROXY_RESPONSE_TIMEOUT,
    },
    offload,
    request::{Info, decode},
    response::{ApiResponse, Body, Incoming, guarded},
};
use futures::{StreamExt, stream};
use http::{HeaderValue, Method, Response, StatusCode, header};
use links::Links;
use luthier_object::{
    status::{Result, Status},
    tree::Tree,
};
use std::{io::Read, time::Duration};
use target::Target;

/// A larger page is passed on with its links unchanged.
const MAX_HTML_BYTES: usize = 8 << 20;
/// So is a page that takes longer, which may be a stream.
const HTML_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the options that admission sees, such as PodProxyOptions.
pub(super) fn options(info: &Info) -> Tree {
    let (mut options, (_, path)) = (Tree::object(), split_path(info));
    if !path.is_empty() {
        options.set(options.root(), "path", &decode(path));
    }
    options
}

impl Connection<'_> {
    pub(super) async fn proxy(&self, to: Proxied, options: &Tree) -> Result<ApiResponse> {
        let method = &self.input.method;
        let body = self.input.body.clone();
        let target = self.proxy_target(to).await?;
        let (prefix, sent) = split_path(&self.request.info);
        // The client's escapes are kept, unless admission has changed the path.
        let admitted = options.text(options.root(), &["path"]);
        let changed = (admitted != decode(sent)).then(|| exchange::escape(&admitted, b"/"));
        let path = changed.as_deref().unwrap_or(sent);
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
            Target::Socket {
                owner,
                address,
                tls,
            } => {
                let stream = self
                    .dialer
                    .connect_application(self.cx, owner, address, tls)
                    .await;
                (stream.map_err(unreachable)?, address.to_string())
            }
        };
        let host = self.request.header(header::HOST).unwrap_or(&address);
        headers.insert(header::HOST, header_value(host)?);
        headers.insert("x-forwarded-uri", header_value(&self.request.info.path)?);
        let uri = with_query(if path.is_empty() { "/" } else { path }, query);
        let request = exchange::request(method, &uri, headers, body)?;
        let response = exchange::send(&self.cx.env, stream, request, PROXY_RESPONSE_TIMEOUT)
            .await
            .map_err(unreachable)?;
        let links = Links {
            prefix,
            hosts: [host, &address],
        };
        self.relay_rewritten(response, method, &links).await
    }

    async fn relay_rewritten(
        &self,
        mut response: Response<Incoming>,
        method: &Method,
        links: &Links<'_>,
    ) -> Result<ApiResponse> {
        let sent = response.headers();
        let text = |name| {
            let value = sent.get(name);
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
        let gzipped = encoding == "gzip";
        let mut headers = end_to_end_headers(response.headers());

        let buffer = self.pages.of(self.namespace()).acquire_owned();
        let Ok(Ok(buffer)) = self.cx.env.timeout(HTML_TIMEOUT, buffer).await else {
            return Ok(self.relay(response));
        };
        let mut chunks = Box::pin(exchange::chunks(response.into_body()));
        let deadline = self.cx.env.now() + HTML_TIMEOUT;
        let mut in_time = chunks
            .by_ref()
            .take_until(self.cx.env.sleep_until(deadline));
        let (received, ended) = exchange::read_up_to(&mut in_time, MAX_HTML_BYTES).await;
        let is_late = in_time.take_result().is_some();
        drop(in_time);
        if is_late || !ended {
            let all = stream::iter([guarded(received.into(), buffer)]).chain(chunks);
            return Ok(exchange::api_response(code, &headers, Body::stream(all)));
        }
        let announced = headers.get(header::CONTENT_LENGTH);
        if !received.is_empty()
            && announced.is_some_and(|length| *length != received.len().to_string())
        {
            return Err(unreachable("the response ended before its Content-Length"));
        }

        let page = if gzipped {
            offload::long_stage().await;
            gunzip(&received).and_then(|page| links.html(&page))
        } else {
            offload::stage_of(received.len()).await;
            links.html(&received)
        };
        if page.is_some() {
            headers.remove(header::CONTENT_ENCODING);
            headers.remove(header::CONTENT_LENGTH);
        }
        let page = guarded(page.unwrap_or(received).into(), buffer);
        Ok(exchange::api_response(code, &headers, Body::full(page)))
    }
}

/// Splits a request's path after the `proxy` segment, without decoding it.
fn split_path(
    Info {
        path, namespace, ..
    }: &Info,
) -> (&str, &str) {
    // /api/v1/namespaces/NAMESPACE/pods/NAME/proxy, or /api/v1/nodes/NAME/proxy
    let segments = if namespace.is_empty() { 5 } else { 7 };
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
