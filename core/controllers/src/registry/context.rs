//! The dependencies of the controllers, and the part of them that each controller gets.

use crate::{
    accounts::{MissingVerbs, account_of},
    options::Options,
    pacing::{Pacing, Shared},
    server_clocks::ServerClocks,
    writer::Writer,
};
use kube::Client;
use luthier_env::{Env, WallTime};
use luthier_kube::{Informers, Recorder};
use luthier_pki::CertificateAuthority;
use std::{ops::RangeInclusive, sync::Arc};

type AccountClients = Arc<dyn Fn(&str) -> Client + Send + Sync>;

/// The dependencies and options from which the controllers are built.
///
/// Create a new context for each leadership term, with a client that fences its writes.
///
/// ```
/// use luthier_apiserver::{ApiServer, Identity};
/// use luthier_controllers::{ControllerContext, Options, register};
/// use luthier_core::Runner;
/// use luthier_env::{Cancel, Env};
/// use luthier_kube::Informers;
/// use luthier_store::MemoryStore;
/// use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
/// use kube::Api;
/// use std::{sync::Arc, time::Duration};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() {
/// let env = Env::simulated(1);
/// let store = Arc::new(MemoryStore::new(&env));
/// let server = ApiServer::builder(env.clone(), store).build().await.unwrap();
/// let client = server.client(Identity::admin());
///
/// let informers = Informers::new(env.clone(), client.clone());
/// let context = ControllerContext::new(env.clone(), client.clone(), informers)
///     .with_options(Options::default().with_root_ca("PEM"));
/// let mut runner = Runner::new(env.clone());
/// register(&mut runner, &context);
/// env.spawn("controllers", runner.run(Cancel::new())).detach();
///
/// let mut team = Namespace::default();
/// team.metadata.name = Some("team".into());
/// let namespaces = Api::<Namespace>::all(client.clone());
/// namespaces.create(&Default::default(), &team).await.unwrap();
/// env.sleep(Duration::from_secs(10)).await;
///
/// let maps = Api::<ConfigMap>::namespaced(client, "team");
/// let published = maps.get("kube-root-ca.crt").await.unwrap();
/// assert_eq!(published.data.unwrap()["ca.crt"], "PEM");
/// # }
/// ```
#[non_exhaustive]
#[derive(Clone)]
pub struct ControllerContext {
    /// The source of time, random numbers and tasks.
    pub env: Env,
    /// The client for writes and for reads that bypass the caches, unless a controller has a
    /// [service account](Self::with_service_accounts).
    pub client: Client,
    /// The shared informer caches that the controllers read.
    pub informers: Informers,
    /// The configuration of the controllers.
    pub options: Options,
    /// The CA that signs approved CertificateSigningRequests. Without one, the signer does not run.
    pub authority: Option<Arc<CertificateAuthority>>,
    accounts: Option<AccountClients>,
    clocks: Option<ServerClocks>,
}

impl std::fmt::Debug for ControllerContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControllerContext")
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl ControllerContext {
    /// Creates a context with default options and no CA.
    pub fn new(env: Env, client: Client, informers: Informers) -> Self {
        Self {
            env,
            client,
            informers,
            options: Options::default(),
            authority: None,
            accounts: None,
            clocks: None,
        }
    }

    /// Sets the CA that signs approved CertificateSigningRequests.
    pub fn with_authority(mut self, authority: Arc<CertificateAuthority>) -> Self {
        self.authority = Some(authority);
        self
    }

    /// Sets the options.
    pub fn with_options(mut self, options: Options) -> Self {
        self.options = options;
        self
    }

    /// Runs each controller as its service account in `kube-system`, like kube-controller-manager's
    /// `--use-service-account-credentials`. `client_of` gets one of
    /// [`service_accounts`](crate::service_accounts). [`client`](Self::client) and the informers
    /// then need only the role `system:kube-controller-manager`.
    pub fn with_service_accounts(
        mut self,
        client_of: impl Fn(&str) -> Client + Send + Sync + 'static,
    ) -> Self {
        self.accounts = Some(Arc::new(client_of));
        self
    }

    /// Sets the source of the earliest and the latest time on the clocks of the cluster's servers.
    /// It returns `None` while a clock is unknown. By default both times are that of `env`.
    ///
    /// An act that cannot be undone waits until its time has passed on every clock: the expiry of a
    /// token, a Job or a CertificateSigningRequest, a Job's deadline, and an eviction for a device
    /// taint.
    pub fn with_server_clocks(
        mut self,
        read: impl Fn() -> Option<RangeInclusive<WallTime>> + Send + Sync + 'static,
    ) -> Self {
        self.clocks = Some(ServerClocks::new(read));
        self
    }

    fn writer_as(&self, account: &str) -> Writer {
        let client = match &self.accounts {
            Some(client_of) => client_of(account),
            None => self.client.clone(),
        };
        Writer::for_account(client, self.client.clone(), MissingVerbs::of(account))
    }
}

/// One controller's view of a [`ControllerContext`], with its own client in place of the manager's.
pub(super) struct Scoped<'a> {
    pub(super) env: Env,
    pub(super) informers: Informers,
    pub(super) options: &'a Options,
    pub(super) authority: Option<Arc<CertificateAuthority>>,
    pub(super) shared: Arc<Shared>,
    writer: Writer,
    context: &'a ControllerContext,
}

impl<'a> Scoped<'a> {
    pub(super) fn new(
        context: &'a ControllerContext,
        shared: Arc<Shared>,
        controller: &'static str,
    ) -> Self {
        let writer = match account_of(controller) {
            Some(account) => context.writer_as(account),
            None => Writer::new(context.client.clone()),
        };
        Self {
            env: context.env.clone(),
            informers: context
                .informers
                .clone()
                .with_client(writer.client().clone()),
            options: &context.options,
            authority: context.authority.clone(),
            shared,
            writer,
            context,
        }
    }

    pub(super) fn pacing(&self) -> Pacing {
        Pacing::new(self.shared.clone())
    }

    pub(super) fn clocks(&self) -> ServerClocks {
        let env = self.context.env.clone();
        let own = move || {
            let now = env.wall();
            Some(now..=now)
        };
        let given = self.context.clocks.clone();
        given.unwrap_or_else(|| ServerClocks::new(own))
    }

    pub(super) fn writer(&self) -> Writer {
        self.writer.clone()
    }

    /// Returns a writer for work that the controller's counterpart in Kubernetes does not do.
    pub(super) fn writer_as(&self, account: &str) -> Writer {
        self.context.writer_as(account)
    }

    pub(super) fn recorder(&self, name: &str) -> Recorder {
        Recorder::new(&self.env, self.writer.client().clone(), name, "").with_spam_filter()
    }
}
