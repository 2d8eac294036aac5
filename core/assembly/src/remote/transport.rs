//! The connections of a client: TCP with keep-alives, an optional proxy, and TLS.

use super::tls;
use http::Uri;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::{
        legacy::{
            self,
            connect::{
                Connect, HttpConnector,
                proxy::{SocksV5, Tunnel},
            },
        },
        proxy::matcher::Matcher,
    },
    rt::{TokioExecutor, TokioTimer},
};
use kube::{
    Client, Config, Error,
    client::{Body, ConfigExt, RustlsTlsError},
};
use std::time::Duration;
use tokio_rustls::rustls::{ClientConfig, pki_types::ServerName};
use tower::{BoxError, ServiceBuilder};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// A connection ends when data or keep-alive probes stay unacknowledged for this long.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(25);
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a client that sends each request once, without a time limit.
pub(super) fn client(config: &Config) -> Result<Client, Error> {
    let name = config.tls_server_name.clone().map(ServerName::try_from);
    let tls = Tls {
        config: tls::client_config(config)?,
        name: (name.transpose())
            .map_err(|e| Error::RustlsTls(RustlsTlsError::InvalidServerName(e)))?,
    };
    let Some(url) = proxy_url(config, |name| std::env::var(name).ok()) else {
        return over(config, tls.over(tcp()));
    };
    let unsupported = || Error::ProxyProtocolUnsupported {
        proxy_url: Box::new(url.clone()),
    };
    // The matcher only separates and decodes the credentials: it exempts no host.
    #[allow(deprecated, reason = "its successors need hyper-util 0.1.23")]
    let matcher = Matcher::builder().all(url.to_string()).build();
    let proxy = matcher.intercept(&config.cluster_url);
    let proxy = proxy.ok_or_else(unsupported)?;
    let address: Uri = proxy.uri().clone();
    match address.scheme_str() {
        Some("http" | "https") => {
            let mut tunnel = Tunnel::new(address, tls.over(tcp()));
            if let Some(credentials) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            over(config, tls.over(tunnel))
        }
        Some("socks5" | "socks5h") => {
            let mut socks = SocksV5::new(address, tcp());
            if let Some((user, password)) = proxy.raw_auth() {
                socks = socks.with_auth(user.to_owned(), password.to_owned());
            }
            over(config, tls.over(socks))
        }
        _ => Err(unsupported()),
    }
}

/// Returns the proxy of `config`, unless kube took it from the environment for a server on this
/// machine. Go's `httpproxy`, and so kubectl, never applies those variables to loopback.
fn proxy_url(config: &Config, variable: impl Fn(&str) -> Option<String>) -> Option<&Uri> {
    let proxy = config.proxy_url.as_ref()?;
    let host = config.cluster_url.host().unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    let is_local = host == "localhost" || address.is_ok_and(|ip| ip.to_canonical().is_loopback());

    let mut inherited = ["HTTPS_PROXY", "https_proxy"]
        .into_iter()
        .filter_map(variable);
    let is_exempt = is_local && inherited.any(|value| *proxy == *value);
    (!is_exempt).then_some(proxy)
}

struct Tls {
    config: ClientConfig,
    /// The name to verify in place of the URL's host.
    name: Option<ServerName<'static>>,
}

impl Tls {
    /// Adds TLS to the connections of `inner` whose URL is `https`.
    fn over<C>(&self, inner: C) -> HttpsConnector<C> {
        let builder = HttpsConnectorBuilder::new().with_tls_config(self.config.clone());
        let mut builder = builder.https_or_http();
        if let Some(name) = self.name.clone() {
            builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
        }
        builder.enable_http1().wrap_connector(inner)
    }
}

fn tcp() -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_keepalive(Some(KEEPALIVE_IDLE));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    let probes = (DEAD_PEER_TIMEOUT - KEEPALIVE_IDLE).as_secs() / KEEPALIVE_INTERVAL.as_secs();
    tcp.set_keepalive_retries(Some(probes as u32));
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT));
    tcp
}

fn over(
    config: &Config,
    connector: impl Connect + Clone + Send + Sync + 'static,
) -> Result<Client, Error> {
    let http = legacy::Builder::new(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(POOL_IDLE_TIMEOUT)
        .build::<_, Body>(connector);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(http);
    Ok(Client::new(service, &config.default_namespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_proxy_is_not_used_for_loopback_and_an_explicit_one_is() {
        let is_proxied = |server: &str, proxy: &str| {
            let mut config = Config::new(server.parse().unwrap());
            config.proxy_url = Some(proxy.parse().unwrap());
            proxy_url(&config, |_| Some("http://inherited.test:3128".into())).is_some()
        };
        for local in [
            "https://127.0.0.1:6443",
            "https://[::1]",
            "https://[::ffff:127.0.0.1]",
            "https://localhost",
        ] {
            assert!(!is_proxied(local, "http://inherited.test:3128"), "{local}");
            assert!(is_proxied(local, "socks5://explicit.test"), "{local}");
        }
        assert!(is_proxied("https://api.test", "http://inherited.test:3128"));
    }
}
