//! The source of a webhook server's certificate.

use super::self_signed::{self, SelfSigned};
use crate::{ObjectKey, error::BoxError};
use futures::future::BoxFuture;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, ValidatingWebhookConfiguration,
};
use kube::{Client, discovery::ApiResource};
use luthier_apimachinery::name::{is_label, is_subdomain};
use luthier_core::error_chain;
use luthier_env::{Check, Env, Impact};
use luthier_pki::{Credentials, ServerIdentity};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

const DEFAULT_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);
const MIN_LIFETIME: Duration = Duration::from_secs(3600);
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The certificate with which an [`Operator`](crate::Operator) serves its webhooks.
///
/// A failure to renew it fails the advisory health check `webhook-certificate`. `/readyz` fails
/// while there is no valid certificate.
#[derive(Clone, Debug)]
#[must_use = "pass it to Operator::with_webhooks"]
pub struct WebhookCertificate {
    source: Source,
    configurations: Vec<(ApiResource, String)>,
    lifetime: Option<Duration>,
}

#[derive(Clone, Debug)]
enum Source {
    Directory(PathBuf),
    Secret { service: ObjectKey, name: String },
}

impl WebhookCertificate {
    /// Reads `tls.crt` and `tls.key` from `directory`, at the start and every 10 s. Their issuer,
    /// such as cert-manager, must also set each `caBundle`.
    pub fn from_directory(directory: impl Into<PathBuf>) -> Self {
        Self::new(Source::Directory(directory.into()))
    }

    /// Makes a certificate for the Service `service`, and shares it with the other replicas in the
    /// Secret `secret` of that namespace. Name the configurations that must trust it with
    /// [`for_validating`](Self::for_validating) and [`for_mutating`](Self::for_mutating).
    ///
    /// # Guarantees
    /// The certificate is renewed after 80% of its lifetime, and if the Secret is deleted or
    /// damaged. Replicas keep presenting the old one until the configurations have trusted both for
    /// a minute. A Secret with someone else's data is never overwritten.
    ///
    /// # Assumptions
    /// The client may `list`, `watch` and `patch` the Secret and the configurations, and `create`
    /// the Secret. The operator's own webhooks do not intercept writes of that Secret.
    pub fn self_signed(service: ObjectKey, secret: impl Into<String>) -> Self {
        let name = secret.into();
        Self::new(Source::Secret { service, name })
    }

    /// Keeps `caBundle` current in those webhooks of the ValidatingWebhookConfiguration `name` that
    /// call the Service. The configuration may be created later.
    pub fn for_validating(mut self, name: impl Into<String>) -> Self {
        let resource = ApiResource::erase::<ValidatingWebhookConfiguration>(&());
        self.configurations.push((resource, name.into()));
        self
    }

    /// Acts like [`for_validating`](Self::for_validating) for a MutatingWebhookConfiguration.
    pub fn for_mutating(mut self, name: impl Into<String>) -> Self {
        let resource = ApiResource::erase::<MutatingWebhookConfiguration>(&());
        self.configurations.push((resource, name.into()));
        self
    }

    /// Sets the lifetime of a self-signed certificate. The default is a year, and the minimum is an
    /// hour.
    pub fn with_lifetime(mut self, lifetime: Duration) -> Self {
        self.lifetime = Some(lifetime);
        self
    }

    fn new(source: Source) -> Self {
        Self {
            source,
            configurations: vec![],
            lifetime: None,
        }
    }

    pub(super) fn validate(&self) -> Result<(), BoxError> {
        let Source::Secret { service, name } = &self.source else {
            if self.configurations.is_empty() && self.lifetime.is_none() {
                return Ok(());
            }
            return Err("for_validating, for_mutating and with_lifetime need self_signed".into());
        };
        if !is_label(&service.namespace) || !is_label(&service.name) {
            return Err(format!("the Service {service:?} needs a valid namespace and name").into());
        }
        let configurations = self.configurations.iter().map(|(_, name)| name);
        if let Some(name) = configurations.chain([name]).find(|n| !is_subdomain(n)) {
            return Err(format!("{name:?} is not the name of an object").into());
        }
        if self.configurations.is_empty() {
            return Err(
                "nothing trusts the certificate; call for_validating or for_mutating".into(),
            );
        }
        if self.lifetime.is_some_and(|time| time < MIN_LIFETIME) {
            return Err("the lifetime of the certificate must be at least an hour".into());
        }
        Ok(())
    }

    /// Returns the endless work that keeps `identity` current.
    pub(super) fn start(
        &self,
        env: &Env,
        client: &Client,
        identity: ServerIdentity,
    ) -> Result<BoxFuture<'static, ()>, BoxError> {
        let check = |subject: String| env.check("webhook-certificate", subject, Impact::Advisory);
        match self.source.clone() {
            Source::Directory(directory) => {
                load(&directory, &identity)?;
                let check = check(directory.display().to_string());
                Ok(Box::pin(reload(env.clone(), directory, identity, check)))
            }
            Source::Secret { service, name } => {
                let settings = SelfSigned {
                    secret: ObjectKey::new(&service.namespace, name),
                    service,
                    configurations: self.configurations.clone(),
                    lifetime: self.lifetime.unwrap_or(DEFAULT_LIFETIME),
                };
                let check = check(format!("Secret {}", settings.secret));
                let work =
                    self_signed::keep(env.clone(), client.clone(), settings, identity, check);
                Ok(Box::pin(work))
            }
        }
    }
}

/// Polls, since a kubelet replaces a volume's files by a link. A bad pair leaves the last in use.
async fn reload(env: Env, directory: PathBuf, identity: ServerIdentity, check: Check) {
    loop {
        env.sleep(FILE_POLL_INTERVAL).await;
        match load(&directory, &identity) {
            Ok(()) => check.passed(),
            Err(error) => check.failed(error_chain(&*error)),
        }
    }
}

fn load(directory: &Path, identity: &ServerIdentity) -> Result<(), BoxError> {
    let read = |name| {
        let path = directory.join(name);
        luthier_pki::read_pem(&path).map_err(|e| format!("cannot read {}: {e}", path.display()))
    };
    let credentials = Credentials::new(read("tls.crt")?, read("tls.key")?)
        .map_err(|e| format!("in {}: {}", directory.display(), error_chain(&e)))?;
    Ok(identity.replace(&credentials)?)
}
