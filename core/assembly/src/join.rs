//! TLS bootstrapping of a node: joining a cluster and renewing certificates.

mod decision;
pub(crate) mod expiry;
pub(crate) mod server_list;
#[cfg(any(feature = "server", feature = "worker"))]
mod stored;

use crate::{
    Error, ErrorKind,
    remote::{ClusterGuard, Failover},
    terms::{CREATE_TOKEN, NODE_NAME},
};
use decision::{certificate_of, is_decided};
use k8s_openapi::{
    ByteString,
    api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{Api, Client, api::PostParams, runtime::wait::await_condition};
use luthier_env::{Env, message};
use luthier_macros::compiled_once;
use luthier_pki::{
    CertificateTemplate, Credentials, JoinToken, Validity, kubeconfig, kubeconfig_with_token,
};
use std::{
    collections::BTreeSet,
    fmt,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

/// Timeout for the first handshake, for a request, and for the cluster to sign a certificate.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The file in the certificates' directory that lists the servers which the node has learned.
const SERVERS_FILE: &str = "servers";

/// The configuration with which a machine joins a remote cluster as a node.
///
/// # Expected flow
/// 1. [`run`](Self::run) verifies the server against the CA that the token pins, and sends nothing
///    otherwise. It then uses the token to request a client certificate for `system:node:<name>`.
/// 2. Once the Node is registered, [`serving`](Self::serving) requests a serving certificate.
/// 3. [`renew`](Self::renew) renews the client certificate. If it expires, the machine needs a
///    token again.
///
/// Both certificates are stored in `folder` and reused, so the token is needed only once.
///
/// # Guarantees
/// A token cannot obtain a certificate for the name of an existing Node. A machine that lost its
/// folder, or whose certificate expired, can rejoin under its old name once that Node is deleted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Join {
    /// The URL of the API server, as `https://host:port`, or several with commas between them.
    pub server: String,
    /// The join token. Not needed while `folder` holds a valid client certificate.
    pub token: Option<JoinToken>,
    /// The name of the node.
    pub node: String,
    /// The IP addresses of the node.
    pub addresses: Vec<IpAddr>,
    /// The directory in which certificates are stored.
    pub folder: PathBuf,
}

/// The connection of a node that has joined.
#[derive(Clone)]
#[non_exhaustive]
pub struct Joined {
    /// A client that authenticates as the node, always with its latest certificate. It learns
    /// the cluster's servers and [fails over](Failover) between them.
    pub client: Client,
    /// The cluster's CA certificate, as PEM.
    pub authority_pem: String,
    pub(crate) connection: Failover,
}

impl fmt::Debug for Joined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Joined").finish_non_exhaustive()
    }
}

impl Join {
    /// Creates a configuration without a token.
    pub fn new(
        server: impl Into<String>,
        node: impl Into<String>,
        addresses: Vec<IpAddr>,
        folder: impl Into<PathBuf>,
    ) -> Self {
        Self {
            server: server.into(),
            token: None,
            node: node.into(),
            addresses,
            folder: folder.into(),
        }
    }

    /// Sets the join token.
    pub fn with_token(self, token: JoinToken) -> Self {
        Self {
            token: Some(token),
            ..self
        }
    }

    /// Joins the cluster, or reconnects with the stored client certificate.
    ///
    /// # Errors
    /// Fails if a stored file cannot be read, the server belongs to another cluster, the token is
    /// invalid or expired, or no certificate is signed within a minute.
    #[compiled_once]
    pub async fn run(&self, env: &Env) -> Result<Joined, Error> {
        std::fs::create_dir_all(&self.folder).map_err(|e| Error::new(ErrorKind::Join, e))?;
        ClusterGuard::check_saved_version(&self.folder)
            .map_err(|e| Error::new(ErrorKind::Join, e))?;
        #[cfg(any(feature = "server", feature = "worker"))]
        for purpose in ["node", "serving", "request-node", "request-serving"] {
            crate::data_dir::check_replaceable(&self.file(purpose))?;
        }

        let authority_file = self.folder.join("authority.pem");
        let stored_ca = match std::fs::read_to_string(&authority_file) {
            Ok(pem) => Some(pem),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => None,
            Err(e) => {
                let message = format!("cannot read {}: {e}", authority_file.display());
                return Err(Error::from_message(ErrorKind::Join, message));
            }
        };
        let servers = self.servers()?;
        // Keep a certificate that is due for renewal: `renew` needs it to request the next one.
        let stored = self.load("node")?.filter(|stored| !is_expired(env, stored));
        let stored_ca = stored_ca.filter(|pem| Validity::of_pem(pem).is_ok());
        let (authority_pem, node) = match (stored_ca, stored) {
            (Some(pem), Some(node)) => (pem, node),
            (None, Some(node)) => {
                let token = self.token.as_ref().ok_or_else(|| {
                    let file = authority_file.display();
                    let message = format!("{file} is missing or damaged: give a token");
                    Error::from_message(ErrorKind::Join, message)
                })?;
                // The cluster would sign no new certificate while the Node exists.
                (self.fetch_authority(env, token).await?.1, node)
            }
            (_, None) => {
                let token = self.token.as_ref().ok_or_else(|| self.needs_token(env))?;
                // The CA comes first, so that a certificate is never stored without it.
                let (verified, pem) = self.fetch_authority(env, token).await?;
                let client = verified.bearer(&pem, token)?;
                (pem, self.request_client_certificate(env, &client).await?)
            }
        };
        // The node starts nevertheless: its pods can run, and its clock may be about to be set.
        if let Ok(validity) = node.validity()
            && let Some(why) = self.explain_early(env, validity)
        {
            warn!("{why}");
        }
        let config = config(&kubeconfig("node", &servers[0], &authority_pem, &node))?;
        let guard = ClusterGuard::saved_in(env, &self.folder);
        let learned = Some(self.folder.join(SERVERS_FILE));
        let connection = Failover::guarded(env, config, &servers, learned, guard);
        let connection = connection.map_err(|e| Error::new(ErrorKind::Join, e))?;
        Ok(Joined {
            client: connection.client(),
            authority_pem,
            connection,
        })
    }

