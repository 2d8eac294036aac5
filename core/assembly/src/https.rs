//! The API's certificates and the administrator's kubeconfig.

use crate::{Error, ErrorKind, terms::TLS_SAN};
use luthier_env::{Env, error_chain, lock, message};
use luthier_pki::{
    self as pki, CertificateAuthority, CertificateTemplate, Credentials, PkiDir, ServerIdentity,
    ServerTls,
};
#[cfg(feature = "server")]
use std::net::SocketAddr;
use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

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

    #[cfg(feature = "server")]
    pub(crate) fn on_disk(env: &Env, dir: PkiDir) -> Self {
        Self {
            env: env.clone(),
            authority: dir.authority().clone(),
            dir: Some(dir),
        }
    }

    #[cfg(feature = "server")]
    pub(crate) fn authority(&self) -> &Arc<CertificateAuthority> {
        &self.authority
    }

    /// Returns the issuer of the kubelets' serving certificates.
    #[cfg(all(feature = "server", feature = "worker"))]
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
                message!("cannot issue the server's certificate (check {TLS_SAN}): {why}");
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
            #[cfg(feature = "server")]
            issuer: self.clone(),
            #[cfg(feature = "server")]
            name: name.to_owned(),
            #[cfg(feature = "server")]
            base,
            #[cfg(feature = "server")]
            template,
            #[cfg(feature = "server")]
            addresses: addresses.to_vec(),
            identity,
        })
    }

    /// Returns the API's TLS configuration, which accepts the client certificates of this CA and of
    /// `proxy_authority_pem`.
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
    #[cfg(feature = "server")]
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
/// Only those of a server do.
pub(crate) struct ChangingIdentity {
    #[cfg(feature = "server")]
    issuer: Pki,
    #[cfg(feature = "server")]
    name: String,
    /// The template without the addresses.
    #[cfg(feature = "server")]
    base: CertificateTemplate,
    /// The template from which the identity renews itself.
    #[cfg(feature = "server")]
    template: Arc<Mutex<CertificateTemplate>>,
    /// The addresses of the certificate in use.
    #[cfg(feature = "server")]
    addresses: Vec<IpAddr>,
    identity: ServerIdentity,
}

impl ChangingIdentity {
    pub(crate) fn identity(&self) -> &ServerIdentity {
        &self.identity
    }

    /// Presents a certificate for `addresses` from the next handshake on. Idempotent.
    #[cfg(feature = "server")]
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

pub(crate) fn certificate_error(error: pki::Error) -> Error {
    Error::caused(ErrorKind::Certificate, &error)
}
