//! The settings of external authentication and authorization, and of audit.

pub use crate::plugins::{audit::AuditLog, authentication::proxy::AuthenticatingProxy};

use super::Builder;
use crate::{
    dial::Dialer,
    error::{BuildError, BuildErrorKind},
    extend::Extensions,
    plugins::{
        access::{Cache, Remote, file},
        aggregation::FrontProxy,
        audit::{Auditor, Policy},
        authentication::{TokenWebhook, configuration, proxy::Proxies},
        authorization::{AccessWebhook, Reviewer},
    },
    terms::{self, ANONYMOUS_AUTH, OIDC_ALGORITHMS},
};
use luthier_env::{Env, Impact, Message, Term, message};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const TOKEN_TTL: Duration = Duration::from_secs(120);
const AUTHORIZED_TTL: Duration = Duration::from_secs(300);
const UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);

impl Builder {
    /// Sets OpenID Connect, the authentication and authorization webhooks, and audit. By default
    /// there are none.
    pub fn with_access(mut self, access: Access) -> Self {
        self.access = access;
        self
    }
}

/// The external sources of identities and permissions, and the audit log, for
/// [`Builder::with_access`].
///
/// The files are those of kube-apiserver: see `docs/features/authentication.md` and `docs/features/audit.md`.
/// [`Builder::build`] reads them, and fails on a field that is invalid or not supported.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Access {
    oidc: Option<Oidc>,
    pub(super) proxy: Option<AuthenticatingProxy>,
    pub(super) ignores_nodes: bool,
    pub(super) denies_external_ips: bool,
    pub(super) checks_owner_references: bool,
    pub(super) disabled_admission: BTreeSet<String>,
    authentication_config: Option<PathBuf>,
    anonymous: Option<bool>,
    authentication_webhook: Option<ReviewWebhook>,
    authorization_webhook: Option<ReviewWebhook>,
    audit: Option<(PathBuf, AuditLog)>,
}

impl Access {
    /// Accepts the ID tokens of one OpenID Connect issuer.
    pub fn with_oidc(mut self, oidc: Oidc) -> Self {
        self.oidc = Some(oidc);
        self
    }

    /// Reads issuers, their CEL rules and the limits on anonymous requests from an
    /// AuthenticationConfiguration file. It excludes [`with_oidc`](Self::with_oidc).
    pub fn with_authentication_config(mut self, path: impl Into<PathBuf>) -> Self {
        self.authentication_config = Some(path.into());
        self
    }

    /// Sets whether a request without credentials runs as `system:anonymous`, which is the default,
    /// or gets 401. It excludes the field `anonymous` of an AuthenticationConfiguration.
    pub fn with_anonymous_auth(mut self, enabled: bool) -> Self {
        self.anonymous = Some(enabled);
        self
    }

    /// Sends a TokenReview for each bearer token that no other authenticator accepts.
    pub fn with_authentication_webhook(mut self, webhook: ReviewWebhook) -> Self {
        self.authentication_webhook = Some(webhook);
        self
    }

    /// Sends a SubjectAccessReview for each request on which no other authorizer has an opinion.
    pub fn with_authorization_webhook(mut self, webhook: ReviewWebhook) -> Self {
        self.authorization_webhook = Some(webhook);
        self
    }

    /// Logs the requests that the audit Policy in the file `policy` selects.
    pub fn with_audit(mut self, policy: impl Into<PathBuf>, log: AuditLog) -> Self {
        self.audit = Some((policy.into(), log));
        self
    }

    /// Accepts the users that a proxy names in request headers.
    ///
    /// It needs the cluster's CA from [`Builder::with_front_proxy`]: from now on, only that CA's
    /// certificates name users. The listener must also trust
    /// [`ApiServer::proxy_authority_pem`](crate::ApiServer::proxy_authority_pem). A `ControlPlane`
    /// that listens does both.
    pub fn with_authenticating_proxy(mut self, proxy: AuthenticatingProxy) -> Self {
        self.proxy = Some(proxy);
        self
    }

