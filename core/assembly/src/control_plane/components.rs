//! The elected parts of a control plane: the controllers, the scheduler and the embedder's loops.

use super::Builder;
use crate::{
    election::{self, Candidacy, IsSoleServer, OwnServer},
    terms::DATA_DIR,
};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::APIResourceList};
use luthier_apiserver::{ApiServer, Identity};
use luthier_core::{
    ControlLoop, Leadership, MetricRecorder, Metrics, Observer, ReconcileEvent, Runner,
    ShutdownReport,
};
use luthier_env::{Cancel, Env, Task, message};
use luthier_kube::{ApiError, Informers, LeaseElector, ObjectKey, Parts};
use luthier_pki::CertificateAuthority;
use std::{fmt, sync::Arc, time::Duration};

#[cfg(any(feature = "controllers", feature = "scheduler"))]
use crate::{ComponentRunner, ControlPlaneComponent};
#[cfg(feature = "controllers")]
use luthier_controllers::Options;
#[cfg(feature = "scheduler")]
use luthier_sched_kube::Profiles;

/// The names of the Leases of the built-in components. Their users are `system:<name>`.
const CONTROLLERS: &str = "kube-controller-manager";
const SCHEDULER: &str = "kube-scheduler";

/// The name of the Lease of the embedder's loops. Their user is `system:<name>`.
///
/// They do not share the controllers' Lease, whose holder may be a process without these loops.
const LOOPS: &str = "luthier-loops";

/// The name of the Lease and the account of the loop for LoadBalancer Services, which runs beside
/// any controllers.
#[cfg(feature = "server")]
const LOAD_BALANCERS: &str = "luthier-load-balancers";

/// The groups and plurals of the caches for which the scheduler waits.
#[cfg(feature = "scheduler")]
const SCHEDULER_KINDS: &[(&str, &str)] = &[
    ("", "namespaces"),
    ("", "nodes"),
    ("", "persistentvolumeclaims"),
    ("", "persistentvolumes"),
    ("", "pods"),
    ("", "replicationcontrollers"),
    ("", "services"),
    ("apps", "replicasets"),
    ("apps", "statefulsets"),
    ("policy", "poddisruptionbudgets"),
    ("storage.k8s.io", "csidrivers"),
    ("storage.k8s.io", "csinodes"),
    ("storage.k8s.io", "csistoragecapacities"),
    ("storage.k8s.io", "storageclasses"),
    ("storage.k8s.io", "volumeattachments"),
];

/// The same for the loop of the LoadBalancer Services.
#[cfg(feature = "server")]
const LOAD_BALANCER_KINDS: &[(&str, &str)] = &[
    ("", "nodes"),
    ("", "services"),
    ("discovery.k8s.io", "endpointslices"),
];

/// The default duration of the Leases.
#[cfg(any(feature = "controllers", feature = "server"))]
pub(super) const LEASE_DURATION: Duration = Duration::from_secs(15);

pub(crate) type AddLoop = Box<dyn Fn(&Parts, &mut Runner) + Send + Sync>;

#[derive(Default)]
pub(crate) struct Components {
    #[cfg(feature = "controllers")]
    pub(crate) controllers: Part<Options>,
    #[cfg(feature = "controllers")]
    adjustments: Vec<Box<dyn FnOnce(Options) -> Options + Send>>,
    #[cfg(feature = "scheduler")]
    pub(crate) scheduler: Part<Profiles>,
    loops: Vec<AddLoop>,
    /// Adds the loop that gives LoadBalancer Services their addresses, if it runs.
    #[cfg(feature = "server")]
    pub(crate) load_balancers: Option<AddLoop>,
    /// Whether that loop was asked for, and does not only come with the controllers.
    #[cfg(feature = "server")]
    pub(crate) has_cluster_network: bool,
    pub(crate) election: Option<Candidacy>,
    /// Set if the server has its own Raft store, and the default election.
    pub(crate) is_sole_server: Option<IsSoleServer>,
    /// Set if the server has a data directory, and a store that others may share.
    #[cfg(feature = "server")]
    pub(crate) vitals: Option<Arc<crate::server::vitals::Vitals>>,
    /// Whether there is a data directory, which implies the election.
    pub(crate) is_durable: bool,
    /// Whether the embedder's cache of pods starts before its first use.
    pub(super) has_whole_pods: bool,
    #[cfg(any(feature = "controllers", feature = "scheduler"))]
    pub(super) packing: Option<luthier_core::Packing>,
    observers: Vec<Observer>,
}

