//! The state that all handles, clients and hosts of one cluster share.

use super::{
    Result, authority::Authority, builder::Plan, process::Log, run::Transcript, settle::Tally,
};
use luthier_apiserver::{ApiServer, LocalServices};
use luthier_env::{Cancel, Env, Rng, Task, WallTime, lock};
use luthier_pki::{CertificateAuthority, TokenKey};
use luthier_sim::Network;
use luthier_store::Store;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    sync::{Arc, Mutex, MutexGuard, OnceLock, Weak},
};

/// The network name of the store.
pub(super) const STORE: &str = "store";
/// The network name of the test's own client.
pub(super) const TEST: &str = "test";
/// The network name of the controller for Services of type `LoadBalancer`.
pub(super) const LOAD_BALANCER: &str = "load-balancer";
pub(super) const RESERVED_NAMES: [&str; 3] = [STORE, TEST, LOAD_BALANCER];

/// The name of the environment from which all others of a cluster descend.
pub(super) const CLUSTER_NODE: &str = "test cluster";

const MAX_JOURNAL_ENTRIES: usize = 100;
/// The writes of pods that all nodes with shared caches have in flight. It keeps the API server
/// busy, and its queue far shorter than a request's timeout.
#[cfg(feature = "nodes")]
const MAX_POD_WRITES_IN_FLIGHT: usize = 256;

pub(super) struct Shared {
    pub(super) env: Env,
    pub(super) network: Network,
    pub(super) store: Arc<dyn Store>,
    pub(super) plan: Plan,
    #[cfg(feature = "nodes")]
    pub(super) scripts: super::images::Scripts,
    #[cfg(feature = "nodes")]
    pub(super) environments: luthier_runtime::EnvironmentPool,
    #[cfg(feature = "nodes")]
    pub(super) pod_writes: luthier_kubelet::WriteLimit,
    pub(super) services: LocalServices,
    /// Signs service account tokens, which therefore outlive a master.
    pub(super) token_key: Arc<TokenKey>,
    pub(super) authority: Authority,
    /// The CA of the ports' certificates. A cluster in virtual time has no port.
    pub(super) port_authority: Option<Arc<CertificateAuthority>>,
    pub(super) started_at: WallTime,
    pub(super) stopped: Cancel,
    pub(super) log: Arc<Log>,
    /// The record of a run that may be compared with a second one.
    pub(super) transcript: OnceLock<Transcript>,
    state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// The masters and nodes that have power, by name.
    pub(super) boots: BTreeMap<String, Boot>,
    /// Cancelled and replaced whenever a master starts or stops serving.
    pub(super) masters_changed: Cancel,
    /// The network names of the API's clients, including the nodes.
    pub(super) actors: BTreeSet<String>,
    /// The tallies of the calls of `settle` that are in progress.
    pub(super) tallies: Vec<Weak<Mutex<Tally>>>,
    /// The faults that the test injected, oldest first.
    pub(super) journal: VecDeque<(WallTime, String)>,
    /// The tasks that own a listening socket.
    pub(super) listeners: Vec<Task<()>>,
    /// The services that programs reach, by `name:port`.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    pub(super) mocks: BTreeMap<String, super::process::Mock>,
    /// The programs that run in processes of the operating system, by name.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    pub(super) pods: BTreeMap<String, Arc<super::process::Pod>>,
    /// Whether the masters may connect to nothing but those programs.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    pub(super) refuses_outside_hosts: bool,
    envs: Vec<Env>,
}

/// One run of a master or a node, from its start to its death.
#[derive(Clone)]
pub(super) struct Boot {
    pub(super) env: Env,
    pub(super) dead: Cancel,
    /// A master's API server, once it serves.
    pub(super) api: Option<ApiServer>,
    /// The caches that a master shares with the kubelets, if it does.
    #[cfg(feature = "nodes")]
    pub(super) caches: Option<(luthier_kube::Informers, luthier_kubelet::VolumeWatches)>,
    /// Cancelled once a node has to run the controller of its local volumes.
    #[cfg(feature = "nodes")]
    pub(super) needs_storage: Cancel,
    /// A node's runtime.
    #[cfg(feature = "nodes")]
    pub(super) runtime: Option<luthier_runtime::Simulated>,
    /// A node's agent, once it has registered.
    #[cfg(feature = "nodes")]
    pub(super) kubelet: Option<Arc<luthier_kubelet::Kubelet>>,
}

impl Boot {
    fn end(self) {
        self.dead.cancel();
        self.env.kill();
        if let Some(api) = &self.api {
            api.stop();
        }
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("masters", &self.plan.masters.len())
            .field("nodes", &self.plan.nodes.len())
            .finish_non_exhaustive()
    }
}

