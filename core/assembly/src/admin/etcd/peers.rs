//! The network between the members of an etcd-compatible cluster.

use crate::{
    Error, ErrorKind,
    server::datastore::{credentials, read},
    terms::{
        ETCD_ADVERTISED_URL, ETCD_MEMBER, ETCD_PEER_CA, ETCD_PEER_CERTIFICATE,
        ETCD_PEER_CLIENT_CERTIFICATE, ETCD_PEER_TLS, ETCD_PEER_URL,
    },
};
use luthier_env::{Env, Term, error_chain, message};
use luthier_pki::{self as pki, ServerIdentity};
use luthier_store_etcd::peer_address;
use luthier_store_raft::{Network, TcpTransport, Tls};
use std::{fmt::Display, net::SocketAddr, path::PathBuf, sync::Arc};

/// The peer settings of an [`EtcdMember`](super::EtcdMember). Members always use mutual TLS.
///
/// ```
/// let peers = luthier::admin::EtcdPeers::new("https://10.0.0.1:2380")
///     .with_tls("peer.crt", "peer.key", "ca.crt")
///     .with_member("a", "https://10.0.0.1:2380")
///     .with_member("b", "https://10.0.0.2:2380")
///     .with_member("c", "https://10.0.0.3:2380");
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct EtcdPeers {
    listen_url: String,
    advertised_url: Option<String>,
    members: Vec<(String, String)>,
    joins: bool,
    tls: Option<[PathBuf; 3]>,
    client: Option<[PathBuf; 2]>,
    /// The first method that was called twice.
    repeated: Option<&'static str>,
}

impl EtcdPeers {
    /// Listens for other members at a URL such as `https://10.0.0.1:2380`.
    pub fn new(listen_url: impl Into<String>) -> Self {
        Self {
            listen_url: listen_url.into(),
            advertised_url: None,
            members: vec![],
            joins: false,
            tls: None,
            client: None,
            repeated: None,
        }
    }

    /// Sets the PEM files of the certificate, its key and the members' CA, which are required. The
    /// certificate must be valid for the host of the peer URL. Any holder of a certificate that the
    /// CA has signed can become a member.
    pub fn with_tls(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        authority: impl Into<PathBuf>,
    ) -> Self {
        let files = [certificate.into(), key.into(), authority.into()];
        let earlier = self.tls.replace(files).map(|_| "with_tls");
        self.repeated = self.repeated.or(earlier);
        self
    }

    /// Sets another certificate for connections to other members.
    pub fn with_client_certificate(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        let earlier = self.client.replace([certificate.into(), key.into()]);
        self.repeated = self.repeated.or(earlier.map(|_| "with_client_certificate"));
        self
    }

    /// Sets the URL at which other members reach this one. Defaults to its URL in
    /// [`with_member`](Self::with_member), or else the URL that it listens on.
    pub fn with_advertised_url(mut self, url: impl Into<String>) -> Self {
        let earlier = self.advertised_url.replace(url.into());
        self.repeated = self.repeated.or(earlier.map(|_| "with_advertised_url"));
        self
    }

    /// Adds a member of the initial cluster, which must include this one. The list is used only at
    /// the first start.
    pub fn with_member(mut self, name: impl Into<String>, url: impl Into<String>) -> Self {
        self.members.push((name.into(), url.into()));
        self
    }

    /// Joins the cluster that the other members already form, instead of forming one with them.
    pub fn join_existing(mut self) -> Self {
        self.joins = true;
        self
    }

