//! An admission webhook that allows everything, and records the calls of one server.

use crate::json::text;
use base64::{Engine, engine::general_purpose::STANDARD};
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use luthier_env::Env;
use luthier_lab::Outcome;
use luthier_pki::{CertificateAuthority, CertificateTemplate, ServerIdentity, server_config};
use serde_json::{Map, Value, json};
use std::{
    error::Error,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

type Served<T> = Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Clone)]
pub(crate) struct Webhook {
    address: SocketAddr,
    authority_pem: String,
    /// The first call for each phase, operation and resource. A server may repeat a call.
    calls: Arc<Mutex<Map<String, Value>>>,
}

impl Webhook {
    pub(crate) async fn start(env: &Env) -> Outcome<Self> {
        let authority = CertificateAuthority::create(env, "webhooks")?;
        let own = authority.issue(env, &CertificateTemplate::server("webhook", ["127.0.0.1"]))?;
        let tls = server_config(
            env,
            &ServerIdentity::new(&own)?,
            authority.certificate_pem(),
        )?;
        let mut tls = Arc::unwrap_or_clone(tls);
        tls.alpn_protocols.clear();
        let acceptor = TlsAcceptor::from(Arc::new(tls));

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let webhook = Self {
            address: listener.local_addr()?,
            authority_pem: authority.certificate_pem().into(),
            calls: Arc::default(),
        };
        env.spawn(
            "webhook",
            webhook.clone().accept(env.clone(), listener, acceptor),
        )
        .detach();
        Ok(webhook)
    }

    /// Returns a configuration for every request outside `system:masters`. That leaves out the
    /// servers' background writes, which would be recorded with an unrelated request.
    pub(crate) fn configuration(&self, phase: &str) -> Value {
        let url = format!("https://{}/{phase}", self.address);
        let condition = "!('system:masters' in request.userInfo.groups)";
        json!({
            "metadata": {"name": "recorder"},
            "webhooks": [{
                "name": "recorder.example.com",
                "admissionReviewVersions": ["v1"],
                "sideEffects": "None",
                "timeoutSeconds": 30,
                "clientConfig": {"url": url, "caBundle": STANDARD.encode(&self.authority_pem)},
                "matchConditions": [{"name": "user", "expression": condition}],
                "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*/*"]}],
            }],
        })
    }

    /// Returns the calls since the last time.
    pub(crate) fn take_calls(&self) -> Value {
        std::mem::take(&mut *self.calls.lock().unwrap_or_else(PoisonError::into_inner)).into()
    }

    /// Serves connections. If one fails, the API server fails its request, which is reported.
    async fn accept(self, env: Env, listener: TcpListener, acceptor: TlsAcceptor) {
        while let Ok((stream, _)) = listener.accept().await {
            env.spawn(
                "webhook connection",
                self.clone().serve(stream, acceptor.clone()),
            )
            .detach();
        }
    }

    async fn serve(self, stream: TcpStream, acceptor: TlsAcceptor) -> Served<()> {
        stream.set_nodelay(true)?;
        let stream = TokioIo::new(acceptor.accept(stream).await?);
        let service = service_fn(move |request| self.clone().review(request));
        http1::Builder::new()
            .serve_connection(stream, service)
            .await?;
        Ok(())
    }

    async fn review(
        self,
        message: http::Request<Incoming>,
    ) -> std::io::Result<http::Response<String>> {
        let phase = message.uri().path().trim_start_matches('/').to_owned();
        let body = message
            .into_body()
            .collect()
            .await
            .map_err(std::io::Error::other)?;
        let mut review: Value = serde_json::from_slice(&body.to_bytes())?;
        let mut request = review["request"].take();
        review["response"] = json!({"uid": request["uid"].take(), "allowed": true});

        // The content of objects is compared in the responses.
        for field in ["object", "oldObject"] {
            request[field] = request[field]["kind"].clone();
        }
        let key = format!(
            "{phase}:{}:{}/{}",
            text(&request["operation"]),
            text(&request["resource"]["resource"]),
            text(&request["subResource"])
        );
        let mut calls = self.calls.lock().unwrap_or_else(PoisonError::into_inner);
        calls.entry(key).or_insert(request);

        let response = http::Response::builder().header("content-type", "application/json");
        response
            .body(review.to_string())
            .map_err(std::io::Error::other)
    }
}
