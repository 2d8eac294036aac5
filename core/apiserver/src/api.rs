//! The public handle of an API server, and its builder.

use crate::{
    Identity,
    admission::{AdmissionHook, AdmissionRequest, DefaultTolerations, Denial},
    authentication::Authenticator,
    cache,
    computed::{Computed, ComputedKind},
    encryption::Encryptor,
    error::{BuildError, BuildErrorKind},
    http::Mount,
    kinds::Table,
    nodes::NodeDialer,
    registry::{self, Advertiser, ServiceRanges, resource_metrics},
    server::{MetricsSource, Server},
};
use futures::{FutureExt, future::BoxFuture};
use kube::Resource;
use luthier_env::{Cancel, Env};
use luthier_store::Store;
use serde::{Serialize, de::DeserializeOwned};
use std::{fmt, net::SocketAddr, ops::RangeInclusive, sync::Arc, time::Duration};

/// The longest time that [`ApiServer::withdraw`] waits for the store.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);

/// A Kubernetes API server over a store.
///
/// Clones share one server. It runs until [`stop`](Self::stop) is called, or until the last clone
/// and the last of its [clients](Self::client) are dropped.
///
/// ```
/// use k8s_openapi::api::core::v1::Namespace;
/// use kube::Api;
/// use luthier_apiserver::{ApiServer, Identity};
/// use luthier_env::Env;
/// use luthier_store::MemoryStore;
/// use std::sync::Arc;
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let env = Env::real();
/// let store = Arc::new(MemoryStore::new(&env));
/// let api = ApiServer::builder(env, store).build().await?;
///
/// // In-process clients are authorized like remote ones.
/// let namespaces = |user| Api::<Namespace>::all(api.client(user));
/// assert!(namespaces(Identity::admin()).get("default").await.is_ok());
/// assert!(namespaces(Identity::new("ann")).get("default").await.is_err());
/// # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
/// ```
#[derive(Clone, Debug)]
pub struct ApiServer(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    server: Arc<Server>,
    running: Arc<CancelOnDrop>,
    /// Ends with the handle, because in-process clients need no advertised address.
    advertising: CancelOnDrop,
    advertiser: Option<Arc<Advertiser>>,
}