    /// Renews the client certificate if renewal is due, and returns the time until the next
    /// renewal. All clones of the client switch to the new certificate.
    ///
    /// # Errors
    /// Fails if no certificate is signed within a minute.
    #[compiled_once]
    pub async fn renew(&self, env: &Env, joined: &Joined) -> Result<Duration, Error> {
        let renewed = self.renew_if(env, joined, |validity| validity.renew_at() <= env.wall());
        Ok(renewed.await?.renew_in(env.wall()))
    }

    /// Returns the validity of the stored client certificate.
    pub(crate) fn client_validity(&self) -> Result<Option<Validity>, Error> {
        Ok(self.load("node")?.and_then(|stored| stored.validity().ok()))
    }

    /// Renews the client certificate if `is_due`, and returns the validity of the one in use.
    pub(crate) async fn renew_if(
        &self,
        env: &Env,
        joined: &Joined,
        is_due: impl Fn(Validity) -> bool,
    ) -> Result<Validity, Error> {
        match self.client_validity()? {
            Some(validity) if validity.until <= env.wall() => return Err(self.needs_token(env)),
            Some(validity) if !is_due(validity) => {
                return match self.explain_early(env, validity) {
                    Some(why) => Err(Error::from_message(ErrorKind::Join, why)),
                    None => Ok(validity),
                };
            }
            _ => {}
        }
        let node = self.request_client_certificate(env, &joined.client).await?;
        let text = kubeconfig(
            "node",
            &joined.connection.server(),
            &joined.authority_pem,
            &node,
        );
        let replaced = joined.connection.set_credentials(config(&text)?);
        replaced.map_err(|e| Error::new(ErrorKind::Join, e))?;
        node.validity().map_err(|e| Error::new(ErrorKind::Join, e))
    }

    /// Returns the explanation for a client certificate whose period has not started.
    fn explain_early(&self, env: &Env, validity: Validity) -> Option<String> {
        let now = env.wall();
        if validity.from <= now {
            return None;
        }
        let message = format!(
            "the node's certificate is not valid yet: it is valid from {}, and this machine's clock \
             shows {}. Set the clock. If it is right, the certificate was issued while a server's \
             clock was ahead: remove {}, run `kubectl delete node {}` and give a token",
            expiry::timestamp(validity.from),
            expiry::timestamp(now),
            self.folder.display(),
            self.node
        );
        Some(message)
    }

    /// Requests a client certificate for the node.
    async fn request_client_certificate(
        &self,
        env: &Env,
        client: &Client,
    ) -> Result<Credentials, Error> {
        let template = CertificateTemplate::kubelet_client(&self.node);
        let signer = "kubernetes.io/kube-apiserver-client-kubelet";
        self.request_certificate(env, client, "node", &template, signer)
            .await
    }

    /// Returns the node's serving certificate, requesting one if it is missing or due, or if the
    /// addresses have changed.
    ///
    /// Call it after the Node has registered: the cluster signs only registered addresses. The
    /// issuer is [`CertificateAuthority::for_nodes`](luthier_pki::CertificateAuthority::for_nodes).
    ///
    /// # Errors
    /// Fails if no certificate is signed within a minute.
    #[compiled_once]
    pub async fn serving(&self, env: &Env, client: &Client) -> Result<Credentials, Error> {
        self.renew_serving(env, client, false).await
    }

