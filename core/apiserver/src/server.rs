//! The state that all requests share.

use crate::{
    admission::DefaultTolerations,
    authentication::Authenticator,
    authorization::Authorizer,
    cache::{Cache, Object, View},
    encryption::Encryptor,
    kinds::{Kind, Table},
    nodes::NodeDialer,
    registry::ServiceRanges,
    status::{Result, Status},
};
use luthier_env::{Cancel, Check, Env, Impact, Rng};
use luthier_store::{KeyRange, LeaseId, RangeRequest, Store, StoreExt};
use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError, RwLock},
    time::Duration,
};

/// The shared state of an API server: everything that a stage of a request may need.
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
    /// The range of cluster IPs of the other IP family, on a dual-stack cluster.
    pub(crate) secondary_range: Option<ipnet::IpNet>,
    /// The default time that pods stay on unavailable nodes.
    pub tolerations: DefaultTolerations,
    /// Whether endpoints may have loopback addresses.
    pub loopback: bool,
    /// Cancelled at shutdown, to end watches and other long-running responses.
    pub closing: Cancel,
    /// Notified when the view contains changed CustomResourceDefinitions.
    pub(crate) redefined: tokio::sync::Notify,
    pub(crate) definitions: crate::custom::Catalog,
    pub(crate) computed: Vec<crate::computed::ComputedKind>,
    pub(crate) admission: Vec<crate::AdmissionHook>,
    /// Whether a pod may name a ServiceAccount that does not exist.
    pub(crate) optional_accounts: bool,
    /// Whether the proxies of pods, services and nodes may open sockets.
    pub(crate) pod_proxy: bool,
    /// This server, for the clients of admission hooks.
    pub(crate) this: std::sync::Weak<Self>,
    /// The source of `metrics.k8s.io`, if that group is served.
    pub(crate) scraper: Option<Arc<crate::registry::resource_metrics::Scraper>>,
    pub(crate) metrics: crate::metrics::Metrics,
    /// The metrics of other components of this process.
    pub(crate) other_metrics: Vec<Box<dyn MetricsSource>>,
    pub(crate) encodings: crate::registry::Encodings,
    pub(crate) flow: crate::http::Flow,
    pub(crate) openapi_v2: crate::openapi::RenderedV2,
    /// Fails from a write that the store has no space for until one that it accepts.
    pub(crate) store_space: Check,
    /// Fails while writes are acknowledged before the cache has them.
    pub(crate) cache_lag: Check,
    kinds: RwLock<Arc<Table>>,
    uids: Mutex<Rng>,
    suffixes: Mutex<Rng>,
    draws: Mutex<Rng>,
    /// The store lease for new Events, and the time until which it is used.
    event_lease: Mutex<Option<(LeaseId, Duration)>>,
}

/// A source of metrics, displayed in the Prometheus text format.
pub(crate) trait MetricsSource: fmt::Display + fmt::Debug + Send + Sync {}
impl<T: fmt::Display + fmt::Debug + Send + Sync> MetricsSource for T {}

/// The time that a read waits for the cache to catch up with the store.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

impl Server {
    pub(crate) fn new(
        env: Env,
        store: Arc<dyn Store>,
        kinds: Table,
        authenticator: Authenticator,
        sealer: Option<Encryptor>,
        ranges: ServiceRanges,
        dialer: Option<Arc<dyn NodeDialer>>,
    ) -> Self {
        let check = |name, subject, impact| {
            let check = env.check(name, subject, impact);
            check.with_grace(Duration::ZERO)
        };
        Self {
            store_space: check("store-space", "space in the store", Impact::Unhealthy),
            cache_lag: check("cache-lag", "the cache of the store", Impact::Advisory),
            uids: Mutex::new(env.rng("apiserver/uid")),
            suffixes: Mutex::new(env.rng("apiserver/generateName")),
            cache: Arc::default(),
            authenticator,
            authorizer: Authorizer::default(),
            sealer,
            event_lease: Mutex::default(),
            closing: Cancel::new(),
            redefined: tokio::sync::Notify::new(),
            ranges,
            secondary_range: None,
            tolerations: DefaultTolerations::default(),
            loopback: false,
            definitions: Default::default(),
            computed: vec![],
            admission: vec![],
            optional_accounts: false,
            pod_proxy: true,
            this: Default::default(),
            scraper: None,
            metrics: Default::default(),
            other_metrics: vec![],
            encodings: Default::default(),
            flow: Default::default(),
            openapi_v2: Default::default(),
            dialer,
            draws: Mutex::new(env.rng("apiserver/allocation")),
            kinds: RwLock::new(Arc::new(kinds)),
            env,
            store,
        }
    }

    /// Returns the kinds that are served now.
    pub fn kinds(&self) -> Arc<Table> {
        let kinds = self.kinds.read().unwrap_or_else(PoisonError::into_inner);
        kinds.clone()
    }

    pub(crate) fn set_kinds(&self, table: Table) {
        *self.kinds.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(table);
    }

    /// Returns the cached view, which includes every write that this server has acknowledged.
    pub fn view(&self) -> View {
        self.cache.view()
    }

    /// Returns a view that is at least as new as the store was at the time of the call.
    ///
    /// # Errors
    /// 504 if the cache does not catch up within 3 s.
    pub async fn fresh(&self) -> Result<View> {
        let request = RangeRequest::new(KeyRange::one("/registry")).with_keys_only();
        let newest = self.measured("getCurrentResourceVersion", "", self.store.range(request));
        let newest = newest.await.map_err(store_failed)?;
        self.reached(newest.revision.0).await
    }