#[derive(Debug)]
struct CancelOnDrop(Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// A builder of an [`ApiServer`], created by [`ApiServer::builder`].
///
/// ```
/// use k8s_openapi::api::core::v1::Service;
/// use kube::Api;
/// use luthier_apiserver::{ApiServer, Identity, encryption::Encryptor};
/// use luthier_env::Env;
/// use luthier_store::MemoryStore;
/// use std::sync::Arc;
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let env = Env::real();
/// let store = Arc::new(MemoryStore::new(&env));
/// # let key = [7; 32];
/// let api = ApiServer::builder(env.clone(), store)
///     .with_encryptor(Encryptor::new(env, &key))
///     .with_service_ranges("10.43.0.0/16".parse()?, 30000..=32767)
///     .build()
///     .await?;
///
/// let services: Api<Service> = Api::namespaced(api.client(Identity::admin()), "default");
/// let spec = services.get("kubernetes").await?.spec.unwrap_or_default();
/// assert_eq!(spec.cluster_ip.as_deref(), Some("10.43.0.1"));
/// # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use]
pub struct Builder {
    env: Env,
    store: Arc<dyn Store>,
    kinds: Table,
    authenticator: Option<Authenticator>,
    encryptor: Option<Encryptor>,
    ranges: ServiceRanges,
    secondary_range: Option<ipnet::IpNet>,
    tolerations: DefaultTolerations,
    loopback: bool,
    dialer: Option<Arc<dyn NodeDialer>>,
    port: u16,
    advertised: Option<SocketAddr>,
    computed: Vec<Box<dyn Computed>>,
    metrics: Vec<Box<dyn MetricsSource>>,
    admission: Vec<AdmissionHook>,
    optional_accounts: bool,
    pod_proxy: bool,
    serves_metrics: bool,
}

impl ApiServer {
    /// Returns a builder for a server with all stable kinds of Kubernetes 1.36.
    pub fn builder(env: Env, store: Arc<dyn Store>) -> Builder {
        Builder {
            env,
            store,
            kinds: Table::builtin(),
            authenticator: None,
            encryptor: None,
            ranges: ServiceRanges::default(),
            secondary_range: None,
            tolerations: DefaultTolerations::default(),
            loopback: false,
            dialer: None,
            port: 6443,
            advertised: None,
            computed: vec![],
            metrics: vec![],
            admission: vec![],
            optional_accounts: false,
            pod_proxy: true,
            serves_metrics: false,
        }
    }

    /// Returns a client that calls this server as `identity`, without a socket. Its requests are
    /// authorized, admitted and validated like remote ones. It keeps the server running.
    pub fn client(&self, identity: Identity) -> kube::Client {
        crate::client::client(self.0.server.clone(), identity, self.0.running.clone())
    }

    /// Returns an in-process client without an identity. Each request is authenticated as a remote
    /// one is: by `certificate` (DER), which a TLS handshake must have verified, or by its headers.
    pub fn authenticating_client(&self, certificate: Option<bytes::Bytes>) -> kube::Client {
        let (server, running) = (self.0.server.clone(), self.0.running.clone());
        crate::client::client_with(server, None, certificate, running)
    }

    /// Stops the server for all clones and clients: watches end, and every new request gets 503.
    pub fn stop(&self) {
        self.0.server.closing.cancel();
    }

    /// Serves requests on `listener`, over TLS if `tls` is given, until `cancel` is cancelled.
    /// Responses in flight then have 10 s to finish.
    ///
    /// `luthier_pki::server_config` builds a `tls` that requests client certificates, by which
    /// clients are authenticated.
    pub async fn serve(
        &self,
        listener: tokio::net::TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        cancel: Cancel,
    ) {
        self.serve_with(listener, tls, Vec::new(), cancel).await;
    }

    /// Serves like [`serve`](Self::serve), but passes the requests for `mounts` to their handlers.
    // Boxed, because an `async fn` is compiled again in each crate that awaits it.
    pub fn serve_with(
        &self,
        listener: tokio::net::TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        mounts: Vec<Mount>,
        cancel: Cancel,
    ) -> BoxFuture<'static, ()> {
        crate::http::serve(self.0.server.clone(), listener, tls, mounts.into(), cancel).boxed()
    }

    /// Removes the [advertised address](Builder::with_advertise_address) from the endpoints of the
    /// Service `kubernetes`, permanently. Call it before a graceful shutdown; otherwise pods keep
    /// connecting to this server until its lease expires. If the store does not respond within 2 s,
    /// this logs a warning and returns.
    pub async fn withdraw(&self) {
        let Some(advertiser) = &self.0.advertiser else {
            return;
        };
        let env = &self.0.server.env;
        let error = match env.timeout(WITHDRAW_TIMEOUT, advertiser.withdraw()).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the store timed out".to_owned(),
        };
        tracing::warn!(
            error,
            "cannot withdraw the advertised address; it ends with its lease"
        );
    }

    /// Returns the state that all requests share. It is internal; use [`client`](Self::client).
    #[doc(hidden)]
    pub fn server(&self) -> &Arc<Server> {
        &self.0.server
    }
}

impl Builder {
    /// Serves only the API groups for which `keep` is true; the core group is `""`.
    pub fn with_groups(mut self, keep: impl Fn(&str) -> bool) -> Self {
        self.serves_metrics &= keep(resource_metrics::GROUP);
        self.kinds = self.kinds.with_groups(keep);
        self
    }

    /// Serves PodGroups (`scheduling.k8s.io/v1alpha2`, alpha in Kubernetes 1.36), and grants
    /// `system:kube-scheduler` access to them.
    pub fn with_pod_groups(mut self) -> Self {
        self.kinds = self.kinds.with_pod_groups();
        self
    }

    /// Sets whether `metrics.k8s.io/v1beta1` is served, for `kubectl top` and autoscalers. It is
    /// read from kubelets on demand, so it is served only with a [dialer](Self::with_dialer). The
    /// default is false. A [`Computed`] kind in that group replaces it.
    pub fn with_resource_metrics(mut self, served: bool) -> Self {
        self.serves_metrics = served;
        self
    }

