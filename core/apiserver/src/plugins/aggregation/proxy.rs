//! Passes an authorized request on to an aggregated API server.
//!
//! The other server receives the user in the `X-Remote-*` headers. A client's own headers of these
//! names, its token and its headers for impersonation are removed.
//!
//! Source: `k8s.io/kube-aggregator/pkg/apiserver/handler_proxy.go`.

use super::{Aggregator, Backend, DOCUMENT_TIMEOUT};
use crate::{
    dial::{
        exchange::{self, end_to_end_headers, escape, with_query},
        timeouts::until_idle,
    },
    extend::{Context, Input},
    request::{Identity, Request, decode},
    response::ApiResponse,
};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use luthier_object::status::{Result, Status};
use luthier_tunnel::splice;
use std::net::IpAddr;

impl Aggregator {
    /// Returns once the head of the response has arrived. `peer` is the client's address.
    pub(crate) async fn proxy(
        &self,
        cx: &Context,
        backend: &Backend,
        request: &Request,
        peer: Option<IpAddr>,
        input: Input,
    ) -> Result<ApiResponse> {
        let name = backend.name();
        let path = &request.info.path;
        let unavailable = |cause: String| {
            Status::new(
                503,
                "ServiceUnavailable",
                format!("service unavailable: APIService {name}: {cause}"),
            )
        };
        if let Some(fault) = &backend.state().fault {
            return Err(unavailable(fault.clone()));
        }
        // A backend that resolves them would serve another path than the authorized one.
        if decode(path).contains("//")
            || decode(path)
                .split('/')
                .any(|segment| matches!(segment, "." | ".."))
        {
            return Err(Status::bad_request(
                "the path of an aggregated API may not have empty segments, '.' or '..'",
            ));
        }
        let mut headers = end_to_end_headers(&request.headers);
        add_identity(&mut headers, &request.identity)?;
        if let Some(peer) = peer {
            let earlier = request.header("x-forwarded-for");
            headers.remove("x-forwarded-for");
            append(
                &mut headers,
                "x-forwarded-for",
                &earlier.map_or(peer.to_string(), |earlier| format!("{earlier}, {peer}")),
            )?;
        }
        let is_repeatable = input.method.is_safe() && !headers.contains_key(header::UPGRADE);
        let mut outgoing = exchange::request(
            &input.method,
            // Go drops a parameter with a semicolon, which may be the authorized selector.
            &with_query(path, &request.query.raw().replace(';', "%3B")),
            headers,
            input.body.clone(),
        )?;
        if let Some(upgrade) = &input.upgrade {
            outgoing.extensions_mut().insert(upgrade.clone());
        }
        let target = self.target(cx, backend).map_err(unavailable)?;
        let sent = self.dialer.send(cx, &target, outgoing, is_repeatable);
        // Clients read the documents of all groups, so one backend that hangs would delay them all.
        let response = if !request.info.is_resource && path.starts_with("/apis/") {
            cx.env
                .timeout(DOCUMENT_TIMEOUT, sent)
                .await
                .unwrap_or_else(|_| Err(format!("no response within {DOCUMENT_TIMEOUT:?}")))
        } else {
            sent.await
        };
        let mut response = response.map_err(unavailable)?;
        // A client would follow a redirect with its credentials. OpenAPI redirects to its current hash.
        if let Some(location) = response.headers().get(header::LOCATION)
            && response.status().is_redirection()
            && !(path.starts_with("/openapi/")
                && location
                    .as_bytes()
                    .starts_with(format!("{path}?").as_bytes()))
        {
            return Err(Status::new(
                502,
                "",
                format!("APIService {name} responded with a redirect, which is not permitted"),
            ));
        }

        // Any subresource may stream: only its server knows.
        if request.info.verb != "watch" && request.info.subresource.is_empty() {
            response = response.map(|body| until_idle(&cx.env, body, Bytes::new()));
        }
        Ok(exchange::relay(
            &cx.env,
            &input,
            response,
            splice::DELIVERY_TIMEOUT,
        ))
    }
}

fn add_identity(headers: &mut HeaderMap, user: &Identity) -> Result<()> {
    append(headers, "x-remote-user", &user.name)?;
    if !user.uid.is_empty() {
        append(headers, "x-remote-uid", &user.uid)?;
    }
    for group in &user.groups {
        append(headers, "x-remote-group", group)?;
    }
    for (key, values) in &user.extra {
        for value in values {
            append(
                headers,
                &format!("x-remote-extra-{}", escape(key, b"")),
                value,
            )?;
        }
    }
    Ok(())
}

fn append(headers: &mut HeaderMap, name: &str, text: &str) -> Result<()> {
    // The receiver would trim the value, and take " admin" for "admin".
    if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_str(text))
        && text.trim_ascii() == text
        && headers.try_append(name, value).is_ok()
    {
        return Ok(());
    }
    Err(Status::bad_request(format!(
        "{text:?} cannot be sent in the header {name}"
    )))
}
