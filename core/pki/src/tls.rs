use crate::{Credentials, Error, ErrorKind, Result};
use luthier_env::{Env, Wall};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig, SignatureScheme,
    client::{ResolvesClientCert, WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::{CryptoProvider, ring},
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier},
    sign::CertifiedKey,
    time_provider::TimeProvider,
};
use rustls_pki_types::{CertificateDer, UnixTime, pem::PemObject};
use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError, RwLock},
    time::Duration,
};

/// The certificate that one side of a connection shows. Clones share it; [`replace`](Self::replace) renews it without a new listener or
/// client. One of [`Directory::identity`](crate::Directory::identity) renews itself.
#[derive(Clone, Default)]
pub struct ServerIdentity(Arc<Shown>);

#[derive(Default)]
struct Shown {
    key: RwLock<Option<Arc<CertifiedKey>>>,
    source: Option<Source>,
}

/// Where the next certificate comes from.
struct Source {
    env: Env,
    next: Box<dyn Fn() -> Result<Credentials> + Send + Sync>,
    due: Mutex<Wall>,
}

impl ServerIdentity {
    /// Shows these.
    ///
    /// # Errors
    /// `Malformed` or `Mismatch` when they cannot be used.
    pub fn new(credentials: &Credentials) -> Result<Self> {
        let identity = Self::pending();
        identity.replace(credentials)?;
        Ok(identity)
    }

    /// Has nothing to show before [`replace`](Self::replace): handshakes fail until then.
    pub fn pending() -> Self {
        Self::default()
    }

    /// Shows what `next` returns, and asks it again when that is due for renewal.
    pub(crate) fn renewed(
        env: &Env,
        next: impl Fn() -> Result<Credentials> + Send + Sync + 'static,
    ) -> Result<Self> {
        let first = next()?;
        let source = Source {
            env: env.clone(),
            next: Box::new(next),
            due: Mutex::new(first.validity()?.renew_at()),
        };
        let identity = Self(Arc::new(Shown {
            key: RwLock::default(),
            source: Some(source),
        }));
        identity.replace(&first)?;
        Ok(identity)
    }

    /// Shows these from the next handshake on.
    ///
    /// # Errors
    /// As [`new`](Self::new); the former ones stay.
    pub fn replace(&self, credentials: &Credentials) -> Result<()> {
        let key = Arc::new(credentials.certified_key()?);
        *self.0.key.write().unwrap_or_else(PoisonError::into_inner) = Some(key);
        Ok(())
    }

    fn current(&self) -> Option<Arc<CertifiedKey>> {
        if let Some(source) = &self.0.source {
            let mut due = source.due.lock().unwrap_or_else(PoisonError::into_inner);
            if source.env.wall() >= *due {
                let renewed = (source.next)().and_then(|new| {
                    self.replace(&new)?;
                    *due = new.validity()?.renew_at();
                    Ok(())
                });
                if let Err(e) = renewed {
                    tracing::error!("a certificate that is about to expire was not renewed: {e}");
                }
            }
        }
        let key = self.0.key.read().unwrap_or_else(PoisonError::into_inner);
        key.clone()
    }
}

impl fmt::Debug for ServerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerIdentity")
    }
}

impl ResolvesServerCert for ServerIdentity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current()
    }
}

