//! The credentials for image pulls, and the order in which they are tried (Kubernetes:
//! pkg/credentialprovider, and `makeLookupPullCredentialsFunc` in pkg/kubelet/images).

mod calls;
mod docker_config;
mod helper;
mod keyring;
mod program;
mod provider;
mod provider_config;
#[cfg(test)]
mod tests;

pub(crate) use keyring::Keyring;
pub(crate) use provider::PodAccount;

use crate::{error::Result, settings::options::KubeletOptions};
use calls::Calls;
use docker_config::DockerConfig;
use futures::future::join_all;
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
    path::PathBuf,
    sync::Mutex,
    time::Duration,
};

/// The time after a credential helper's start at which pulls go ahead without it. They return to
/// it if they fail.
const HELPER_HEAD_START: Duration = Duration::from_secs(2);

/// The registry credentials of a node: Docker's `config.json` with its credential helpers, and the
/// kubelet's credential providers. An image that they pull is open to all pods of the node.
///
/// A [`Kubelet`](crate::Kubelet) makes its own from its options. This type is for pulls outside of
/// a pod.
///
/// # Examples
/// ```
/// use luthier_kubelet::{ImageCredentials, KubeletOptions};
/// use luthier_runtime::{ContainerRuntime, PullRequest, Simulated};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let env = luthier_env::Env::real();
/// let options = KubeletOptions::default().with_docker_config(["/etc/example/config.json"]);
/// let credentials = ImageCredentials::new(env.clone(), &options)?;
///
/// let runtime = Simulated::new(env);
/// let images = runtime.images().unwrap();
/// credentials.pull(images, PullRequest::new("nginx")).await?;
/// assert!(images.status("nginx").await?.is_some());
/// # Ok(())
/// # }
/// ```
pub struct ImageCredentials {
    env: Env,
    docker_config: Vec<PathBuf>,
    helpers: Calls<Option<Auth>>,
    providers: Vec<Provider>,
    /// The summaries of the faults that have been logged.
    logged: Mutex<BTreeSet<String>>,
}

/// The pod for which an image is pulled.
#[derive(Clone, Copy, Default)]
pub(crate) struct Requester<'a> {
    /// The matching entries of its `imagePullSecrets`.
    pub(crate) secrets: &'a [Auth],
    pub(crate) account: Option<&'a dyn PodAccount>,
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

impl fmt::Debug for ImageCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ImageCredentials")
            .field("docker_config", &self.docker_config)
            .finish_non_exhaustive()
    }
}

impl ImageCredentials {
    /// Reads the configuration of the credential providers that `options` name.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`](crate::ErrorKind::InvalidConfig): it is unreadable or invalid,
    /// or a provider's program is missing.
    pub fn new(env: Env, options: &KubeletOptions) -> Result<Self> {
        let configs = provider_config::load(options)?;
        Ok(Self {
            env,
            docker_config: options.docker_config.clone(),
            helpers: Calls::default(),
            providers: configs.into_iter().map(Provider::new).collect(),
            logged: Mutex::default(),
        })
    }

    /// Pulls an image with each of the node's credentials that match it, and then with those of
    /// `request` or none. Returns the image's ID.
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

    /// Pulls an image for a pod, whose own credentials come first.
    pub(crate) async fn pull_for(
        &self,
        images: &dyn ImageService,
        request: PullRequest,
        pod: Requester<'_>,
    ) -> luthier_runtime::Result<String> {
        self.try_all(images, request, pod, &self.helpers).await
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
        let mut provided = Keyring::default();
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