    /// Disables the Node authorizer, as `--authorization-mode=RBAC` does. A kubelet then needs a
    /// role binding.
    pub fn without_node_authorizer(mut self) -> Self {
        self.ignores_nodes = true;
        self
    }

    /// Enables the admission plugin `DenyServiceExternalIPs`, which rejects each write that adds an
    /// address to a Service's `externalIPs`. Give it to every server of a cluster.
    pub fn without_service_external_ips(mut self) -> Self {
        self.denies_external_ips = true;
        self
    }

    /// Enables the admission plugin `OwnerReferencesPermissionEnforcement`, as OpenShift does. A
    /// change of an object's owner references then needs the verb `delete` on that object, and
    /// `blockOwnerDeletion` needs `update` on the owner's subresource `finalizers`.
    #[doc(alias = "OwnerReferencesPermissionEnforcement")]
    pub fn with_owner_reference_permissions(mut self) -> Self {
        self.checks_owner_references = true;
        self
    }

    /// Disables an admission plugin, as `--disable-admission-plugins` does. The built-in ones have
    /// their names from Kubernetes. An unknown name is an error of [`Builder::build`].
    pub fn without_admission_plugin(mut self, name: impl Into<String>) -> Self {
        self.disabled_admission.insert(name.into());
        self
    }

    pub(super) fn proxies(&self, own: Option<&FrontProxy>) -> Result<Option<Proxies>, BuildError> {
        let Some(proxy) = &self.proxy else {
            return Ok(None);
        };
        let loaded = match own {
            Some(own) => Proxies::load(proxy, &own.cluster_pem, own.is_external()),
            None => Err("the cluster's CA is unknown; call `with_front_proxy`".into()),
        };
        loaded
            .map(Some)
            .map_err(invalid("trust the proxies of", &proxy.ca_file))
    }

    /// Appends the authenticators and the authorizer to their chains.
    pub(super) async fn install(
        &self,
        env: &Env,
        extensions: &mut Extensions,
        dialer: &Arc<Dialer>,
    ) -> Result<Option<Arc<Auditor>>, BuildError> {
        self.install_reviewers(env, extensions, dialer)?;
        let Some((path, log)) = &self.audit else {
            return Ok(None);
        };
        let auditor = Auditor::install(env, extensions, read_policy(path)?, log.clone())
            .map_err(|error| error.to_string());
        auditor
            .map(Some)
            .map_err(invalid("open the audit log", &log.path))
    }

    /// Reads the files, and fails as a server's start would. For the command line only.
    #[doc(hidden)]
    pub fn check(&self, env: &Env) -> Result<(), BuildError> {
        self.install_reviewers(env, &mut Extensions::default(), &Arc::default())?;
        if let Some(proxy) = &self.proxy {
            Proxies::check(proxy).map_err(invalid("trust the proxies of", &proxy.ca_file))?;
        }
        if let Some((path, _)) = &self.audit {
            read_policy(path)?;
        }
        Ok(())
    }

