//! A running server: its addresses, its credentials and its shutdown.

use super::{peers::TransportSlot, settings::Settings};
use crate::{ControlPlane, DataDir, Error, ErrorKind, data_dir::Claim, https::Pki};
use luthier_apiserver::ApiServer;
use luthier_env::{Cancel, Env, Task};
use luthier_store_raft::RaftStore;
use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

/// The part of a control plane that `data_dir` or `listen` adds.
#[allow(dead_code, reason = "only a local worker reads some fields")]
pub(crate) struct Served {
    pub(crate) pki: Pki,
    /// The address of the API for clients on this machine.
    pub(crate) address: Option<SocketAddr>,
    /// The address of the API for pods and other machines.
    pub(crate) advertised: Option<SocketAddr>,
    pub(crate) node_name: String,
    pub(crate) node_address: IpAddr,
    pub(crate) data: Option<DataDir>,
    pub(crate) settings: Settings,
    pub(super) kubeconfig: Option<String>,
    pub(super) kubeconfig_path: Option<PathBuf>,
    pub(super) resources: Resources,
}

impl fmt::Debug for Served {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Served")
            .field("address", &self.address)
            .field("data", &self.data)
            .finish_non_exhaustive()
    }
}

impl Served {
    /// Drains the requests in flight, stops the API server, and closes the store.
    pub(crate) async fn stop(mut self, api: &ApiServer) {
        self.resources.serving.cancel();
        if let Some(listener) = self.resources.listener.take() {
            let _ = listener.await;
        }
        api.stop();
        self.resources.close().await;
    }
}

/// The things that a server has opened. A task owns them, so that they outlive a dropped
/// [`ControlPlane`], and are closed after a start that was abandoned.
pub(super) struct Resources {
    /// Ends the listener and the other tasks that use the store.
    pub(super) serving: Cancel,
    pub(super) listener: Option<Task<()>>,
    pub(super) raft: Arc<OnceLock<Arc<RaftStore>>>,
    pub(super) transport: TransportSlot,
    closing: Cancel,
    owner: Option<Task<()>>,
    /// Whether the server has started, and so keeps running if this is dropped.
    pub(super) is_started: bool,
}

impl Resources {
    pub(super) fn new(env: &Env, claim: Option<Claim>) -> Self {
        let (closing, transport) = (Cancel::new(), TransportSlot::default());
        let raft = Arc::<OnceLock<Arc<RaftStore>>>::default();
        let (closed, store, peers) = (closing.cancelled(), raft.clone(), transport.clone());
        let owner = async move {
            closed.await;
            let peers = peers.get();
            if let Some(store) = store.get() {
                store.close().await;
            }
            if let Some(peers) = peers {
                peers.close().await;
            }
            drop(claim);
        };
        Self {
            serving: closing.child(),
            listener: None,
            raft,
            transport,
            closing,
            owner: Some(env.spawn("server", owner)),
            is_started: false,
        }
    }

    /// Runs `work` until the server stops.
    pub(super) fn spawn(&self, env: &Env, name: &'static str, work: impl Future + Send + 'static) {
        let stopped = self.serving.cancelled();
        let work = async move {
            luthier_env::select! {
                () = stopped => {}
                _ = work => {}
            }
        };
        env.spawn(name, work).detach();
    }

    pub(super) async fn close(mut self) {
        self.closing.cancel();
        for task in [self.listener.take(), self.owner.take()]
            .into_iter()
            .flatten()
        {
            let _ = task.await;
        }
    }
}

impl Drop for Resources {
    fn drop(&mut self) {
        if !self.is_started {
            self.closing.cancel();
        }
    }
}

/// # A real server
///
/// These methods need the feature `server`. The [`server`](crate::server) module has an overview.
impl ControlPlane {
    /// Returns the address at which clients on this machine reach the API, or `None` without
    /// [`listen`](crate::Builder::listen).
    pub fn address(&self) -> Option<SocketAddr> {
        self.served()?.address
    }

    /// Returns the URL at which other machines reach the API, or `None` without
    /// [`listen`](crate::Builder::listen).
    pub fn url(&self) -> Option<String> {
        Some(format!("https://{}", self.served()?.advertised?))
    }

    /// Returns the text of a kubeconfig with full permissions, for clients on this machine, or
    /// `None` without [`listen`](crate::Builder::listen).
    ///
    /// It is the text as of the start. With a data directory its certificate is valid for at least
    /// 73 days, and the one in [`kubeconfig_path`](Self::kubeconfig_path) is renewed.
    pub fn kubeconfig(&self) -> Option<&str> {
        self.served()?.kubeconfig.as_deref()
    }

    /// Returns the absolute path of a file that holds [`kubeconfig`](Self::kubeconfig): the last
    /// one given to [`with_kubeconfig`](crate::Builder::with_kubeconfig), or else the one in the
    /// data directory.
    pub fn kubeconfig_path(&self) -> Option<&Path> {
        self.served()?.kubeconfig_path.as_deref()
    }

    /// Waits until the Raft store stops, because its disk failed or this server was removed from
    /// the cluster, and returns the reason. Call [`stop`](Self::stop) afterwards. With any other
    /// store it waits for ever.
    pub async fn failed(&self) -> Error {
        let Some(raft) = self.served().and_then(|served| served.resources.raft.get()) else {
            return std::future::pending().await;
        };
        let text = format!("the store has stopped: {}", raft.stopped().await);
        Error::message(ErrorKind::Store, text).with_op("run")
    }

    pub(crate) fn served(&self) -> Option<&Served> {
        self.served.as_deref()
    }
}
