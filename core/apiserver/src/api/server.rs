//! The internals of a running server, as earlier releases exposed them.

use crate::{
    builtin::core::ServiceRanges,
    dial::nodes::NodeDialer,
    extend::Context,
    plugins::{
        admission::DefaultTolerations, authentication::Authenticator, authorization::Authorizer,
    },
    storage::{Cache, View, encryption::Encryptor},
};
use luthier_env::{Cancel, Env};
use luthier_object::{kinds::Table, status::Result};
use luthier_store::Store;
use std::{fmt, sync::Arc};

/// The parts and settings of a running server. No request reads them from here.
pub struct Server {
    /// The clock, randomness and task spawner.
    pub env: Env,
    /// The store that holds all objects.
    pub store: Arc<dyn Store>,
    /// The watch cache over the store.
    pub cache: Arc<Cache>,
    /// The authenticator for incoming requests.
    pub authenticator: Authenticator,
    /// The RBAC and Node authorizer.
    pub authorizer: Authorizer,
    /// The encryptor for Secrets at rest, if a key was configured.
    #[doc(alias = "encryptor")]
    pub sealer: Option<Encryptor>,
    /// The dialer that connects to kubelets.
    pub dialer: Option<Arc<dyn NodeDialer>>,
    /// The ranges from which Services get cluster IPs and node ports.
    pub ranges: ServiceRanges,
    /// The default time that pods stay on unavailable nodes.
    pub tolerations: DefaultTolerations,
    /// Whether endpoints may have loopback addresses.
    pub loopback: bool,
    /// Cancelled at shutdown, to end watches and other long-running responses.
    pub closing: Cancel,
    pub(crate) cx: Arc<Context>,
}

impl Server {
    /// Returns the kinds that are served now.
    pub fn kinds(&self) -> Arc<Table> {
        self.cx.kinds()
    }

    /// Returns the cached view, which includes every write that this server has acknowledged.
    pub fn view(&self) -> View {
        self.cx.view()
    }

    /// Returns a view that is at least as new as the store was at the time of the call.
    ///
    /// # Errors
    /// 504 if the cache does not catch up within 3 s.
    pub async fn fresh(&self) -> Result<View> {
        self.cx.storage.fresh().await
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}