    pub(crate) async fn renew_serving(
        &self,
        env: &Env,
        client: &Client,
        is_forced: bool,
    ) -> Result<Credentials, Error> {
        let addresses = self.addresses.iter().map(IpAddr::to_string);
        let template =
            CertificateTemplate::kubelet_server(&self.node, addresses.chain([self.node.clone()]));
        // One of another generation was revoked before the machine joined again.
        let generation = self.load("node")?.and_then(|client| client.generation());
        if let Some(stored) = self
            .load("serving")?
            .filter(|stored| stored.generation() == generation)
            .filter(|stored| !is_forced && !is_due(env, stored))
        {
            let names = stored.names().map_err(|e| Error::new(ErrorKind::Join, e))?;
            if BTreeSet::from_iter(&names) == BTreeSet::from_iter(&template.names) {
                return Ok(stored);
            }
        }
        let signer = "kubernetes.io/kubelet-serving";
        self.request_certificate(env, client, "serving", &template, signer)
            .await
    }

    /// Returns the path of a credentials file. It includes the node name, because a renamed machine
    /// needs new credentials.
    fn file(&self, purpose: &str) -> PathBuf {
        self.folder.join(format!("{purpose}-{}", self.node))
    }

    fn load(&self, purpose: &str) -> Result<Option<Credentials>, Error> {
        Credentials::load(&self.file(purpose)).map_err(|e| Error::new(ErrorKind::Join, e))
    }

    /// Explains why the folder holds no usable client certificate.
    fn needs_token(&self, env: &Env) -> Error {
        if let Ok(pem) = std::fs::read_to_string(self.folder.join("authority.pem"))
            && let Ok(authority) = Validity::of_pem(&pem)
            && let Err(expired) = expiry::require_unexpired(authority, env.wall())
        {
            return Error::new(ErrorKind::Join, expired);
        }
        let names = certified_nodes(&self.folder);
        let node = &self.node;
        let message = match names.first() {
            None => "it has no certificate yet: give a token".into(),
            Some(_) if names.contains(node) => message!(
                "its certificate has expired or is damaged: run `kubectl delete node {node}` and \
                 give a token"
            ),
            Some(other) => message!(
                "it joined as node {other} and is now called {node}: keep the name with \
                 {NODE_NAME} {other}, or give a token to join as a new node"
            ),
        };
        Error::new(ErrorKind::Join, Error::message(ErrorKind::Join, message))
    }

    /// Verifies with a TLS handshake that the server's CA is the one `token` pins, and returns the
    /// CA certificate as PEM.
    ///
    /// # Errors
    /// Fails if the server belongs to another cluster or does not respond within a minute.
    #[doc(alias = "verify_server")]
    #[compiled_once]
    pub async fn greet(&self, env: &Env, token: &JoinToken) -> Result<String, Error> {
        Ok(self.first_verified(env, token).await?.1)
    }

    /// Returns a client that authenticates with `token` and trusts the CA returned by
    /// [`greet`](Self::greet).
    ///
    /// # Errors
    /// Fails if the server URL or the CA certificate is invalid.
    pub fn bearer(&self, authority_pem: &str, token: &JoinToken) -> Result<Client, Error> {
        let servers = self.servers()?;
        let file = kubeconfig_with_token("join", &servers[0], authority_pem, &token.bearer());
        // An Env of its own keeps a rejected token out of the node's health checks.
        let connection = Failover::new(&Env::real(), config(&file)?, &servers, None);
        Ok(connection
            .map_err(|e| Error::new(ErrorKind::Join, e))?
            .client())
    }

    /// Explains why the cluster did not take a signing request.
    fn request_error(&self, env: &Env, error: kube::Error) -> Error {
        let status = match error {
            kube::Error::Api(status) => status,
            other => return Error::new(ErrorKind::Join, other),
        };
        // The response to a revoked certificate has the remedy.
        let mut causes = status.details.iter().flat_map(|details| &details.causes);
        if status.code != 401 || causes.any(|cause| cause.reason == "CertificateRevoked") {
            return Error::new(ErrorKind::Join, *status);
        }
        // As in `run`, the token is used only without a current certificate.
        let stored = self.load("node").ok().flatten();
        let stored = stored.filter(|stored| !is_expired(env, stored));
        let validity = stored.and_then(|stored| stored.validity().ok());
        let message = match validity {
            Some(validity) => message!(
                "the server rejects the node's certificate, which is valid from {} until {}: \
                 compare the server's clock with this machine's, which shows {}",
                expiry::timestamp(validity.from),
                expiry::timestamp(validity.until),
                expiry::timestamp(env.wall())
            ),
            None => {
                message!("the token is wrong or has expired: make a new one with {CREATE_TOKEN}")
            }
        };
        Error::new(ErrorKind::Join, Error::message(ErrorKind::Join, message))
    }

