//! The services that the server offers to its plugins.

use super::{Admission, Authenticator, Authorizer, Catalog, Extensions};
use crate::{
    request::Identity,
    storage::{Object, Storage, View, key_of, resource_of},
};
use luthier_env::{Cancel, Clock, Env, Rng, lock};
use luthier_object::{
    kinds::{Kind, Table},
    status::{Result, Status},
    tree::Tree,
};
use std::{
    fmt,
    sync::{Arc, Mutex, OnceLock, atomic::AtomicBool},
    time::Duration,
};

type Connect = Box<dyn Fn(Identity) -> Option<kube::Client> + Send + Sync>;

/// A plugin's access to the server: its clock, objects and authorizers, and a client.
pub struct Context {
    pub(crate) env: Env,
    /// The clock for the times in objects.
    pub(crate) object_clock: Arc<dyn Clock>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) catalog: Arc<Catalog>,
    /// Cancelled at shutdown.
    pub(crate) closing: Cancel,
    /// Set once the server is ready for requests.
    pub(crate) has_started: AtomicBool,
    /// Set once a graceful shutdown has begun.
    pub(crate) has_withdrawn: AtomicBool,
    pub(crate) authenticators: Vec<Arc<dyn Authenticator>>,
    pub(crate) authorizers: Vec<Arc<dyn Authorizer>>,
    pub(crate) admission: Vec<Arc<dyn Admission>>,
    /// The plugins of `admission` that take part in the first phase, in order.
    pub(crate) mutating: Vec<Arc<dyn Admission>>,
    /// Those that take part in the second.
    pub(crate) validating: Vec<Arc<dyn Admission>>,
    /// Whether the feature gate `WatchList` is off.
    pub(crate) rejects_watch_lists: bool,
    /// Set once the HTTP layer exists.
    pub(crate) connect: OnceLock<Connect>,
    uids: Mutex<Rng>,
    suffixes: Mutex<Rng>,
    draws: Mutex<Rng>,
}

impl Context {
    pub(crate) fn new(env: Env, storage: Arc<Storage>, extensions: &Extensions) -> Self {
        let plugins = || extensions.admission.iter().cloned();
        let object_clock = extensions.object_clock.as_ref().unwrap_or(env.clock());
        Self {
            object_clock: object_clock.clone(),
            storage,
            catalog: extensions.catalog.clone(),
            closing: Cancel::new(),
            has_started: AtomicBool::new(false),
            has_withdrawn: AtomicBool::new(false),
            authenticators: extensions.authenticators.clone(),
            authorizers: extensions.authorizers.clone(),
            admission: extensions.admission.clone(),
            mutating: plugins().filter(|plugin| plugin.mutates()).collect(),
            validating: plugins().filter(|plugin| plugin.validates()).collect(),
            rejects_watch_lists: extensions.rejects_watch_lists,
            connect: OnceLock::new(),
            uids: Mutex::new(env.fresh_rng("apiserver/uid")),
            suffixes: Mutex::new(env.fresh_rng("apiserver/generateName")),
            draws: Mutex::new(env.fresh_rng("apiserver/allocation")),
            env,
        }
    }

    /// Returns the server's clock, randomness and task spawner.
    pub fn env(&self) -> &Env {
        &self.env
    }

    /// Returns a client of this server that acts as `identity`.
    ///
    /// # Errors
    /// 503 if the server has stopped.
    pub fn client(&self, identity: Identity) -> Result<kube::Client> {
        let client = self.connect.get().and_then(|connect| connect(identity));
        client.ok_or_else(|| Status::new(503, "ServiceUnavailable", "the API server has stopped"))
    }

    /// Returns an object in its storage version, without authorization. It is read from the cache,
    /// or else from the store, because another server may have just created it.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn find(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Tree>> {
        if let Some(object) = self.view().get(group, plural, namespace, name) {
            return Ok(Some(object.tree()));
        }
        let Some(resource) = self.catalog.versions(group, plural).pop() else {
            return Ok(None);
        };
        let found = self.read(&resource.stored, namespace, name).await?;
        Ok(found.map(|object| object.tree()))
    }

    /// Returns the kinds that are served now.
    pub(crate) fn kinds(&self) -> Arc<Table> {
        self.catalog.kinds()
    }

    /// Returns the cached view, which includes every write that this server has acknowledged.
    pub(crate) fn view(&self) -> View {
        self.storage.view()
    }

    /// Reads the newest version of an object, whichever server wrote it.
    pub(crate) async fn read(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Object>>> {
        self.storage
            .read(&resource_of(kind), &key_of(namespace, name))
            .await
    }

    /// Generates a UID.
    pub(crate) fn uid(&self) -> String {
        let mut rng = lock(&self.uids);
        rng.uuid()
    }

    /// Generates the five-character suffix for `generateName`.
    pub(crate) fn suffix(&self) -> String {
        let mut rng = lock(&self.suffixes);
        rng.text("bcdfghjklmnpqrstvwxz2456789", 5)
    }

    /// Returns a random number below `n`.
    pub(crate) fn draw(&self, n: u64) -> u64 {
        let mut rng = lock(&self.draws);
        rng.below(n)
    }

    /// Returns the current time in whole seconds, formatted as in `creationTimestamp`.
    pub(crate) fn time(&self) -> String {
        self.time_in(Duration::ZERO)
    }

    /// Returns the time `later` from now, formatted like [`time`](Self::time).
    pub(crate) fn time_in(&self, later: Duration) -> String {
        let seconds = (self.object_clock.wall().0 / 1_000_000_000) as i64;
        let seconds = seconds.saturating_add_unsigned(later.as_secs());
        let seconds = seconds.min(jiff::Timestamp::MAX.as_second());
        jiff::Timestamp::from_second(seconds)
            .unwrap_or_default()
            .to_string()
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}