/// A part that runs unless it is disabled, with default settings unless it is given some.
#[cfg(any(feature = "controllers", feature = "scheduler"))]
#[derive(Debug, Default)]
pub(crate) struct Part<T> {
    pub(crate) given: Option<T>,
    is_disabled: bool,
    /// Whether `given` was filled with the default.
    is_implied: bool,
}

#[cfg(any(feature = "controllers", feature = "scheduler"))]
impl<T: Default> Part<T> {
    /// Returns the settings, or `None` if the part is disabled.
    pub(crate) fn settings(&mut self) -> Option<&mut T> {
        self.is_implied |= self.given.is_none();
        (!self.is_disabled).then(|| self.given.get_or_insert_default())
    }

    fn enable(&mut self) -> &mut Option<T> {
        self.is_disabled = false;
        self.is_implied = false;
        &mut self.given
    }

    fn disable(&mut self) {
        (self.given, self.is_disabled) = (None, true);
    }
}

impl fmt::Debug for Components {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut s = f.debug_struct("Components");
        #[cfg(feature = "controllers")]
        s.field("controllers", &self.controllers);
        #[cfg(feature = "scheduler")]
        s.field("scheduler", &self.scheduler);
        s.field("election", &self.election).finish_non_exhaustive()
    }
}

impl Builder {
    /// Selects and configures the controllers. [`start`](Self::start) rejects an unknown name, and
    /// lists the valid ones.
    ///
    /// With `data_dir` or `listen`, the root CA and the pod ranges are filled in. Local storage is
    /// then on by default, but follows `options` if they are given.
    #[cfg(feature = "controllers")]
    pub fn with_controllers(self, options: Options) -> Self {
        self.replace_by(
            "with_controllers",
            |b| b.components.controllers.enable(),
            options,
            |_, _| false,
        )
    }

    /// Changes the controllers' options, whether they are the given or the default ones.
    #[cfg(all(feature = "controllers", any(feature = "server", feature = "testing")))]
    pub(crate) fn adjust_controllers(
        mut self,
        adjust: impl FnOnce(Options) -> Options + Send + 'static,
    ) -> Self {
        self.components.adjustments.push(Box::new(adjust));
        self
    }

    /// Sets the scheduler profiles, which can hold your own
    /// [`Scheduler`](luthier_sched::Scheduler). If they support PodGroups, the API server serves
    /// that resource.
    ///
    /// ```
    /// use luthier::{ControlPlane, env::Env, sched::FirstFit, sched_kube::Profiles};
    ///
    /// # tokio::runtime::Builder::new_current_thread().enable_time()
    /// #     .start_paused(true).build().unwrap().block_on(async {
    /// // For pods with `schedulerName: first-fit`. The name `default-scheduler` would take all.
    /// let profiles = Profiles::default().with("first-fit", || FirstFit);
    /// let builder = ControlPlane::builder(Env::simulated(1)).with_scheduler(profiles);
    /// builder.start().await.unwrap();
    /// # });
    /// ```
    #[cfg(feature = "scheduler")]
    pub fn with_scheduler(self, profiles: Profiles) -> Self {
        self.replace_by(
            "with_scheduler",
            |b| b.components.scheduler.enable(),
            profiles,
            |_, _| false,
        )
    }

    /// Adds a control loop of your own. It has full permissions, appears in
    /// [`metrics`](crate::ControlPlane::metrics), and stops with the control plane.
    ///
    /// With [`with_election`](Self::with_election) or `data_dir`, the loops run on one server at a
    /// time: the holder of the Lease `luthier-loops` in `kube-system`. So give every server the
    /// same loops. `make` is called for each term, with a client whose writes the API server
    /// rejects once the term is over.
    pub fn with_loop<L: ControlLoop>(
        self,
        make: impl Fn(&Parts) -> L + Send + Sync + 'static,
    ) -> Self {
        self.with_loop_options(luthier_core::Options::default(), make)
    }

    /// Adds a loop as [`with_loop`](Self::with_loop) does, with its own concurrency, timeout and
    /// backoff.
    pub fn with_loop_options<L: ControlLoop>(
        mut self,
        options: luthier_core::Options,
        make: impl Fn(&Parts) -> L + Send + Sync + 'static,
    ) -> Self {
        self.components.loops.push(Box::new(move |parts, runner| {
            runner.add(make(parts), options.clone());
        }));
        self
    }