    /// Serves a kind whose objects are computed on each request.
    pub fn with_computed(mut self, kind: impl Computed) -> Self {
        self.computed.push(Box::new(kind));
        self
    }

    /// Adds an admission hook, which runs after those added before.
    pub fn with_admission(mut self, hook: AdmissionHook) -> Self {
        self.admission.push(hook);
        self
    }

    /// Adds a rule that accepts or denies each create and update of the kind `K`. This is short for
    /// [`AdmissionHook::validating`].
    pub fn admit<K>(
        self,
        check: impl Fn(&AdmissionRequest<K>) -> Result<(), Denial> + Send + Sync + 'static,
    ) -> Self
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
    {
        self.with_admission(AdmissionHook::validating(check))
    }

    /// Adds a rule that may change each object of the kind `K` that is created or updated. See
    /// [`AdmissionHook::mutating`] for one that needs the request.
    pub fn mutate<K>(self, change: impl Fn(&mut K) + Send + Sync + 'static) -> Self
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + Serialize + Send + 'static,
    {
        self.with_admission(AdmissionHook::mutating(move |request| {
            change(&mut request.object);
            Ok(())
        }))
    }

    /// Sets whether a pod is accepted although its ServiceAccount does not exist; it then gets no
    /// token. This is for a server without the controller that creates each namespace's `default`
    /// account, as with envtest. The default is false.
    pub fn with_optional_service_accounts(mut self, optional: bool) -> Self {
        self.optional_accounts = optional;
        self
    }

    /// Answers with 503 where the proxy of a pod, service or node would open a socket. This is for
    /// a cluster of simulated nodes, whose addresses may belong to real machines.
    pub fn without_pod_proxy(mut self) -> Self {
        self.pod_proxy = false;
        self
    }

    /// Appends the `Display` output of `metrics` to each response of `/metrics`. It must be in the
    /// Prometheus text format.
    pub fn with_metrics(
        mut self,
        metrics: impl fmt::Display + fmt::Debug + Send + Sync + 'static,
    ) -> Self {
        self.metrics.push(Box::new(metrics));
        self
    }

    /// Sets the authenticator. By default, service account tokens are signed with a generated key
    /// that is lost when this server stops.
    pub fn with_authenticator(mut self, authenticator: Authenticator) -> Self {
        self.authenticator = Some(authenticator);
        self
    }

    /// Encrypts Secrets in the store. By default they are stored in plaintext.
    pub fn with_encryptor(mut self, encryptor: Encryptor) -> Self {
        self.encryptor = Some(encryptor);
        self
    }

    /// Sets the ranges from which Services get cluster IPs (default 10.96.0.0/12) and node ports
    /// (default 30000 to 32767).
    pub fn with_service_ranges(
        mut self,
        addresses: ipnet::IpNet,
        ports: RangeInclusive<u16>,
    ) -> Self {
        self.ranges = ServiceRanges { addresses, ports };
        self
    }

    /// Returns the ranges of [`with_service_ranges`](Self::with_service_ranges).
    pub fn service_ranges(&self) -> (ipnet::IpNet, RangeInclusive<u16>) {
        (self.ranges.addresses, self.ranges.ports.clone())
    }

    /// Adds a range of cluster IPs of the other IP family, which makes the cluster dual-stack. A
    /// Service uses it if its `ipFamilies`, `ipFamilyPolicy` or `clusterIPs` ask for that.
    pub fn with_secondary_service_range(mut self, addresses: ipnet::IpNet) -> Self {
        self.secondary_range = Some(addresses);
        self
    }

    /// Returns the range of [`with_secondary_service_range`](Self::with_secondary_service_range).
    pub fn secondary_service_range(&self) -> Option<ipnet::IpNet> {
        self.secondary_range
    }

    /// Allows loopback addresses in endpoints, which Kubernetes rejects. This is for a cluster on
    /// one machine that has no other address.
    pub fn with_loopback_endpoints(mut self, allowed: bool) -> Self {
        self.loopback = allowed;
        self
    }

    /// Sets the seconds that pods stay on a node that is not ready or unreachable, unless they have
    /// their own tolerations. Both default to 300.
    pub fn with_default_toleration_seconds(mut self, not_ready: i64, unreachable: i64) -> Self {
        self.tolerations = DefaultTolerations {
            not_ready,
            unreachable,
        };
        self
    }

    /// Sets the dialer that connects to kubelets for logs, exec, attach and port-forward. Without
    /// one, these requests are rejected. Use [`TlsDialer`](crate::nodes::TlsDialer) over a network.
    pub fn with_dialer(mut self, dialer: impl NodeDialer) -> Self {
        self.dialer = Some(Arc::new(dialer));
        self
    }

    /// Makes the dialer trust the serving certificates that `cluster` and
    /// [`CertificateAuthority::for_nodes`](luthier_pki::CertificateAuthority::for_nodes) issue.
    /// Call it after [`with_dialer`](Self::with_dialer).
    ///
    /// # Errors
    /// If the CA for nodes cannot be derived.
    pub fn with_node_authority(
        mut self,
        cluster: &luthier_pki::CertificateAuthority,
    ) -> luthier_pki::Result<Self> {
        let wrap = |dialer| crate::nodes::NodeCaDialer::wrap(dialer, cluster);
        self.dialer = self.dialer.take().map(wrap).transpose()?;
        Ok(self)
    }

    /// Sets the target port of the Service `kubernetes`, at which pods reach the API. The default
    /// is 6443.
    pub fn with_port(mut self, port: u16) -> Self {
        self.port = port;
        self
    }

    /// Publishes `address` in the Endpoints and the EndpointSlice of the Service `kubernetes`,
    /// through which pods reach the API. Without it this server publishes nothing.
    ///
    /// Every server on one store advertises its own address. An address is removed 15 s after its
    /// server died, or at once by [`ApiServer::withdraw`]; on a store without leases, when the next
    /// server starts. While the set of servers is unchanged, the store's revision is too.
    ///
    /// A loopback address is accepted. An address of another family than the service range is not
    /// published, and a warning is logged.
    pub fn with_advertise_address(mut self, address: SocketAddr) -> Self {
        self.advertised = Some(address);
        self
    }

    /// Loads the store, creates any missing initial objects, and returns a server that is ready for
    /// requests.
    ///
    /// # Errors
    /// If the environment has stopped running tasks, the definition of a [`Computed`] kind is
    /// invalid, an [`AdmissionHook`] selects an unknown resource or subresource, the advertised
    /// address is unspecified, multicast or has port 0, or both service ranges are of one family.
    pub async fn build(self) -> Result<ApiServer, BuildError> {
        self.start_boxed().await
    }

    // Boxed, because an `async fn` is compiled again in each crate that awaits it.
    fn start_boxed(self) -> BoxFuture<'static, Result<ApiServer, BuildError>> {
        self.start().boxed()
    }

