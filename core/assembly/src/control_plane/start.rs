//! Starting a server: the store and the keys first, then the API, then the ports, and the vote last.

use super::{builder::StoreWrappers, checks, components::LEASE_DURATION, joining};
use crate::{
    Builder, ClusterGuard, ControlPlane, DataDir, DataDirSource, Error, ErrorKind,
    cluster_network::MESH_PORT,
    compaction::memory_store,
    https::{Pki, certificate_error},
    join::expiry,
    machine::{self, node_name},
    own_client::setup_client,
    server::{
        address::{Dependents, ServerAddress},
        bindings,
        datastore::Choice,
        identity::Remembered,
        inherited_disks,
        inherited_nodes::{GuardedDialer, InheritedNodes},
        keys,
        options::Options,
        peers::{self, PeerPort},
        renewal::{KUBELET_CLIENT_USER, Kubeconfigs},
        reports,
        reserved_port::ReservedPort,
        served::{Joining, Resources, Served},
        settings::{self, Request, Setting, Settings, publish},
        store, store_sockets,
        upkeep::Upkeep,
        virtual_ip,
        vitals::Vitals,
    },
    terms::{DATA_DIR, LISTEN_ADDRESS, SERVICE_CIDR, SERVICE_NODE_PORT_RANGE},
    unencrypted::marker,
};
use luthier_apiserver::{ApiServer, Identity, authentication::Authenticator, nodes::TlsDialer};
use luthier_env::{Env, message};
use luthier_membership::StorePlan;
use luthier_net::Protocol;
use luthier_net_kube::LoadBalancers;
use luthier_pki::{self as pki, CertificateTemplate, PkiDir, TokenKey};
use luthier_store::Store;
use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

/// The time for which concurrent writes gather. It saves more CPU time than the latency costs.
const GROUP_COMMIT_DELAY: Duration = Duration::from_millis(1);

const ETCD_CLIENT_PORT: u16 = 2379;

/// Starts the control plane of a builder on which `data_dir` or `listen` was called.
pub(crate) async fn start(mut builder: Builder) -> Result<ControlPlane, Error> {
    if builder.env.os().is_none() {
        // The seed would determine the encryption key and the join tokens.
        return Err(Error::message(
            ErrorKind::Config,
            message!(
                "{DATA_DIR} and {LISTEN_ADDRESS} use real files, sockets and keys, so they need \
                 `Env::real()`: in a simulation use `with_store` or `TestCluster`"
            ),
        ));
    }
    pki::check_clock_of(&builder.env).map_err(certificate_error)?;
    let mut options = std::mem::take(&mut builder.server);
    let (request, requested) = checks::requested(&builder, &options)?;
    let data = options.data.take().map(DataDirSource::open).transpose()?;
    let claim = data.as_ref().map(|data| data.claim("control plane"));
    if let Some(data) = &data {
        data.reserve(crate::data_dir::Part::Server)?;
    }
    let name = options.node_name.clone().unwrap_or_else(|| match &data {
        Some(data) => node_name::default_in(data.path()),
        None => machine::name(),
    });
    let mut starting = Starting {
        env: builder.env.clone(),
        name,
        ip: ServerAddress::new(&options, data.as_ref()),
        resources: Resources::new(&builder.env, claim.transpose()?),
        options,
        data,
        api: None,
    };
    let (mut cluster, access) = match starting.run(builder, request, requested).await {
        Ok(started) => started,
        Err(error) => {
            if let Some(api) = &starting.api {
                api.withdraw().await;
            }
            starting.resources.close().await;
            return Err(error);
        }
    };
    if let Some(data) = &starting.data {
        data.settle_reservations();
    }
    let is_joining = access.joining.is_some();
    cluster.served = Some(Box::new(Served {
        pki: access.pki,
        guard: access.guard,
        settings: access.settings,
        address: access.address,
        advertised_ip: starting.options.advertised_ip(),
        #[cfg(feature = "worker")]
        external_ips: starting.options.external_ips.clone(),
        kubeconfig: access.kubeconfig,
        kubeconfig_path: access.kubeconfig_path,
        node_address: starting.ip.latest(),
        #[cfg(feature = "worker")]
        is_address_followed: access.is_address_followed,
        data: starting.data,
        joining: access.joining.into(),
        resources: starting.resources,
    }));

    if !is_joining {
        cluster.publish_address().await;
    }
    if !starting.options.defers_vote
        && let Err(error) = cluster.finish_joining().await
    {
        cluster.stop().await;
        return Err(error);
    }
    // Until here, dropping this future closes the server.
    if let Some(served) = &mut cluster.served {
        served.resources.is_started = true;
    }
    Ok(cluster)
}