    /// Enables leader election among several servers that share a store. `holder` identifies this
    /// server and `term` is the lease duration.
    ///
    /// With `data_dir` it is always on, by default with a holder that is unique to the directory
    /// and a term of 15 s, which is 6 minutes while the server is the only member of its Raft store.
    pub fn with_election(self, holder: impl Into<String>, term: Duration) -> Self {
        let holder = holder.into();
        // The holder is sent in a header with each write, and an empty one marks a free Lease.
        if holder.is_empty() || holder.contains(char::is_control) {
            return self.reject(format!(
                "invalid holder {holder:?} for `with_election`: expected a printable name"
            ));
        }
        let candidacy = (holder, term);
        self.replace_by(
            "with_election",
            |b| &mut b.components.election,
            candidacy,
            PartialEq::eq,
        )
    }

    /// Starts the cache of whole pods in [`informers`](crate::ControlPlane::informers) with the
    /// control plane. Otherwise it starts at its first use, and is empty until it is ready.
    pub fn with_whole_pods(mut self) -> Self {
        self.components.has_whole_pods = true;
        self
    }

    /// Sets when the caches of pods, workloads, Services and endpoints keep their idle objects as
    /// JSON: by default after 2 s. See [`Informers::with_packing`].
    #[cfg(any(feature = "controllers", feature = "scheduler"))]
    pub fn with_packing(self, packing: luthier_core::Packing) -> Self {
        self.replace_by(
            "with_packing",
            |b| &mut b.components.packing,
            packing,
            PartialEq::eq,
        )
    }

    /// Calls `observer` after every reconcile. Calls add up.
    pub fn with_observer(mut self, observer: Observer) -> Self {
        self.components.observers.push(observer);
        self
    }
}

impl Components {
    /// Returns whether `start` must make sure that an election can be held.
    pub(super) fn needs_leases(&self) -> bool {
        self.election.is_some()
            && (!self.loops.is_empty() || self.is_durable && !self.built_in().is_empty())
    }

    /// Returns the names of the built-in components that run.
    fn built_in(&self) -> Vec<&'static str> {
        let all: &[(&'static str, bool)] = &[
            #[cfg(feature = "controllers")]
            (CONTROLLERS, self.controllers.is_disabled),
            #[cfg(feature = "scheduler")]
            (SCHEDULER, self.scheduler.is_disabled),
        ];
        let enabled = all.iter().filter(|(_, is_disabled)| !is_disabled);
        enabled.map(|(name, _)| *name).collect()
    }

