//! JSON requests to an extender over HTTP or HTTPS.
//!
//! Source: `pkg/scheduler/extender.go`.

use super::field;
use crate::config_file::{ExtenderFile, TlsFile};
use http::{Method, Request, StatusCode, Uri, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Limited};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioTimer},
};
use k8s_openapi::ByteString;
use luthier_env::{Env, error_chain};
use luthier_outbound::{Connector, Proxies, Redirects};
use luthier_pki::{Roots, Trust, explain_tls_error};
use serde_json::Value;
use std::{error::Error, fmt, time::Duration};

/// The timeout if `httpTimeout` is unset or zero.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response, which may contain thousands of Node objects.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

type HttpClient = Client<HttpsConnector<Connector>, String>;

pub(super) struct Connection {
    client: HttpClient,
    proxies: Proxies,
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
    pub(super) fn new(file: &ExtenderFile, proxies: &Proxies) -> Result<Self, String> {
        let prefix = &file.url_prefix;
        let url = prefix.trim_end_matches('/').parse::<Uri>().ok();
        let url = url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        url.ok_or_else(|| {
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
        let client = client(&file.tls_config.clone().unwrap_or_default(), proxies);
        let client = client.map_err(|e| format!("tlsConfig: {}", error_chain(&*e)))?;
        Ok(Self {
            client,
            proxies: proxies.clone(),
            prefix: prefix.trim_end_matches('/').to_owned(),
            timeout,
        })
    }

    /// Posts `args` to `verb`. A response with a non-empty `Error` field is an error too.
    pub(super) async fn post(&self, env: &Env, verb: &str, args: Value) -> Result<Value, String> {
        match env.timeout(self.timeout, self.exchange(verb, args)).await {
            Ok(result) => result.map_err(|e| {
                let cause = explain_tls_error(&*e).unwrap_or_else(|| error_chain(&*e));
                format!("{verb}: {cause}")
            }),
            Err(_) => Err(format!("{verb}: no response within {:?}", self.timeout)),
        }
    }

    async fn exchange(
        &self,
        verb: &str,
        args: Value,
    ) -> Result<Value, Box<dyn Error + Send + Sync>> {
        let url = format!("{}/{verb}", self.prefix).parse()?;
        let mut course = Redirects::new(Method::POST, url);
        let response = loop {
            let response = self.client.request(self.request(&course, &args)?).await?;
            if !course.follow(response.status(), response.headers())? {
                break response;
            }
        };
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

    fn request(
        &self,
        course: &Redirects,
        args: &Value,
    ) -> Result<Request<String>, Box<dyn Error + Send + Sync>> {
        let url = course.url();
        let head = Request::builder().method(course.method()).uri(url);
        let mut request = if course.keeps_body() {
            head.header(CONTENT_TYPE, "application/json")
                .body(args.to_string())?
        } else {
            head.body(String::new())?
        };
        if let Some(proxy) = self
            .proxies
            .select(url)?
            .filter(|proxy| proxy.forwards(url))
        {
            proxy.authorize(request.headers_mut());
        }
        Ok(request)
    }
}

/// Returns a client with a TLS configuration of its own. kube's would need a process-wide crypto
/// provider.
fn client(tls: &TlsFile, proxies: &Proxies) -> Result<HttpClient, Box<dyn Error>> {
    let read = |data: &Option<ByteString>, name: &str, file: &Option<String>| match (data, file) {
        (Some(data), _) => Ok(Some(data.0.clone())),
        (None, Some(path)) => {
            let pem = luthier_pki::read_pem(path).map(|text| Some(text.into_bytes()));
            pem.map_err(|e| format!("{name} {path}: {e}"))
        }
        (None, None) => Ok(None),
    };
    let trust = match read(&tls.ca_data, "caFile", &tls.ca_file)? {
        _ if tls.insecure => Trust::Any,
        Some(pem) => Trust::Roots(Roots::from_pem(&pem)?),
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
    let connector = connector.enable_http1();
    Ok(builder.build(connector.wrap_connector(Connector::new(proxies.clone()))))
}
