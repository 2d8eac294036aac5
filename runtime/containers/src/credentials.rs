//! The credentials for image pulls, and the order in which they are tried (Kubernetes:
//! pkg/credentialprovider, and `makeLookupPullCredentialsFunc` in pkg/kubelet/images).

mod account;
mod calls;
mod docker_config;
mod helper;
mod keyring;
mod program;
mod provider;
mod provider_config;
#[cfg(test)]
mod tests;

pub use account::{Account, AccountError, AccountInfo, AccountToken};
pub use keyring::Keyring;

use crate::error::Result;
use calls::Calls;
use docker_config::DockerConfig;
use futures::future::join_all;
use keyring::ByLocation;
use luthier_env::{Env, lock};
use luthier_macros::compiled_once;
use luthier_runtime::{
    Auth, Error, ErrorKind, ImageFailure, ImageReference, ImageService, PullRequest,
};
use provider::Provider;
use std::{
    collections::BTreeSet,
    fmt,
    ops::ControlFlow::{self, Break, Continue},
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

/// The time after a credential helper's start at which pulls go ahead without it. They return to
/// it if they fail.
const HELPER_HEAD_START: Duration = Duration::from_secs(2);

/// The registry credentials of a node. An image that they pull is open to all its containers.
///
/// # Expected flow
/// A pull tries the [`Requester`]'s own credentials, the node's logins, Docker's `config.json`, its
/// credential helper, the credential providers, and last no credentials. Each source is consulted
/// only after those before it have failed.
///
/// # Guarantees
/// A broken source does not end a pull. It is logged, and named in the error if the pull fails.
/// `Debug` shows no secret, and no error quotes the output of a program.
pub struct Credentials {
    env: Env,
    logins: Keyring,
    docker_config: Vec<PathBuf>,
    helpers: Calls<Option<Auth>>,
    providers: Vec<Provider>,
    /// The summaries of the faults that have been logged.
    logged: Mutex<BTreeSet<String>>,
}

/// The pod or work for which an image is pulled. Its credentials are not shared with others.
#[derive(Clone, Copy, Default)]
pub struct Requester<'a> {
    secrets: &'a [Auth],
    account: Option<&'a dyn Account>,
}

impl<'a> Requester<'a> {
    /// Creates a requester with its credentials for the image, in the order to try them.
    pub fn new(secrets: &'a [Auth]) -> Self {
        Self {
            secrets,
            account: None,
        }
    }

    /// Sets the account whose tokens a credential provider can exchange for a login.
    #[must_use]
    pub fn with_account(mut self, account: Option<&'a dyn Account>) -> Self {
        self.account = account;
        self
    }
}

impl fmt::Debug for Requester<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Requester").finish_non_exhaustive()
    }
}

/// The failure of one source of credentials. The pull goes on without it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{summary}")]
struct Fault {
    /// The part that a pod's status may show.
    summary: String,
    /// The part for the node's log only, such as a program's output.
    detail: String,
}

#[derive(Clone, Debug, PartialEq)]
struct Credential {
    auth: Auth,
    /// Whether every pod of the node has it.
    is_shared: bool,
}

/// The attempts of one pull.
struct Trial<'a> {
    images: &'a dyn ImageService,
    request: PullRequest,
    tried: Vec<Credential>,
    first_failure: Option<Error>,
    faults: Vec<Fault>,
}

