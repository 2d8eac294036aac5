//! The settings of an API server.

use super::{access::Access, extending::Additions};
use crate::{
    builtin::core::ServiceRanges,
    dial::{
        LocalServices,
        nodes::{NodeCaDialer, NodeDialer},
    },
    http::{MetricsSource, Reports},
    plugins::{
        admission::{AdmissionHook, DefaultTolerations},
        aggregation::FrontProxy,
        authentication::Authenticator,
        computed::Computed,
        delegation::Host,
        fairness, resource_metrics,
    },
    storage::encryption::Encryptor,
};
use luthier_env::{Clock, Env};
use luthier_object::kinds::Table;
use luthier_outbound::Proxies;
use luthier_store::Store;
use std::{fmt, net::SocketAddr, ops::RangeInclusive, sync::Arc};

/// A builder of an [`ApiServer`](super::ApiServer), created by
/// [`ApiServer::builder`](super::ApiServer::builder).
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
    pub(super) env: Env,
    pub(super) store: Arc<dyn Store>,
    pub(super) kinds: Table,
    pub(super) authenticator: Option<Authenticator>,
    pub(super) encryptor: Option<Encryptor>,
    pub(super) ranges: ServiceRanges,
    pub(super) secondary_range: Option<ipnet::IpNet>,
    pub(super) dns: Vec<std::net::IpAddr>,
    pub(super) tolerations: DefaultTolerations,
    pub(super) loopback: bool,
    pub(super) dialer: Option<Arc<dyn NodeDialer>>,
    pub(super) port: u16,
    pub(super) advertised: Option<SocketAddr>,
    pub(super) computed: Vec<Box<dyn Computed>>,
    pub(super) metrics: Vec<Box<dyn MetricsSource>>,
    pub(super) reports: Reports,
    pub(super) admission: Vec<AdmissionHook>,
    pub(super) optional_accounts: bool,
    pub(super) pod_proxy: bool,
    pub(super) proxies: Proxies,
    pub(super) serves_metrics: bool,
    pub(super) local_services: LocalServices,
    pub(super) front_proxy: Option<FrontProxy>,
    pub(super) checks_policy_types: bool,
    pub(super) streams_lists: bool,
    pub(super) object_clock: Option<Arc<dyn Clock>>,
    pub(super) seats: usize,
    pub(super) access: Access,
    pub(super) host: Option<Host>,
    pub(super) additions: Additions,
}

impl Builder {
    pub(super) fn new(env: Env, store: Arc<dyn Store>) -> Self {
        Self {
            env,
            store,
            kinds: Table::builtin(),
            authenticator: None,
            encryptor: None,
            ranges: ServiceRanges::default(),
            secondary_range: None,
            dns: Vec::new(),
            tolerations: DefaultTolerations::default(),
            loopback: false,
            dialer: None,
            port: 6443,
            advertised: None,
            computed: vec![],
            metrics: vec![],
            reports: Reports::default(),
            admission: vec![],
            optional_accounts: false,
            pod_proxy: true,
            proxies: Proxies::default(),
            serves_metrics: false,
            local_services: LocalServices::default(),
            front_proxy: None,
            checks_policy_types: false,
            streams_lists: true,
            object_clock: None,
            seats: fairness::DEFAULT_SEATS,
            access: Access::default(),
            host: None,
            additions: Additions::default(),
        }
    }

    /// Serves only the API groups for which `keep` is true; the core group is `""`.
    pub fn with_groups(mut self, keep: impl Fn(&str) -> bool) -> Self {
        self.serves_metrics &= keep(resource_metrics::GROUP);
        self.kinds = self.kinds.with_groups(keep);
        self
    }

    /// Serves only the built-in kinds for which `keep` is true. It gets the group, which is `""` for
    /// the core group, and the plural, such as `"secrets"`. Calls add up, also with
    /// [`with_groups`](Self::with_groups).
    ///
    /// Stored objects of the other kinds stay, even if their namespace is deleted.
    pub fn with_kinds(mut self, keep: impl Fn(&str, &str) -> bool) -> Self {
        let has_metrics = |plural| keep(resource_metrics::GROUP, plural) && keep("", plural);
        self.serves_metrics &= has_metrics("nodes") && has_metrics("pods");
        self.kinds.retain(|kind| keep(&kind.group, &kind.plural));
        self
    }

