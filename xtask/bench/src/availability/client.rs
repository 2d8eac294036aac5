//! A minimal API client. It shares the cores with three servers, so it avoids parsing JSON.

use crate::Outcome;
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use luthier::{
    env::Env,
    pki::{self, CertificateTemplate, PkiDir},
};
use luthier_lab::Network;
use std::{path::Path, sync::Arc};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// A connector that authenticates to servers by a certificate.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) env: Env,
    tls: TlsConnector,
}

impl Client {
    /// Creates a client with a certificate issued by the CA in the data directory `data`.
    pub(super) fn new(env: &Env, data: &Path) -> Outcome<Self> {
        let admin = CertificateTemplate::client("bench").with_group("system:masters");
        Self::with_user(env, data, Some(admin))
    }

    /// Creates a client of another user, or one without a certificate.
    pub(super) fn with_user(
        env: &Env,
        data: &Path,
        user: Option<CertificateTemplate>,
    ) -> Outcome<Self> {
        let pki = PkiDir::open(env.clone(), data.join("pki"))?;
        let user = user
            .map(|user| pki.authority().issue(env, &user))
            .transpose()?;
        let tls = pki::client_config(env, pki.authority().certificate_pem(), user.as_ref())?;
        Ok(Self {
            env: env.clone(),
            tls: Arc::new(tls).into(),
        })
    }

    pub(super) async fn connect(&self, host: usize) -> Outcome<Connection> {
        Connection::over(&self.env, self.handshake(host).await?).await
    }

    pub(super) async fn handshake(&self, host: usize) -> Outcome<TlsStream<TcpStream>> {
        let stream = TcpStream::connect((Network::address(host), 6443)).await?;
        stream.set_nodelay(true)?;
        let stream = self
            .tls
            .connect(Network::address(host).into(), stream)
            .await?;
        Ok(stream)
    }
}

/// An HTTP/1.1 connection. An unsuccessful response is returned as an error.
pub(super) struct Connection(http1::SendRequest<Full<Bytes>>);

impl Connection {
    pub(super) async fn over(
        env: &Env,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Outcome<Self> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        env.spawn("connection", connection).detach();
        Ok(Self(sender))
    }

    pub(super) async fn get(&mut self, path: &str) -> Outcome<String> {
        self.call(Method::GET, path, String::new()).await
    }

    pub(super) async fn call(
        &mut self,
        method: Method,
        path: &str,
        body: String,
    ) -> Outcome<String> {
        text(self.stream(method, path, body).await?).await
    }

    pub(super) async fn stream(
        &mut self,
        method: Method,
        path: &str,
        body: String,
    ) -> Outcome<Incoming> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "kubernetes")
            .header(header::CONTENT_TYPE, "application/json")
            .body(body.into())?;
        self.0.ready().await?;
        let (head, body) = self.0.send_request(request).await?.into_parts();
        if head.status.is_success() {
            Ok(body)
        } else {
            Err(format!("{path}: {}", text(body).await?).into())
        }
    }
}

async fn text(body: Incoming) -> Outcome<String> {
    Ok(String::from_utf8(body.collect().await?.to_bytes().into())?)
}

/// Returns the first string field called `name` in compact JSON. Its value must have no escapes.
pub(crate) fn field<'a>(json: &'a str, name: &str) -> Outcome<&'a str> {
    let rest = json.split_once(&format!(r#""{name}":""#));
    let value = rest.and_then(|(_, rest)| rest.split('"').next());
    value.ok_or_else(|| format!("no {name} in {json:.300}").into())
}
