//! Connections through one proxy, of the kinds that Go's `http.Transport` supports.

use crate::{Error, Http1, Stream};
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, header};
use hyper_util::{
    client::legacy::connect::{HttpConnector, proxy::SocksV5},
    rt::TokioIo,
};
use luthier_env::error_chain;
use luthier_macros::compiled_once;
use luthier_pki::{Trust, explain_tls_error};
use std::{
    fmt, io,
    sync::{Arc, OnceLock},
};
use tokio_rustls::{
    TlsConnector,
    rustls::{ClientConfig, pki_types::ServerName},
};
use tower::{BoxError, ServiceExt};

/// An HTTP, HTTPS or SOCKS 5 proxy. It displays as its URL without the credentials.
///
/// The proxy resolves the names of servers. The certificate of an HTTPS proxy must come from a CA
/// of the system.
#[derive(Clone)]
pub struct Proxy(Arc<Settings>);

struct Settings {
    /// The scheme, host and port.
    url: Uri,
    credentials: Option<(String, String)>,
    /// Made at the first use, because it reads all of the system's CAs.
    tls: OnceLock<Arc<ClientConfig>>,
}

impl Proxy {
    /// Reads a URL, whose scheme defaults to `http`. `setting` names its source in the error.
    ///
    /// # Errors
    /// [`Error::InvalidProxy`].
    pub fn parse(text: &str, setting: &'static str) -> Result<Self, Error> {
        let (scheme, rest) = text
            .trim()
            .split_once("://")
            .unwrap_or(("http", text.trim()));
        let scheme = scheme.to_ascii_lowercase();
        let default_port = match &*scheme {
            "http" => 80,
            "https" => 443,
            "socks5" | "socks5h" => 1080,
            _ => return Err(Error::InvalidProxy(setting)),
        };
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let (user, address) = match authority.rsplit_once('@') {
            Some((user, address)) => (Some(user), address),
            None => (None, authority),
        };
        let url = crate::redirect::parse(&format!("http://{address}")).and_then(|url| {
            let port = url.port_u16().unwrap_or(default_port);
            format!("{scheme}://{}:{port}", url.host()?).parse().ok()
        });
        let credentials = user.map(|user| {
            let (name, password) = user.split_once(':').unwrap_or((user, ""));
            (unescape(name), unescape(password))
        });
        Ok(Self(Arc::new(Settings {
            url: url.ok_or(Error::InvalidProxy(setting))?,
            credentials,
            tls: OnceLock::new(),
        })))
    }

    /// Returns whether the proxy reads the requests for `url`, and does not tunnel them. Each then
    /// needs its absolute URL as its target, and [`authorize`](Self::authorize).
    pub fn forwards(&self, url: &Uri) -> bool {
        !self.is_socks() && url.scheme_str() == Some("http")
    }

    /// Adds the proxy's credentials to a request that it [forwards](Self::forwards).
    pub fn authorize(&self, headers: &mut HeaderMap) {
        let value = self.basic_credentials().map(HeaderValue::try_from);
        if let Some(Ok(mut value)) = value {
            value.set_sensitive(true);
            headers.insert(header::PROXY_AUTHORIZATION, value);
        }
    }

    /// Opens a connection for requests to `url`.
    ///
    /// # Errors
    /// If the proxy cannot be reached, or refuses. The message names it and the whole cause.
    #[compiled_once]
    pub async fn connect(&self, url: &Uri) -> io::Result<Stream> {
        self.open(url).await.map_err(|error| {
            let cause = explain_tls_error(&*error).unwrap_or_else(|| error_chain(&*error));
            io::Error::other(format!("proxy {self}: {cause}"))
        })
    }

    async fn open(&self, url: &Uri) -> Result<Stream, BoxError> {
        let target = format!("{}:{}", url.host().unwrap_or_default(), port(url));
        if self.is_socks() {
            let mut socks = SocksV5::new(self.0.url.clone(), tcp());
            if let Some((user, password)) = self.0.credentials.clone() {
                socks = socks.with_auth(user, password);
            }
            let target: Uri = format!("http://{target}").parse()?;
            return Ok(Stream::new(socks.oneshot(target).await?.into_inner()));
        }

        let socket = tcp().oneshot(self.0.url.clone()).await?.into_inner();
        let mut stream = if self.0.url.scheme_str() == Some("https") {
            let name = ServerName::try_from(bare_host(&self.0.url))?;
            Stream::new(
                TlsConnector::from(self.tls()?)
                    .connect(name, socket)
                    .await?,
            )
        } else {
            Stream::new(socket)
        };
        if self.forwards(url) {
            stream.is_forwarded = true;
            return Ok(stream);
        }
        self.tunnel(stream, &target).await
    }

    /// Sends `CONNECT`. hyper-util's tunnel would not report the status of a refusal.
    async fn tunnel(&self, stream: Stream, target: &str) -> Result<Stream, BoxError> {
        let request = Request::connect(target).header(header::HOST, target);
        let mut request = request.body(String::new())?;
        self.authorize(request.headers_mut());

        let exchange = Http1::exchange(stream, request, |response| async move {
            (response.status(), hyper::upgrade::on(response).await)
        });
        match exchange.await {
            Ok((StatusCode::OK, tunnel)) => Ok(Stream::new(TokioIo::new(tunnel?))),
            Ok((status, _)) => Err(format!("CONNECT {target} was refused with {status}").into()),
            Err(error) if error.is_parse() => Err("its response to CONNECT is not HTTP".into()),
            Err(error) => Err(format!("no response to CONNECT: {}", error_chain(&error)).into()),
        }
    }

