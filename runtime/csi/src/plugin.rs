//! [`Csi`], which the kubelet and the watcher of plugins call.

use crate::{
    driver::PATIENCE,
    error::{Error, Result},
    expansion::{self, Occasion},
    files::{self, Found},
    host::{Host, Shared},
    mount, node, registration,
    spec::{self, Spec},
    state::{Publication, Volumes},
    stats, unmount,
};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Client;
use luthier_core::MetricRecorder;
use luthier_env::Env;
use luthier_kube::Objects;
use luthier_kubelet::{VolumeContext, VolumePlugin, VolumeSource, VolumeStats};
use luthier_macros::compiled_once;
use luthier_plugins::{HandlerError, Plugin, PluginHandler};
use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The settings of a [`Csi`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    node_name: String,
    root: PathBuf,
    visible_root: Option<PathBuf>,
    metrics: MetricRecorder,
}

impl Options {
    /// Creates the settings for the kubelet with this node name and root directory. Both must be
    /// exactly those that its builder gets.
    pub fn new(node_name: impl Into<String>, root_dir: impl Into<PathBuf>) -> Self {
        Self {
            node_name: node_name.into(),
            root: root_dir.into(),
            visible_root: None,
            metrics: MetricRecorder::default(),
        }
    }

    /// Sets the [path under which drivers see](luthier_kubelet::Builder::visible_root_dir) the root
    /// directory. The default is that directory.
    #[must_use]
    pub fn with_visible_root_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.visible_root = Some(path.into());
        self
    }

    /// Records `csi_operations_seconds`, usually in the
    /// [kubelet's recorder](luthier_kubelet::Builder::metrics).
    #[must_use]
    pub fn with_metrics(mut self, metrics: MetricRecorder) -> Self {
        self.metrics = metrics;
        self
    }
}

/// The CSI drivers of one node.
///
/// Give it to one kubelet as a [`VolumePlugin`], and to one watcher as the [`PluginHandler`] for
/// [`CSI_PLUGIN`](luthier_plugins::CSI_PLUGIN). Dropping it cancels its calls to drivers. Volumes
/// stay mounted, and the next one adopts them.
pub struct Csi {
    pub(crate) host: Arc<Host>,
}

impl Csi {
    /// Finds the volumes that earlier agents have left. `client` must authenticate as the node.
    ///
    /// # Errors
    /// A directory below the root cannot be listed.
    #[compiled_once(Self)]
    pub async fn open(env: Env, client: Client, options: Options) -> io::Result<Self> {
        let visible_root = options.visible_root.as_ref().unwrap_or(&options.root);
        let visible_root = std::path::absolute(visible_root)?;
        let root = options.root.clone();
        let found = env.blocking(move || Found::read(&root)).await;
        let found = found.map_err(io::Error::other)??;

        let host = Host {
            env,
            client,
            node_name: options.node_name,
            root: options.root,
            visible_root,
            metrics: options.metrics,
            volumes: Volumes::new(found.volumes),
            damaged: found.damaged,
            shared: Shared::default(),
        };
        Ok(Self {
            host: Arc::new(host),
        })
    }

    /// Returns a handler that registers drivers without the API, for a kubelet that only
    /// [ends pods](luthier_kubelet::Builder::terminate_pods).
    pub fn teardown_handler(&self) -> Arc<dyn PluginHandler> {
        Arc::new(TeardownHandler(self.host.clone()))
    }

    pub(crate) fn spec(&self, source: VolumeSource<'_>, path: &Path) -> Result<Spec> {
        let path = path
            .strip_prefix(&self.host.root)
            .map_err(|_| Error::NotCsi)?;
        Spec::new(source, path)
    }

    /// Returns whether the kubelet is to apply the pod's `fsGroup`.
    async fn mount(&self, pod: &Pod, spec: &Spec) -> Result<bool> {
        let mount = mount::prepare(&self.host, pod, spec).await?;
        self.operate(pod, spec, mount.run()).await
    }

    pub(crate) async fn expand(&self, pod: &Pod, spec: &Spec, occasion: Occasion) -> Result<()> {
        let operation = expansion::expand(self.host.clone(), pod.clone(), spec.clone(), occasion);
        self.operate(pod, spec, operation).await
    }

    /// Runs an operation under the volume's lock. The pod gets an event if that takes long.
    async fn operate<T: Send + 'static>(
        &self,
        pod: &Pod,
        spec: &Spec,
        operation: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let host = &self.host;
        let mut done = Box::pin(host.exclusively(&spec.id, operation));
        if let Ok(result) = host.env.timeout(PATIENCE, &mut done).await {
            return result;
        }
        let note = format!(
            "Volume {:?}: {}",
            spec.name,
            Error::Slow(spec.id.driver.clone())
        );
        host.events().about(pod, "", true, "FailedMount", note);
        done.await
    }
}