    async fn request_certificate(
        &self,
        env: &Env,
        client: &Client,
        file: &str,
        template: &CertificateTemplate,
        signer: &str,
    ) -> Result<Credentials, Error> {
        luthier_pki::check_clock_of(env).map_err(|e| Error::new(ErrorKind::Join, e))?;
        // An approved request reserves the node name for its key, so a retry must use the same key.
        let pending = self.file(&format!("request-{file}"));
        let create = || Credentials::request_in(&pending, template);
        #[cfg(any(feature = "server", feature = "worker"))]
        let request = luthier_directory::create_file(&pending, || Ok(create()))
            .map_err(|e| Error::new(ErrorKind::Join, e))?;
        #[cfg(not(any(feature = "server", feature = "worker")))]
        let request = create();
        let (request, key) = request.map_err(|e| Error::new(ErrorKind::Join, e))?;
        let usages = [
            "digital signature",
            if file == "node" {
                "client auth"
            } else {
                "server auth"
            },
        ];
        let csr = CertificateSigningRequest {
            metadata: ObjectMeta {
                generate_name: Some(format!("node-{file}-")),
                ..ObjectMeta::default()
            },
            spec: CertificateSigningRequestSpec {
                request: ByteString(request.into_bytes()),
                signer_name: signer.to_owned(),
                usages: Some(usages.map(str::to_owned).to_vec()),
                ..CertificateSigningRequestSpec::default()
            },
            status: None,
        };
        let requests = Api::<CertificateSigningRequest>::all(client.clone());
        let created = requests
            .create(&PostParams::default(), &csr)
            .await
            .map_err(|e| self.request_error(env, e))?;
        let name = created.metadata.name.unwrap_or_default();
        let waited = env
            .timeout(JOIN_TIMEOUT, await_condition(requests, &name, is_decided))
            .await;
        let decided = waited.map_err(|_| {
            Error::from_message(
                ErrorKind::Join,
                format!(
                    "the cluster did not sign {name} within a minute: check that its controllers \
                     are running, and that the servers' clocks agree"
                ),
            )
        })?;
        let decided = decided.map_err(|e| Error::new(ErrorKind::Join, e))?;
        let certificate = certificate_of(&name, decided.as_ref())?;
        let chain = String::from_utf8(certificate).map_err(|e| Error::new(ErrorKind::Join, e))?;
        let credentials =
            Credentials::new(chain, key).map_err(|e| Error::new(ErrorKind::Join, e))?;
        credentials
            .save(&self.file(file))
            .map_err(|e| Error::new(ErrorKind::Join, e))?;
        std::fs::remove_file(&pending).map_err(|e| Error::new(ErrorKind::Join, e))?;
        Ok(credentials)
    }
}

/// Returns the names of the nodes for which `folder` has a client certificate, valid or not.
fn certified_nodes(folder: &Path) -> BTreeSet<String> {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    files
        .filter_map(|file| Some(file.file_name().to_str()?.strip_prefix("node-")?.to_owned()))
        .collect()
}

/// Rejects a `pki` directory whose CA is not the one that the token pins.
#[cfg(any(feature = "server", feature = "worker"))]
pub(crate) fn check_authority(pki_dir: &Path, token: &JoinToken) -> Result<(), Error> {
    let Ok(own) = std::fs::read_to_string(pki_dir.join("authority.pem")) else {
        return Ok(());
    };
    let dir = pki_dir.display();
    match token.pins(&own) {
        Ok(true) => Ok(()),
        Ok(false) => {
            let message = message!(
                "{dir} has the keys of another cluster: choose a new directory with {}",
                crate::terms::DATA_DIR
            );
            Err(Error::message(ErrorKind::Join, message))
        }
        Err(e) => {
            let message = format!(
                "{dir}/authority.pem is damaged: {}. To recover, remove {dir}/authority.pem",
                luthier_env::error_chain(&e)
            );
            Err(Error::message(ErrorKind::Certificate, message))
        }
    }
}

fn is_due(env: &Env, stored: &Credentials) -> bool {
    !stored.validity().is_ok_and(|v| env.wall() < v.renew_at())
}

fn is_expired(env: &Env, stored: &Credentials) -> bool {
    !stored.validity().is_ok_and(|v| env.wall() < v.until)
}

/// Returns the client configuration in a kubeconfig's text.
fn config(kubeconfig: &str) -> Result<kube::Config, Error> {
    let file = crate::parse_kubeconfig(kubeconfig).map_err(|e| Error::new(ErrorKind::Join, e))?;
    let mut config = kube::Config::try_from(file).map_err(|e| Error::new(ErrorKind::Join, e))?;
    // kube takes HTTPS_PROXY from the environment, but a node connects directly, as `greet` does.
    config.proxy_url = None;
    Ok(config)
}

#[cfg(test)]
mod tests;
