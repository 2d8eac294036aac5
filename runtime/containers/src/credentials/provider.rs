//! The kubelet's credential provider plugins (Kubernetes: pkg/credentialprovider/plugin/plugin.go).

use super::{
    Account, Credential, Fault,
    calls::Calls,
    keyring, program,
    provider_config::{self, CacheType, ProviderConfig, TokenAttributes},
};
use luthier_env::{Env, MonotonicTime, lock};
use luthier_runtime::{Auth, ImageReference};
use serde::Deserialize;
use serde_json::json;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of cached responses of one provider. The one that expires first is dropped.
const MAX_CACHED_RESPONSES: usize = 1024;

/// Credentials, each with the pattern of the images that it is for.
type Entries = Vec<(String, Credential)>;

pub(super) struct Provider {
    config: Arc<ProviderConfig>,
    /// By the holder's key, and the image, the registry or nothing.
    cache: Mutex<BTreeMap<(String, String), (MonotonicTime, Entries)>>,
    calls: Calls<Response>,
}

/// A service account on whose behalf the provider is asked.
struct Holder<'a> {
    account: &'a dyn Account,
    attributes: &'a TokenAttributes,
    annotations: BTreeMap<String, String>,
    /// Equal for the pods that may share a response.
    key: String,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    api_version: Option<String>,
    kind: Option<String>,
    cache_key_type: Option<String>,
    cache_duration: Option<String>,
    auth: Option<BTreeMap<String, Login>>,
}

#[derive(Clone, Deserialize)]
struct Login {
    username: Option<String>,
    password: Option<String>,
}

impl Provider {
    pub(super) fn new(config: ProviderConfig) -> Self {
        Self {
            config: Arc::new(config),
            cache: Mutex::default(),
            calls: Calls::default(),
        }
    }

    pub(super) fn uses_account(&self) -> bool {
        self.config.token.is_some()
    }

    /// Returns the provider's credentials for an image: none if it is not responsible for it.
    pub(super) async fn provide(
        &self,
        env: &Env,
        image: &ImageReference,
        account: Option<&dyn Account>,
    ) -> Result<Entries, Fault> {
        let config = &self.config;
        if !(config.match_images.iter()).any(|pattern| keyring::matches(pattern, image)) {
            return Ok(Vec::new());
        }
        let provided = match (&config.token, account) {
            (Some(attributes), Some(account)) => match Holder::of(account, attributes).await {
                Ok(Some(holder)) => self.ask(env, image, Some(&holder)).await,
                Ok(None) => Ok(Vec::new()),
                Err(fault) => Err(fault),
            },
            (Some(attributes), None) if attributes.require_service_account => Ok(Vec::new()),
            _ => self.ask(env, image, None).await,
        };
        provided.map_err(|fault| fault.of(format_args!("the credential provider {}", config.name)))
    }

    async fn ask(
        &self,
        env: &Env,
        image: &ImageReference,
        holder: Option<&Holder<'_>>,
    ) -> Result<Entries, Fault> {
        let holder_key = holder.map_or("", |holder| &holder.key);
        let scopes = [
            ("Image", image.name()),
            ("Registry", image.registry.clone()),
            ("Global", String::new()),
        ];
        for (_, scope) in &scopes {
            if let Some(cached) = self.cached(holder_key, scope, env.now()) {
                return Ok(cached);
            }
        }

        let mut request = json!({
            "apiVersion": self.config.api_version,
            "kind": "CredentialProviderRequest",
            "image": image.name(),
        });
        let mut token = None;
        let mut max_age = Duration::MAX;
        if let Some(holder) = holder {
            let issued = holder.account.token(&holder.attributes.audience).await;
            let issued = issued.map_err(|e| {
                Fault::new(
                    format!("got no token for {}", holder.attributes.audience),
                    e,
                )
            })?;
            request["serviceAccountToken"] = json!(issued.text);
            if !holder.annotations.is_empty() {
                request["serviceAccountAnnotations"] = json!(holder.annotations);
            }
            match holder.attributes.cache_type {
                CacheType::Token => {
                    max_age = Duration::from_nanos(issued.renew.0.saturating_sub(env.wall().0));
                }
                CacheType::ServiceAccount => token = Some(issued.text),
            }
        }

        let key = format!("{} {holder_key}", image.name());
        let work = execute(env.clone(), self.config.clone(), request.to_string(), token);
        let response = self
            .calls
            .join(env, key, Duration::ZERO, work)
            .result()
            .await?;

        let key_type = response.cache_key_type.as_deref().unwrap_or_default();
        let Some((_, scope)) = scopes.into_iter().find(|(name, _)| *name == key_type) else {
            return Err(Fault::new(
                "returned no cacheKeyType of Image, Registry or Global",
                "",
            ));
        };
        let age = match &response.cache_duration {
            None => self.config.default_cache_duration,
            // Kubernetes takes a negative one as expired
            Some(text) => provider_config::duration(text.trim_start_matches('-'))
                .map(|age| {
                    if text.starts_with('-') {
                        Duration::ZERO
                    } else {
                        age
                    }
                })
                .ok_or_else(|| Fault::new("returned an invalid cacheDuration", ""))?,
        };

        let entries = response.entries(holder.is_none());
        let now = env.now();
        let key = (holder_key.to_owned(), scope);
        self.store(key, now + age.min(max_age), &entries, now);
        Ok(entries)
    }