/// `Break` has the final result of a pull, and `Continue` asks for other credentials.
type Step<T = ()> = ControlFlow<luthier_runtime::Result<String>, T>;

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("docker_config", &self.docker_config)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Creates credentials without any source.
    pub fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            logins: Keyring::default(),
            docker_config: Vec::new(),
            helpers: Calls::default(),
            providers: Vec::new(),
            logged: Mutex::default(),
        }
    }

    /// Adds a login for the images at `location`, which has the form of a [`Keyring`]'s keys.
    #[must_use]
    pub fn with_login(mut self, location: &str, auth: Auth) -> Self {
        self.logins.insert(location, auth);
        self
    }

    /// Sets the candidates for Docker's `config.json` or `.dockercfg`. Each pull reads the first
    /// that has credentials or names a helper, so a new login needs no restart.
    #[must_use]
    pub fn with_docker_config(mut self, files: impl IntoIterator<Item: Into<PathBuf>>) -> Self {
        self.docker_config = files.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the credential providers: the plugins that clouds offer for Kubernetes' kubelet.
    /// `config` is a `CredentialProviderConfig` or a directory of them, and `programs` is the
    /// directory of the plugins.
    ///
    /// # Errors
    /// [`ProviderConfig`](crate::ErrorKind::ProviderConfig) or
    /// [`ProviderProgram`](crate::ErrorKind::ProviderProgram), with the path as the subject.
    pub fn with_providers(mut self, config: &Path, programs: &Path) -> Result<Self> {
        let configs = provider_config::load(config, programs)?;
        self.providers = configs.into_iter().map(Provider::new).collect();
        Ok(self)
    }

    /// Pulls an image with each of the node's credentials that match it, and then with those of
    /// `request` or none. Returns the image's ID, and leaves no credential helper running.
    ///
    /// # Errors
    /// Those of [`ImageService::pull`]. The message also names each source of credentials that
    /// failed.
    #[compiled_once]
    pub async fn pull(
        &self,
        images: &dyn ImageService,
        request: PullRequest,
    ) -> luthier_runtime::Result<String> {
        // The caller may exit next, and must leave no helper running
        let helpers = Calls::default();
        let pulled = (self.try_all(images, request, Requester::default(), &helpers)).await;
        helpers.cancel().await;
        pulled
    }

    /// Pulls an image for a requester, whose own credentials come first. Concurrent calls share the
    /// run of a credential helper, which may outlast them.
    ///
    /// # Errors
    /// Those of [`pull`](Self::pull).
    pub async fn pull_for(
        &self,
        images: &dyn ImageService,
        request: PullRequest,
        requester: Requester<'_>,
    ) -> luthier_runtime::Result<String> {
        self.try_all(images, request, requester, &self.helpers)
            .await
    }

    async fn try_all(
        &self,
        images: &dyn ImageService,
        request: PullRequest,
        pod: Requester<'_>,
        helpers: &Calls<Option<Auth>>,
    ) -> luthier_runtime::Result<String> {
        let Ok(image) = request.image.parse::<ImageReference>() else {
            return images.pull(&request).await;
        };
        let mut trial = Trial {
            images,
            request,
            tried: Vec::new(),
            first_failure: None,
            faults: Vec::new(),
        };
        let (Break(mut pulled) | Continue(mut pulled)) =
            self.try_in_order(&mut trial, &image, pod, helpers).await;

        for Fault { summary, detail } in trial.faults {
            // A broken source may be of no consequence, as for a public image
            let is_new = lock(&self.logged).insert(summary.clone());
            if is_new || pulled.is_err() {
                tracing::warn!(%image, detail, "{summary}");
            }
            if let Err(Error {
                kind: ErrorKind::Image(_, why),
                ..
            }) = &mut pulled
            {
                *why += &format!("; {summary}");
            }
        }
        pulled
    }

    /// Consults each source only after those before it have failed.
    async fn try_in_order(
        &self,
        trial: &mut Trial<'_>,
        image: &ImageReference,
        pod: Requester<'_>,
        helpers: &Calls<Option<Auth>>,
    ) -> Step<luthier_runtime::Result<String>> {
        trial.attempt(pod.secrets.to_vec(), false).await?;

        // Only a pod's credentials are recorded with an image
        let is_local = trial.request.local_only;
        let mut slow_helper = None;
        if !is_local {
            trial.attempt(self.logins.lookup(image), true).await?;

            let config = DockerConfig::find(&self.env, &self.docker_config).await;
            trial.faults.extend_from_slice(&config.faults);
            trial.attempt(config.auths.lookup(image), true).await?;

            if let Some(name) = config.helper(image) {
                let call = helper::call(&self.env, helpers, name, image);
                let left = (call.started + HELPER_HEAD_START) - self.env.now();
                let answer = self.env.timeout(left, call.result()).await;
                match answer {
                    Ok(answer) => trial.attempt_answer(answer).await?,
                    Err(_) => slow_helper = Some(call),
                }
            }
        }

        let providers = (self.providers.iter()).filter(|p| !is_local || p.uses_account());
        let answers = Vec::from_iter(providers.map(|p| p.provide(&self.env, image, pod.account)));
        let mut provided = ByLocation::default();
        for answer in join_all(answers).await {
            match answer {
                Ok(entries) => provided.extend(entries),
                Err(fault) => trial.faults.push(fault),
            }
        }
        for Credential { auth, is_shared } in provided.lookup(image) {
            trial.attempt(vec![auth], is_shared).await?;
        }

        let error = match trial.images.pull(&trial.request).await {
            Ok(id) => return Break(Ok(id)),
            Err(error) => error,
        };
        if let Some(call) = slow_helper {
            trial.attempt_answer(call.result().await).await?;
        }
        // A denial without credentials says less than the failure with them
        let first = trial.first_failure.take().filter(|_| is_denial(&error));
        Continue(Err(first.unwrap_or(error)))
    }
}

impl Trial<'_> {
    async fn attempt(&mut self, auths: Vec<Auth>, is_shared: bool) -> Step {
        for auth in auths {
            let request = self.request.clone().with_auth(auth.clone());
            let request = request.with_node_auth(is_shared);
            let credential = Credential { auth, is_shared };
            if self.tried.contains(&credential) {
                continue;
            }
            self.tried.push(credential);

            match self.images.pull(&request).await {
                Err(error) if may_depend_on_credentials(&error) => {
                    self.first_failure.get_or_insert(error);
                }
                other => return Break(other),
            }
        }
        Continue(())
    }

    async fn attempt_answer(&mut self, answer: std::result::Result<Option<Auth>, Fault>) -> Step {
        match answer {
            Ok(auth) => self.attempt(Vec::from_iter(auth), true).await?,
            Err(fault) => self.faults.push(fault),
        }
        Continue(())
    }
}

impl Fault {
    fn new(summary: impl Into<String>, detail: impl ToString) -> Self {
        Self {
            summary: summary.into(),
            detail: detail.to_string(),
        }
    }

    /// Prefixes the summary with the source that failed.
    fn of(mut self, source: impl fmt::Display) -> Self {
        self.summary = format!("{source} {}", self.summary);
        self
    }
}

/// A registry may fail for one account only, as when its quota is used up.
fn may_depend_on_credentials(error: &Error) -> bool {
    is_denial(error) || matches!(error.kind, ErrorKind::Image(ImageFailure::Registry, _))
}

/// Some registries return "not found" to unauthorized clients.
fn is_denial(error: &Error) -> bool {
    use ImageFailure::{NotFound, Unauthorized};
    matches!(error.kind, ErrorKind::Image(Unauthorized | NotFound, _))
}