impl ResolvesClientCert for ServerIdentity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.current()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// For a server that shows `identity` and asks for a client certificate. A client without one is let in (it may carry a
/// token); one whose certificate `authority_pem` did not sign is not. Speaks HTTP/2 and HTTP/1.1.
///
/// # Errors
/// `Malformed` when `authority_pem` holds no certificate.
pub fn server_config(
    env: &Env,
    identity: &ServerIdentity,
    authority_pem: &str,
) -> Result<Arc<ServerConfig>> {
    let failed = |e: rustls::Error| Error::new(ErrorKind::Crypto, "configure", "server").because(e);
    let clients = WebPkiClientVerifier::builder_with_provider(roots(authority_pem)?, provider())
        .allow_unauthenticated()
        .build()
        .map_err(|e| Error::new(ErrorKind::Malformed, "trust", "authority").because(e))?;
    let mut config = ServerConfig::builder_with_details(provider(), time(env))
        .with_safe_default_protocol_versions()
        .map_err(failed)?
        .with_client_cert_verifier(clients)
        .with_cert_resolver(Arc::new(identity.clone()));
    // A resumed session would skip the certificates, and with them their expiry.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// For a client that trusts `authority_pem` alone and, if given, shows `credentials`. Names no protocol: whoever speaks
/// HTTP/2 adds it. Where the certificate has to renew itself, give none, and put a [`ServerIdentity`] into `client_auth_cert_resolver`.
///
/// # Errors
/// `Malformed` when `authority_pem` holds no certificate, or as [`Credentials::new`].
pub fn client_config(
    env: &Env,
    authority_pem: &str,
    credentials: Option<&Credentials>,
) -> Result<ClientConfig> {
    let failed = |e: rustls::Error| Error::new(ErrorKind::Crypto, "configure", "client").because(e);
    let config = ClientConfig::builder_with_details(provider(), time(env))
        .with_safe_default_protocol_versions()
        .map_err(failed)?
        .with_root_certificates(roots(authority_pem)?);
    Ok(match credentials {
        None => config.with_no_client_auth(),
        Some(c) => {
            let key = rustls::sign::SingleCertAndKey::from(c.certified_key()?);
            config.with_client_cert_resolver(Arc::new(key))
        }
    })
}

/// Returns a verifier of server certificates that trusts the authorities in `authority_pem`.
///
/// # Errors
/// `Malformed` when `authority_pem` holds no certificate.
pub fn server_verifier(authority_pem: &str) -> Result<Arc<dyn ServerCertVerifier>> {
    let verifier = WebPkiServerVerifier::builder_with_provider(roots(authority_pem)?, provider())
        .build()
        .map_err(|e| Error::new(ErrorKind::Malformed, "trust", "authority").because(e))?;
    Ok(verifier)
}

/// The cryptography of every connection here, for a process that wants one for all: [`CryptoProvider::install_default`].
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; the design takes it all the same, for a build that needs a C compiler alone"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

pub(crate) fn roots(pem: &str) -> Result<Arc<RootCertStore>> {
    let wrong = || Error::new(ErrorKind::Malformed, "trust", "authority");
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let certificate = certificate.map_err(|e| wrong().because(e))?;
        roots.add(certificate).map_err(|e| wrong().because(e))?;
    }
    if roots.is_empty() {
        return Err(wrong());
    }
    Ok(Arc::new(roots))
}

#[derive(Debug)]
struct WallTime(Env);

impl TimeProvider for WallTime {
    fn current_time(&self) -> Option<UnixTime> {
        let since = Duration::from_nanos(self.0.wall().0);
        Some(UnixTime::since_unix_epoch(since))
    }
}

