//! JSON requests to an extender over HTTP or HTTPS.

use super::field;
use crate::config::{ExtenderFile, TlsFile};
use http::{Request, StatusCode, Uri, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Limited};
use kube::{Client, Config};
use luthier_env::Env;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::Value;
use std::{error::Error, fmt, time::Duration};

/// The timeout if `httpTimeout` is unset or zero.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response, which may contain thousands of Node objects.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

pub(super) struct Connection {
    client: Client,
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
        let client = client(url, &file.tls_config.clone().unwrap_or_default());
        let client = client.map_err(|e| format!("tlsConfig: {e}"))?;
        Ok(Self { client, timeout })
    }

    /// Posts `args` to `verb`. A response with a non-empty `Error` field is an error too.
    pub(super) async fn post(&self, env: &Env, verb: &str, args: Value) -> Result<Value, String> {
        match env.timeout(self.timeout, self.exchange(verb, args)).await {
            Ok(result) => result.map_err(|e| format!("{verb}: {}", luthier_core::error_chain(&*e))),
            Err(_) => Err(format!("{verb}: no response within {:?}", self.timeout)),
        }
    }

    async fn exchange(
        &self,
        verb: &str,
        args: Value,
    ) -> Result<Value, Box<dyn Error + Send + Sync>> {
        let request = Request::post(format!("/{verb}")).header(CONTENT_TYPE, "application/json");
        let request = request.body(args.to_string().into_bytes().into())?;
        let response = self.client.send(request).await?;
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

fn client(url: Uri, tls: &TlsFile) -> Result<Client, Box<dyn Error>> {
    let ca_pem = match (&tls.ca_data, &tls.ca_file) {
        (Some(data), _) => Some(data.0.clone()),
        (None, Some(path)) => Some(std::fs::read(path).map_err(|e| format!("caFile {path}: {e}"))?),
        // No certificate is verified, so the system's root CAs are not needed.
        (None, None) => (tls.insecure || url.scheme_str() == Some("http")).then(Vec::new),
    };
    let mut config = Config::new(url);
    if let Some(pem) = ca_pem {
        let certificates =
            CertificateDer::pem_slice_iter(&pem).map(|der| der.map(|der| der.to_vec()));
        config.root_cert = Some(certificates.collect::<Result<_, _>>()?);
    }
    config.default_retry = false;
    config.accept_invalid_certs = tls.insecure;
    config.tls_server_name.clone_from(&tls.server_name);
    config
        .auth_info
        .client_certificate
        .clone_from(&tls.cert_file);
    config
        .auth_info
        .client_certificate_data
        .clone_from(&tls.cert_data);
    config.auth_info.client_key.clone_from(&tls.key_file);
    config.auth_info.client_key_data = tls.key_data.clone().map(Into::into);
    Ok(Client::try_from(config)?)
}