/// A server that is starting.
struct Starting {
    env: Env,
    options: Options,
    data: Option<DataDir>,
    name: String,
    ip: ServerAddress,
    resources: Resources,
    /// The API server, once it is among the endpoints of the Service `kubernetes`.
    api: Option<ApiServer>,
}

/// A cluster's state, and the keys and settings that belong to it.
struct State {
    store: Arc<dyn Store>,
    choice: Choice,
    settings: Settings,
    pki: Pki,
    /// The keys, unless they end with this process.
    keys: Option<PkiDir>,
    upkeep: Option<Upkeep>,
    peer_port: Option<PeerPort>,
    remembered: Option<Remembered>,
    inherited: Option<Arc<InheritedNodes>>,
    guard: ClusterGuard,
    joining: Option<Joining>,
}

/// The ways to reach a server that has started.
struct Access {
    guard: ClusterGuard,
    pki: Pki,
    settings: Settings,
    address: Option<SocketAddr>,
    #[cfg(feature = "worker")]
    is_address_followed: bool,
    kubeconfig: Option<String>,
    kubeconfig_path: Option<PathBuf>,
    joining: Option<Joining>,
}

impl Starting {
    async fn run(
        &mut self,
        mut builder: Builder,
        request: Request,
        requested: Option<Choice>,
    ) -> Result<(ControlPlane, Access), Error> {
        let choose = |data| Choice::of(requested, &self.options, data);
        let choice = self.data.as_ref().map(choose).transpose()?;
        #[cfg(feature = "etcd")]
        let snapshots = match self.options.snapshots.as_ref().zip(self.data.as_ref()) {
            Some((schedule, data)) => {
                schedule.prepare(&self.env, data, &self.name, choice == Some(Choice::Raft))?
            }
            None => None,
        };
        let port = self.options.listen.map(ReservedPort::bind).transpose()?;
        let own = builder.store.take();
        let wrappers = std::mem::take(&mut builder.store_wrappers);
        let mut state = match self.data.as_ref().zip(choice) {
            Some((data, choice)) => self.open(data, choice, own, wrappers, request).await?,
            None => {
                self.open_ephemeral(own, wrappers, builder.authority.take(), request)
                    .await?
            }
        };

        self.ip.apply_settings(&self.options, &state.settings);
        let own_ip = self.ip.get();
        let is_ipv6 = state.settings.services[0].addr().is_ipv6();
        self.options.advertise_external_ip(is_ipv6);

        let address = port.as_ref().map(ReservedPort::local_address);
        let ip = self.options.advertised_ip();
        let advertised = address.map(|at| SocketAddr::new(ip.unwrap_or(own_ip), at.port()));
        checks::listen_family(&self.options, own_ip)?;
        let shared = address.and_then(|own| state.settings.network.shared_address(own));
        #[cfg(feature = "net-linux")]
        if let (Some(at), Some(data), Some(raft)) = (shared, &self.data, self.resources.raft.get())
        {
            virtual_ip::check_no_original(data, raft, at.ip()).await?;
        }
        let https = match port {
            Some(port) => {
                let identity = state.pki.api_identity(self.names(&state), &[own_ip])?;
                let further = shared.map(|shared| virtual_ip::listener(port.address(), shared));
                let mut listeners = vec![port.listen()?];
                listeners.extend(further.transpose()?.flatten());
                Some((listeners, identity))
            }
            None => None,
        };
        self.configure_components(&mut builder, &state);
        self.add_load_balancers(&mut builder, &state, address)?;
        self.watch_vitals(&mut builder, &mut state).await;
        // The address is published for pods, in the Service `kubernetes`.
        let has_workloads = builder.has_workloads();
        let advertised = advertised.filter(|_| has_workloads);
        let api = builder.configure_api(self.api(&state, advertised)?);
        check_ranges(&api, &state.settings)?;
        #[cfg(feature = "console")]
        let profiles = builder.components.scheduler.settings().cloned();
        let cluster = builder.launch(api, self.resources.serving.child()).await?;
        self.api = Some(cluster.api().clone());

        if let Some(remembered) = &state.remembered {
            remembered
                .check_position(&state.guard, setup_client(cluster.api()))
                .await?;
        }
        if let (Some(nodes), Some(data)) = (&state.inherited, &self.data) {
            let client = cluster.api().client(Identity::admin());
            nodes
                .load(client, data, &self.name, &self.resources)
                .await?;
        }
        self.record(&cluster, &state).await?;
        let (raft, stop) = (self.resources.raft.get(), &self.resources.serving);
        if let (Some(port), Some(raft), Some(data)) = (state.peer_port.take(), raft, &self.data) {
            let account = super::components::account("luthier-member-list");
            port.serve(
                data,
                raft.clone(),
                cluster.api().client(account),
                stop.clone(),
            )
            .await;
        }
        let publisher = cluster
            .api()
            .client(super::components::account("luthier-store-publisher"));
        if has_workloads {
            store_sockets::follow(&self.env, &self.resources, &state.choice, publisher);
        }
        let mut certificate = None;
        if let Some((listeners, identity)) = https {
            let proxies = cluster.api().proxy_authority_pem();
            let tls = state.pki.serving_as(&identity, proxies)?;
            certificate = Some(identity);
            let api = cluster.api();
            let mounts = vec![
                #[cfg(feature = "console")]
                crate::console_mount::mount(&self.env, api, profiles, stop.clone()),
            ];
            for listener in listeners {
                let serving = api.serve_https(listener, tls.clone(), mounts.clone(), stop.clone());
                let task = self.env.spawn("https", serving);
                self.resources.draining.push(task);
            }
        }
        if let Some(ip) = shared.map(|shared| shared.ip()) {
            let store = state.store.clone();
            virtual_ip::start(&self.env, ip, &self.name, store, &mut self.resources).await?;
        }
        let written = address
            .map(|at| self.kubeconfigs(&state.pki, at, shared))
            .transpose()?;
        if let Some(all) = &written {
            all.write_all(&self.env).await?;
        }
        let kubeconfig = written.as_ref().map(|all| all.text.clone());
        let kubeconfig_path = written.as_ref().and_then(|all| all.files.last().cloned());
        if has_workloads && let Err(error) = bindings::apply(setup_client(cluster.api())).await {
            warn!("cannot update the permissions of nodes: {error}");
            let retrying = bindings::retry(self.env.clone(), setup_client(cluster.api()));
            self.resources.spawn(&self.env, "permissions", retrying);
        }
        if let Some(upkeep) = state.upkeep {
            upkeep.start(&self.resources, written)?;
        }
        #[cfg(feature = "etcd")]
        if let Some(snapshots) = snapshots {
            self.resources
                .spawn(&self.env, "snapshots", snapshots.run());
        }
        let dependents = Dependents {
            api: cluster.api().clone(),
            certificate,
            bound: self.options.bound_ip(),
            is_advertised: ip.is_none(),
        };
        #[cfg(feature = "worker")]
        let is_address_followed = self.ip.is_followed();
        let following = self.ip.follow(self.env.clone(), dependents);
        self.resources.spawn(&self.env, "address", following);

        let access = Access {
            guard: state.guard,
            pki: state.pki,
            settings: state.settings,
            address,
            #[cfg(feature = "worker")]
            is_address_followed,
            kubeconfig,
            kubeconfig_path,
            joining: state.joining,
        };
        Ok((cluster, access))
    }

