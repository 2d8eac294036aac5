//! The API's port, its certificates and the administrator's kubeconfig.

use crate::{Error, ErrorKind};
use luthier_env::{Env, error_chain};
use luthier_pki::{
    self as pki, CertificateAuthority, CertificateTemplate, Credentials, PkiDir, ServerIdentity,
    ServerTls,
};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::net::{TcpListener, TcpSocket};

/// The backlog of the API's listener. All nodes connect at once after a restart. The kernel caps it
/// at `net.core.somaxconn`.
const MAX_PENDING_CONNECTIONS: u32 = 16_384;

/// The lifetime of certificates that are not renewed, because they end with the process.
const EPHEMERAL_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The names in every serving certificate of the API.
const STANDARD_NAMES: [&str; 7] = [
    "localhost",
    "127.0.0.1",
    "::1",
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];

/// The issuer of a cluster's certificates, which stores them if it has a directory.
#[derive(Clone, Debug)]
pub(crate) struct Pki {
    env: Env,
    authority: Arc<CertificateAuthority>,
    dir: Option<PkiDir>,
}

#[allow(dead_code, reason = "which methods are used depends on the features")]
impl Pki {
    /// Creates a CA that exists only in memory.
    pub(crate) fn ephemeral(env: &Env) -> Result<Self, Error> {
        let authority = CertificateAuthority::create(env, "luthier-ca");
        let authority = authority.map_err(certificate_error)?;
        Ok(Self::in_memory(env, Arc::new(authority)))
    }

    pub(crate) fn in_memory(env: &Env, authority: Arc<CertificateAuthority>) -> Self {
        Self {
            env: env.clone(),
            authority,
            dir: None,
        }
    }

    pub(crate) fn on_disk(env: &Env, dir: PkiDir) -> Self {
        Self {
            env: env.clone(),
            authority: dir.authority().clone(),
            dir: Some(dir),
        }
    }

    pub(crate) fn authority(&self) -> &Arc<CertificateAuthority> {
        &self.authority
    }

    /// Returns the issuer of the kubelets' serving certificates.
    pub(crate) fn for_nodes(&self) -> pki::Result<Self> {
        Ok(match &self.dir {
            Some(dir) => Self::on_disk(&self.env, dir.for_nodes()?),
            None => Self::in_memory(&self.env, Arc::new(self.authority.for_nodes()?)),
        })
    }

    /// Returns the TLS identity `name`, which stays valid for as long as the process runs.
    pub(crate) fn identity(
        &self,
        name: &str,
        template: &CertificateTemplate,
    ) -> pki::Result<ServerIdentity> {
        match &self.dir {
            Some(dir) => dir.identity(name, template),
            None => ServerIdentity::new(&self.credentials(name, template)?),
        }
    }

    fn credentials(&self, name: &str, template: &CertificateTemplate) -> pki::Result<Credentials> {
        match &self.dir {
            Some(dir) => dir.credentials(name, template),
            None => {
                let template = template.clone().with_lifetime(EPHEMERAL_LIFETIME);
                self.authority.issue(&self.env, &template)
            }
        }
    }

    /// Returns the API's TLS configuration, valid for `names` and the standard names. It accepts
    /// the client certificates of the cluster's CA and of `proxy_authority_pem`.
    pub(crate) fn serving(
        &self,
        names: impl IntoIterator<Item = String>,
        proxy_authority_pem: Option<&str>,
    ) -> Result<ServerTls, Error> {
        let identity = self.api_identity(names, &[])?;
        self.serving_as(&identity, proxy_authority_pem)
    }

    /// Returns the API's identity, valid for `names`, the standard names and `addresses`.
    pub(crate) fn api_identity(
        &self,
        names: impl IntoIterator<Item = String>,
        addresses: &[IpAddr],
    ) -> Result<ChangingIdentity, Error> {
        let names = names.into_iter().chain(STANDARD_NAMES.map(String::from));
        let template = CertificateTemplate::server("kube-apiserver", names);
        let identity = self.changing_identity("kube-apiserver", template, addresses);
        identity.map_err(|e| {
            if e.kind() == pki::ErrorKind::Clock {
                return certificate_error(e);
            }
            let why = error_chain(&e);
            let message =
                format!("cannot issue the server's certificate (check `with_tls_san`): {why}");
            Error::message(ErrorKind::Certificate, message)
        })
    }

