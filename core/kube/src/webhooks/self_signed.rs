//! A certificate that the replicas of an operator make, share and renew.
//!
//! Each certificate has a CA of its own, whose key is discarded. The Secret's `ca.crt` also holds
//! the CA before, and is copied to each `caBundle`. Every replica does this work, and every write
//! is conditional, so no election is needed.

use crate::{
    Informers, ObjectKey, Objects, error::BoxError, reflector::with_timeout, target::Target,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Secret;
use kube::{Client, ResourceExt, core::DynamicObject, discovery::ApiResource};
use luthier_core::error_chain;
use luthier_env::{Backoff, Check, Env, MonotonicTime};
use luthier_pki::{CertificateAuthority, CertificateTemplate, Credentials, ServerIdentity};
use serde_json::{Value, json};
use std::time::Duration;

/// The annotation that marks the Secret as ours. Its value is the name of the Service.
const SERVICE_ANNOTATION: &str = "luthier.dev/webhook-service";
/// The time that API servers get to learn a new `caBundle`.
const PROPAGATION_DELAY: Duration = Duration::from_secs(60);
/// Renewal is due by the wall clock, which can jump, so it is checked this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(16));

pub(super) struct SelfSigned {
    pub(super) service: ObjectKey,
    pub(super) secret: ObjectKey,
    pub(super) configurations: Vec<(ApiResource, String)>,
    pub(super) lifetime: Duration,
}

/// Keeps the Secret, the configurations and `identity` current. It never ends.
pub(super) async fn keep(
    env: Env,
    client: Client,
    settings: SelfSigned,
    identity: ServerIdentity,
    check: Check,
) {
    let informers = Informers::new(env.clone(), client.clone());
    let secrets = ApiResource::erase::<Secret>(&());
    let configurations = settings.configurations.into_iter();
    let mut keeper = Keeper {
        env: env.clone(),
        client,
        service: settings.service,
        lifetime: settings.lifetime,
        secret: Watched::new(&informers, secrets, settings.secret),
        configurations: configurations
            .map(|(resource, name)| Watched::new(&informers, resource, ObjectKey::new("", name)))
            .collect(),
        identity,
        presented: None,
        next: None,
    };

    let mut changes = stream::SelectAll::new();
    for watched in keeper.configurations.iter().chain([&keeper.secret]) {
        watched.cache.ready().await;
        changes.push(watched.cache.subscribe());
    }
    let mut changes = changes.ready_chunks(64);
    let mut backoff = BACKOFF;
    loop {
        let result = keeper.reconcile().await;
        match &result {
            Ok(_) => match keeper.unused_configuration() {
                Some(fault) => check.failed(fault),
                None => check.passed(),
            },
            Err(error) => check.failed(error_chain(&**error)),
        }
        if matches!(result, Ok(Step::Settled)) {
            backoff.reset();
            let _ = env.timeout(CHECK_INTERVAL, changes.next()).await;
        } else {
            // The pause lets the caches catch up, and slows a fight with another writer.
            env.sleep(backoff.next_delay()).await;
        }
    }
}

enum Step {
    Wrote,
    Settled,
}

/// A cache of one object.
struct Watched {
    resource: ApiResource,
    key: ObjectKey,
    cache: Objects<DynamicObject>,
}

impl Watched {
    fn new(informers: &Informers, resource: ApiResource, key: ObjectKey) -> Self {
        let by_name = format!("metadata.name={}", key.name);
        let mut cache = informers.dynamic(&resource).fields(by_name);
        if !key.namespace.is_empty() {
            cache = cache.namespace(&key.namespace);
        }
        Self {
            resource,
            key,
            cache: cache.start(),
        }
    }

    fn target<'a>(&self, client: &'a Client) -> Target<'a> {
        let namespace = Some(&*self.key.namespace).filter(|name| !name.is_empty());
        Target::new::<DynamicObject>(client, &self.resource, namespace, &self.key.name)
    }
}

struct Keeper {
    env: Env,
    client: Client,
    service: ObjectKey,
    lifetime: Duration,
    secret: Watched,
    configurations: Vec<Watched>,
    identity: ServerIdentity,
    presented: Option<Credentials>,
    /// The certificate to present next, and the time since which the configurations trust it.
    next: Option<(Credentials, MonotonicTime)>,
}

impl Keeper {
    async fn reconcile(&mut self) -> Result<Step, BoxError> {
        let secret = self.secret.cache.get(&self.secret.key);
        let secret = secret.as_deref();
        if secret.is_some_and(|secret| !self.may_write(secret)) {
            let fault = "it has data that this operator did not write; choose another name, or \
                mount it and use WebhookCertificate::from_directory";
            return Err(fault.into());
        }

        let entry = |name| secret.and_then(|s| text_in(s, name)).unwrap_or_default();
        let bundle = entry("ca.crt");
        let stored = match Credentials::new(entry("tls.crt"), entry("tls.key")) {
            Ok(stored) if self.is_trusted(&stored, &bundle) && !self.is_due(&stored) => stored,
            unfit => {
                self.renew(secret, unfit.ok()).await?;
                return Ok(Step::Wrote);
            }
        };

        let mut step = Step::Settled;
        for configuration in &self.configurations {
            if let Some(patch) = self.bundle_patch(configuration, &bundle) {
                // A replica with an old Secret in its cache would withdraw the new CA.
                self.confirm(secret).await?;
                let target = configuration.target(&self.client);
                with_timeout(&self.env, REQUEST_TIMEOUT, target.merge(&patch)).await?;
                step = Step::Wrote;
            }
        }
        self.present(stored, &bundle)?;
        Ok(step)
    }