    async fn start(self) -> Result<ApiServer, BuildError> {
        let Self {
            env,
            store,
            mut kinds,
            authenticator,
            encryptor,
            ranges,
            secondary_range,
            tolerations,
            loopback,
            dialer,
            port,
            advertised,
            computed,
            metrics,
            admission,
            optional_accounts,
            pod_proxy,
            serves_metrics,
        } = self;
        for hook in &admission {
            hook.check(&kinds).map_err(|why| {
                let op = "add the admission hook";
                BuildError::new(BuildErrorKind::InvalidConfig, op, hook.name()).with_detail(why)
            })?;
        }
        if let Some(address) = advertised
            && (address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0)
        {
            let error = BuildError::new(BuildErrorKind::InvalidConfig, "advertise", address);
            return Err(error.with_detail("expected a unicast address and a port"));
        }
        let range = ranges.addresses;
        if let Some(second) = secondary_range
            && second.addr().is_ipv4() == range.addr().is_ipv4()
        {
            let op = "add the service range";
            let error = BuildError::new(BuildErrorKind::InvalidConfig, op, second);
            return Err(error.with_detail(format!("expected another IP family than {range}")));
        }
        let advertised = advertised.filter(|address| {
            let fits = address.is_ipv4() == range.addr().is_ipv4();
            if !fits {
                tracing::warn!(%address, %range, "the advertised address is not published: the service range is of another family");
            }
            fits
        });
        let mut computed = Vec::from_iter(computed.into_iter().map(ComputedKind::new));
        let is_metrics = |c: &ComputedKind| c.kind.group == resource_metrics::GROUP;
        let serves_metrics = serves_metrics && !computed.iter().flatten().any(is_metrics);
        let scraper = dialer
            .clone()
            .filter(|_| serves_metrics)
            .map(resource_metrics::Scraper::new);
        if scraper.is_some() {
            computed.extend(resource_metrics::kinds());
        }
        let computed: Result<Vec<_>, _> = computed.into_iter().collect();
        let computed = computed.map_err(|why: String| {
            BuildError::new(BuildErrorKind::InvalidConfig, "serve", "a computed kind")
                .with_detail(why)
        })?;
        computed.iter().for_each(|c| kinds.insert(c.kind.clone()));
        let authenticator = match authenticator {
            Some(given) => given,
            None => {
                let key = luthier_pki::TokenKey::generate();
                let failed = BuildError::new(BuildErrorKind::Crypto, "generate", "a token key");
                Authenticator::new(Arc::new(key.map_err(|e| failed.with_source(e))?))
            }
        };
        let mut server = Server::new(
            env.clone(),
            store,
            kinds,
            authenticator,
            encryptor,
            ranges,
            dialer,
        );
        server.tolerations = tolerations;
        server.secondary_range = secondary_range;
        server.loopback = loopback;
        server.computed = computed;
        server.scraper = scraper.map(Arc::new);
        server.other_metrics = metrics;
        server.admission = admission;
        server.pod_proxy = pod_proxy;
        server.optional_accounts = optional_accounts;
        let server = Arc::new_cyclic(|this| {
            server.this = this.clone();
            server
        });
        let cancel = server.closing.clone();
        let maintenance = [
            registry::reconcile_definitions(server.clone()).boxed(),
            registry::reconcile_conditions(server.clone()).boxed(),
        ];
        let over = cancel.cancelled();
        let (tx, ready) = tokio::sync::oneshot::channel();
        let (following, end) = (cache::follow(server.clone(), tx), cancel.cancelled());
        let work = async move {
            luthier_env::select! {
                () = end => {}
                () = following => {}
            }
        };
        env.spawn("apiserver/cache", work).detach();
        let advertiser = advertised.map(|at| Arc::new(Advertiser::new(server.clone(), at, port)));
        let api = ApiServer(Arc::new(Handle {
            server,
            advertising: CancelOnDrop(cancel.child()),
            running: Arc::new(CancelOnDrop(cancel)),
            advertiser,
        }));
        let failed = |_| {
            BuildError::new(BuildErrorKind::Stopped, "start", "the watch cache")
                .with_detail("the environment runs no tasks")
        };
        ready.await.map_err(failed)?;
        let work = async move {
            luthier_env::select! {
                () = over => {}
                _ = futures::future::join_all(maintenance) => {}
            }
        };
        env.spawn("apiserver/own objects", work).detach();
        registry::begin(api.server(), port).await.map_err(|e| {
            BuildError::new(BuildErrorKind::Store, "create", "the built-in objects").with_source(e)
        })?;
        if let Some(advertiser) = api.0.advertiser.clone() {
            // A failure is logged, and the task below retries.
            advertiser.sync().await;
            let over = api.0.advertising.0.cancelled();
            let work = async move {
                luthier_env::select! {
                    () = over => {}
                    () = advertiser.run() => {}
                }
            };
            env.spawn("apiserver/endpoints", work).detach();
        }
        Ok(api)
    }
}

#[cfg(test)]
mod apply_null_tests;
#[cfg(test)]
mod canonical_tests;
#[cfg(test)]
mod definition_tests;
#[cfg(test)]
mod dual_stack_tests;
#[cfg(test)]
mod endpoints_tests;
#[cfg(test)]
mod guard_tests;
#[cfg(test)]
mod hook_tests;
#[cfg(test)]
mod limit_tests;
#[cfg(test)]
mod metrics_tests;
#[cfg(test)]
mod protocol_tests;
#[cfg(test)]
mod request_tests;
#[cfg(test)]
mod rewind_tests;
#[cfg(test)]
mod stream_tests;
#[cfg(test)]
mod test_fixture;
#[cfg(test)]
mod tests;
