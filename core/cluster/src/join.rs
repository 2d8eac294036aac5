use crate::Error;
use k8s_openapi::{
    ByteString,
    api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{Api, Client, api::PostParams, config::Kubeconfig, runtime::wait::await_condition};
use luthier_env::Env;
use luthier_pki::{Credentials, JoinToken, Template, kubeconfig, kubeconfig_with_token};
use std::{
    collections::BTreeSet,
    fmt,
    fs::File,
    io::Write,
    net::IpAddr,
    path::PathBuf,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};
use tower::service_fn;

const WHAT: &str = "the worker";
/// How long the cluster may take to sign a certificate.
const PATIENCE: Duration = Duration::from_secs(60);

/// A machine that wants to become a node of a cluster that runs elsewhere.
///
/// # Expected flow
/// The token says which authority to expect; nothing is sent to a server that cannot show it. Then the token stands for the machine while
/// it asks for a certificate with which it speaks to the API as `system:node:<name>`. Once the node has registered, it asks for a second one,
/// to be spoken to: [`serving`](Self::serving). Both are kept in a folder and used again, so the token is needed once. The first is to be
/// renewed in time ([`renew`](Self::renew)): with one that has expired, a machine is a stranger again.
///
/// # Guarantees
/// A token gets no certificate for the name of an existing Node. A machine that lost its folder, or
/// whose certificate expired, can join under its old name once that Node is deleted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Join {
    /// The API, as `https://host:port`.
    pub server: String,
    /// The token; not needed when the folder holds certificates that are still good.
    pub token: Option<JoinToken>,
    /// The name of the node.
    pub node: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// Where certificates are kept.
    pub folder: PathBuf,
}

/// What a machine that joined has.
#[derive(Clone)]
#[non_exhaustive]
pub struct Joined {
    /// Speaks to the API as the node, with the newest certificate.
    pub client: Client,
    /// The cluster's authority, as PEM.
    pub authority_pem: String,
    newest: Arc<RwLock<Client>>,
}

impl Joined {
    fn new(authority_pem: String, client: Client) -> Self {
        let namespace = client.default_namespace().to_owned();
        let newest = Arc::new(RwLock::new(client));
        let shared = newest.clone();
        let send = service_fn(move |request| {
            let client = shared.read().unwrap_or_else(PoisonError::into_inner);
            let client = client.clone();
            async move { client.send(request).await }
        });
        Self {
            client: Client::new(send, namespace),
            authority_pem,
            newest,
        }
    }
}

impl fmt::Debug for Joined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Joined").finish_non_exhaustive()
    }
}

impl Join {
    /// All that is needed, with no token yet.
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

    /// Gives the token.
    pub fn with_token(self, token: JoinToken) -> Self {
        Self {
            token: Some(token),
            ..self
        }
    }

    /// Joins, or goes on as the node that this machine is already.
    ///
    /// # Errors
    /// When the server is of another cluster, the token is wrong or expired, or the cluster signs no certificate within a minute.
    pub async fn run(&self, env: &Env) -> Result<Joined, Error> {
        std::fs::create_dir_all(&self.folder).map_err(|e| Error::new(WHAT, e))?;
        let authority_file = self.folder.join("authority.pem");
        let known = std::fs::read_to_string(&authority_file).ok();
        self.address()?;
        // One that is due for renewal still works, and `renew` needs it to ask for the next.
        let kept = known.zip(self.load("node")?.filter(|kept| !is_expired(env, kept)));
        let (authority_pem, node) = match kept {
            Some(kept) => kept,
            None => {
                let token = self.token.as_ref().ok_or_else(|| self.needs_token())?;
                let pem = self.greet(env, token).await?;
                let client = self.bearer(&pem, token)?;
                // first, so that a certificate is never saved without its authority
                let saved = File::create(&authority_file).and_then(|mut file| {
                    file.write_all(pem.as_bytes())?;
                    file.sync_all()
                });
                saved.map_err(|e| Error::new(WHAT, e))?;
                (pem, self.known(env, &client).await?)
            }
        };
        let client = client(
            env,
            &kubeconfig("node", &self.server, &authority_pem, &node),
        )?;
        Ok(Joined::new(authority_pem, client))
    }

