use crate::{
    ContainerConfig, ContainerId, Error, ErrorKind, ExecOutput, Feature, Hint, ImageService,
    PodStats, PodStatus, Resources, Result, Sandbox, SandboxConfig, SandboxId, Session,
    StreamRequest,
};
use async_trait::async_trait;
use futures::{StreamExt, stream::BoxStream};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

/// Runs the containers of one node.
///
/// # Expected flow
/// `create_sandbox`; the network, if it is owed; for each container `create`, `start`, and in the end `stop`, `remove`;
/// `stop_sandbox`, `remove_sandbox`. What happened is read from [`view`](Self::view), told by [`hints`](Self::hints).
///
/// # Guarantees
/// - Every verb may be repeated, also after an error or a dropped call; a repeated one does nothing twice.
/// - When a verb has returned, the next view shows what it did.
/// - What a config asks for is in force, or `create_sandbox`, `create`, `start` or `update` fails
///   and names the field. Only CPU weights and `oom_score_adj` may be left out, with a notice.
/// - Verbs that take something away succeed when it is gone already.
/// - An exit is not forgotten before the container is removed, also over a restart of the agent if
///   [`Capabilities::adopts_after_restart`].
///
/// # Assumptions
/// One agent uses the runtime at a time, and calls for one pod do not overlap, except `stop`, `exec_sync`, `open` and reads.
#[async_trait]
pub trait ContainerRuntime: Debug + Send + Sync + 'static {
    /// What it can do. The same for as long as this value lives.
    fn capabilities(&self) -> &Capabilities;

    /// Whether it works, and what the machine refuses it.
    async fn status(&self) -> Result<RuntimeStatus>;

    /// Makes the place for a pod's containers; the same one again for the same `(pod_uid, attempt)`.
    async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox>;

    /// Kills what runs in it at once and gives its resources back; how the containers ended stays to be seen.
    async fn stop_sandbox(&self, id: &SandboxId) -> Result<()>;

    /// Stops it if need be, and forgets it with all its containers. Logs stay.
    async fn remove_sandbox(&self, id: &SandboxId) -> Result<()>;

    /// Prepares a container; the same one again for the same name and attempt.
    async fn create(&self, sandbox: &SandboxId, config: &ContainerConfig) -> Result<ContainerId>;

    /// Starts its program. One that runs or ran is left alone.
    ///
    /// # Errors
    /// [`ErrorKind::CannotRun`]; the container is then `Exited` with code 128 and reason `StartError`.
    async fn start(&self, id: &ContainerId) -> Result<()>;

    /// Begins to stop it: the stop signal now, a kill of all its processes after `grace`. Returns at once; the exit is
    /// seen in the view. A second call can only make the time shorter. One that never started is `Exited` at once.
    async fn stop(&self, id: &ContainerId, grace: Duration) -> Result<()>;

    /// Kills it if need be, and forgets it. Its log stays.
    async fn remove(&self, id: &ContainerId) -> Result<()>;

    /// Changes limits in place; fields that are `None` stay as they are.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] unless [`Capabilities::resize`].
    async fn update(&self, id: &ContainerId, resources: &Resources) -> Result<()> {
        let _ = resources;
        Err(Error::new(
            ErrorKind::Unsupported("resize".into()),
            "update",
            &id.0,
        ))
    }

    /// One pod as it is now; an empty view for one that is not known.
    async fn view(&self, pod_uid: &str) -> Result<PodStatus>;

    /// All pods as they are now, also those that an earlier agent left.
    async fn views(&self) -> Result<Vec<PodStatus>>;

    /// Says when to look again. Each call is a subscription of its own and begins with [`Hint::Resync`], which also comes
    /// when hints were lost. Hints for one pod may be joined into one.
    fn hints(&self) -> BoxStream<'static, Hint>;

    /// Runs a program in a running container to its end.
    ///
    /// # Errors
    /// [`ErrorKind::Timeout`] after `limit`: the program was then killed. [`ErrorKind::CannotRun`] when it is missing.
    async fn exec_sync(
        &self,
        id: &ContainerId,
        command: &[String],
        limit: Duration,
    ) -> Result<ExecOutput>;

    /// Opens bytes both ways: to a new program, to the container's own, or to a port.
    async fn open(&self, request: StreamRequest) -> Result<Session>;

    /// Opens a TCP connection to `address` from the sandbox's network namespace, which is the
    /// node's for a sandbox on the host's network. The stream is connected and non-blocking, as
    /// `tokio::net::TcpStream::from_std` needs it. The caller sets the timeout.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] by default; the caller may then connect from the node.
    /// [`ErrorKind::NotFound`] if the sandbox is not ready, and [`ErrorKind::Failed`] with the
    /// system's message if the connection fails.
    async fn dial(&self, sandbox: &SandboxId, address: SocketAddr) -> Result<TcpStream> {
        let _ = address;
        let kind = ErrorKind::Unsupported("connections from inside a pod".into());
        Err(Error::new(kind, "dial from", &sandbox.0))
    }

    /// Begins a new log file at the container's log path, after the caller renamed the old one.
    async fn reopen_log(&self, id: &ContainerId) -> Result<()>;

    /// What running containers use: of one pod, or of all.
    async fn stats(&self, pod_uid: Option<&str>) -> Result<Vec<PodStats>>;

    /// Its images, if it has any.
    fn images(&self) -> Option<&dyn ImageService> {
        None
    }
}

