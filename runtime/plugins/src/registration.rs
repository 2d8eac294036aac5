//! The registration handshake on one socket.
//!
//! Sources: Kubernetes' `pkg/kubelet/pluginmanager/operationexecutor/operation_generator.go` and
//! `k8s.io/kubelet/pkg/apis/pluginregistration/v1/api.proto`.

use crate::{client::Client, messages, server::Server};
use async_trait::async_trait;
use luthier_env::{Backoff, Cancel, Env, error_chain, select};
use std::{
    collections::BTreeMap,
    future::ready,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The plugin type of CSI drivers.
pub const CSI_PLUGIN: &str = "CSIPlugin";
/// The plugin type of DRA drivers.
pub const DRA_PLUGIN: &str = "DRAPlugin";

const GET_INFO: &str = "/pluginregistration.Registration/GetInfo";
const NOTIFY_STATUS: &str = "/pluginregistration.Registration/NotifyRegistrationStatus";

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Short, because a socket's file appears just before its server listens.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(120);
/// The delay from which failures are logged as warnings.
const WARNING_RETRY_DELAY: Duration = Duration::from_secs(1);

messages! {
    PluginInfo {
        1 kind: String [string],
        2 name: String [string],
        3 endpoint: String [string],
        4 versions: Vec<String> [string, repeated],
    }
    RegistrationStatus {
        1 registered: bool [bool],
        2 error: String [string],
    }
}

/// The reason why a [`PluginHandler`] rejects a plugin.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

pub(crate) type Handlers = BTreeMap<String, Arc<dyn PluginHandler>>;

/// One running instance of a plugin, as it describes itself.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plugin {
    /// The driver's name. During a rolling update, two instances have the same.
    pub name: String,
    /// The registration socket, which identifies the instance.
    pub socket: PathBuf,
    /// The socket of the driver's own API.
    pub endpoint: PathBuf,
    /// The versions or services that the driver supports, in the notation of its type.
    pub versions: Vec<String>,
}

impl Plugin {
    /// Describes a plugin that serves its API on its registration socket.
    pub fn new(name: impl Into<String>, socket: impl Into<PathBuf>, versions: &[&str]) -> Self {
        let socket = socket.into();
        Self {
            name: name.into(),
            endpoint: socket.clone(),
            socket,
            versions: versions.iter().map(|&version| version.into()).collect(),
        }
    }

    /// Sets a separate socket for the driver's API.
    #[must_use]
    pub fn with_endpoint(mut self, endpoint: impl Into<PathBuf>) -> Self {
        self.endpoint = endpoint.into();
        self
    }
}

/// The consumer of one type of plugins.
///
/// # Guarantees
/// Calls for one socket never overlap, also when the socket is replaced. Calls for different
/// sockets are concurrent, and may be for the same name: see [`Instances`](crate::Instances).
///
/// # Caveats
/// Plugins are not deregistered when the watcher stops. They register again with the next one.
#[async_trait]
pub trait PluginHandler: Send + Sync + 'static {
    /// Validates a plugin and starts to use it. If the socket disappears meanwhile, the future is
    /// dropped and [`deregister`](Self::deregister) is called.
    ///
    /// # Errors
    /// The error is sent to the plugin, and the registration is retried. It must leave nothing
    /// behind, because no call of `deregister` follows.
    async fn register(&self, plugin: &Plugin) -> Result<(), HandlerError>;

    /// Stops using a plugin whose socket was removed or replaced.
    async fn deregister(&self, plugin: &Plugin);
}

impl Server {
    /// Adds the plugin's side of the registration, for a plugin of the type `kind`. `on_status`
    /// receives the outcome of each attempt, with the kubelet's reason for a rejection.
    #[must_use]
    pub fn with_registration(
        self,
        kind: &str,
        plugin: &Plugin,
        on_status: impl Fn(Result<(), HandlerError>) + Send + Sync + 'static,
    ) -> Self {
        let info = PluginInfo {
            kind: kind.into(),
            name: plugin.name.clone(),
            endpoint: plugin.endpoint.to_string_lossy().into_owned(),
            versions: plugin.versions.clone(),
        };
        self.with_unary(GET_INFO, move |(): ()| ready(Ok(info.clone())))
            .with_unary(NOTIFY_STATUS, move |status: RegistrationStatus| {
                on_status(if status.registered {
                    Ok(())
                } else {
                    Err(status.error.into())
                });
                ready(Ok(()))
            })
    }
}

/// The registration of one socket, from its appearance to its removal.
pub(crate) struct Registration {
    env: Env,
    socket: PathBuf,
    handlers: Arc<Handlers>,
    /// The plugin that a handler may know of.
    handled: Option<(Arc<dyn PluginHandler>, Plugin)>,
}

impl Registration {
    pub(crate) fn new(env: Env, socket: PathBuf, handlers: Arc<Handlers>) -> Self {
        Self {
            env,
            socket,
            handlers,
            handled: None,
        }
    }

    /// Registers the plugin, and deregisters it once the socket is `removed`.
    pub(crate) async fn run(mut self, removed: Cancel) {
        select! {
            () = removed.cancelled() => {}
            () = self.register_with_retries() => removed.cancelled().await,
        }
        self.deregister().await;
    }

    async fn register_with_retries(&mut self) {
        let mut backoff = Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
        let mut logged = String::new();
        while let Err(error) = self.register().await {
            let cause = error_chain(&*error);
            let delay = backoff.next_delay();
            if delay >= WARNING_RETRY_DELAY && cause != logged {
                let socket = self.socket.display();
                tracing::warn!("cannot register the plugin at {socket}: {cause}");
                logged = cause;
            }
            self.env.sleep(delay).await;
        }
    }

    async fn register(&mut self) -> Result<(), HandlerError> {
        let client = Client::new(self.env.clone(), &self.socket);
        let info: PluginInfo = client.call(GET_INFO, &(), CALL_TIMEOUT).await?;
        let accepted = self.pass_to_handler(info).await;

        let mut status = RegistrationStatus {
            registered: accepted.is_ok(),
            error: String::new(),
        };
        if let Err(error) = &accepted {
            status.error = format!("RegisterPlugin error -- {}", error_chain(&**error));
        }
        let notified = client
            .call::<()>(NOTIFY_STATUS, &status, CALL_TIMEOUT)
            .await;
        accepted?;

        // A plugin that has not learned of its registration may not be serving.
        if let Err(error) = notified {
            self.deregister().await;
            return Err(error.into());
        }
        tracing::info!("registered the plugin at {}", self.socket.display());
        Ok(())
    }

    async fn pass_to_handler(&mut self, info: PluginInfo) -> Result<(), HandlerError> {
        let Some(handler) = self.handlers.get(&info.kind).cloned() else {
            return Err(format!("no handler registered for plugin type: {}", info.kind).into());
        };
        let plugin = Plugin {
            name: info.name,
            socket: self.socket.clone(),
            endpoint: endpoint(&info.endpoint, &self.socket),
            versions: info.versions,
        };

        self.handled = Some((handler.clone(), plugin.clone()));
        handler.register(&plugin).await.map_err(|error| {
            self.handled = None;
            let cause = error_chain(&*error);
            format!("plugin registration failed with err: {cause}").into()
        })
    }

    async fn deregister(&mut self) {
        if let Some((handler, plugin)) = &self.handled {
            handler.deregister(plugin).await;
        }
        self.handled = None;
    }
}

fn endpoint(announced: &str, socket: &Path) -> PathBuf {
    if announced.is_empty() {
        return socket.into();
    }
    announced
        .strip_prefix("unix://")
        .unwrap_or(announced)
        .into()
}
