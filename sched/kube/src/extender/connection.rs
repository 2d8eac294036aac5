//! JSON requests to an extender over HTTP or HTTPS.

use super::field;
use crate::config_file::{ExtenderFile, TlsFile};
use http::{Request, StatusCode, Uri, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Limited};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use k8s_openapi::ByteString;
use luthier_env::{Env, error_chain};
use luthier_pki::Trust;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::Value;
use std::{error::Error, fmt, time::Duration};

/// The timeout if `httpTimeout` is unset or zero.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response, which may contain thousands of Node objects.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

type HttpClient = Client<HttpsConnector<HttpConnector>, String>;

pub(super) struct Connection {
    client: HttpClient,
    /// The URL prefix, without a trailing slash.
    prefix: String,
    timeout: Duration,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({:?})", self.timeout)
    }
}

impl Connection {
    /// Creates a connection. An error starts with the name of the invalid field.
    pub(super) fn new(file: &ExtenderFile) -> Result<Self, String> {
        let prefix = &file.url_prefix;
        let url = prefix.trim_end_matches('/').parse::<Uri>().ok();
        let url = url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let url = url.ok_or_else(|| {
            format!("urlPrefix: Invalid value: {prefix:?}: must be an http or https URL")
        })?;
        let text = file.http_timeout.as_deref().unwrap_or("0s");
        let timeout = text
            .parse::<kube::core::Duration>()
            .ok()
            .filter(|d| !d.is_negative());
        let timeout = timeout.ok_or_else(|| {
            format!("httpTimeout: Invalid value: {text:?}: must be a duration such as 5s")
        })?;
        let timeout = Some(Duration::from(timeout))
            .filter(|d| !d.is_zero())
            .unwrap_or(DEFAULT_TIMEOUT);
        let client = client(&url, &file.tls_config.clone().unwrap_or_default());
        let client = client.map_err(|e| format!("tlsConfig: {}", error_chain(&*e)))?;
        Ok(Self {
            client,
            prefix: prefix.trim_end_matches('/').to_owned(),
            timeout,
        })
    }

    /// Posts `args` to `verb`. A response with a non-empty `Error` field is an error too.
    pub(super) async fn post(&self, env: &Env, verb: &str, args: Value) -> Result<Value, String> {
        match env.timeout(self.timeout, self.exchange(verb, args)).await {
            Ok(result) => result.map_err(|e| format!("{verb}: {}", error_chain(&*e))),
            Err(_) => Err(format!("{verb}: no response within {:?}", self.timeout)),
        }
    }

    async fn exchange(
        &self,
        verb: &str,
        args: Value,
    ) -> Result<Value, Box<dyn Error + Send + Sync>> {
        let request = Request::post(format!("{}/{verb}", self.prefix));
        let request = request.header(CONTENT_TYPE, "application/json");
        let response = self.client.request(request.body(args.to_string())?).await?;
        if response.status() != StatusCode::OK {
            return Err(format!("HTTP status {}", response.status()).into());
        }
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
            .collect()
            .await?;
        let result = serde_json::from_slice(&body.to_bytes())
            .map_err(|e| format!("the response is not valid JSON: {e}"))?;
        match field(&result, "Error").as_str() {
            None | Some("") => Ok(result),
            Some(error) => Err(error.into()),
        }
    }
}

/// Returns a client with a TLS configuration of its own. kube's would need a process-wide crypto
/// provider.
fn client(url: &Uri, tls: &TlsFile) -> Result<HttpClient, Box<dyn Error>> {
    let read = |data: &Option<ByteString>, name: &str, file: &Option<String>| match (data, file) {
        (Some(data), _) => Ok(Some(data.0.clone())),
        (None, Some(path)) => {
            (std::fs::read(path).map(Some)).map_err(|e| format!("{name} {path}: {e}"))
        }
        (None, None) => Ok(None),
    };
    let authorities = read(&tls.ca_data, "caFile", &tls.ca_file)?.map(|pem| {
        let all = CertificateDer::pem_slice_iter(&pem).map(|der| der.map(|der| der.to_vec()));
        all.collect::<Result<Vec<_>, _>>()
    });
    let trust = match authorities.transpose()? {
        _ if tls.insecure => Trust::Any,
        Some(authorities) => Trust::Authorities(authorities),
        // No certificate is verified, so the system's root CAs are not needed.
        None if url.scheme_str() == Some("http") => Trust::Authorities(Vec::new()),
        None => Trust::System,
    };
    let chain = read(&tls.cert_data, "certFile", &tls.cert_file)?;
    let key = read(&tls.key_data, "keyFile", &tls.key_file)?;
    if chain.is_some() != key.is_some() {
        return Err("a client certificate and its key must be given together".into());
    }
    let config = trust.client_config(chain.as_deref().zip(key.as_deref()))?;
    let mut connector = HttpsConnectorBuilder::new()
        .with_tls_config(config)
        .https_or_http();
    if let Some(name) = tls.server_name.clone() {
        let name = name.try_into().map_err(|e| format!("serverName: {e}"))?;
        connector = connector.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    let mut builder = Client::builder(TokioExecutor::new());
    let builder = builder.pool_timer(TokioTimer::new());
    Ok(builder.build(connector.enable_http1().build()))
}