    /// Returns a view at `revision` or later.
    ///
    /// # Errors
    /// 504 if that revision is not reached within 3 s.
    pub async fn reached(&self, revision: u64) -> Result<View> {
        let view = self.cache.view();
        if view.revision() >= revision {
            return Ok(view);
        }
        let waited = self
            .env
            .timeout(CATCH_UP_TIMEOUT, self.cache.reached(revision))
            .await;
        waited.map_err(|_| {
            let current = self.cache.view().revision();
            let message = format!("Too large resource version: {revision}, current: {current}");
            Status::new(504, "Timeout", message)
                .with_cause(crate::status::Cause::new(
                    "ResourceVersionTooLarge",
                    "Too large resource version",
                    "",
                ))
                .with_retry_after(1)
        })
    }

    /// Reads an object directly from the store, for callers that must see a write that another
    /// server has just made.
    ///
    /// # Errors
    /// The store's error, converted to a Status.
    pub async fn read(&self, kind: &Kind, namespace: &str, name: &str) -> Result<Option<Object>> {
        let (resource, key) = (resource_of(kind), key_of(namespace, name));
        let at = store_key(&resource, &key);
        let found = self.measured("get", &resource, self.store.get(at)).await;
        let Some(kv) = found.map_err(store_failed)? else {
            return Ok(None);
        };
        crate::cache::object(self, &resource, &key, &kv)
            .map(Some)
            .map_err(Status::internal)
    }

    pub(crate) fn event_lease(&self) -> Option<(LeaseId, Duration)> {
        *self
            .event_lease
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_event_lease(&self, lease: LeaseId, until: Duration) {
        let mut current = self
            .event_lease
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *current = Some((lease, until));
    }

    /// Generates a UID.
    pub fn uid(&self) -> String {
        let mut rng = self.uids.lock().unwrap_or_else(PoisonError::into_inner);
        rng.uuid()
    }

    /// Generates the five-character suffix for `generateName`.
    pub fn suffix(&self) -> String {
        let mut rng = self.suffixes.lock().unwrap_or_else(PoisonError::into_inner);
        rng.text("bcdfghjklmnpqrstvwxz2456789", 5)
    }

    /// Returns a random number below `n`.
    pub(crate) fn draw(&self, n: u64) -> u64 {
        let mut rng = self.draws.lock().unwrap_or_else(PoisonError::into_inner);
        rng.below(n)
    }

    /// Returns the current time in whole seconds, formatted as in `creationTimestamp`.
    pub fn time(&self) -> String {
        self.time_in(Duration::ZERO)
    }

    /// Returns the time `later` from now, formatted like [`time`](Self::time).
    pub fn time_in(&self, later: Duration) -> String {
        let seconds = (self.env.wall().0 / 1_000_000_000) as i64;
        let seconds = seconds.saturating_add_unsigned(later.as_secs());
        let seconds = seconds.min(jiff::Timestamp::MAX.as_second());
        jiff::Timestamp::from_second(seconds)
            .unwrap_or_default()
            .to_string()
    }
}

/// Returns the version-independent name of a resource in the cache: `GROUP/PLURAL`.
pub fn resource_of(kind: &Kind) -> String {
    match (&*kind.group, &*kind.plural) {
        // Both groups share one set of stored Events.
        ("events.k8s.io", "events") => "/events".into(),
        (group, plural) => format!("{group}/{plural}"),
    }
}

/// Returns the storage version of a kind.
pub fn stored_kind(table: &Table, kind: &Arc<Kind>) -> Arc<Kind> {
    if let Some(definition) = &kind.definition {
        let stored = definition.version(table, kind, definition.storage_version());
        let stored = stored.unwrap_or_else(|| kind.clone());
        // A copy is never the kind that was asked for, so each object is converted when it is read.
        return match definition.changed || definition.has_conversion_webhook() {
            true => Arc::new(Kind::clone(&stored)),
            false => stored,
        };
    }
    if kind.group == "events.k8s.io" {
        return table.resource("", "v1", "events").unwrap_or(kind).clone();
    }
    let mut versions = table.versions(&kind.group, &kind.plural);
    let stored = versions.find(|k| k.storage_hash == storage_hash(k));
    stored.unwrap_or(kind).clone()
}

/// Returns the `storageVersionHash` that discovery publishes for a version.
fn storage_hash(kind: &Kind) -> String {
    use base64::Engine;
    let name = format!("{}/{}/{}", kind.group, kind.version, kind.kind);
    let digest = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
    base64::engine::general_purpose::STANDARD.encode(&digest.as_ref()[..8])
}

/// Returns an object's key within its resource: `NAMESPACE/NAME` or `NAME`.
pub fn key_of(namespace: &str, name: &str) -> String {
    match namespace {
        "" => name.to_owned(),
        ns => format!("{ns}/{name}"),
    }
}

/// Returns an object's key in the store.
pub fn store_key(resource: &str, key: &str) -> String {
    let core = if resource.starts_with('/') {
        "core"
    } else {
        ""
    };
    format!("/registry/{core}{resource}/{key}")
}

/// Converts a store error to the Status that the client receives.
pub fn store_failed(error: luthier_store::Error) -> Status {
    use luthier_store::ErrorKind::{Indeterminate, NoSpace, TooLarge, Unavailable};
    match error.kind() {
        // Kubernetes passes on etcd's message, and alerts match on it.
        NoSpace => Status::new(500, "", "etcdserver: mvcc: database space exceeded"),
        Unavailable => Status::new(503, "ServiceUnavailable", error.to_string()),
        Indeterminate => Status::new(504, "Timeout", error.to_string()),
        TooLarge => Status::new(
            413,
            "RequestEntityTooLarge",
            format!("Request entity too large: {error}"),
        ),
        _ => Status::internal(error),
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}
