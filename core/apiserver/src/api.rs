//! The API server as its user has it.

use crate::{
    Identity,
    admission::DefaultTolerations,
    authentication::Authenticator,
    cache,
    computed::{Computed, Served},
    kinds::Table,
    nodes::NodeDialer,
    registry::{self, Advertiser, ServiceRanges},
    sealing::Sealer,
    server::{Figures, Server},
};
use futures::{FutureExt, future::BoxFuture};
use luthier_env::{Cancel, Env};
use luthier_store::Store;
use std::{fmt, net::SocketAddr, ops::RangeInclusive, sync::Arc, time::Duration};

/// The longest time that [`ApiServer::withdraw`] waits for the store.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);

/// The Kubernetes API over a store. Clones are the same server; it ends when the last one is dropped.
#[derive(Clone, Debug)]
pub struct ApiServer(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    server: Arc<Server>,
    cancel: Cancel,
    advertiser: Option<Arc<Advertiser>>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.cancel.cancel();
        self.server.closing.cancel();
    }
}

/// Makes an [`ApiServer`].
#[derive(Debug)]
#[must_use]
pub struct Builder {
    env: Env,
    store: Arc<dyn Store>,
    kinds: Table,
    authenticator: Option<Authenticator>,
    sealer: Option<Sealer>,
    ranges: ServiceRanges,
    tolerations: DefaultTolerations,
    loopback: bool,
    dialer: Option<Arc<dyn NodeDialer>>,
    port: u16,
    advertised: Option<SocketAddr>,
    computed: Vec<Box<dyn Computed>>,
    metrics: Vec<Box<dyn Figures>>,
}

/// The server could not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildError(String);

impl fmt::Display for BuildError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BuildError {}

impl ApiServer {
    /// A server with all stable kinds of Kubernetes 1.36.
    pub fn builder(env: Env, store: Arc<dyn Store>) -> Builder {
        Builder {
            env,
            store,
            kinds: Table::builtin(),
            authenticator: None,
            sealer: None,
            ranges: ServiceRanges::default(),
            tolerations: DefaultTolerations::default(),
            loopback: false,
            dialer: None,
            port: 6443,
            advertised: None,
            computed: vec![],
            metrics: vec![],
        }
    }

    /// A client that calls this server as `identity`, without a socket. The same rules hold for it as for those outside.
    pub fn client(&self, identity: Identity) -> kube::Client {
        crate::client::client(self.0.server.clone(), identity)
    }

    /// Answers on a socket until `cancel`, over TLS if it is given; then lets answers under way come to their end, for 10 s at
    /// most. `luthier_pki::server_config` makes what fits `tls`: it asks clients for certificates, by which they are known.
    pub async fn serve(
        &self,
        listener: tokio::net::TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        cancel: Cancel,
    ) {
        self.serve_boxed(listener, tls, cancel).await;
    }

    // Boxed, because an `async fn` is compiled again in each crate that awaits it.
    fn serve_boxed(
        &self,
        listener: tokio::net::TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        cancel: Cancel,
    ) -> BoxFuture<'static, ()> {
        crate::http::serve(self.0.server.clone(), listener, tls, cancel).boxed()
    }

    /// Removes the [advertised address](Builder::with_advertise_address) from the endpoints of
    /// the Service `kubernetes`, for good. Call it before an orderly stop, so that pods do not
    /// connect to this server until its lease ends. If the store does not answer within 2 s, this
    /// logs a warning and returns.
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

    /// What the stages of a request share.
    pub fn server(&self) -> &Arc<Server> {
        &self.0.server
    }
}

impl Builder {
    /// Serves only the API groups for which `keep` is true; the core group is `""`.
    pub fn with_groups(mut self, keep: impl Fn(&str) -> bool) -> Self {
        self.kinds = self.kinds.with_groups(keep);
        self
    }

    /// Serves PodGroups (`scheduling.k8s.io/v1alpha2`, alpha in Kubernetes 1.36), and lets `system:kube-scheduler` work with them.
    pub fn with_pod_groups(mut self) -> Self {
        self.kinds = self.kinds.with_pod_groups();
        self
    }

    /// Serves a kind whose objects are worked out when they are read.
    pub fn with_computed(mut self, kind: impl Computed) -> Self {
        self.computed.push(Box::new(kind));
        self
    }

    /// Adds to `/metrics` what `metrics` displays at that time, which must be in Prometheus' text format.
    pub fn with_metrics(
        mut self,
        metrics: impl fmt::Display + fmt::Debug + Send + Sync + 'static,
    ) -> Self {
        self.metrics.push(Box::new(metrics));
        self
    }

    /// Tells who asks. Without it, service account tokens are signed with a key that ends with this server.
    pub fn with_authenticator(mut self, authenticator: Authenticator) -> Self {
        self.authenticator = Some(authenticator);
        self
    }

    /// Keeps Secrets encrypted in the store. Without it they are in clear there.
    pub fn with_sealer(mut self, sealer: Sealer) -> Self {
        self.sealer = Some(sealer);
        self
    }

