//! The servers that a joining machine is given, and the first contact with them.

use super::{JOIN_TIMEOUT, Join};
use crate::{Error, ErrorKind};
use luthier_env::Env;
use luthier_pki::JoinToken;
use luthier_store_recovery::Search;
use std::{io, sync::Arc};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};

impl Join {
    /// Returns the URLs in `server`, of which there is at least one.
    pub(crate) fn servers(&self) -> Result<Vec<String>, Error> {
        let urls = self
            .server
            .split(',')
            .map(|url| url.trim().trim_end_matches('/'));
        urls.map(|url| address(url).map(|_| url.to_owned()))
            .collect()
    }

    /// Returns the result of [`first_verified`](Self::first_verified), and saves the CA certificate.
    pub(super) async fn fetch_authority(
        &self,
        env: &Env,
        token: &JoinToken,
    ) -> Result<(Self, String), Error> {
        luthier_pki::check_clock_of(env).map_err(|e| Error::new(ErrorKind::Join, e))?;
        let (verified, pem) = self.first_verified(env, token).await?;

        let saved = luthier_env::replace_file(&self.folder.join("authority.pem"), pem.as_bytes());
        saved.map_err(|e| Error::new(ErrorKind::Join, e))?;
        Ok((verified, pem))
    }

    /// Returns this configuration with only the first server that proves to be of the token's
    /// cluster, and that cluster's CA certificate.
    pub(crate) async fn first_verified(
        &self,
        env: &Env,
        token: &JoinToken,
    ) -> Result<(Self, String), Error> {
        let mut search = Search::new(env, self.servers()?);
        let probe = |server: String| async move { verify(env, &server, token).await };
        if let Some((server, pem)) = search.next(probe).await {
            let verified = Self {
                server,
                ..self.clone()
            };
            return Ok((verified, pem));
        }

        let mut failures = search.into_failures();
        if failures.len() == 1 {
            return Err(failures.remove(0).1);
        }
        let causes = Vec::from_iter(failures.iter().map(|(server, error)| {
            let cause = std::error::Error::source(error).unwrap_or(error);
            format!("{server}: {}", luthier_env::error_chain(cause))
        }));
        Err(Error::from_message(ErrorKind::Join, causes.join("; ")))
    }
}

/// Returns the host and port of a server's URL.
pub(crate) fn address(url: &str) -> Result<(String, u16), Error> {
    let parsed = url.strip_prefix("https://").and_then(|rest| {
        let rest = rest.trim_end_matches('/');
        let (host, port) = match rest.rsplit_once(':').filter(|_| !rest.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (rest, 443),
        };
        let host = host.trim_matches(['[', ']']);
        ServerName::try_from(host)
            .is_ok()
            .then(|| (host.to_owned(), port))
    });
    parsed.ok_or_else(|| {
        let message = format!("the server `{url}` is not a URL such as https://HOST:6443");
        Error::from_message(ErrorKind::Join, message)
    })
}

/// Rejects a comma-separated list that has anything but URLs of servers.
#[cfg(any(feature = "server", feature = "worker"))]
pub(crate) fn check(urls: &str) -> Result<(), Error> {
    urls.split(',')
        .try_for_each(|url| address(url.trim()).map(drop))
}

/// Returns the IP addresses of the servers in a comma-separated list of URLs. Blocks.
#[cfg(any(feature = "server", feature = "worker"))]
pub(crate) fn resolve(urls: &str) -> Vec<std::net::IpAddr> {
    use std::net::ToSocketAddrs;
    let hosts = urls.split(',').filter_map(|url| address(url.trim()).ok());
    let found = hosts.filter_map(|host| host.to_socket_addrs().ok());
    found.flatten().map(|address| address.ip()).collect()
}

async fn verify(env: &Env, url: &str, token: &JoinToken) -> Result<String, Error> {
    let (host, port) = address(url)?;
    let name = ServerName::try_from(host.clone()).map_err(|e| Error::new(ErrorKind::Join, e))?;
    let (config, pinned) = token
        .client_config(env)
        .map_err(|e| Error::new(ErrorKind::Join, e))?;
    let handshake = async {
        let stream = TcpStream::connect((&*host, port)).await.map_err(|e| {
            io::Error::new(
                e.kind(),
                format!("cannot connect to {host} port {port}: {e}"),
            )
        })?;
        TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await
    };
    match env.timeout(JOIN_TIMEOUT, handshake).await {
        Ok(Ok(_)) => Ok(pinned
            .certificate_pem()
            .expect("a successful handshake should record the CA")
            .to_owned()),
        Ok(Err(e)) => Err(match luthier_pki::explain_tls_error(&e) {
            Some(cause) => Error::from_message(ErrorKind::Join, cause),
            None => Error::new(ErrorKind::Join, e),
        }),
        Err(e) => Err(Error::new(ErrorKind::Join, e)),
    }
}