    /// Opens the keys and the store of a data directory, and checks the shared settings.
    async fn open(
        &self,
        data: &DataDir,
        choice: Choice,
        own: Option<Arc<dyn Store>>,
        wrappers: StoreWrappers,
        mut request: Request,
    ) -> Result<State, Error> {
        let (env, options) = (&self.env, &self.options);
        let quota = options.quota.unwrap_or(Some(store::DEFAULT_QUOTA_BYTES));
        checks::quota(options, &choice)?;
        let mut remembered = Remembered::read(data, &choice, options)?;
        request.is_joining = options.join.is_some() && !data.has_store();
        let join = peers::join(env, options, data, &request).await?;
        let plan = remembered.plan(options, !join.is_empty())?;
        peers::recover_address(env, data).await?;
        let pki_dir = data.join("pki");
        request.missing_keys = keys::missing(&pki_dir);
        let has_members = data.has_store() && peers::address(data.path()).is_some();
        data.check_start(has_members || choice.is_external())?;
        let is_shared = choice.is_external() || choice == Choice::Custom;
        request.has_peers = has_members || !join.is_empty() || is_shared;
        request.defaults = Some(crate::data_dir::RecordedDefaults::read(data.path())?);
        let keeps_keys = !options.changes.contains(&Setting::Keys);
        if has_members && keeps_keys && !request.missing_keys.is_empty() {
            // With newly generated keys, the other members would reject this one and the store
            // would never open.
            return Err(keys::refusal(&pki_dir, &request.missing_keys));
        }
        let generated = keys::Generated::in_dir(&pki_dir);
        let keys = keys::open(env, &pki_dir)?;
        let validity = keys.authority().validity().map_err(certificate_error)?;
        expiry::require_unexpired(validity, env.wall())?;

        if plan == StorePlan::SkipLostRevisions {
            store::skip_lost_revisions(env, data.path()).await?;
        }

        let mut peer_port = None;
        let store: Arc<dyn Store> = match (own, &choice) {
            (Some(own), _) => own,
            (None, Choice::Raft) => {
                let node = (&*self.name, self.ip.latest());
                let slot = self.resources.transport.clone();
                let port = peer_port.insert(PeerPort::new(env, options, data, &keys, node, slot));
                let network = port.at_start(options, join).await?;
                let limits = store::limits(quota, network.is_some());
                let tuning = raft_options(options).with_limits(limits);
                let raft = store::open(env, data, tuning, network).await?;
                let raft = self.resources.raft.get_or_init(|| raft);
                request.is_joining |= joining::is_unfinished(raft).await;
                raft.clone()
            }
            #[cfg(feature = "etcd")]
            (None, Choice::Etcd(etcd)) => {
                Arc::new(etcd.connect(env, options.datastore_user.as_ref()).await?)
            }
            #[cfg(not(feature = "etcd"))]
            (None, Choice::Etcd(etcd)) => {
                let text = format!("this server uses {etcd}: enable the feature `etcd` of luthier");
                return Err(Error::message(ErrorKind::Settings, text));
            }
            (None, Choice::Postgres(database)) => {
                let store = database
                    .connect(env, options.datastore_user.as_ref())
                    .await?;
                #[cfg(feature = "etcd")]
                crate::server::socket::serve_shared(env, data, store.clone(), &self.resources);
                store
            }
            (None, Choice::Memory | Choice::Custom) => Arc::new(memory_store(env)),
        };
        let store = wrappers.wrap(store);
        remembered.check_content(&*store).await?;
        let settings = request.reconcile(env, &*store, &keys, &pki_dir).await?;
        generated.keep();
        data.follow_defaults(settings.defaults())?;
        let upkeep = Upkeep::load(env, data, &keys, store.clone(), &self.resources).await?;
        let guard = remembered.begin_timeline(env, &*store).await?;
        let has_other_users = match self.resources.raft.get() {
            Some(raft) => raft.has_peers().await,
            None => true,
        };
        inherited_disks::protect(&*store, data, has_other_users).await?;
        let ranges = [&settings.pods[..], &settings.services[..]].concat();
        let joining = request.is_joining.then(|| Joining {
            _unready: joining::unready_check(env),
            request,
            store: store.clone(),
            keys: keys.clone(),
            pki_dir,
        });
        Ok(State {
            joining,
            guard,
            inherited: InheritedNodes::of(env, data, ranges)?,
            remembered: Some(remembered),
            upkeep: Some(upkeep),
            store,
            choice,
            settings,
            pki: Pki::on_disk(env, keys.clone()),
            keys: Some(keys),
            peer_port,
        })
    }

