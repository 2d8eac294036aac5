//! The address and credentials of an outgoing request.

use super::tls;
use crate::validation::Field;
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use luthier_object::tree::{NodeId, Tree};
use luthier_outbound::{Proxy, Redirects};
use luthier_pki::Credentials;
use std::{fmt, sync::Arc};

/// The party that chose a host, which decides the addresses that may be dialed for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Chooser {
    /// An administrator wrote the URL, or trusts the server that redirected to it.
    Administrator,
    /// The owner of a namespace, by a Service or a pod.
    Tenant,
    /// The server behind a Service, by a redirect.
    TenantsServer,
}

/// A URL or a path at a Service, with its TLS options. It displays as its URL.
#[derive(Clone, PartialEq, Eq)]
#[must_use]
pub(crate) struct Target {
    /// The namespace and name of the Service.
    pub(crate) service: Option<(String, String)>,
    pub(super) host: String,
    pub(super) port: u16,
    /// The host and port as the URL has them.
    authority: String,
    /// The path and query.
    pub(super) path: String,
    pub(super) tls: Option<tls::Options>,
    headers: Vec<(&'static str, String)>,
    pub(super) is_confidential: bool,
    pub(super) follows_redirects: bool,
    pub(super) chooser: Chooser,
    /// The proxy that replaces those of the server.
    pub(super) proxy: Option<Proxy>,
}

impl Target {
    /// Reads a `clientConfig`, or the `spec` of an APIService.
    pub(crate) fn from_client_config(tree: &Tree, at: NodeId) -> Result<Self, String> {
        let config = Field::at(tree, at, "");
        let target = match config.get("service").present() {
            Some(service) => {
                let [namespace, name, path] = ["namespace", "name", "path"]
                    .map(|field| service.get(field).text().into_owned());
                let port = service.get("port").number().unwrap_or(443);
                let url = format!("https://{name}.{namespace}.svc:{port}{path}");
                Self {
                    service: Some((namespace, name)),
                    chooser: Chooser::Tenant,
                    ..Self::url(&url)?
                }
            }
            None => Self::url(&config.get("url").text())?,
        };
        let bundle = STANDARD.decode(&*config.get("caBundle").text());
        Ok(target
            .with_authorities(&bundle.map_err(|error| format!("caBundle is not base64: {error}"))?))
    }

    pub(crate) fn url(url: &str) -> Result<Self, String> {
        let invalid = |why: &dyn fmt::Display| format!("invalid URL {url:?}: {why}");
        let uri: Uri = url.parse().map_err(|error| invalid(&error))?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) =
            (uri.scheme_str(), uri.authority())
        else {
            return Err(invalid(&"expected https://HOST[:PORT][/PATH]"));
        };
        let port = match authority.port_u16() {
            _ if authority.as_str().contains('@') => return Err(invalid(&"it must have no user")),
            Some(port) => port,
            None if authority.as_str().trim_end_matches(':') != authority.host() => {
                return Err(invalid(&"its port must be below 65536"));
            }
            None if scheme == "https" => 443,
            None => 80,
        };
        let host = authority
            .host()
            .trim_matches(['[', ']'])
            .to_ascii_lowercase();
        let target = Self {
            service: None,
            tls: (scheme == "https").then(|| tls::Options::new(&host)),
            host,
            port,
            authority: authority.to_string(),
            path: uri.path().to_owned(),
            headers: Vec::new(),
            is_confidential: false,
            follows_redirects: true,
            chooser: Chooser::Administrator,
            proxy: None,
        };
        Ok(target.with_query(uri.query().unwrap_or_default()))
    }

    pub(super) fn uri(&self) -> Result<Uri, String> {
        let url = self.to_string();
        url.parse()
            .map_err(|error| format!("invalid URL {url:?}: {error}"))
    }

