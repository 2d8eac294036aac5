//! Outgoing connections: to webhooks, aggregated API servers, kubelets and proxied applications.

mod endpoints;
pub(crate) mod exchange;
mod local;
pub mod nodes;
mod owner;
mod pool;
mod target;
pub(crate) mod timeouts;
mod tls;
pub(crate) mod tunnels;

pub(crate) use endpoints::{Address, Unresolved, is_global, ready_endpoints};
pub use local::LocalServices;
pub(crate) use owner::Owner;
pub(crate) use target::Target;
pub(crate) use tls::{check_authorities, read_bundle};

use crate::{extend::Context, loopback::LoopbackPolicy, response::Incoming};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use luthier_env::error_chain;
use luthier_object::limits::abridged;
use luthier_outbound::{Proxies, Proxy, Redirects};
use nodes::{NodeAddress, NodeDialer, NodeStream};
use pool::{Pool, Route};
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use target::Chooser;
use tokio::net::TcpStream;
use tunnels::Tunnels;

/// The time for a TCP connection and its TLS handshake together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of a Service's endpoints that one request tries to connect to.
const MAX_ENDPOINT_ATTEMPTS: usize = 3;
/// The number of times that a POST is repeated for `Retry-After`, as in client-go.
const MAX_RETRIES: usize = 10;
/// The part of an error response that is quoted.
const MAX_QUOTED_BYTES: usize = 1 << 10;

/// The targets that a [`Dialer`] may reach.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub(crate) local: LocalServices,
    pub(crate) nodes: Option<Arc<dyn NodeDialer>>,
    /// Like `nodes`, but it uses no tunnel and has no time limit.
    pub(crate) direct_nodes: Option<Arc<dyn NodeDialer>>,
    pub(crate) tunnels: Arc<Tunnels>,
    /// Whether endpoints may have loopback addresses.
    pub(crate) loopback: LoopbackPolicy,
    /// Whether sockets may be opened to pods, Services and nodes.
    pub(crate) pod_proxy: bool,
    /// The proxies for URLs. Services, pods and nodes are never dialed through one.
    pub(crate) proxies: Proxies,
}

/// An HTTP/1.1 client with pooled connections.
#[derive(Debug, Default)]
pub(crate) struct Dialer {
    pub(crate) settings: Settings,
    pool: Pool,
    configs: tls::Configs,
}