    /// Creates the state of a server without a data directory. It does not encrypt Secrets, because
    /// the embedder's store may outlive the key.
    async fn open_ephemeral(
        &self,
        own: Option<Arc<dyn Store>>,
        wrappers: StoreWrappers,
        authority: Option<Arc<pki::CertificateAuthority>>,
        request: Request,
    ) -> Result<State, Error> {
        let store = own.unwrap_or_else(|| Arc::new(memory_store(&self.env)));
        let store = wrappers.wrap(store);
        Ok(State {
            settings: request.without_record(&*store).await?,
            store,
            choice: Choice::Memory,
            pki: match authority {
                Some(authority) => Pki::in_memory(&self.env, authority),
                None => Pki::ephemeral(&self.env)?,
            },
            keys: None,
            upkeep: None,
            peer_port: None,
            remembered: None,
            inherited: None,
            guard: ClusterGuard::new(),
            joining: None,
        })
    }

    /// Returns the names in the API's certificate, besides the standard ones and the machine's
    /// address.
    fn names(&self, state: &State) -> Vec<String> {
        let Settings {
            domain, services, ..
        } = &state.settings;
        let ips = services.iter().map(|range| settings::first_address(*range));
        let ips = ips
            .chain(self.options.bound_ip())
            .chain(self.options.advertise)
            .chain(self.options.external_ips.iter().copied())
            .chain(state.settings.network.virtual_ip);
        let mut names = vec![
            self.name.clone(),
            format!("kubernetes.default.svc.{domain}"),
        ];
        names.extend(ips.map(|ip| ip.to_string()));
        names.extend(self.options.tls_sans.iter().cloned());
        names
    }