    fn cached(&self, holder_key: &str, scope: &str, now: MonotonicTime) -> Option<Entries> {
        let cache = lock(&self.cache);
        let (expires, entries) = cache.get(&(holder_key.to_owned(), scope.to_owned()))?;
        (*expires > now).then(|| entries.clone())
    }

    fn store(
        &self,
        key: (String, String),
        expires: MonotonicTime,
        entries: &Entries,
        now: MonotonicTime,
    ) {
        let mut cache = lock(&self.cache);
        cache.insert(key, (expires, entries.clone()));
        cache.retain(|_, (expires, _)| *expires > now);
        if cache.len() > MAX_CACHED_RESPONSES {
            let first = cache.iter().min_by_key(|(_, (expires, _))| *expires);
            if let Some(key) = first.map(|(key, _)| key.clone()) {
                cache.remove(&key);
            }
        }
    }
}

impl<'a> Holder<'a> {
    /// Returns `None` if the account lacks a required annotation, which is how it opts in.
    async fn of(
        account: &'a dyn Account,
        attributes: &'a TokenAttributes,
    ) -> Result<Option<Self>, Fault> {
        let found = account.get().await;
        let found = found.map_err(|e| Fault::new("got no service account", e))?;

        let mut annotations = found.annotations;
        let required = attributes
            .required_annotations
            .as_deref()
            .unwrap_or_default();
        let optional = attributes
            .optional_annotations
            .as_deref()
            .unwrap_or_default();
        if !required.iter().all(|key| annotations.contains_key(key)) {
            return Ok(None);
        }
        annotations.retain(|key, _| required.contains(key) || optional.contains(key));

        let pod = (attributes.cache_type == CacheType::Token).then(|| account.requester_id());
        let key = json!([found.id, annotations, pod]).to_string();
        Ok(Some(Self {
            account,
            attributes,
            annotations,
            key,
        }))
    }
}

impl Response {
    fn entries(self, is_shared: bool) -> Entries {
        let entry = |(pattern, login): (String, Login)| {
            let user = login.username.unwrap_or_default();
            let password = login.password.unwrap_or_default();
            // containerd takes a password without a user for an identity token
            let auth = match (user.is_empty(), password.is_empty()) {
                (true, true) => return None,
                (true, false) => Auth::Identity(password),
                (false, _) => Auth::Basic(user, password),
            };
            Some((pattern, Credential { auth, is_shared }))
        };
        self.auth.into_iter().flatten().filter_map(entry).collect()
    }
}

/// Runs the provider. `pod_token` must not come back as a password, because the response is shared
/// with the other pods of the service account.
async fn execute(
    env: Env,
    config: Arc<ProviderConfig>,
    request: String,
    pod_token: Option<String>,
) -> Result<Response, Fault> {
    let mut command = Command::new(&config.program);
    command.args(&config.args);
    for variable in &config.env {
        command.env(
            &variable.name,
            variable.value.as_deref().unwrap_or_default(),
        );
    }
    // Plugins in shell read a line
    let input = request + "\n";
    let output = program::run(&env, command, input.as_bytes(), TIMEOUT).await?;
    if !output.status.success() {
        return Err(program::failure(&output, &output.stderr));
    }

    // The decoder's error may quote a secret
    let response = serde_json::from_slice::<Response>(&output.stdout).ok();
    let response = response
        .filter(|response| response.kind.as_deref() == Some("CredentialProviderResponse"))
        .ok_or_else(|| Fault::new("did not print a CredentialProviderResponse", ""))?;
    if response.api_version.as_ref() != Some(&config.api_version) {
        let summary = format!("returned another apiVersion than {}", config.api_version);
        return Err(Fault::new(
            summary,
            response.api_version.unwrap_or_default(),
        ));
    }

    let mut logins = response.auth.iter().flat_map(BTreeMap::values);
    if pod_token.is_some() && logins.any(|login| login.password == pod_token) {
        return Err(Fault::new(
            "returned the pod's token, which needs cacheType Token",
            "",
        ));
    }
    Ok(response)
}