/// What a runtime can do, so that an agent refuses a pod when it comes, never half-way.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// Its name, as nodes and container ids show it.
    pub name: String,
    /// Who gives sandboxes their network.
    pub network: NetworkOwner,
    /// `exec_sync`, and sessions for exec and attach.
    pub exec: bool,
    /// Terminals.
    pub tty: bool,
    /// Sessions to ports.
    pub port_forward: bool,
    /// [`ContainerRuntime::update`].
    pub resize: bool,
    /// Containers have a root file system of their own, with mounts at their paths.
    pub own_root: bool,
    /// Limits hold for each container as a whole, not only for each process.
    pub limits: bool,
    /// Containers outlive the agent, and a new one finds them.
    pub adopts_after_restart: bool,
    /// How image names begin that it takes; an empty one is any.
    pub images: Vec<String>,
    /// Whether [`SandboxConfig::share_pids`] is supported.
    pub shared_pids: bool,
    /// Whether [`SandboxConfig::user_namespace`] is supported.
    pub user_namespaces: bool,
    /// The features that it enforces, by the prefix of the image's name. The longest prefix counts.
    /// Read it through [`supports`](Self::supports).
    pub features: BTreeMap<String, BTreeSet<Feature>>,
    /// Prefixes of image names that it rejects whatever `images` lists, each with the reason.
    pub refused_images: BTreeMap<String, String>,
}

impl Capabilities {
    /// None but a network. Set the fields for what there is.
    pub fn new(name: impl Into<String>, network: NetworkOwner) -> Self {
        Self {
            name: name.into(),
            network,
            exec: false,
            tty: false,
            port_forward: false,
            resize: false,
            own_root: false,
            limits: false,
            adopts_after_restart: false,
            images: vec![String::new()],
            shared_pids: false,
            user_namespaces: false,
            features: BTreeMap::new(),
            refused_images: BTreeMap::new(),
        }
    }

    /// Declares the features of containers whose image starts with `prefix`, which may be empty.
    #[must_use]
    pub fn with_features(
        mut self,
        prefix: impl Into<String>,
        features: impl IntoIterator<Item = Feature>,
    ) -> Self {
        self.features
            .insert(prefix.into(), features.into_iter().collect());
        self
    }

    /// Returns the features that the runtime declares for `image`, if it declares any.
    pub fn declared_features(&self, image: &str) -> Option<&BTreeSet<Feature>> {
        // Of two prefixes of one name, the longer sorts later
        let mut all = self.features.iter();
        let (_, features) = all.rfind(|(prefix, _)| image.starts_with(*prefix))?;
        Some(features)
    }

    /// Returns whether containers of `image` can have `feature`.
    ///
    /// A runtime that declares no features is trusted to enforce or reject the basic settings
    /// itself: all but `PodLimits`, `RecursiveReadOnly`, `AppArmor`, `SeLinux`, `UnmaskedProc` and
    /// `StrictGroups`. `SharedPids` and `UserNamespace` always need their flags too.
    pub fn supports(&self, image: &str, feature: Feature) -> bool {
        let has_flag = match feature {
            Feature::SharedPids => self.shared_pids,
            Feature::UserNamespace => self.user_namespaces,
            _ => true,
        };
        let declared = self.declared_features(image);
        has_flag && declared.map_or(feature.is_assumed(), |all| all.contains(&feature))
    }

    /// Checks that containers of `image` can run and have all of `features`.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] with the reason why the image is refused, or with the fields that
    /// cannot be enforced.
    pub fn check(
        &self,
        image: &str,
        features: impl IntoIterator<Item = Feature>,
    ) -> std::result::Result<(), ErrorKind> {
        let mut refused = self.refused_images.iter();
        if let Some((_, why)) = refused.find(|(prefix, _)| image.starts_with(*prefix)) {
            return Err(ErrorKind::Unsupported(format!("the image {image}: {why}")));
        }
        let missing = features.into_iter().filter(|f| !self.supports(image, *f));
        let missing: Vec<_> = missing.map(|feature| feature.to_string()).collect();
        match missing.is_empty() {
            true => Ok(()),
            false => Err(ErrorKind::Unsupported(format!(
                "{}: the runtime cannot enforce this for the image {image} on this node",
                missing.join(", ")
            ))),
        }
    }