pub(crate) fn time(env: &Env) -> Arc<dyn TimeProvider> {
    Arc::new(WallTime(env.clone()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{Authority, Directory, Template};
    use rustls::{ClientConnection, ServerConnection};

    /// A handshake in memory; what the server learnt of the client, or the client's or server's error.
    pub(crate) fn handshake(
        client: ClientConfig,
        server: Arc<ServerConfig>,
    ) -> std::result::Result<Option<CertificateDer<'static>>, rustls::Error> {
        let name = "127.0.0.1".try_into().unwrap();
        let mut client = ClientConnection::new(Arc::new(client), name).unwrap();
        let mut server = ServerConnection::new(server).unwrap();
        while client.is_handshaking() || server.is_handshaking() || client.wants_write() {
            let mut wire = Vec::new();
            client.write_tls(&mut wire).unwrap();
            server.read_tls(&mut &wire[..]).unwrap();
            server.process_new_packets()?;
            wire.clear();
            server.write_tls(&mut wire).unwrap();
            client.read_tls(&mut &wire[..]).unwrap();
            client.process_new_packets()?;
        }
        Ok(server
            .peer_certificates()
            .map(|c| c[0].clone().into_owned()))
    }

    #[tokio::test(start_paused = true)]
    async fn clients_are_known_by_certificate_or_unknown_and_strangers_are_refused() {
        let env = Env::simulated(1);
        let ca = Authority::create(&env, "test").unwrap();
        let pem = ca.certificate_pem();
        let own = Template::server("api", ["127.0.0.1"]);
        let identity = ServerIdentity::new(&ca.issue(&env, &own).unwrap()).unwrap();
        let server = server_config(&env, &identity, pem).unwrap();

        let nobody = client_config(&env, pem, None).unwrap();
        assert_eq!(handshake(nobody, server.clone()).unwrap(), None);

        let ann = ca.issue(&env, &Template::client("ann")).unwrap();
        let known = client_config(&env, pem, Some(&ann)).unwrap();
        let seen = handshake(known, server.clone()).unwrap().unwrap();
        assert_eq!(crate::Subject::of(&seen).unwrap().user, "ann");

        let other = Authority::create(&env, "test").unwrap();
        let stranger = other.issue(&env, &Template::client("ann")).unwrap();
        let stranger = client_config(&env, pem, Some(&stranger)).unwrap();
        assert!(handshake(stranger, server.clone()).is_err());

        let fooled = client_config(&env, other.certificate_pem(), None).unwrap();
        assert!(handshake(fooled, server).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn node_serving_certificate_is_not_trusted_by_clients_of_the_api() {
        let (env, folder) = (Env::simulated(1), tempfile::tempdir().unwrap());
        let pki = Directory::open(env.clone(), folder.path()).unwrap();
        let (cluster, nodes) = (pki.authority(), pki.for_nodes().unwrap());
        let template = Template::kubelet_server("n1", ["127.0.0.1"]);
        let shown = nodes.identity("n1", &template).unwrap();
        let server = server_config(&env, &shown, cluster.certificate_pem()).unwrap();
        let trusting = |ca: &Authority| client_config(&env, ca.certificate_pem(), None).unwrap();
        assert!(handshake(trusting(cluster), server.clone()).is_err());

        env.sleep(Duration::from_secs(60)).await;
        let other_master = Directory::open(env.clone(), folder.path()).unwrap();
        let derived = other_master.authority().for_nodes().unwrap();
        assert_eq!(derived.certificate(), nodes.authority().certificate());
        handshake(trusting(&derived), server.clone()).unwrap();

        let other_cluster = Authority::create(&env, "other").unwrap();
        assert!(handshake(trusting(&other_cluster.for_nodes().unwrap()), server).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn any_server_certificate_accepts_an_unknown_issuer_and_a_wrong_name() {
        let env = Env::simulated(1);
        let [ours, theirs] = ["a", "b"].map(|name| Authority::create(&env, name).unwrap());
        let shown = theirs.issue(&env, &Template::server("x", ["elsewhere"]));
        let shown = ServerIdentity::new(&shown.unwrap()).unwrap();
        let server = server_config(&env, &shown, theirs.certificate_pem()).unwrap();
        let mut client = client_config(&env, ours.certificate_pem(), None).unwrap();
        let any = Arc::new(crate::AnyServerCertificate);
        client.dangerous().set_certificate_verifier(any);
        handshake(client, server).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_certificate_is_refused_until_it_is_replaced() {
        let env = Env::simulated(1);
        let ca = Authority::create(&env, "test").unwrap();
        let pem = ca.certificate_pem();
        let hour = Duration::from_secs(3600);
        let own = Template::server("api", ["127.0.0.1"]).with_lifetime(hour);
        let identity = ServerIdentity::new(&ca.issue(&env, &own).unwrap()).unwrap();
        let server = server_config(&env, &identity, pem).unwrap();
        let client = client_config(&env, pem, None).unwrap();
        handshake(client.clone(), server.clone()).unwrap();
        env.sleep(hour * 2).await;
        assert!(handshake(client.clone(), server.clone()).is_err());
        identity.replace(&ca.issue(&env, &own).unwrap()).unwrap();
        handshake(client, server).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_directory_shows_never_expires() {
        let env = Env::simulated(1);
        let folder = tempfile::tempdir().unwrap();
        let pki = Directory::open(env.clone(), folder.path()).unwrap();
        let day = Duration::from_secs(24 * 3600);
        let api = Template::server("api", ["127.0.0.1"]).with_lifetime(day);
        let ann = Template::client("ann").with_lifetime(day);
        let pem = pki.authority().certificate_pem();
        let server = server_config(&env, &pki.identity("api", &api).unwrap(), pem).unwrap();
        let mut client = client_config(&env, pem, None).unwrap();
        client.client_auth_cert_resolver = Arc::new(pki.identity("ann", &ann).unwrap());

        let first = handshake(client.clone(), server.clone()).unwrap();
        env.sleep(day / 2).await;
        assert_eq!(handshake(client.clone(), server.clone()).unwrap(), first);
        env.sleep(day * 7).await;
        let later = handshake(client, server).unwrap();
        assert!(later.is_some() && later != first);
    }
}
