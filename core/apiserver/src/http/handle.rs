//! The filters of a request, in order: catch panics, parse, authenticate, audit, impersonate,
//! classify, authorize, and route to an aggregated server, a resource or another path.
//!
//! Source: `k8s.io/apiserver/pkg/server/config.go`.

use super::{
    ClientAddress, Router,
    deadline::Deadline,
    execute::{Exchange, catch_panic},
    flow::{Account, Charge},
    metrics::InFlight,
    position::Seen,
    receive, render, span, tunnel, warnings,
};
use crate::{
    plugins::{
        audit::{Origin, Record},
        authentication::{identify, impersonate, proxy::Holder},
        fairness::Ticket,
    },
    registry::Call,
    request::{Identity, Info, Query, Request},
    response::{ApiResponse, Body, Format, Incoming, Media, Offer, erase, websocket},
    revocation::NodeCertificate,
};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{HeaderValue, Method, Response, header, request::Parts};
use luthier_env::Cancel;
use luthier_object::status::{Result, Status};
use rustls::pki_types::CertificateDer;
use std::{net::IpAddr, pin::pin, sync::Arc};
use tracing::Instrument;

/// The maximum number of bytes in the names and values of a request's headers.
pub(super) const MAX_HEADER_BYTES: usize = 64 << 10;

/// A connection or an in-process client.
#[derive(Clone)]
pub(super) struct Peer {
    pub(super) router: Arc<Router>,
    /// The user of an in-process client. Without one, each request is authenticated.
    pub(super) identity: Option<Identity>,
    /// The verified client certificate, in DER.
    pub(super) certificate: Option<Bytes>,
    pub(super) holder: Holder,
    /// `None` in this process.
    pub(super) address: Option<IpAddr>,
    /// Cancelled when long-running responses must end.
    pub(super) closing: Cancel,
}

/// A response, and the account that its unread bytes are charged to.
pub(super) type Handled = (Response<Body>, Option<Arc<Account>>);

/// The results of the filters that a response needs, however the request ends.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) record: Option<Record>,
    pub(super) call: Option<(Arc<Call>, InFlight)>,
    pub(super) is_long_running: bool,
    pub(super) audit_id: Option<HeaderValue>,
    ticket: Option<Ticket>,
    large_head: Option<Charge>,
    account: Option<Arc<Account>>,
}