impl Dialer {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }

    /// Posts JSON, and returns the body of a 2xx response. The target may receive the request twice
    /// if it closes a pooled connection. Redirects are followed, and a 429 or 5xx with
    /// `Retry-After` is retried, within `timeout`. The error names the URL and the cause.
    pub(crate) fn post<'a>(
        &'a self,
        cx: &'a Context,
        target: &'a Target,
        json: Bytes,
        timeout: Duration,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<Bytes, String>> {
        self.fetch(cx, target, Some(json), timeout, max_bytes)
            .boxed()
    }

    /// Gets JSON, like [`post`](Self::post).
    pub(crate) fn get<'a>(
        &'a self,
        cx: &'a Context,
        target: &'a Target,
        timeout: Duration,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<Bytes, String>> {
        self.fetch(cx, target, None, timeout, max_bytes).boxed()
    }

    async fn fetch(
        &self,
        cx: &Context,
        target: &Target,
        json: Option<Bytes>,
        timeout: Duration,
        max_bytes: usize,
    ) -> Result<Bytes, String> {
        let (method, verb) = match json {
            Some(_) => (Method::POST, "Post"),
            None => (Method::GET, "Get"),
        };
        let work = async {
            let mut retries = 0;
            let response = loop {
                let response = self.follow(cx, target, &method, json.as_ref()).await?;
                let may_retry = method == Method::POST && retries < MAX_RETRIES;
                let Some(delay) = retry_delay(&response).filter(|_| may_retry) else {
                    break response;
                };
                drop(response);
                retries += 1;
                cx.env.sleep(delay).await;
            };
            let code = response.status();
            if code.is_success() {
                return read_body(response.into_body(), max_bytes).await;
            }
            if target.is_confidential {
                return Err(format!("the server responded with {code}"));
            }
            let mut chunks = Box::pin(exchange::chunks(response.into_body()));
            let (text, _) = exchange::read_up_to(&mut chunks, MAX_QUOTED_BYTES).await;
            let text = String::from_utf8_lossy(&text);
            Err(format!(
                "the server responded with {code}: {:?}",
                abridged(text.trim(), MAX_QUOTED_BYTES)
            ))
        };
        // Clients match on Go's text for a timeout.
        let done = cx.env.timeout(timeout, work).await;
        let done = done.unwrap_or_else(|_| Err("context deadline exceeded".into()));
        done.map_err(|cause| format!("{verb} \"{target}\": {cause}"))
    }

    /// Sends a request, and returns the first response that is no redirect.
    async fn follow(
        &self,
        cx: &Context,
        first: &Target,
        method: &Method,
        json: Option<&Bytes>,
    ) -> Result<Response<Incoming>, String> {
        let request = json_request(method, first, json)?;
        let mut response = self.send(cx, first, request, true).await?;
        if !first.follows_redirects || !response.status().is_redirection() {
            return Ok(response);
        }

        let mut course = Redirects::new(method.clone(), first.uri()?);
        loop {
            let followed = course.follow(response.status(), response.headers());
            if !followed.map_err(|error| error.to_string())? {
                return Ok(response);
            }
            let next = first.redirected(&course)?;
            let json = json.filter(|_| course.keeps_body());
            let request = json_request(course.method(), &next, json)?;
            response = self.send(cx, &next, request, true).await.map_err(|cause| {
                let host = target::authority(&next.host, next.port);
                format!("after a redirect to {host}: {cause}")
            })?;
        }
    }

    /// Sends a request to the host of `target`, and returns the head of the response, also of a
    /// redirect. The caller bounds the time. A request that `is_repeatable` is sent again if a pooled
    /// connection breaks.
    pub(crate) async fn send(
        &self,
        cx: &Context,
        target: &Target,
        mut request: Request<Full<Bytes>>,
        is_repeatable: bool,
    ) -> Result<Response<Incoming>, String> {
        target.add_headers(request.headers_mut())?;
        if let Some(service) = self.settings.local.find(target) {
            return local::call(&service, request).await;
        }
        if let Some(connecting) = self.settings.local.connect(target) {
            return Box::pin(self.send_over(cx, target, connecting, request)).await;
        }
        let proxy = self.proxy_for(target)?;
        if let Some(proxy) = &proxy
            && let url = target.uri()?
            && proxy.forwards(&url)
        {
            proxy.authorize(request.headers_mut());
            *request.uri_mut() = url;
        }
        let mut addresses = self.resolve(cx, target).map_err(|why| why.message)?;
        let first = cx.draw(addresses.len() as u64);
        addresses.rotate_left(first as usize);
        let broken = |error: hyper::Error| error_chain(&error);
        let mut failure = String::new();
        for Address { host, port, owner } in addresses.into_iter().take(MAX_ENDPOINT_ATTEMPTS) {
            let route = Route {
                host,
                port,
                owner,
                chooser: target.chooser,
                proxy: proxy.clone(),
                tls: target.tls.clone(),
            };
            if let Some(mut sender) = self.pool.take(&route, cx.env.now()) {
                match sender.try_send_request(request.clone()).await {
                    Ok(response) => {
                        self.pool.put(route, sender, cx.env.now());
                        return Ok(response.map(crate::response::erase));
                    }
                    Err(error) if is_repeatable || error.message().is_some() => {}
                    Err(error) => return Err(broken(error.into_error())),
                }
            }
            match self.connect(cx, &route).await {
                Ok(stream) => {
                    let mut sender = exchange::handshake(&cx.env, stream).await.map_err(broken)?;
                    let response = sender.send_request(request).await.map_err(broken)?;
                    self.pool.put(route, sender, cx.env.now());
                    return Ok(response.map(crate::response::erase));
                }
                Err(cause) => failure = cause,
            }
        }
        Err(failure)
    }

    /// Sends a request over a connection that serves no other.
    async fn send_over(
        &self,
        cx: &Context,
        target: &Target,
        connecting: local::Connecting,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, String> {
        let name = target::authority(&target.host, target.port);
        let connected = connecting.await;
        let mut stream = connected.map_err(|error| format!("dial tcp {name}: {error}"))?;
        if let Some(options) = &target.tls {
            let config = self.configs.get(&cx.env, options)?;
            stream = tls::connect(options, config, stream).await?;
        }

        let broken = |error: hyper::Error| error_chain(&error);
        let mut sender = exchange::handshake(&cx.env, stream).await.map_err(broken)?;
        let response = sender.send_request(request).await.map_err(broken)?;
        Ok(response.map(crate::response::erase))
    }

    /// Returns the proxy for `target`. A proxy resolves names itself, so none is used for a host
    /// whose addresses must be checked.
    fn proxy_for(&self, target: &Target) -> Result<Option<Proxy>, String> {
        if target.chooser != Chooser::Administrator {
            return Ok(None);
        }
        if target.proxy.is_some() {
            return Ok(target.proxy.clone());
        }
        let selected = self.settings.proxies.select(&target.uri()?);
        selected.map_err(|error| error.to_string())
    }

    /// Returns whether `target` is served in this process.
    pub(crate) fn is_local(&self, target: &Target) -> bool {
        let local = &self.settings.local;
        local.find(target).is_some() || local.connect(target).is_some()
    }

    /// Connects to an application behind a proxy. As in Kubernetes, its certificate is not verified:
    /// it comes from no authority that the server knows.
    pub(crate) async fn connect_application(
        &self,
        cx: &Context,
        owner: Owner,
        address: SocketAddr,
        is_tls: bool,
    ) -> Result<NodeStream, String> {
        if !self.settings.pod_proxy {
            return Err(
                "pods of this cluster are simulated and cannot be proxied to; use port-forward"
                    .into(),
            );
        }
        let host = address.ip().to_string();
        let tls = is_tls.then(|| tls::Options {
            is_unverified: true,
            ..tls::Options::new(&host)
        });
        self.connect(
            cx,
            &Route {
                host,
                port: address.port(),
                owner: Some(owner),
                chooser: Chooser::Tenant,
                proxy: None,
                tls,
            },
        )
        .await
    }

    async fn connect(&self, cx: &Context, route: &Route) -> Result<NodeStream, String> {
        let env = &cx.env;
        let name = target::authority(&route.host, route.port);
        let work = async {
            let config = route
                .tls
                .as_ref()
                .map(|tls| self.configs.get(env, tls))
                .transpose()?;
            let stream: NodeStream = match &route.proxy {
                Some(proxy) => {
                    let scheme = if route.tls.is_some() { "https" } else { "http" };
                    let url = Target::url(&format!("{scheme}://{name}"))?.uri()?;
                    let connected = proxy.connect(&url).await;
                    Box::new(connected.map_err(|error| error.to_string())?)
                }
                None => self.connect_plain(cx, route).await.map_err(|error| {
                    format!("dial tcp {name}: {}", error.to_string().to_lowercase())
                })?,
            };
            match route.tls.as_ref().zip(config) {
                Some((options, config)) => tls::connect(options, config, stream).await,
                None => Ok(stream),
            }
        };
        let done = env.timeout(CONNECT_TIMEOUT, Box::pin(work)).await;
        done.unwrap_or_else(|_| Err(format!("dial tcp {name}: timeout")))
    }

    /// Connects without TLS, through the tunnel of the owner's node if that has one.
    async fn connect_plain(&self, cx: &Context, route: &Route) -> std::io::Result<NodeStream> {
        let owned = route.owner.as_ref().zip(route.host.parse::<IpAddr>().ok());
        let place =
            |(owner, ip): (&Owner, IpAddr)| owner.place(&cx.view(), (ip, route.port).into());
        let directly = || self.connect_directly(route).boxed();
        let Some(to) = owned.and_then(place) else {
            return directly().await;
        };

        let confirm = || self.excludes_other_machines(cx, route, &to.node).boxed();
        let tunnels = &self.settings.tunnels;
        tunnels.dial(&cx.env, &to, &confirm, &directly).await
    }

    /// Returns whether a direct connection is safe from reaching another machine than `node`: its
    /// peer will be verified, or the kubelet at that address has the node's certificate.
    async fn excludes_other_machines(&self, cx: &Context, route: &Route, node: &str) -> bool {
        if route.tls.as_ref().is_some_and(|tls| !tls.is_unverified) {
            return true;
        }
        let Some(kubelets) = &self.settings.direct_nodes else {
            return false;
        };
        let found = cx.view().get("", "nodes", "", node).cloned();
        let Some(mut kubelet) = found.map(|node| NodeAddress::in_view(&cx.view(), &node.tree()))
        else {
            return false;
        };

        kubelet.hosts = vec![route.host.clone()];
        kubelet.bound_ip = None;
        kubelets.dial(&kubelet).await.is_ok()
    }

    async fn connect_directly(&self, route: &Route) -> std::io::Result<NodeStream> {
        let found = tokio::net::lookup_host((&*route.host, route.port)).await?;
        let addresses =
            Vec::from_iter(found.filter(|at| self.settings.allows(route.chooser, at.ip())));
        if addresses.is_empty() {
            return Err(std::io::Error::other("address not allowed"));
        }

        // A host name is that of a URL or an ExternalName, and so outside the cluster.
        let is_in_cluster =
            route.chooser != Chooser::Administrator && route.host.parse::<IpAddr>().is_ok();
        if is_in_cluster
            && let Some(nodes) = &self.settings.nodes
            && let Some(dialed) = nodes.dial_pod(addresses[0]).await
        {
            return dialed;
        }

        let stream = TcpStream::connect(&addresses[..]).await?;
        timeouts::configure(&stream)?;
        Ok(Box::new(stream))
    }
}