impl Shared {
    pub(super) fn new(
        env: Env,
        network: Network,
        store: Arc<dyn Store>,
        plan: Plan,
    ) -> Result<Arc<Self>> {
        network.add_node(STORE);
        plan.masters.iter().for_each(|name| network.add_node(name));
        let port_authority = if env.is_simulated() {
            None
        } else {
            Some(Arc::new(CertificateAuthority::create(&env, "luthier-ca")?))
        };
        Ok(Arc::new(Self {
            #[cfg(feature = "nodes")]
            scripts: super::images::Scripts::default(),
            #[cfg(feature = "nodes")]
            environments: luthier_runtime::EnvironmentPool::default(),
            #[cfg(feature = "nodes")]
            pod_writes: luthier_kubelet::WriteLimit::new(MAX_POD_WRITES_IN_FLIGHT),
            services: LocalServices::default(),
            token_key: Arc::new(TokenKey::generate()?),
            authority: Authority::new(&env)?,
            port_authority,
            started_at: env.wall(),
            stopped: Cancel::new(),
            log: Log::new(env.clone()),
            transcript: OnceLock::new(),
            state: Mutex::default(),
            env,
            network,
            store,
            plan,
        }))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn is_master(&self, name: &str) -> bool {
        self.plan.masters.iter().any(|master| master == name)
    }

    /// Creates an environment that is killed with the cluster, with random streams of its own.
    pub(super) fn new_env(&self, name: &str) -> Env {
        self.adopt_env(|number| self.env.node(&format!("{name} {number}"), None))
    }

    /// Creates the environment of one instance of a process, and the stream of its delays.
    pub(super) fn new_instance_env(&self, name: &str, has_own_main: bool) -> (Env, Rng) {
        let timing = match self.plan.kept_timing {
            Some(kept) => kept.node(CLUSTER_NODE, &self.env),
            None => self.env.clone(),
        };
        // The environment of a program with its own `main` determines the order of its threads.
        let parent = if has_own_main { &timing } else { &self.env };

        let mut full_name = String::new();
        let env = self.adopt_env(|number| {
            full_name = format!("{name} {number}");
            parent.node(&full_name, None)
        });
        (env, timing.node(&full_name, None).rng("connection"))
    }

    /// Creates an environment from its number, and has it killed with the cluster.
    fn adopt_env(&self, create: impl FnOnce(usize) -> Env) -> Env {
        let mut state = self.state();
        let env = create(state.envs.len());
        if self.stopped.is_cancelled() {
            env.kill();
        } else {
            state.envs.push(env.clone());
        }
        env
    }

    /// Kills the host `name` if it runs, and gives it a new run in which nothing is started yet.
    pub(super) fn power_on(&self, name: &str) -> Boot {
        let boot = Boot {
            env: self.new_env(name),
            dead: self.stopped.child(),
            api: None,
            #[cfg(feature = "nodes")]
            caches: None,
            #[cfg(feature = "nodes")]
            needs_storage: Cancel::new(),
            #[cfg(feature = "nodes")]
            runtime: None,
            #[cfg(feature = "nodes")]
            kubelet: None,
        };
        self.replace_boot(name, Some(boot.clone()));
        boot
    }

    pub(super) fn power_off(&self, name: &str) {
        self.replace_boot(name, None);
    }

    fn replace_boot(&self, name: &str, new: Option<Boot>) {
        let mut state = self.state();
        let old = match new {
            Some(new) => state.boots.insert(name.to_owned(), new),
            None => state.boots.remove(name),
        };
        // Under the lock, so that `update_boot` cannot mistake the new run for the old one.
        old.iter().for_each(|old| old.dead.cancel());
        std::mem::take(&mut state.masters_changed).cancel();
        drop(state);
        old.into_iter().for_each(Boot::end);
    }

    /// Records a part that `boot` has started, unless the host has been killed since.
    pub(super) fn update_boot(&self, name: &str, boot: &Boot, update: impl FnOnce(&mut Boot)) {
        let mut state = self.state();
        if let Some(current) = state.boots.get_mut(name)
            && !boot.dead.is_cancelled()
        {
            update(current);
            std::mem::take(&mut state.masters_changed).cancel();
        }
    }

    /// Records an action of the test, for reports.
    pub(super) fn note(&self, action: String) {
        let journal = &mut self.state().journal;
        if journal.len() == MAX_JOURNAL_ENTRIES {
            journal.pop_front();
        }
        journal.push_back((self.env.wall(), action));
    }

    /// Kills every task, and drops the hosts, which refer back to this state.
    pub(super) fn shut_down(&self) {
        self.stopped.cancel();
        let mut state = self.state();
        let boots = std::mem::take(&mut state.boots);
        let envs = std::mem::take(&mut state.envs);
        // A mock may hold a client, or the cluster itself.
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        let _mocks = std::mem::take(&mut state.mocks);
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        let _pods = std::mem::take(&mut state.pods);
        drop(state);
        boots.into_values().for_each(Boot::end);
        envs.iter().for_each(Env::kill);
        self.env.kill();
        #[cfg(feature = "containers")]
        if let Some(node) = &self.plan.real_node {
            node.remove();
        }
    }
}