impl Peer {
    /// Records the client's certificate chain from the TLS handshake.
    pub(super) fn set_certificates(&mut self, chain: &[CertificateDer<'_>]) {
        if let Some(proxies) = self.router.proxies() {
            self.holder = proxies.classify(&self.router.cx.env, chain);
        }
        let leaf = chain
            .first()
            .filter(|_| matches!(self.holder, Holder::User));
        self.certificate = leaf.map(|leaf| Bytes::copy_from_slice(leaf));
    }

    /// Accepts a chain that the listener's CAs reject, if it is that of the host's front proxy.
    /// Returns the signal at which that trust ends, and with it the connection.
    pub(super) fn accept_host_proxy(&mut self, chain: &[CertificateDer<'_>]) -> Option<Cancel> {
        let proxies = self.router.settings.host_proxies.as_ref()?.current();
        let holder = proxies.classify(&self.router.cx.env, chain);
        if !matches!(holder, Holder::Proxy(_)) {
            return None;
        }
        self.holder = holder;
        Some(proxies.replaced.clone())
    }

    pub(super) fn handle<B>(
        self: Arc<Self>,
        request: http::Request<B>,
    ) -> BoxFuture<'static, Handled>
    where
        B: http_body::Body<Data = Bytes, Error: Into<tower::BoxError>> + Send + 'static,
    {
        let (head, body) = request.into_parts();
        let span = span::of_request(&head);
        self.respond(head, (!body.is_end_stream()).then(|| erase(body)))
            .instrument(span)
            .boxed()
    }

    async fn respond(self: Arc<Self>, mut head: Parts, mut body: Option<Incoming>) -> Handled {
        let accept = head.headers.get(header::ACCEPT).cloned();
        let mut progress = Progress::default();
        let done = catch_panic(pin!(self.filter(&mut head, &mut body, &mut progress))).await;
        if let Some(unread) =
            body.filter(|_| self.address.is_some() && head.version < http::Version::HTTP_2)
        {
            receive::abandon(&self.router.cx.env, unread);
        }
        if let (Err(_), Some(record)) = (&done, &progress.record) {
            record.panicked();
        }
        let (mut response, account) = progress.finish(done.and_then(|done| done), accept);
        if head.method == Method::HEAD {
            *response.body_mut() = Body::full(Bytes::new());
        }
        tracing::debug!(code = response.status().as_u16(), "responding");
        (response, account)
    }

    async fn filter(
        &self,
        head: &mut Parts,
        body: &mut Option<Incoming>,
        progress: &mut Progress,
    ) -> Result<ApiResponse> {
        let Router {
            cx, settings, flow, ..
        } = &*self.router;
        if cx.closing.is_cancelled() {
            return Err(Status::new(
                503,
                "ServiceUnavailable",
                "the API server has stopped",
            ));
        }
        let deadline = Deadline::longest(cx.env.now());
        check_headers(head)?;
        let query = Query::parse(head.uri.query().unwrap_or(""));
        let info = Info::new(&head.method, &head.uri, &query);
        let identity = deadline
            .run(&cx.env, pin!(self.authenticate(head, &info, progress)))
            .await;
        let identity = identity.ok_or_else(|| deadline.exceeded())??;
        let seen = Seen::take(&mut head.headers, &identity);
        if let Some(seen) = &seen {
            seen.admit(&cx.storage).await?;
        }
        websocket::remove_token(&mut head.headers);
        let account = flow.account_at(&identity, self.client_address(head));
        progress.large_head = receive::charge_head(&account, head)?;
        // A probe may share its address with any other client, and its response is short.
        let is_probe = head.uri.query().is_none()
            && matches!(head.uri.path(), "/livez" | "/readyz" | "/healthz");
        if !is_probe {
            account.check_unread()?;
        }
        if info.path == luthier_tunnel::handshake::PATH {
            let accept = tunnel::accept(self, head, info, &identity);
            let response = deadline.run(&cx.env, accept).await;
            return response.ok_or_else(|| deadline.exceeded())?;
        }

        let request = Request::new(identity, info, query, std::mem::take(&mut head.headers));
        if let Some(record) = &progress.record {
            record.follow(&request);
        }
        let ticket = settings.fairness.classify(cx, &request, deadline.start);
        (progress.ticket, progress.account) = (Some(ticket.clone()), Some(account.clone()));
        let result = Exchange {
            peer: self,
            cx,
            head,
            body,
            progress,
            deadline,
            ticket,
            account,
            seats: None,
        }
        .run(request)
        .await;
        match seen {
            Some(seen) => seen.stamp(&cx.storage, result),
            None => result,
        }
    }

    /// Returns the address of the connection, or of the client that an in-process caller acts for.
    pub(super) fn client_address(&self, head: &Parts) -> Option<IpAddr> {
        self.address
            .or_else(|| Some(head.extensions.get::<ClientAddress>()?.0))
    }

    /// Returns the user whose credentials a request has.
    pub(super) async fn identify(&self, head: &Parts, info: &Info) -> Result<Identity> {
        let user = self.read_credentials(head, info).await?;
        if let Some(certificate) = NodeCertificate::of(&user) {
            let storage = &self.router.cx.storage;
            if info.is_resource {
                certificate.confirm(storage).await?;
            } else {
                // Health checks and tunnels have to work while the store does not.
                certificate.check(&storage.view())?;
            }
        }
        Ok(user)
    }

    async fn read_credentials(&self, head: &Parts, info: &Info) -> Result<Identity> {
        if let Some(identity) = &self.identity {
            return Ok(identity.clone());
        }
        if !matches!(self.holder, Holder::User) {
            return Box::pin(self.identify_proxied(head, info)).await;
        }

        let Router { cx, settings, .. } = &*self.router;
        let certificate = self.certificate.as_deref();
        identify(
            cx,
            &settings.authenticator,
            &head.headers,
            certificate,
            &info.path,
        )
        .await
    }

    /// Authenticates by a proxy's headers, or else by a token. A client that has shown a certificate
    /// is never anonymous.
    async fn identify_proxied(&self, head: &Parts, info: &Info) -> Result<Identity> {
        let (Router { cx, settings, .. }, headers) = (&*self.router, &head.headers);
        if let Some(proxies) = self.router.proxies()
            && let Some(user) = proxies.identify(&cx.env, self.holder, headers)
        {
            return Ok(user);
        }
        match identify(cx, &settings.authenticator, headers, None, &info.path).await? {
            user if user == Identity::anonymous() => Err(Status::unauthorized()),
            user => Ok(user),
        }
    }

    /// Returns the user that a request acts as, and begins its audit record.
    async fn authenticate(
        &self,
        head: &Parts,
        info: &Info,
        progress: &mut Progress,
    ) -> Result<Identity> {
        let (Router { cx, settings, .. }, headers) = (&*self.router, &head.headers);
        let user = self.identify(head, info).await;
        if let Some(auditor) = &settings.auditor {
            let id = auditor.id(headers);
            progress.record = auditor.begin(
                Origin {
                    id: &id,
                    uri: &head.uri,
                    headers,
                    peer: self.client_address(head),
                },
                user.as_ref().ok(),
                info,
            );
            progress.audit_id = HeaderValue::try_from(id).ok();
        }
        let user = user?;
        let other = impersonate(cx, &settings.authenticator, &user, info, headers).await?;
        if let (Some(record), Some(other)) = (&progress.record, &other) {
            record.impersonated(other);
        }
        Ok(other.unwrap_or(user))
    }
}

impl Progress {
    fn finish(self, result: Result<ApiResponse>, accept: Option<HeaderValue>) -> Handled {
        let mut response = result.unwrap_or_else(|status| {
            if let Some(record) = &self.record {
                record.failed(&status);
            }
            error_response(
                status,
                accept.as_ref().and_then(|accept| accept.to_str().ok()),
            )
        });
        if let Some(charge) = self.large_head {
            response.body.attach(charge);
        }
        if let Some((call, mut measured)) = self.call {
            measured.code = response.code;
            response.body.attach(measured);
            warnings::add(&mut response, &call.request.warnings());
        }
        if let Some(record) = &self.record {
            response = record.respond(response, self.is_long_running);
        }
        let mut response = Response::from(response);
        if let Some(ticket) = &self.ticket {
            ticket.add_headers(response.headers_mut());
        }
        if let Some(id) = self.audit_id {
            response.headers_mut().insert("audit-id", id);
        }
        (response, self.account)
    }
}

/// Bounds the headers, and adds the Host that HTTP/2 has in the URI.
pub(super) fn check_headers(head: &mut Parts) -> Result<()> {
    let bytes: usize = head
        .headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    if bytes > MAX_HEADER_BYTES {
        let message = format!("the headers have {bytes} bytes, limit is {MAX_HEADER_BYTES}");
        return Err(Status::new(431, "RequestEntityTooLarge", message));
    }
    if let Some(authority) = head.uri.authority()
        && let Ok(host) = HeaderValue::from_str(authority.as_str())
    {
        head.headers.entry(header::HOST).or_insert(host);
    }
    Ok(())
}

/// Encodes an error in a media type that the client accepts, or else as JSON.
fn error_response(status: Status, accept: Option<&str>) -> ApiResponse {
    let mut response = ApiResponse::status(status);
    if let Ok(Format { media, .. }) = Format::choose(accept, false, Offer::DOCUMENT)
        && media != Media::Json
        && let Some(json) = response.body.whole()
        && let Some(kind) = luthier_object::kinds::BUILTIN.iter().next()
        && let Ok(bytes) = render::encode(media, kind, json.to_vec())
    {
        (response.media, response.body) = (media.name(), Body::full(bytes));
    }
    response
}