    fn install_reviewers(
        &self,
        env: &Env,
        extensions: &mut Extensions,
        dialer: &Arc<Dialer>,
    ) -> Result<(), BuildError> {
        if let Some(oidc) = &self.oidc {
            let config = match self.authentication_config {
                Some(_) => Err(
                    "an authentication configuration is given too; list the issuer there".into(),
                ),
                None => oidc.to_config(),
            };
            let installed = config.and_then(|config| {
                configuration::install(env, extensions, dialer, &config, &oidc.algorithms)
                    .map_err(name_setting)
            });
            installed.map_err(invalid("use the OIDC issuer", Path::new(&oidc.issuer)))?;
        }
        if let Some(path) = &self.authentication_config {
            let config = file::read(path).map_err(Message::from);
            let installed = config.and_then(|config| {
                if self.anonymous.is_some() && !config["anonymous"].is_null() {
                    return Err(message!(
                        "anonymous: {ANONYMOUS_AUTH} is given too; keep one of them"
                    ));
                }
                configuration::install(env, extensions, dialer, &config, &[])
                    .map_err(|fault| String::from(fault).into())
            });
            installed.map_err(invalid("read the authentication configuration", path))?;
        }
        if self.anonymous == Some(false) {
            configuration::reject_anonymous(extensions);
        }
        if let Some(webhook) = &self.authentication_webhook {
            let (accepted_ttl, rejected_ttl) = webhook.ttls.unwrap_or((TOKEN_TTL, TOKEN_TTL));
            let remote = webhook.remote(env, dialer, "authentication-webhook")?;
            extensions.add_authenticator(Arc::new(TokenWebhook {
                remote,
                version: webhook.version.clone(),
                accepted_ttl,
                rejected_ttl,
                cache: Cache::default(),
            }));
        }
        if let Some(webhook) = &self.authorization_webhook {
            let (accepted_ttl, rejected_ttl) =
                webhook.ttls.unwrap_or((AUTHORIZED_TTL, UNAUTHORIZED_TTL));
            let remote = webhook.remote(env, dialer, "authorization-webhook")?;
            extensions.add_authorizer(Arc::new(AccessWebhook {
                reviewer: Reviewer::Webhook(Box::new(remote)),
                version: webhook.version.clone(),
                accepted_ttl,
                rejected_ttl,
                cache: Cache::default(),
            }));
        }
        Ok(())
    }
}

fn read_policy(path: &Path) -> Result<Policy, BuildError> {
    file::read(path)
        .and_then(|policy| Policy::read(&policy))
        .map_err(invalid("read the audit policy", path))
}

fn invalid<W: Into<Message>>(op: &'static str, subject: &Path) -> impl FnOnce(W) -> BuildError {
    move |why| {
        BuildError::new(BuildErrorKind::InvalidConfig, op, subject.display()).with_detail(why)
    }
}

/// Replaces the field in an error about [`Oidc::to_config`]'s result with the method that sets it.
fn name_setting(fault: file::Fault) -> Message {
    const SETTINGS: [(&str, Term); 5] = [
        ("jwt[0].issuer.url", terms::OIDC_ISSUER),
        ("jwt[0].issuer.audiences", terms::OIDC_CLIENT_ID),
        ("jwt[0].issuer.certificateAuthority", terms::OIDC_CA),
        ("jwt[0].claimMappings.username", terms::OIDC_USERNAME_CLAIM),
        ("jwt[0].claimValidationRules", terms::OIDC_REQUIRED_CLAIM),
    ];
    match SETTINGS
        .iter()
        .find(|(field, _)| fault.path.starts_with(field))
    {
        Some((_, setting)) => {
            let why = fault.why;
            message!("{setting}: {why}")
        }
        None => String::from(fault).into(),
    }
}

/// An OpenID Connect issuer, with the settings and defaults of kube-apiserver's `--oidc-*` flags.
#[derive(Clone, Debug)]
#[must_use]
pub struct Oidc {
    issuer: String,
    client_id: String,
    ca_file: Option<PathBuf>,
    username_claim: String,
    username_prefix: Option<String>,
    groups: (String, String),
    required: Vec<(String, String)>,
    algorithms: Vec<String>,
}

impl Oidc {
    /// Accepts the tokens that the issuer at this https URL made for `client_id`.
    pub fn new(issuer_url: impl Into<String>, client_id: impl Into<String>) -> Self {
        Self {
            issuer: issuer_url.into(),
            client_id: client_id.into(),
            ca_file: None,
            username_claim: "sub".into(),
            username_prefix: None,
            groups: Default::default(),
            required: Vec::new(),
            algorithms: vec!["RS256".into()],
        }
    }

    /// Verifies the issuer's certificate with the PEM in this file, in place of the system's roots.
    pub fn with_ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Sets the claim that holds the user name. The default is `sub`.
    pub fn with_username_claim(mut self, claim: impl Into<String>) -> Self {
        self.username_claim = claim.into();
        self
    }