    /// From which services get addresses (10.96.0.0/12 unless changed) and node ports (30000 to 32767).
    pub fn with_service_ranges(
        mut self,
        addresses: ipnet::IpNet,
        ports: RangeInclusive<u16>,
    ) -> Self {
        self.ranges = ServiceRanges { addresses, ports };
        self
    }

    /// Lets endpoints have loopback addresses, which Kubernetes refuses. For a cluster on one machine that has no other.
    pub fn with_loopback_endpoints(mut self, allowed: bool) -> Self {
        self.loopback = allowed;
        self
    }

    /// How long pods stay on a node that is not ready, and on one that is unreachable, unless they say otherwise: 300 s each
    /// unless changed.
    pub fn with_default_toleration_seconds(mut self, not_ready: i64, unreachable: i64) -> Self {
        self.tolerations = DefaultTolerations {
            not_ready,
            unreachable,
        };
        self
    }

    /// Reaches the agents of nodes, for logs, exec, attach and port-forward; without it these are refused.
    /// [`TlsDialer`](crate::nodes::TlsDialer) is the one for a network.
    pub fn with_dialer(mut self, dialer: impl NodeDialer) -> Self {
        self.dialer = Some(Arc::new(dialer));
        self
    }

    /// Makes the dialer trust the serving certificates that `cluster` and
    /// [`Authority::for_nodes`](luthier_pki::Authority::for_nodes) issue. Call it after
    /// [`with_dialer`](Self::with_dialer).
    ///
    /// # Errors
    /// When the authority for nodes cannot be derived.
    pub fn with_node_authority(
        mut self,
        cluster: &luthier_pki::Authority,
    ) -> luthier_pki::Result<Self> {
        let wrap = |dialer| crate::nodes::Trusting::wrap(dialer, cluster);
        self.dialer = self.dialer.take().map(wrap).transpose()?;
        Ok(self)
    }

    /// The port at which pods reach the API behind the service `kubernetes`: 6443 unless changed.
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

    /// Reads the store, makes what a new cluster begins with, and is ready for requests when this returns.
    ///
    /// # Errors
    /// If the environment runs no tasks any more, the definition of a [`Computed`] kind cannot be read,
    /// or the advertised address is unspecified, multicast or has port 0.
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
            sealer,
            ranges,
            tolerations,
            loopback,
            dialer,
            port,
            advertised,
            computed,
            metrics,
        } = self;
        if let Some(address) = advertised
            && (address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0)
        {
            return Err(BuildError(format!(
                "cannot advertise {address}: expected a unicast address and a port"
            )));
        }
        let range = ranges.addresses;
        let advertised = advertised.filter(|address| {
            let fits = address.is_ipv4() == range.addr().is_ipv4();
            if !fits {
                tracing::warn!(%address, %range, "the advertised address is not published: the service range is of another family");
            }
            fits
        });
        let computed: Result<Vec<_>, _> = computed.into_iter().map(Served::new).collect();
        let computed = computed.map_err(BuildError)?;
        computed.iter().for_each(|c| kinds.insert(c.kind.clone()));
        let authenticator = match authenticator {
            Some(given) => given,
            None => {
                let key = luthier_pki::TokenKey::generate();
                Authenticator::new(Arc::new(key.map_err(|e| BuildError(e.to_string()))?))
            }
        };
        let mut server = Server::new(
            env.clone(),
            store,
            kinds,
            authenticator,
            sealer,
            ranges,
            dialer,
        );
        server.tolerations = tolerations;
        server.loopback = loopback;
        server.computed = computed;
        server.other_metrics = metrics;
        let server = Arc::new(server);
        let cancel = Cancel::new();
        let tending = [
            registry::tend_definitions(server.clone()).boxed(),
            registry::tend_conditions(server.clone()).boxed(),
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
            cancel,
            advertiser,
        }));
        let failed = |_| BuildError("the environment runs no tasks".into());
        ready.await.map_err(failed)?;
        let work = async move {
            luthier_env::select! {
                () = over => {}
                _ = futures::future::join_all(tending) => {}
            }
        };
        env.spawn("apiserver/own objects", work).detach();
        registry::begin(api.server(), port)
            .await
            .map_err(|e| BuildError(e.to_string()))?;
        if let Some(advertiser) = api.0.advertiser.clone() {
            // a failure is logged, and the task below tries again
            advertiser.sync().await;
            let over = api.0.cancel.cancelled();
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
mod definition_tests;
#[cfg(test)]
mod apply_null_tests;
#[cfg(test)]
mod canonical_tests;
#[cfg(test)]
mod endpoints_tests;
#[cfg(test)]
mod fixture;
#[cfg(test)]
mod limit_tests;
#[cfg(test)]
mod oversized_inputs_tests;
#[cfg(test)]
mod guard_tests;
#[cfg(test)]
mod protocol_tests;
#[cfg(test)]
mod request_tests;
#[cfg(test)]
mod rewind_tests;
#[cfg(test)]
mod stream_tests;
#[cfg(test)]
mod tests;