impl fmt::Debug for Csi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Csi")
            .field("root", &self.host.root)
            .finish_non_exhaustive()
    }
}

impl Drop for Csi {
    fn drop(&mut self) {
        self.host.shared.stopped.cancel();
    }
}

#[async_trait]
impl VolumePlugin for Csi {
    fn name(&self) -> &str {
        spec::PLUGIN_NAME
    }

    fn supports(&self, source: VolumeSource<'_>) -> bool {
        spec::is_csi(source)
    }

    fn content_directory(&self) -> Option<&str> {
        Some(files::MOUNT)
    }

    fn has_block_volumes(&self) -> bool {
        true
    }

    fn sets_up_unused_volumes(&self) -> bool {
        false
    }

    async fn set_up(&self, context: &VolumeContext<'_>) -> io::Result<()> {
        let spec = self.spec(context.source, context.path)?;
        // The setup is repeated for as long as another volume of the pod fails.
        let volumes = &self.host.volumes;
        if volumes.with_user(&spec, |user| user.is_set_up) == Some(true) {
            return Ok(());
        }

        let mounted = self.mount(context.pod, &spec).await;
        if let Err(e @ Error::AttachLimit(_)) = &mounted {
            context.fail_pod("VolumeAttachmentLimitExceeded", &e.to_string());
        }
        if mounted? && volumes.with_user(&spec, |user| user.has_fs_group) != Some(true) {
            context.apply_fs_group().await?;
            volumes.with_user(&spec, |user| user.has_fs_group = true);
        }
        self.expand(context.pod, &spec, Occasion::Mount).await?;
        volumes.with_user(&spec, |user| user.is_set_up = true);
        Ok(())
    }

    async fn tear_down(&self, _: &str, source: VolumeSource<'_>, path: &Path) -> io::Result<()> {
        match self.spec(source, path) {
            Ok(spec) => Ok(unmount::tear_down(&self.host, &spec).await?),
            // The setup has failed in the same way, before any call.
            Err(_) => Ok(()),
        }
    }

    async fn run(&self, nodes: Objects<Node>) {
        futures::join!(
            node::maintain(&self.host, nodes),
            unmount::unstage_idle_volumes(&self.host),
            registration::update_limits(&self.host),
        );
    }

    async fn release_unused(&self) {
        unmount::unstage_unused(&self.host).await;
    }

    async fn refresh(&self, pod: &Pod, source: VolumeSource<'_>, path: &Path) -> io::Result<()> {
        let host = &self.host;
        let spec = self.spec(source, path)?;
        let settings = host.settings(&spec.id.driver).await?.unwrap_or_default();
        let publication = host
            .volumes
            .with_user(&spec, |user| user.publication.clone());
        let is_confirmed = matches!(publication, Some(Publication::Confirmed(_)));
        if !is_confirmed || settings.requires_republish == Some(true) {
            self.mount(pod, &spec).await?;
        }

        // A volume works on while its driver restarts.
        if host.registered(&spec.id.driver).is_some()
            && let Err(e) = self.expand(pod, &spec, Occasion::Online).await
        {
            let note = format!("Unable to expand volume {:?}: {e}", spec.name);
            host.events()
                .about(pod, "", true, "VolumeResizeFailed", note);
        }
        Ok(())
    }

    async fn stats(&self, source: VolumeSource<'_>, path: &Path) -> io::Result<VolumeStats> {
        let stats = stats::get(&self.host, &self.spec(source, path)?).await;
        stats.ok_or_else(|| io::Error::other("its driver has reported no statistics"))
    }
}

struct TeardownHandler(Arc<Host>);

#[async_trait]
impl PluginHandler for TeardownHandler {
    async fn register(&self, plugin: &Plugin) -> std::result::Result<(), HandlerError> {
        registration::register_locally(&self.0, plugin);
        Ok(())
    }

    async fn deregister(&self, plugin: &Plugin) {
        registration::deregister(&self.0, plugin);
    }
}

#[async_trait]
impl PluginHandler for Csi {
    async fn register(&self, plugin: &Plugin) -> std::result::Result<(), HandlerError> {
        Ok(registration::register(&self.host, plugin).await?)
    }

    async fn deregister(&self, plugin: &Plugin) {
        registration::deregister(&self.host, plugin);
    }
}
