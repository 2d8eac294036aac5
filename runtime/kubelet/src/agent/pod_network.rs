//! The network plugin and the sandboxes that it has attached.

use luthier_env::{Env, error_chain, lock};
use luthier_net::{Attachment, NetworkPlugin};
use luthier_runtime::{KeyedLocks, SandboxId};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::sync::{Notify, RwLock};

/// The time limit of one call to the plugin.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The node's network plugin, and the attachments that this agent made with it.
#[derive(Debug, Default)]
pub(crate) struct PodNetwork {
    pub(crate) plugin: Option<Arc<dyn NetworkPlugin>>,
    /// Whether the plugin stays ready once it is, and its attachments stay intact.
    pub(crate) is_stable: bool,
    /// Whether bandwidth limits hold for pods whose network is the runtime's.
    pub(crate) runtime_limits_bandwidth: bool,
    /// An entry exists from the first `attach` until `detach` succeeds.
    pub(crate) entries: Mutex<BTreeMap<SandboxId, Entry>>,
    /// Shared by `attach` and `detach`, and exclusive for `gc`, whose list of live sandboxes would
    /// otherwise miss one that is attached meanwhile.
    pub(crate) gc_lock: RwLock<()>,
    pub(crate) sandbox_locks: KeyedLocks,
    pub(crate) ready: AtomicBool,
    /// The error of the last poll of `status`.
    fault: Mutex<Option<String>>,
    became_ready: Notify,
    pub(crate) status_changed: Notify,
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) pod_uid: String,
    pub(crate) attachment: Option<Box<Attachment>>,
    /// False until `attach` succeeds, and after `check` fails.
    pub(crate) intact: bool,
}

impl PodNetwork {
    pub(crate) fn new(plugin: Option<Arc<dyn NetworkPlugin>>) -> Self {
        Self {
            plugin,
            ..Self::default()
        }
    }

    pub(crate) fn with_stable(self, is_stable: bool) -> Self {
        Self { is_stable, ..self }
    }

    pub(crate) fn with_runtime_bandwidth(self, runtime_limits_bandwidth: bool) -> Self {
        Self {
            runtime_limits_bandwidth,
            ..self
        }
    }

    /// Returns an error if pods cannot be attached now.
    pub(crate) async fn status(&self, env: &Env) -> Result<(), String> {
        call(env, "status", self.plugin()?.status()).await
    }

    /// Gives a plugin that has just started a bounded time to become ready.
    pub(crate) async fn await_start(&self, env: &Env) {
        const MAX_WAIT: Duration = Duration::from_secs(5);
        const POLL_INTERVAL: Duration = Duration::from_millis(10);
        let deadline = env.now() + MAX_WAIT;
        while self.plugin.is_some() && self.status(env).await.is_err() && env.now() < deadline {
            env.sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the result of [`status`](Self::status) may have changed. For one caller only.
    pub(crate) async fn status_changed(&self) {
        self.status_changed.notified().await;
    }

    /// Returns whether `attach` can be called without waiting. Without a plugin it fails at once.
    pub(crate) fn is_ready(&self) -> bool {
        self.plugin.is_none() || self.ready.load(SeqCst)
    }

    /// Returns why the plugin was not ready when it was last polled.
    pub(crate) fn fault(&self) -> Option<String> {
        lock(&self.fault).clone()
    }

    pub(crate) async fn until_ready(&self) {
        loop {
            let notified = self.became_ready.notified();
            if self.is_ready() {
                return;
            }
            notified.await;
        }
    }

    /// Reads the plugin's status, and wakes the pods that wait for it.
    pub(crate) async fn poll(&self, env: &Env) -> Result<(), String> {
        let status = self.status(env).await;
        *lock(&self.fault) = status.clone().err();
        self.ready.store(status.is_ok(), SeqCst);
        if status.is_ok() {
            self.became_ready.notify_waiters();
        }
        status
    }

    /// Returns whether the plugin may still hold resources for the sandbox.
    pub(crate) fn needs_detach(&self, sandbox: &SandboxId) -> bool {
        lock(&self.entries).contains_key(sandbox)
    }

    pub(crate) fn plugin(&self) -> Result<&dyn NetworkPlugin, String> {
        let plugin = self.plugin.as_deref();
        plugin.ok_or_else(|| "this node has no network plugin".to_owned())
    }
}

pub(crate) async fn call<T>(
    env: &Env,
    verb: &str,
    work: impl Future<Output = luthier_net::Result<T>>,
) -> Result<T, String> {
    match env.timeout(CALL_TIMEOUT, work).await {
        Ok(result) => result.map_err(|e| error_chain(&e)),
        Err(_) => Err(format!(
            "the network plugin's {verb} timed out after {CALL_TIMEOUT:?}"
        )),
    }
}