    /// Sets the prefix of user names. The default is `ISSUER#`, or none for the claim `email`.
    pub fn with_username_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.username_prefix = Some(prefix.into());
        self
    }

    /// Takes groups from a claim. Without a prefix, the issuer can name `system:masters`.
    pub fn with_groups_claim(
        mut self,
        claim: impl Into<String>,
        prefix: impl Into<String>,
    ) -> Self {
        self.groups = (claim.into(), prefix.into());
        self
    }

    /// Rejects the tokens that lack this claim and value. Calls add up.
    pub fn with_required_claim(
        mut self,
        claim: impl Into<String>,
        value: impl Into<String>,
    ) -> Self {
        self.required.push((claim.into(), value.into()));
        self
    }

    /// Sets the accepted algorithms, of RS256 to RS512, PS256 to PS512, ES256 and ES384. The default is
    /// RS256.
    pub fn with_signing_algorithms(
        mut self,
        names: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        self.algorithms = names.into_iter().map(Into::into).collect();
        self
    }

    /// Returns the equivalent AuthenticationConfiguration.
    fn to_config(&self) -> Result<Value, Message> {
        if self.algorithms.is_empty() {
            return Err(message!(
                "{OIDC_ALGORITHMS}: needs at least one signing algorithm"
            ));
        }
        let authority = self.ca_file.as_deref().map(file::read_named).transpose()?;
        let prefix = match &self.username_prefix {
            Some(prefix) => prefix.clone(),
            None if self.username_claim == "email" => String::new(),
            None => format!("{}#", self.issuer),
        };
        let rule =
            |(claim, value): &(String, String)| json!({"claim": claim, "requiredValue": value});
        let entry = json!({
            "issuer": {
                "url": self.issuer,
                "audiences": [self.client_id],
                "certificateAuthority": authority,
            },
            "claimValidationRules": Value::from_iter(self.required.iter().map(rule)),
            "claimMappings": {
                "username": {"claim": self.username_claim, "prefix": prefix},
                "groups": {"claim": self.groups.0, "prefix": self.groups.1},
            },
        });
        let version = configuration::VERSIONS[0];
        Ok(json!({"apiVersion": version, "kind": configuration::KIND, "jwt": [entry]}))
    }
}

/// A service that decides TokenReviews or SubjectAccessReviews.
#[derive(Clone, Debug)]
#[must_use]
pub struct ReviewWebhook {
    kubeconfig: PathBuf,
    version: String,
    ttls: Option<(Duration, Duration)>,
}

impl ReviewWebhook {
    /// Calls the server in a kubeconfig file, with the credentials of its user.
    pub fn new(kubeconfig: impl Into<PathBuf>) -> Self {
        Self {
            kubeconfig: kubeconfig.into(),
            version: "v1beta1".into(),
            ttls: None,
        }
    }

    /// Sets the version of the reviews: `v1`, or `v1beta1`, which is the default as in Kubernetes.
    pub fn with_version(mut self, version: impl Into<String>) -> Self {
        self.version = version.into();
        self
    }

    /// Sets the times for which results are cached. The defaults are 2 min for tokens, and 5 min and
    /// 30 s for permissions.
    pub fn with_cache_ttls(mut self, accepted: Duration, rejected: Duration) -> Self {
        self.ttls = Some((accepted, rejected));
        self
    }

    fn remote(
        &self,
        env: &Env,
        dialer: &Arc<Dialer>,
        check: &'static str,
    ) -> Result<Remote, BuildError> {
        let health = env
            .check(
                check,
                self.kubeconfig.display().to_string(),
                Impact::Advisory,
            )
            .with_grace(Duration::ZERO);
        let remote = match &*self.version {
            "v1" | "v1beta1" => Remote::from_kubeconfig(&self.kubeconfig, dialer.clone(), health),
            other => Err(format!("its version is {other:?}; expected v1 or v1beta1")),
        };
        remote.map_err(invalid("use the webhook in", &self.kubeconfig))
    }
}