    /// Returns the TLS identity `name`, for the names of `base` and for addresses that may change.
    pub(crate) fn changing_identity(
        &self,
        name: &str,
        base: CertificateTemplate,
        addresses: &[IpAddr],
    ) -> pki::Result<ChangingIdentity> {
        let first = with_addresses(&base, addresses);
        let template = Arc::new(Mutex::new(first.clone()));
        let identity = match &self.dir {
            Some(dir) => {
                let template = template.clone();
                dir.identity_with(name, move || lock(&template).clone())?
            }
            None => self.identity(name, &first)?,
        };
        Ok(ChangingIdentity {
            issuer: self.clone(),
            name: name.to_owned(),
            base,
            template,
            addresses: addresses.to_vec(),
            identity,
        })
    }

    /// As [`serving`](Self::serving), with an identity from [`api_identity`](Self::api_identity).
    pub(crate) fn serving_as(
        &self,
        identity: &ChangingIdentity,
        proxy_authority_pem: Option<&str>,
    ) -> Result<ServerTls, Error> {
        let trusted = [
            self.authority.certificate_pem(),
            proxy_authority_pem.unwrap_or_default(),
        ]
        .join("\n");
        ServerTls::new(&self.env, identity.identity(), &trusted).map_err(certificate_error)
    }

    /// Returns the administrator's certificate and key.
    pub(crate) fn admin(&self) -> Result<Credentials, Error> {
        let template = CertificateTemplate::client("luthier-admin").with_group("system:masters");
        self.credentials("admin", &template)
            .map_err(certificate_error)
    }

    /// Returns a kubeconfig with full permissions for the API at `own`. With the servers' `shared`
    /// address, that is the current context, and `own` is a second one.
    pub(crate) fn admin_kubeconfig(
        &self,
        own: SocketAddr,
        shared: Option<SocketAddr>,
    ) -> Result<String, Error> {
        let admin = self.admin()?;
        let authority = self.authority.certificate_pem();
        let own = format!("https://{own}");

        Ok(match shared.map(|shared| format!("https://{shared}")) {
            Some(shared) => {
                pki::kubeconfig_with_local_context("luthier", &shared, &own, authority, &admin)
            }
            None => pki::kubeconfig("luthier", &own, authority, &admin),
        })
    }
}

/// A TLS identity whose certificate is issued again when the machine's addresses change.
#[allow(dead_code, reason = "which fields are used depends on the features")]
pub(crate) struct ChangingIdentity {
    issuer: Pki,
    name: String,
    /// The template without the addresses.
    base: CertificateTemplate,
    /// The template from which the identity renews itself.
    template: Arc<Mutex<CertificateTemplate>>,
    /// The addresses of the certificate in use.
    addresses: Vec<IpAddr>,
    identity: ServerIdentity,
}

#[allow(dead_code, reason = "which methods are used depends on the features")]
impl ChangingIdentity {
    pub(crate) fn identity(&self) -> &ServerIdentity {
        &self.identity
    }

    /// Presents a certificate for `addresses` from the next handshake on. Idempotent.
    pub(crate) fn set_addresses(&mut self, addresses: &[IpAddr]) -> pki::Result<()> {
        if self.addresses == addresses {
            return Ok(());
        }
        let template = with_addresses(&self.base, addresses);
        *lock(&self.template) = template.clone();
        // After a failure, the certificate's addresses are unknown.
        self.addresses.clear();
        match &self.issuer.dir {
            Some(dir) => dir.reload_identities()?,
            None => {
                let credentials = self.issuer.credentials(&self.name, &template)?;
                self.identity.replace(&credentials)?;
            }
        }
        self.addresses = addresses.to_vec();
        Ok(())
    }
}