    fn configure_components(&self, builder: &mut Builder, state: &State) {
        let authority = state.pki.authority();
        builder.authority = Some(authority.clone());
        if let Some(data) = &self.data {
            // The data directory is claimed, so any earlier holder of the Lease with this identity
            // has stopped.
            let holder = format!("{}_{}", self.name, data.id());
            let components = &mut builder.components;
            if components.election.is_none()
                && let Some(raft) = self.resources.raft.get().cloned()
            {
                components.is_sole_server = Some(Arc::new(move || raft.serves_alone()));
            }
            components.election.get_or_insert((holder, LEASE_DURATION));
            components.is_durable = true;
        }
        #[cfg(feature = "controllers")]
        {
            let controllers = &mut builder.components.controllers;
            let is_default = controllers.given.is_none();
            if let Some(options) = controllers.settings() {
                options.local_storage |= is_default;
                options.cluster_cidrs.clone_from(&state.settings.pods);
                let root_ca = || authority.certificate_pem().to_owned();
                options.root_ca.get_or_insert_with(root_ca);
            }
        }
    }

    /// Compares this server with the others, and makes its loops and its API follow the result.
    async fn watch_vitals(&mut self, builder: &mut Builder, state: &mut State) {
        let components = &mut builder.components;
        let may_be_shared = state.choice != Choice::Memory && state.store.leases().is_some();
        let Some((holder, _)) = components.election.clone().filter(|_| may_be_shared) else {
            return;
        };
        let raft = self.resources.raft.get().cloned();
        let store = state.store.clone();
        let vitals = Vitals::new(&self.env, store, raft, holder, components.leases());
        state.store = vitals.guarded_store();
        components.vitals = Some(vitals.clone());
        self.resources.vitals = Some(vitals.clone());

        // A server that is known to be alone spares its disk the renewals.
        match state.peer_port.as_mut().filter(|port| !port.open) {
            Some(closed) => closed.vitals = Some(vitals.clone()),
            None => vitals.start().await,
        }
        let stopped = self.resources.serving.cancelled();
        let stopping = self.env.spawn("vitals", async move {
            stopped.await;
            vitals.stop().await;
        });
        self.resources.draining.push(stopping);
    }