    /// Returns the names of the Leases for which this server is a candidate.
    #[cfg(feature = "server")]
    pub(super) fn leases(&self) -> Vec<&'static str> {
        let mut names = self.built_in();
        names.extend((!self.loops.is_empty()).then_some(LOOPS));
        names.extend(self.load_balancers.is_some().then_some(LOAD_BALANCERS));
        names
    }

    /// Releases the long terms of the components that an earlier run had and this one lacks,
    /// because a program outside the server may replace them.
    fn release_abandoned(&self, env: &Env, api: &ApiServer) -> Option<Task<ShutdownReport>> {
        let is_sole = self.is_sole_server.as_ref()?;
        let (holder, _) = self.election.as_ref()?;
        let mut electors = vec![];
        for name in [CONTROLLERS, SCHEDULER] {
            if !self.built_in().contains(&name) {
                let client = api.client(Identity::new(format!("system:{name}")).component());
                let lease = ObjectKey::new("kube-system", name);
                let elector = LeaseElector::new(env.clone(), client, lease, holder);
                electors.push(elector.in_server(is_sole.clone()));
            }
        }
        Some(env.spawn("abandoned leases", async move {
            for elector in electors {
                elector.release_abandoned().await;
            }
            ShutdownReport::default()
        }))
    }

    #[cfg(any(feature = "server", feature = "controllers"))]
    pub(crate) fn has_controllers(&self) -> bool {
        #[cfg(feature = "controllers")]
        return !self.controllers.is_disabled;
        #[cfg(not(feature = "controllers"))]
        false
    }

    #[cfg(feature = "controllers")]
    pub(super) fn disable_controllers(&mut self) {
        self.controllers.disable();
    }

    #[cfg(feature = "scheduler")]
    pub(super) fn disable_scheduler(&mut self) {
        self.scheduler.disable();
    }

    /// Applies the adjustments to the controllers' options, and checks the names in them.
    #[cfg(feature = "controllers")]
    pub(super) fn prepare_controllers(&mut self) -> Result<(), crate::Error> {
        for adjust in self.adjustments.drain(..) {
            if let Some(options) = self.controllers.settings() {
                *options = adjust(options.clone());
            }
        }
        let checked = self.controllers.given.as_ref().map(Options::validate);
        let checked = checked.unwrap_or(Ok(()));
        checked.map_err(|e| crate::Error::caused(crate::ErrorKind::Config, &e))
    }

    /// Leaves out the loops that run by default, and whose kinds `api` does not serve.
    #[allow(unused_variables, reason = "only some features have such loops")]
    pub(super) fn limit_to_kinds(&mut self, api: &ApiServer) {
        let kinds = api.server().kinds();
        let is_served = |group: &str, plural: &str| kinds.versions(group, plural).next().is_some();
        let has_all =
            |kinds: &[(&str, &str)]| kinds.iter().all(|(group, plural)| is_served(group, plural));

        #[cfg(feature = "controllers")]
        if let Some(options) = self.controllers.settings() {
            options.limit_to_kinds(&is_served);
        }
        #[cfg(feature = "scheduler")]
        if self.scheduler.is_implied && !has_all(SCHEDULER_KINDS) {
            self.scheduler.disable();
        }
        #[cfg(feature = "server")]
        if !self.has_cluster_network && !has_all(LOAD_BALANCER_KINDS) {
            self.load_balancers = None;
        }
    }

    #[cfg_attr(not(feature = "scheduler"), allow(unused_variables, unused_mut))]
    pub(super) fn configure_api(
        &mut self,
        env: &Env,
        mut api: luthier_apiserver::Builder,
    ) -> luthier_apiserver::Builder {
        #[cfg(feature = "server")]
        if let Some(vitals) = &self.vitals {
            api = api.with_object_clock(vitals.clock_in_use());
        }
        #[cfg(feature = "controllers")]
        {
            let creates_accounts = |o: &mut Options| o.is_enabled("serviceaccount-controller");
            let creates_accounts = self.controllers.settings().is_some_and(creates_accounts);
            api = api.with_optional_service_accounts(!creates_accounts);
            api = api.with_policy_type_checking(self.controllers.settings().is_some());
        }
        #[cfg(feature = "scheduler")]
        if let Some(profiles) = self.scheduler.settings() {
            let explanations =
                crate::explanations::Explanations::new(env.clone(), profiles.clone());
            #[allow(
                deprecated,
                reason = "this adapter also reads as the scheduler's identity"
            )]
            let explaining = api.with_computed(explanations);
            api = explaining.with_metrics(profiles.metrics().clone());
            if profiles.pod_groups() {
                api = api.with_pod_groups();
            }
        }
        api
    }

    /// Starts the components. Returns the embedder's informers, and the tasks.
    #[allow(unused_mut, reason = "only some features need it")]
    #[cfg_attr(not(feature = "controllers"), allow(unused_variables))]
    pub(super) fn start(
        mut self,
        env: &Env,
        api: &ApiServer,
        authority: Option<Arc<CertificateAuthority>>,
        metrics: &Metrics,
        recorder: &MetricRecorder,
        stop: &Cancel,
    ) -> (Informers, Vec<Task<ShutdownReport>>) {
        #[cfg(feature = "server")]
        let env = &match &self.vitals {
            Some(vitals) => env.with_clock(vitals.clock_in_use()),
            None => env.clone(),
        };

        // As in Kubernetes, the manager holds the Lease and fills the caches. The scheduler shares
        // them, which saves a second copy of every pod.
        let manager = Identity::new("system:kube-controller-manager").component();
        let embedder = Identity::new(format!("system:{LOOPS}")).group("system:masters");
        let informers = Informers::new(env.clone(), api.client(manager.clone()));
        #[cfg(any(feature = "controllers", feature = "scheduler"))]
        let informers = super::packed_kinds::pack(informers, self.packing);
        if self.has_whole_pods {
            informers.all::<Pod>(); // The factory keeps the cache.
        }
        let mut tasks = Vec::from_iter(self.release_abandoned(env, api));
        let observer = combine(self.observers);
        let server = OwnServer {
            is_sole: self.is_sole_server.unwrap_or_else(|| Arc::new(|| false)),
            #[cfg(feature = "server")]
            vitals: self.vitals,
        };

        #[cfg(any(feature = "controllers", feature = "scheduler"))]
        let spawn = |component: ControlPlaneComponent, identity| {
            let (name, client) = (component.name(), api.client(identity));
            let client = luthier_kube::measured(env, client, recorder, name);
            let mut runner =
                ComponentRunner::new(env.clone(), component, client, informers.clone())
                    .with_metrics(metrics.clone())
                    .with_observer(observer.clone());
            runner.server = Some(server.clone());
            if let Some((holder, term)) = &self.election {
                runner = runner.with_election(holder, *term);
            }
            #[cfg(feature = "controllers")]
            {
                let env = env.clone();
                let api = api.clone();
                let recorder = recorder.clone();
                runner = runner.with_service_accounts(move |user| {
                    luthier_kube::measured(&env, api.client(account(user)), &recorder, name)
                });
            }
            env.spawn(name, runner.run(stop.clone()))
        };
        #[cfg(feature = "controllers")]
        if let Some(options) = self.controllers.settings() {
            let component = ControlPlaneComponent::Controllers(options.clone(), authority);
            if self.is_durable {
                let client = api.client(manager.clone());
                tasks.push(env.spawn("accounts", super::accounts::create(client, stop.clone())));
            }
            tasks.push(spawn(component, manager));
        }
        #[cfg(feature = "scheduler")]
        if let Some(profiles) = self.scheduler.settings() {
            let component = ControlPlaneComponent::Scheduler(profiles.clone());
            tasks.push(spawn(
                component,
                Identity::new("system:kube-scheduler").component(),
            ));
        }

        let groups = [
            (LOOPS, self.loops, embedder.clone(), None::<Informers>),
            #[cfg(feature = "server")]
            (
                LOAD_BALANCERS,
                Vec::from_iter(self.load_balancers),
                account(LOAD_BALANCERS),
                Some(informers.clone()),
            ),
        ];
        for (name, loops, user, shared) in groups.into_iter().filter(|group| !group.1.is_empty()) {
            let (node, metrics, observer) = (env.clone(), metrics.clone(), observer.clone());
            let runner = move |client, _: Option<&Leadership>| {
                let (mut parts, mut runner) =
                    (Parts::new(node.clone(), client), Runner::new(node.clone()));
                if let Some(shared) = &shared {
                    parts.informers = shared.clone();
                }
                loops.iter().for_each(|add| add(&parts, &mut runner));
                runner.count_into(metrics.clone());
                if let Some(observer) = &observer {
                    runner.observe(observer.clone());
                }
                runner
            };
            let (client, lease) = (api.client(user), ObjectKey::new("kube-system", name));
            let run = election::run(
                env.clone(),
                client,
                lease,
                self.election.clone(),
                Some(server.clone()),
                stop.clone(),
                runner,
            );
            tasks.push(env.spawn(name, run));
        }
        (informers.with_client(api.client(embedder)), tasks)
    }
}