    /// Has the certificate that [`run`](Self::run) got signed anew if that is due, and says when it will be. Clones of the client go on
    /// with the new one.
    ///
    /// # Errors
    /// When the cluster signs no certificate within a minute.
    pub async fn renew(&self, env: &Env, joined: &Joined) -> Result<Duration, Error> {
        let node = match self.load("node")?.filter(|kept| !is_due(env, kept)) {
            Some(node) => node,
            None => {
                let node = self.known(env, &joined.client).await?;
                let pem = &joined.authority_pem;
                let new = client(env, &kubeconfig("node", &self.server, pem, &node))?;
                *joined
                    .newest
                    .write()
                    .unwrap_or_else(PoisonError::into_inner) = new;
                node
            }
        };
        let validity = node.validity().map_err(|e| Error::new(WHAT, e))?;
        Ok(validity.renew_in(env.wall()))
    }

    /// A certificate by which the API knows the node.
    async fn known(&self, env: &Env, client: &Client) -> Result<Credentials, Error> {
        let template = Template::kubelet_client(&self.node);
        let signer = "kubernetes.io/kube-apiserver-client-kubelet";
        self.ask(env, client, "node", &template, signer).await
    }

    /// What the node's own server shows. The cluster signs it for the addresses that the node has registered with, so it is there only
    /// after that. A machine whose addresses changed gets a new one. The issuer is
    /// [`Authority::for_nodes`](luthier_pki::Authority::for_nodes).
    ///
    /// # Errors
    /// When the cluster signs no certificate within a minute.
    pub async fn serving(&self, env: &Env, client: &Client) -> Result<Credentials, Error> {
        let addresses = self.addresses.iter().map(IpAddr::to_string);
        let template = Template::kubelet_server(&self.node, addresses.chain([self.node.clone()]));
        if let Some(kept) = self.load("serving")?.filter(|kept| !is_due(env, kept)) {
            let names = kept.names().map_err(|e| Error::new(WHAT, e))?;
            if BTreeSet::from_iter(&names) == BTreeSet::from_iter(&template.names) {
                return Ok(kept);
            }
        }
        let signer = "kubernetes.io/kubelet-serving";
        self.ask(env, client, "serving", &template, signer).await
    }

    /// Where credentials are kept. A machine that gets another name needs others.
    fn file(&self, purpose: &str) -> PathBuf {
        self.folder.join(format!("{purpose}-{}", self.node))
    }

    fn load(&self, purpose: &str) -> Result<Option<Credentials>, Error> {
        Credentials::load(&self.file(purpose)).map_err(|e| Error::new(WHAT, e))
    }

    /// Explains why the folder holds no usable client certificate.
    fn needs_token(&self) -> Error {
        let files = std::fs::read_dir(&self.folder)
            .into_iter()
            .flatten()
            .flatten();
        let names: BTreeSet<String> = files
            .filter_map(|file| Some(file.file_name().to_str()?.strip_prefix("node-")?.to_owned()))
            .collect();
        let node = &self.node;
        let why = match names.first() {
            None => "it has no certificate yet: give a token".to_owned(),
            Some(_) if names.contains(node) => format!(
                "its certificate has expired or is damaged: run `kubectl delete node {node}` and \
                 give a token"
            ),
            Some(other) => format!(
                "it joined as node {other} and is now called {node}: keep the name with \
                 --node-name {other}, or give a token to join as a new node"
            ),
        };
        Error::said(WHAT, why)
    }

    /// Returns the host and port of the server.
    fn address(&self) -> Result<(String, u16), Error> {
        let parsed = self.server.strip_prefix("https://").and_then(|rest| {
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
            let why = format!(
                "the server `{}` is not a URL such as https://HOST:6443",
                self.server
            );
            Error::said(WHAT, why)
        })
    }

    /// A handshake that ends well only with the cluster of the token. Returns its authority's certificate, as PEM.
    ///
    /// # Errors
    /// When the server is of another cluster, or does not answer within a minute.
    pub async fn greet(&self, env: &Env, token: &JoinToken) -> Result<String, Error> {
        let (host, port) = self.address()?;
        let name = ServerName::try_from(host.clone()).map_err(|e| Error::new(WHAT, e))?;
        let (config, seen) = token.client_config(env).map_err(|e| Error::new(WHAT, e))?;
        let greet = async {
            let stream = TcpStream::connect((&*host, port)).await.map_err(|e| {
                std::io::Error::new(
                    e.kind(),
                    format!("cannot connect to {host} port {port}: {e}"),
                )
            })?;
            TlsConnector::from(Arc::new(config))
                .connect(name, stream)
                .await
        };
        match env.timeout(PATIENCE, greet).await {
            Ok(Ok(_)) => Ok(seen
                .certificate_pem()
                .expect("the handshake checked it")
                .to_owned()),
            Ok(Err(e)) => Err(Error::new(WHAT, e)),
            Err(e) => Err(Error::new(WHAT, e)),
        }
    }