    fn add_load_balancers(
        &self,
        builder: &mut Builder,
        state: &State,
        api: Option<SocketAddr>,
    ) -> Result<(), Error> {
        let settings = &state.settings;
        let is_candidate = self.options.network.is_some() || builder.components.has_controllers();
        if !is_candidate || !builder.has_workloads() {
            return Ok(());
        }
        let (pool, is_disabled) = (settings.network.pool()?, settings.network.no_load_balancers);
        // A Service at the nodes' addresses must not divert the cluster's own connections.
        let mut ports = vec![ETCD_CLIENT_PORT, peers::DEFAULT_PORT];
        ports.extend(
            api.map(|at| at.port())
                .into_iter()
                .chain(self.options.peer_port),
        );
        ports.extend(state.choice.addresses().into_iter().map(|(_, port)| port));
        let mut ports = Vec::from_iter(ports.into_iter().map(|port| (Protocol::Tcp, port)));
        ports.extend(
            settings
                .network
                .is_encrypted()
                .then_some((Protocol::Udp, MESH_PORT)),
        );
        // A test's cluster has no network settings, and its Ingresses are not meant to be served.
        let reports_unserved = self.options.network.is_some();
        builder.components.has_cluster_network = self.options.network.is_some();
        builder.components.load_balancers = Some(Box::new(move |parts, runner| {
            let assigner = LoadBalancers::new(parts).with_pool(pool.clone());
            let mut assigner = assigner.with_reserved_ports(ports.clone());
            if is_disabled {
                // Nodes serve the addresses of an earlier run until they are withdrawn.
                assigner = assigner.disabled();
            }
            runner.add(assigner, luthier_core::Options::default());
            if reports_unserved {
                let reporter = super::unserved::UnservedObjects::new(parts);
                runner.add(reporter, luthier_core::Options::default());
            }
        }));
        Ok(())
    }

    fn api(
        &self,
        state: &State,
        advertised: Option<SocketAddr>,
    ) -> Result<luthier_apiserver::Builder, Error> {
        let token_key = match &state.keys {
            Some(keys) => keys.token_key().clone(),
            None => Arc::new(TokenKey::generate().map_err(certificate_error)?),
        };
        let authenticator = Authenticator::new(token_key)
            .with_issuer("https://kubernetes.default.svc.cluster.local");
        let settings = &state.settings;
        let mut api = ApiServer::builder(self.env.clone(), state.store.clone())
            .with_token_authenticator(authenticator)
            .with_loopback_endpoints(self.ip.get().is_loopback())
            .with_service_ranges(settings.services[0], settings.node_ports.clone())
            .with_cluster_dns(settings.cluster_dns());
        let kubelets = dialer(&self.env, &state.pki).map_err(certificate_error)?;
        #[cfg(feature = "rootless")]
        let kubelets = crate::server::pod_dialer::PodDialer {
            kubelets,
            ranges: [&settings.pods[..], &settings.services[..]].concat(),
        };
        api = match state.inherited.clone() {
            Some(nodes) => api.with_dialer(GuardedDialer {
                inner: kubelets,
                nodes,
            }),
            None => api.with_dialer(kubelets),
        };
        if let Some(range) = settings.secondary_services() {
            api = api.with_secondary_service_range(range);
        }
        if let Some(upkeep) = &state.upkeep {
            api = api.with_encryptor(upkeep.encryptor());
        }
        if let Some(data) = &self.data {
            api = reports::add(api, &self.env, &self.name, data.path());
        }
        if let Some(ip) = settings.network.virtual_ip {
            api = virtual_ip::add_report(api, &self.env, ip, state.store.clone());
        }
        if let Some(address) = advertised {
            api = api
                .with_port(address.port())
                .with_advertise_address(address);
        }
        Ok(api)
    }