    /// Binds the peer port of the member `name`. Returns the store's network, and its transport.
    pub(super) async fn bind(
        &self,
        env: &Env,
        name: &str,
    ) -> Result<(Network, Arc<TcpTransport>), Error> {
        if let Some(method) = self.repeated {
            let text = format!("`EtcdPeers::{method}` was called twice: call it once");
            return Err(Error::message(ErrorKind::Config, text));
        }
        let listen = address(ETCD_PEER_URL, &self.listen_url)?;
        let (own, all) = self.addresses(name, listen)?;
        let failed = |why: &dyn Display| {
            error(
                ErrorKind::Listen,
                ETCD_PEER_URL,
                format!("{}: {why}", self.listen_url),
            )
        };
        let found = tokio::net::lookup_host(listen).await;
        let at = found.map_err(|e| failed(&e))?.next();
        let at = at.ok_or_else(|| failed(&"the host has no address"))?;
        let tls = self.tls(env)?;
        let transport = TcpTransport::bind(env, at, tls).await;
        let transport = transport.map_err(|e| failed(&e))?;
        let network = Network::new(transport.clone(), own).with_name(name);
        let network = if self.joins {
            network.with_join(all)
        } else {
            network.with_initial_cluster(all)
        };
        Ok((network, transport))
    }

    /// Returns this member's peer address and the addresses of the initial cluster.
    fn addresses<'a>(
        &'a self,
        name: &str,
        listen: &'a str,
    ) -> Result<(&'a str, Vec<&'a str>), Error> {
        let invalid = |setting, why| Err(error(ErrorKind::Config, setting, why));
        let (mut listed, mut all) = (None, vec![]);
        for (member, url) in &self.members {
            let address = address(ETCD_MEMBER, url)?;
            if all.contains(&address) || member.trim() == name && listed.replace(address).is_some()
            {
                return invalid(
                    ETCD_MEMBER,
                    format!("`{member}={url}` repeats a name or a URL"),
                );
            }
            all.push(address);
        }
        let own = match &self.advertised_url {
            Some(url) => address(ETCD_ADVERTISED_URL, url)?,
            None => listed.unwrap_or(listen),
        };
        let is_vague = |a: SocketAddr| a.ip().is_unspecified() || a.port() == 0;
        if own.parse().is_ok_and(is_vague) {
            let why = format!("other members cannot connect to {own}; set a specific IP and port");
            return invalid(ETCD_ADVERTISED_URL, why);
        }
        // Without a list, a member that is to join would form a cluster of its own.
        if (self.joins || !all.is_empty()) && listed != Some(own) {
            return invalid(
                ETCD_MEMBER,
                format!("this member is missing: {name}=https://{own}"),
            );
        }
        Ok((own, all))
    }

    fn tls(&self, env: &Env) -> Result<Tls, Error> {
        let Some([certificate, key, trusted]) = &self.tls else {
            return Err(Error::message(ErrorKind::Config, ETCD_PEER_TLS));
        };
        let invalid = |setting, why| error(ErrorKind::Certificate, setting, why);
        let own = credentials(ETCD_PEER_CERTIFICATE, certificate, key)?;
        let identity = ServerIdentity::new(&own);
        let identity = identity.map_err(|e| invalid(ETCD_PEER_CERTIFICATE, error_chain(&e)))?;
        let client = match &self.client {
            Some([certificate, key]) => {
                credentials(ETCD_PEER_CLIENT_CERTIFICATE, certificate, key)?
            }
            None => own,
        };
        let authority = read(trusted)?;
        let untrusted = |e: pki::Error| {
            let why = format!("{}: {}", trusted.display(), error_chain(&e));
            invalid(ETCD_PEER_CA, why)
        };
        let server = pki::server_config(env, &identity, &authority).map_err(untrusted)?;
        let client = pki::client_config(env, &authority, Some(&client)).map_err(untrusted)?;
        // The transport rejects peers without a certificate, so any verified one is accepted.
        Ok(Tls::new(server, Arc::new(client), None, |_| true))
    }
}

fn address(setting: Term, url: &str) -> Result<&str, Error> {
    peer_address(url.trim()).ok_or_else(|| {
        let why = format!(
            "expected one URL, such as https://10.0.0.1:2380, not `{url}`; members always use TLS"
        );
        error(ErrorKind::Config, setting, why)
    })
}

fn error(kind: ErrorKind, setting: Term, why: String) -> Error {
    Error::message(kind, message!("{setting}: {why}"))
}