    /// A client that speaks as the holder of `token`, and trusts the authority that [`greet`](Self::greet) returned.
    ///
    /// # Errors
    /// When the server's URL or the authority cannot be read.
    pub fn bearer(&self, authority_pem: &str, token: &JoinToken) -> Result<Client, Error> {
        one_off_client(&kubeconfig_with_token(
            "join",
            &self.server,
            authority_pem,
            &token.bearer(),
        ))
    }

    async fn ask(
        &self,
        env: &Env,
        client: &Client,
        file: &str,
        template: &Template,
        signer: &str,
    ) -> Result<Credentials, Error> {
        // An approved request holds the node's name for its key, so a retry must use the same.
        let pending = self.file(&format!("request-{file}"));
        let request = Credentials::request_in(&pending, template);
        let (request, key) = request.map_err(|e| Error::new(WHAT, e))?;
        let usages = [
            "digital signature",
            if file == "node" {
                "client auth"
            } else {
                "server auth"
            },
        ];
        let wanted = CertificateSigningRequest {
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
        let made = requests
            .create(&PostParams::default(), &wanted)
            .await
            .map_err(refused)?;
        let name = made.metadata.name.unwrap_or_default();
        let answered = env
            .timeout(PATIENCE, await_condition(requests, &name, is_answered))
            .await;
        let answer = answered.map_err(|_| {
            Error::said(
                WHAT,
                format!(
                    "the cluster did not sign {name} within a minute: do its control loops run?"
                ),
            )
        })?;
        let answer = answer.map_err(|e| Error::new(WHAT, e))?;
        let status = answer.and_then(|r| r.status).unwrap_or_default();
        let Some(certificate) = status.certificate else {
            let why = status
                .conditions
                .into_iter()
                .flatten()
                .find(|c| matches!(&*c.type_, "Denied" | "Failed"))
                .and_then(|c| c.message);
            return Err(Error::said(
                WHAT,
                format!(
                    "the cluster refused a certificate: {}",
                    why.unwrap_or_default()
                ),
            ));
        };
        let chain = String::from_utf8(certificate.0).map_err(|e| Error::new(WHAT, e))?;
        let credentials = Credentials::new(chain, key).map_err(|e| Error::new(WHAT, e))?;
        credentials
            .save(&self.file(file))
            .map_err(|e| Error::new(WHAT, e))?;
        std::fs::remove_file(&pending).map_err(|e| Error::new(WHAT, e))?;
        Ok(credentials)
    }
}

fn is_due(env: &Env, kept: &Credentials) -> bool {
    !kept.validity().is_ok_and(|v| env.wall() < v.renew_at())
}

fn is_expired(env: &Env, kept: &Credentials) -> bool {
    !kept.validity().is_ok_and(|v| env.wall() < v.until)
}

fn is_answered(request: Option<&CertificateSigningRequest>) -> bool {
    let Some(status) = request.and_then(|r| r.status.as_ref()) else {
        return request.is_none();
    };
    let refused = status
        .conditions
        .iter()
        .flatten()
        .any(|c| matches!(&*c.type_, "Denied" | "Failed"));
    status.certificate.is_some() || refused
}

fn refused(e: kube::Error) -> Error {
    match &e {
        kube::Error::Api(status) if status.code == 401 => Error::said(
            WHAT,
            "the token is wrong or has expired: make a new one with `luthier token create`",
        ),
        _ => Error::new(WHAT, e),
    }
}

/// A client for what a kubeconfig says.
fn client(env: &Env, kubeconfig: &str) -> Result<Client, Error> {
    crate::connect(env, config(kubeconfig)?).map_err(|e| Error::new(WHAT, e))
}

/// Returns a client for the few requests of a join, which needs no [`Env`].
fn one_off_client(kubeconfig: &str) -> Result<Client, Error> {
    let mut config = config(kubeconfig)?;
    (config.default_retry, config.read_timeout) = (false, Some(PATIENCE));
    Client::try_from(config).map_err(|e| Error::new(WHAT, e))
}

fn config(kubeconfig: &str) -> Result<kube::Config, Error> {
    let file = Kubeconfig::from_yaml(kubeconfig).map_err(|e| Error::new(WHAT, e))?;
    kube::Config::try_from(file).map_err(|e| Error::new(WHAT, e))
}

#[cfg(test)]
mod tests;