fn with_addresses(base: &CertificateTemplate, addresses: &[IpAddr]) -> CertificateTemplate {
    let mut template = base.clone();
    let names = &mut template.names;
    names.extend(addresses.iter().map(IpAddr::to_string));
    names.sort_unstable();
    names.dedup();
    template
}

fn lock(template: &Mutex<CertificateTemplate>) -> MutexGuard<'_, CertificateTemplate> {
    template.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn certificate_error(error: pki::Error) -> Error {
    Error::caused(ErrorKind::Certificate, &error)
}

/// The API's port, bound but not listening. While the store waits for a quorum, connections are
/// refused, so that clients try another server instead of waiting for this one.
#[derive(Debug)]
pub(crate) struct ReservedPort {
    socket: TcpSocket,
    address: SocketAddr,
}

#[allow(dead_code, reason = "which methods are used depends on the features")]
impl ReservedPort {
    /// Reserves `address`. Port 0 picks a free port.
    pub(crate) fn bind(address: SocketAddr) -> Result<Self, Error> {
        Self::bind_after(address, |_| Ok(()))
    }

    /// Reserves an address that the machine has only at times.
    #[cfg(all(feature = "server", feature = "net-linux"))]
    pub(crate) fn bind_floating(address: SocketAddr) -> Result<Self, Error> {
        use nix::sys::socket::{setsockopt, sockopt::IpFreebind};

        Self::bind_after(address, |socket| Ok(setsockopt(socket, IpFreebind, &true)?))
    }

    fn bind_after(
        address: SocketAddr,
        prepare: fn(&TcpSocket) -> io::Result<()>,
    ) -> Result<Self, Error> {
        let bind = || {
            let socket = match address {
                SocketAddr::V4(_) => TcpSocket::new_v4()?,
                SocketAddr::V6(_) => TcpSocket::new_v6()?,
            };
            socket.set_reuseaddr(true)?;
            prepare(&socket)?;
            socket.bind(address)?;
            let address = socket.local_addr()?;
            Ok(Self { socket, address })
        };
        bind().map_err(|e| listen_error(address, &e))
    }

    /// Returns the bound address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address to which clients on this machine connect.
    pub(crate) fn local_address(&self) -> SocketAddr {
        if self.address.ip().is_unspecified() {
            (Ipv4Addr::LOCALHOST, self.address.port()).into()
        } else {
            self.address
        }
    }

    /// Starts to accept connections. `SO_REUSEADDR` lets several sockets reserve one port, so this
    /// can fail as [`bind`](Self::bind) does.
    pub(crate) fn listen(self) -> Result<TcpListener, Error> {
        let listener = self.socket.listen(MAX_PENDING_CONNECTIONS);
        listener.map_err(|e| listen_error(self.address, &e))
    }
}

fn listen_error(address: SocketAddr, error: &io::Error) -> Error {
    let (ip, port) = (address.ip(), address.port());
    let message = match error.kind() {
        io::ErrorKind::AddrInUse => {
            format!("port {port} is in use: choose another with `listen`, or stop its listener")
        }
        io::ErrorKind::PermissionDenied => {
            format!("port {port} requires root: choose one above 1023 with `listen`")
        }
        io::ErrorKind::AddrNotAvailable => {
            format!("{ip} is not an address of this machine: choose another with `listen`")
        }
        _ => format!("cannot listen on {ip} port {port}: {error}"),
    };
    Error::message(ErrorKind::Listen, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpStream;

    #[tokio::test]
    async fn reserved_port_refuses_connections_and_only_one_server_gets_it() {
        let first = ReservedPort::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = first.address();
        let refused = TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        let early = ReservedPort::bind(address).unwrap();
        let _listener = first.listen().unwrap();
        TcpStream::connect(address).await.unwrap();
        let late = ReservedPort::bind(address).unwrap_err();
        for error in [early.listen().unwrap_err(), late] {
            assert!(error.to_string().contains("is in use"), "{error}");
        }
    }
}