    async fn confirm(&self, cached: Option<&DynamicObject>) -> Result<(), BoxError> {
        let target = self.secret.target(&self.client);
        let live = with_timeout(&self.env, REQUEST_TIMEOUT, target.find()).await?;
        if live.and_then(|live| live.resource_version) != cached.and_then(|c| c.resource_version())
        {
            return Err("its watch is behind".into());
        }
        Ok(())
    }

    /// Accepts an empty Secret too, which a manifest has so that the role needs no `create`.
    fn may_write(&self, secret: &DynamicObject) -> bool {
        let mut entries = secret.data["data"].as_object().into_iter().flatten();
        secret.annotations().get(SERVICE_ANNOTATION) == Some(&self.service.name)
            || entries.all(|(_, value)| value.as_str().is_none_or(str::is_empty))
    }

    /// Returns the name that API servers verify.
    fn host(&self) -> String {
        format!("{}.{}.svc", self.service.name, self.service.namespace)
    }

    fn is_trusted(&self, credentials: &Credentials, bundle: &str) -> bool {
        let now = self.env.wall();
        bundle.contains(authority_of(credentials))
            && credentials.validity().is_ok_and(|v| v.contains(now))
            && credentials.names().is_ok_and(|n| n.contains(&self.host()))
    }

    fn is_due(&self, credentials: &Credentials) -> bool {
        let now = self.env.wall();
        credentials.validity().is_ok_and(|v| v.is_due(now))
    }

    async fn renew(
        &self,
        secret: Option<&DynamicObject>,
        stored: Option<Credentials>,
    ) -> Result<(), BoxError> {
        let name = format!("webhook-ca-{}", self.env.wall().0);
        let authority = CertificateAuthority::create(&self.env, &name)?;
        let template = CertificateTemplate::server(&self.service.name, [self.host()]);
        let issued = authority.issue(&self.env, &template.with_lifetime(self.lifetime))?;

        let in_use = [&issued].into_iter().chain(&stored).chain(&self.presented);
        let mut authorities = Vec::from_iter(in_use.map(authority_of));
        authorities.dedup();
        let mut object = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {
                "name": self.secret.key.name,
                "annotations": { SERVICE_ANNOTATION: self.service.name },
            },
            "data": {
                "ca.crt": BASE64_STANDARD.encode(authorities.concat()),
                "tls.crt": BASE64_STANDARD.encode(&issued.chain_pem),
                "tls.key": BASE64_STANDARD.encode(&issued.key_pem),
            },
        });

        let target = self.secret.target(&self.client);
        if let Some(secret) = secret {
            object["metadata"]["resourceVersion"] = json!(secret.metadata.resource_version);
            with_timeout(&self.env, REQUEST_TIMEOUT, target.merge(&object)).await?;
        } else {
            object["type"] = "kubernetes.io/tls".into();
            with_timeout(&self.env, REQUEST_TIMEOUT, target.create(&object)).await?;
        }
        tracing::info!(secret = %self.secret.key, "issued a certificate for the webhooks");
        Ok(())
    }

    /// Returns the patch that gives `bundle` to the webhooks of the Service, unless they have it.
    fn bundle_patch(&self, watched: &Watched, bundle: &str) -> Option<Value> {
        let configuration = watched.cache.get(&watched.key)?;
        let mut webhooks = configuration.data["webhooks"].clone();
        for webhook in webhooks.as_array_mut().into_iter().flatten() {
            if self.is_called_by(webhook) {
                webhook["clientConfig"]["caBundle"] = BASE64_STANDARD.encode(bundle).into();
            }
        }

        // The patch replaces the whole list, which the version makes safe.
        let metadata = json!({ "resourceVersion": configuration.metadata.resource_version });
        let has_changed = webhooks != configuration.data["webhooks"];
        has_changed.then(|| json!({ "metadata": metadata, "webhooks": webhooks }))
    }

    fn is_called_by(&self, webhook: &Value) -> bool {
        let service = &webhook["clientConfig"]["service"];
        service["namespace"] == self.service.namespace && service["name"] == self.service.name
    }

    /// Describes a configuration that gets no `caBundle`, since a name may be misspelt.
    fn unused_configuration(&self) -> Option<String> {
        let unused = self.configurations.iter().find(|watched| {
            let configuration = watched.cache.get(&watched.key);
            let webhooks = configuration
                .iter()
                .filter_map(|c| c.data["webhooks"].as_array());
            !webhooks.flatten().any(|webhook| self.is_called_by(webhook))
        })?;
        Some(format!(
            "there is no {} {} with a webhook that calls the Service {}",
            unused.resource.kind, unused.key, self.service
        ))
    }

    /// Presents `stored`, after a delay if the present certificate still works.
    fn present(&mut self, stored: Credentials, bundle: &str) -> Result<(), BoxError> {
        if self.presented.as_ref() == Some(&stored) {
            return Ok(());
        }
        let now = self.env.now();
        let next = self.next.take().filter(|(next, _)| *next == stored);
        let trusted_since = next.map_or(now, |(_, since)| since);
        let can_wait = self.presented.iter().any(|c| self.is_trusted(c, bundle));
        if can_wait && now - trusted_since < PROPAGATION_DELAY {
            self.next = Some((stored, trusted_since));
        } else {
            self.identity.replace(&stored)?;
            self.presented = Some(stored);
        }
        Ok(())
    }
}

/// Returns the last certificate of the chain, as PEM.
fn authority_of(credentials: &Credentials) -> &str {
    let chain = &credentials.chain_pem;
    &chain[chain.rfind("-----BEGIN").unwrap_or(0)..]
}

fn text_in(secret: &DynamicObject, name: &str) -> Option<String> {
    let bytes = BASE64_STANDARD.decode(secret.data["data"][name].as_str()?);
    String::from_utf8(bytes.ok()?).ok()
}