impl Settings {
    fn allows(&self, chooser: Chooser, ip: IpAddr) -> bool {
        match chooser {
            Chooser::Administrator => true,
            // An ExternalName can resolve to anything. `localhost` is usual in development.
            Chooser::Tenant => is_global(ip) || ip.is_loopback(),
            // It reaches only what an endpoint of its Service could name.
            Chooser::TenantsServer => {
                self.pod_proxy && (is_global(ip) || self.loopback.is_allowed() && ip.is_loopback())
            }
        }
    }
}

fn json_request(
    method: &Method,
    target: &Target,
    json: Option<&Bytes>,
) -> Result<Request<Full<Bytes>>, String> {
    let mut headers = HeaderMap::new();
    headers.insert(
        header::ACCEPT,
        HeaderValue::from_static("application/json, */*"),
    );
    headers.insert(
        header::USER_AGENT,
        HeaderValue::from_static("kube-apiserver"),
    );
    if json.is_some() {
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );
    }
    let body = json.cloned().unwrap_or_default();
    exchange::request(method, &target.path, headers, body).map_err(|status| status.message)
}

/// Returns the `Retry-After` of a 429 or 5xx. As in client-go, a date does not count.
fn retry_delay(response: &Response<Incoming>) -> Option<Duration> {
    let code = response.status();
    let text = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?;
    let delay = Duration::from_secs(text.parse::<u32>().ok()?.into());
    (code == StatusCode::TOO_MANY_REQUESTS || code.is_server_error()).then_some(delay)
}

/// Reads a whole body of at most `max_bytes`.
pub(crate) async fn read_body(mut body: Incoming, max_bytes: usize) -> Result<Bytes, String> {
    let mut all = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|error| format!("the response broke off: {}", error_chain(&*error)))?;
        let data = frame.into_data().unwrap_or_default();
        if all.len() + data.len() > max_bytes {
            return Err(format!(
                "the response is too large: limit is {max_bytes} bytes"
            ));
        }
        all.extend_from_slice(&data);
    }
    Ok(all.into())
}