    /// Sets whether a pod's containers can share a PID namespace.
    #[must_use]
    pub fn with_shared_pids(mut self, supported: bool) -> Self {
        self.shared_pids = supported;
        self
    }

    /// Sets whether a pod can have a user namespace.
    #[must_use]
    pub fn with_user_namespaces(mut self, supported: bool) -> Self {
        self.user_namespaces = supported;
        self
    }
}

/// Who gives sandboxes their network.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NetworkOwner {
    /// The runtime itself: sandboxes come with addresses.
    Runtime,
    /// The caller: sandboxes come with an empty place.
    Agent,
    /// Nobody: pods use the node's network, and their ports are the node's.
    Host,
}

/// How a runtime feels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RuntimeStatus {
    /// Whether containers can be started.
    pub ready: bool,
    /// Why not, for people.
    pub message: String,
    /// Its version.
    pub version: String,
    /// What the machine refuses, and so is clamped or left out, a sentence each.
    pub limitations: Vec<String>,
}

impl RuntimeStatus {
    /// All is well.
    pub fn ready(version: impl Into<String>) -> Self {
        Self {
            ready: true,
            version: version.into(),
            ..Self::default()
        }
    }
}

/// What follows from the verbs.
#[async_trait]
pub trait ContainerRuntimeExt: ContainerRuntime {
    /// Looks at a pod at every hint until `f` finds what it looks for.
    ///
    /// # Errors
    /// That of a view, or [`ErrorKind::Unavailable`] when hints end.
    async fn until<T: Send>(
        &self,
        pod_uid: &str,
        mut f: impl for<'v> FnMut(&'v PodStatus) -> Option<T> + Send,
    ) -> Result<T> {
        let mut hints = self.hints();
        while let Some(hint) = hints.next().await {
            if hint == Hint::Resync || hint == Hint::Changed(pod_uid.into()) {
                let view = self.view(pod_uid).await?;
                if let Some(found) = f(&view) {
                    return Ok(found);
                }
            }
        }
        Err(Error::new(ErrorKind::Unavailable, "watch", pod_uid))
    }
}

impl<R: ContainerRuntime + ?Sized> ContainerRuntimeExt for R {}

macro_rules! forward {
    ($($t:ty),*) => {$(
        #[async_trait]
        impl<R: ContainerRuntime + ?Sized> ContainerRuntime for $t {
            fn capabilities(&self) -> &Capabilities {
                (**self).capabilities()
            }
            async fn status(&self) -> Result<RuntimeStatus> {
                (**self).status().await
            }
            async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox> {
                (**self).create_sandbox(config).await
            }
            async fn stop_sandbox(&self, id: &SandboxId) -> Result<()> {
                (**self).stop_sandbox(id).await
            }
            async fn remove_sandbox(&self, id: &SandboxId) -> Result<()> {
                (**self).remove_sandbox(id).await
            }
            async fn create(&self, sandbox: &SandboxId, config: &ContainerConfig) -> Result<ContainerId> {
                (**self).create(sandbox, config).await
            }
            async fn start(&self, id: &ContainerId) -> Result<()> {
                (**self).start(id).await
            }
            async fn stop(&self, id: &ContainerId, grace: Duration) -> Result<()> {
                (**self).stop(id, grace).await
            }
            async fn remove(&self, id: &ContainerId) -> Result<()> {
                (**self).remove(id).await
            }
            async fn update(&self, id: &ContainerId, resources: &Resources) -> Result<()> {
                (**self).update(id, resources).await
            }
            async fn view(&self, pod_uid: &str) -> Result<PodStatus> {
                (**self).view(pod_uid).await
            }
            async fn views(&self) -> Result<Vec<PodStatus>> {
                (**self).views().await
            }
            fn hints(&self) -> BoxStream<'static, Hint> {
                (**self).hints()
            }
            async fn exec_sync(&self, id: &ContainerId, command: &[String], limit: Duration) -> Result<ExecOutput> {
                (**self).exec_sync(id, command, limit).await
            }
            async fn open(&self, request: StreamRequest) -> Result<Session> {
                (**self).open(request).await
            }
            async fn dial(&self, sandbox: &SandboxId, address: SocketAddr) -> Result<TcpStream> {
                (**self).dial(sandbox, address).await
            }
            async fn reopen_log(&self, id: &ContainerId) -> Result<()> {
                (**self).reopen_log(id).await
            }
            async fn stats(&self, pod_uid: Option<&str>) -> Result<Vec<PodStats>> {
                (**self).stats(pod_uid).await
            }
            fn images(&self) -> Option<&dyn ImageService> {
                (**self).images()
            }
        }
    )*};
}
forward!(Arc<R>, Box<R>);