    /// Returns the target of the current request of `course`, which started at this one. As in
    /// client-go, it has the same CAs and client certificate, and a server name that was set stays.
    pub(super) fn redirected(&self, course: &Redirects) -> Result<Self, String> {
        let mut next = Self::url(&course.url().to_string())?;
        if let (Some(first), Some(tls)) = (&self.tls, &mut next.tls) {
            let name = std::mem::replace(tls, first.clone()).server_name;
            if self.service.is_none() && *first.server_name == *self.host {
                tls.server_name = name;
            }
        }
        if (&next.host, next.port) == (&self.host, self.port) {
            next.service.clone_from(&self.service);
            next.chooser = self.chooser;
        } else if self.service.is_some() {
            next.chooser = Chooser::TenantsServer;
        }

        let headers = self.headers.iter().cloned();
        let is_kept = |name: &str| name != "authorization" || course.keeps_credentials();
        next.headers = headers.filter(|(name, _)| is_kept(name)).collect();
        next.is_confidential = self.is_confidential;
        next.proxy.clone_from(&self.proxy);
        Ok(next)
    }

    /// Makes a redirect a failed response.
    pub(crate) fn without_redirects(mut self) -> Self {
        self.follows_redirects = false;
        self
    }

    /// Sends all requests through `proxy`, whatever the server's own settings are.
    pub(crate) fn with_proxy(mut self, proxy: Proxy) -> Self {
        self.proxy = Some(proxy);
        self
    }

    /// Trusts the CAs in `pem`, or those of the system if it is empty.
    pub(crate) fn with_authorities(self, pem: &[u8]) -> Self {
        self.with_tls(|tls| tls.authorities = pem.into())
    }

    /// Sets the client certificate.
    pub(crate) fn with_credentials(self, credentials: Credentials) -> Self {
        self.with_tls(|tls| tls.credentials = Some(Arc::new(credentials)))
    }

    /// Sets the name that the server's certificate must have.
    pub(crate) fn with_server_name(self, name: &str) -> Self {
        self.with_tls(|tls| tls.server_name = name.into())
    }

    /// Keeps the body of a failed response out of errors, because it may repeat a secret.
    pub(crate) fn confidential(mut self) -> Self {
        self.is_confidential = true;
        self
    }

    pub(crate) fn without_verification(self) -> Self {
        self.with_tls(|tls| tls.is_unverified = true)
    }

    pub(crate) fn with_token(self, token: &str) -> Self {
        self.with_header("authorization", &format!("Bearer {token}"))
    }

    /// Sets a header of every request. `name` must be in lower case.
    pub(crate) fn with_header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    /// Replaces the path and query.
    pub(crate) fn with_path(self, path: &str) -> Self {
        Self {
            path: path.to_owned(),
            ..self
        }
    }

    /// Appends escaped parameters to the query.
    pub(crate) fn with_query(mut self, query: &str) -> Self {
        if !query.is_empty() {
            self.path
                .push(if self.path.contains('?') { '&' } else { '?' });
            self.path.push_str(query);
        }
        self
    }

    fn with_tls(mut self, change: impl FnOnce(&mut tls::Options)) -> Self {
        if let Some(tls) = &mut self.tls {
            change(tls);
        }
        self
    }

    pub(super) fn add_headers(&self, headers: &mut HeaderMap) -> Result<(), String> {
        let own = self
            .headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), value));
        for (name, value) in own.chain([(header::HOST, &self.authority)]) {
            let value = HeaderValue::from_str(value)
                .map_err(|_| format!("the header {name} has a control character"))?;
            headers.insert(name, value);
        }
        Ok(())
    }
}

/// Joins a host and a port.
pub(super) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority, self.path)
    }
}

// The headers may hold a token.
impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Target({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::Target;

    #[test]
    fn url_needs_a_scheme_a_host_and_a_valid_port() {
        let target = Target::url("https://[::1]?a=b").unwrap().with_query("c=d");
        assert_eq!(
            (&*target.host, target.port, &*target.path),
            ("::1", 443, "/?a=b&c=d")
        );
        for url in [
            "",
            "a.test",
            "ftp://a.test",
            "https://u@a.test",
            "https://a.test:70000",
        ] {
            assert!(Target::url(url).is_err(), "{url}");
        }
    }
}