    fn tls(&self) -> luthier_pki::Result<Arc<ClientConfig>> {
        if let Some(config) = self.0.tls.get() {
            return Ok(config.clone());
        }
        let config = Arc::new(Trust::System.client_config(None)?);
        Ok(self.0.tls.get_or_init(|| config).clone())
    }

    fn is_socks(&self) -> bool {
        matches!(self.0.url.scheme_str(), Some("socks5" | "socks5h"))
    }

    fn basic_credentials(&self) -> Option<String> {
        let (user, password) = self.0.credentials.as_ref()?;
        Some(format!(
            "Basic {}",
            STANDARD.encode(format!("{user}:{password}"))
        ))
    }
}

impl PartialEq for Proxy {
    fn eq(&self, other: &Self) -> bool {
        self.0.url == other.0.url && self.0.credentials == other.0.credentials
    }
}

impl Eq for Proxy {}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.url.to_string().trim_end_matches('/'))
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proxy({self})")
    }
}

// The only shared state is a cache, which a panic leaves either empty or complete.
impl std::panic::UnwindSafe for Proxy {}
impl std::panic::RefUnwindSafe for Proxy {}

pub(crate) fn tcp() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector
}

/// Returns the host in lower case, without the brackets of an IPv6 address.
pub(crate) fn bare_host(url: &Uri) -> String {
    let host = url.host().unwrap_or_default();
    host.trim_matches(['[', ']']).to_ascii_lowercase()
}

pub(crate) fn port(url: &Uri) -> u16 {
    let is_tls = url.scheme_str() == Some("https");
    url.port_u16().unwrap_or(if is_tls { 443 } else { 80 })
}

/// Decodes percent escapes.
fn unescape(text: &str) -> String {
    // Outside a form, these characters stand for themselves.
    let text = text.replace('+', "%2B").replace('&', "%26");
    let pair = format!("={text}");
    let mut pairs = form_urlencoded::parse(pair.as_bytes());
    pairs.next().unwrap_or_default().1.into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    #[test]
    fn url_gets_its_defaults_and_never_shows_its_password() {
        for (text, shown) in [
            ("proxy.test", Some("http://proxy.test:80")),
            ("ann:p@ss@[fd00::1]:3128", Some("http://[fd00::1]:3128")),
            ("HTTPS://proxy.test/", Some("https://proxy.test:443")),
            (
                "socks5://ann:secret@10.0.0.1",
                Some("socks5://10.0.0.1:1080"),
            ),
            ("ftp://proxy.test", None),
            ("http://proxy.test:port", None),
            ("http://", None),
        ] {
            let parsed = Proxy::parse(text, "proxy-url").map(|proxy| proxy.to_string());
            assert_eq!(parsed.as_deref().ok(), shown, "{text}");
        }
    }

    /// Connects to `url` through a proxy that expects and answers each of `exchanges` in turn.
    /// Returns what can then be read from the stream, or the error.
    async fn through(prefix: &str, url: &str, exchanges: &[(&[u8], &[u8])]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let proxy = Proxy::parse(&format!("{prefix}{address}"), "proxy-url").unwrap();
        let serve = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            for (expected, response) in exchanges {
                let mut received = vec![0; expected.len()];
                socket.read_exact(&mut received).await.unwrap();
                assert_eq!(
                    received.escape_ascii().to_string(),
                    expected.escape_ascii().to_string()
                );
                socket.write_all(response).await.unwrap();
            }
        };
        let connect = async {
            let mut text = String::new();
            proxy
                .connect(&url.parse().unwrap())
                .await?
                .read_to_string(&mut text)
                .await?;
            io::Result::Ok(text)
        };
        let ((), result) = tokio::join!(serve, connect);
        result.unwrap_or_else(|error| error.to_string().replace(&address.to_string(), "PROXY"))
    }

    #[tokio::test]
    async fn tunnel_has_the_credentials_and_reports_a_refusal() {
        let request = b"CONNECT a.test:443 HTTP/1.1\r\nHost: a.test:443\r\n\
            Proxy-Authorization: Basic YSt+OmIgJg==\r\n\r\n";
        for (response, expected) in [
            ("HTTP/1.0 200 OK\r\nVia: x\r\n\r\nhello", "hello"),
            (
                "HTTP/1.1 403 No\r\n\r\n",
                "proxy http://PROXY: CONNECT a.test:443 was refused with 403 Forbidden",
            ),
            (
                "SSH-2.0\r\n\r\n",
                "proxy http://PROXY: its response to CONNECT is not HTTP",
            ),
        ] {
            let exchanges = [(&request[..], response.as_bytes())];
            assert_eq!(
                through("a+~:b%20&@", "https://a.test/", &exchanges).await,
                expected
            );
        }
    }

    #[tokio::test]
    async fn plain_http_gets_no_tunnel() {
        assert_eq!(
            through("", "http://a.test/", &[(b"", b"hello")]).await,
            "hello"
        );
    }

    #[tokio::test]
    async fn socks_proxy_gets_the_name_and_port() {
        let exchanges: [(&[u8], &[u8]); 2] = [
            (b"\x05\x01\x00", b"\x05\x00"),
            (
                b"\x05\x01\x00\x03\x06a.test\x00\x50",
                b"\x05\x00\x00\x01\0\0\0\0\0\0",
            ),
        ];
        assert_eq!(through("socks5://", "http://a.test/", &exchanges).await, "");
    }
}