    /// Leaves authentication, authorization and namespaces to the cluster that aggregates this
    /// server. For `ControlPlane` only.
    #[doc(hidden)]
    pub fn with_delegation(mut self, host: kube::Client) -> Self {
        self.host = Some(Host::new(self.env.clone(), host));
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
    /// default is false. A computed kind in that group replaces it.
    pub fn with_resource_metrics(mut self, served: bool) -> Self {
        self.serves_metrics = served;
        self
    }

    /// Sets the clock for the times in objects, such as `creationTimestamp`, so that it can be the
    /// one that the controllers read. The default is the environment's clock. Tokens are always
    /// issued, and a credential's period of validity is always checked, by the environment's clock.
    pub fn with_object_clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.object_clock = Some(clock);
        self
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

    /// Serves the JSON that `read` returns at `/reports/NAME`. `name` is one segment of a path.
    /// `read` may block, and its error becomes a response with status 500.
    ///
    /// A request needs the verb `get` on that non-resource URL, which of the default roles only
    /// `cluster-admin` grants.
    pub fn with_report<F>(mut self, name: impl Into<String>, read: F) -> Self
    where
        F: Fn() -> Result<serde_json::Value, Box<dyn std::error::Error + Send + Sync>>,
        F: Send + Sync + 'static,
    {
        self.reports.insert(name.into(), Arc::new(read));
        self
    }

    /// Sets the authenticator of the cluster's own tokens. By default, service account tokens are
    /// signed with a generated key that is lost when this server stops.
    ///
    /// [`add_authenticator`](Self::add_authenticator) adds other sources of identities.
    pub fn with_token_authenticator(mut self, authenticator: Authenticator) -> Self {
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

    /// Reserves the addresses of the cluster DNS, at most one for each IP family. The server keeps
    /// the Service `kube-system/kube-dns` at them, and rejects them in every other Service. By
    /// default there are none, and no such Service.
    pub fn with_cluster_dns(
        mut self,
        addresses: impl IntoIterator<Item = std::net::IpAddr>,
    ) -> Self {
        self.dns = addresses.into_iter().map(|ip| ip.to_canonical()).collect();
        self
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

    /// Sets the HTTP proxies for webhooks and OpenID Connect issuers that have a URL. Services,
    /// pods and kubelets never use one. By default no proxy is used.
    pub fn with_proxies(mut self, proxies: Proxies) -> Self {
        self.proxies = proxies;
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
        let wrap = |dialer| NodeCaDialer::wrap(dialer, cluster);
        self.dialer = self.dialer.take().map(wrap).transpose()?;
        Ok(self)
    }

    /// Derives from the cluster's CA the client certificate with which requests are passed to
    /// aggregated API servers, and publishes its CA in `extension-apiserver-authentication`.
    ///
    /// # Errors
    /// If that CA cannot be derived.
    pub fn with_front_proxy(
        mut self,
        cluster: &luthier_pki::CertificateAuthority,
    ) -> luthier_pki::Result<Self> {
        if !self
            .front_proxy
            .as_ref()
            .is_some_and(FrontProxy::is_external)
        {
            self.front_proxy = Some(FrontProxy::new(cluster)?);
        }
        Ok(self)
    }

    /// Takes the place of [`with_front_proxy`](Self::with_front_proxy) where others issue the
    /// certificates, as with kube-apiserver's `--client-ca-file` and `--proxy-client-cert-file`.
    ///
    /// `client_ca_pem` is the CA of the users. It is published in
    /// `extension-apiserver-authentication`, and so is an
    /// [authenticating proxy](Access::with_authenticating_proxy), whose CA should have issued
    /// `proxy_client`. That certificate is shown to aggregated API servers.
    pub fn with_external_front_proxy(
        mut self,
        client_ca_pem: impl Into<String>,
        proxy_client: Option<luthier_pki::Credentials>,
    ) -> Self {
        self.front_proxy = Some(FrontProxy::external(client_ca_pem.into(), proxy_client));
        self
    }

    /// Rejects watches with `sendInitialEvents`, as Kubernetes does without the feature gate
    /// `WatchList`. Clients then list before they watch.
    pub fn without_watch_list(mut self) -> Self {
        self.streams_lists = false;
        self
    }

    /// Sets the webhooks and aggregated APIs that run in this process, and need no socket.
    pub fn with_local_services(mut self, services: LocalServices) -> Self {
        self.local_services = services;
        self
    }

    /// Sets whether this server writes `status.typeChecking` of ValidatingAdmissionPolicies. The
    /// default is false, because kube-controller-manager does so where it runs.
    pub fn with_policy_type_checking(mut self, enabled: bool) -> Self {
        self.checks_policy_types = enabled;
        self
    }

    /// Sets the number of seats that the priority levels share. It must be positive.
    pub fn with_max_requests_inflight(mut self, seats: usize) -> Self {
        self.seats = seats;
        self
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
    /// server died, or at once by [`ApiServer::withdraw`](super::ApiServer::withdraw); on a store
    /// without leases, when the next server starts. While the set of servers is unchanged, the
    /// store's revision is too.
    ///
    /// A loopback address is accepted. An address of another family than the service range is not
    /// published, and a warning is logged.
    pub fn with_advertise_address(mut self, address: SocketAddr) -> Self {
        self.advertised = Some(address);
        self
    }
}