/// Returns the identity of a built-in loop: the service account `name` in `kube-system`.
#[cfg(any(feature = "controllers", feature = "server"))]
pub(super) fn account(name: &str) -> Identity {
    Identity::service_account("kube-system", name).component()
}

/// Rejects an API on which no election can be held, and so no elected loop would ever run.
pub(super) async fn check_leases(api: &ApiServer) -> Result<(), crate::Error> {
    let client = api.client(Identity::new("system:luthier-setup").component());
    let leases = client.list_api_group_resources("coordination.k8s.io/v1");
    let served = [leases.await, client.list_core_api_resources("v1").await];
    let is_absent = |found: &kube::Result<_>| match found {
        Ok(APIResourceList { resources, .. }) => resources.is_empty(),
        Err(error) => error.is_not_found(),
    };
    if !served.iter().any(is_absent) {
        return Ok(());
    }
    Err(crate::Error::message(
        crate::ErrorKind::Config,
        message!(
            "with {DATA_DIR} or `with_election`, loops are elected through a Lease in \
             kube-system: keep the groups \"\" and \"coordination.k8s.io\" in `with_groups`, or \
             run no loops: call `without_controllers` and `without_scheduler`, and not \
             `with_loop`"
        ),
    ))
}

fn combine(observers: Vec<Observer>) -> Option<Observer> {
    if observers.is_empty() {
        return None;
    }
    Some(Arc::new(move |event: &ReconcileEvent<'_>| {
        observers.iter().for_each(|observer| observer(event));
    }))
}