    /// Saves the datastore for the next start, and publishes the settings.
    async fn record(&self, cluster: &ControlPlane, state: &State) -> Result<(), Error> {
        if let Some(Err(why)) = self.data.as_ref().map(|data| state.choice.record(data)) {
            warn!("cannot save the datastore choice for the next start: {why}");
        }
        #[cfg(feature = "etcd")]
        if matches!(state.choice, Choice::Etcd(_)) {
            self.start_compaction(state.store.clone());
        }
        if state.joining.is_none() {
            let (store, settings) = (&state.store, &state.settings);
            publish::start(&self.env, cluster.api(), store, settings, &self.resources).await;
        }
        if state.settings.network.is_encrypted() || marker::has_marks(cluster.api()) {
            let marking = marker::run(&self.env, cluster.api());
            self.resources
                .spawn(&self.env, "unencrypted nodes", marking);
        }
        Ok(())
    }

    #[cfg(feature = "etcd")]
    fn start_compaction(&self, store: Arc<dyn Store>) {
        const DEFAULT_INTERVAL: Duration = Duration::from_secs(300);
        let interval = self.options.etcd_compaction.unwrap_or(DEFAULT_INTERVAL);
        if interval.is_zero() {
            return;
        }
        let work = crate::compact_periodically(self.env.clone(), store, interval);
        self.resources.spawn(&self.env, "compaction", work);
    }

    /// Returns the kubeconfig for the data directory and for each given file.
    fn kubeconfigs(
        &self,
        pki: &Pki,
        address: SocketAddr,
        shared: Option<SocketAddr>,
    ) -> Result<Kubeconfigs, Error> {
        let own = self.data.as_ref().map(|data| data.join("kubeconfig"));
        let absolute = |file: &PathBuf| std::path::absolute(file).unwrap_or_else(|_| file.clone());
        Ok(Kubeconfigs {
            address,
            shared,
            text: pki.admin_kubeconfig(address, shared)?,
            files: own
                .iter()
                .chain(&self.options.kubeconfigs)
                .map(absolute)
                .collect(),
            own_file: own,
            mode: self.options.kubeconfig_mode,
        })
    }
}

pub(super) fn raft_options(options: &Options) -> luthier_store_raft::Options {
    luthier_store_raft::Options::default()
        .with_lost_voter_removal(options.removes_lost_voters.unwrap_or(true))
        .with_group_commit_delay(GROUP_COMMIT_DELAY)
}

/// Rejects Service ranges from `with_api`: the certificate, the nodes and the other servers would
/// still use the cluster's.
fn check_ranges(api: &luthier_apiserver::Builder, settings: &Settings) -> Result<(), Error> {
    if api.service_ranges() == (settings.services[0], settings.node_ports.clone())
        && api.secondary_service_range() == settings.secondary_services()
    {
        return Ok(());
    }
    Err(Error::message(
        ErrorKind::Config,
        message!(
            "`with_api` sets Service ranges that differ from the cluster's: with {DATA_DIR} or \
             {LISTEN_ADDRESS}, set them with {SERVICE_CIDR} and {SERVICE_NODE_PORT_RANGE}"
        ),
    ))
}

/// Returns the TLS dialer with which the API server connects to kubelets.
fn dialer(env: &Env, issuer: &Pki) -> pki::Result<TlsDialer> {
    let mut config = pki::client_config(env, issuer.authority().certificate_pem(), None)?;
    let template = CertificateTemplate::client(KUBELET_CLIENT_USER);
    config.client_auth_cert_resolver = Arc::new(issuer.identity(KUBELET_CLIENT_USER, &template)?);
    Ok(TlsDialer::new(config))
}

#[cfg(all(test, feature = "kubelet"))]
mod tests {
    #[test]
    fn kubelets_accept_the_user_of_the_dialer() {
        assert_eq!(
            crate::server::renewal::KUBELET_CLIENT_USER,
            luthier_kubelet::API_SERVER_USER
        );
    }
}
