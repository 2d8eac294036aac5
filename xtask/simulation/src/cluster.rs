//! Two masters on one store and three nodes, each of which can crash and start again.

use crate::{
    defects::{self, Defect},
    denials::never_denied,
    faults::{API, Faults},
    faulty_store::FaultyStore,
    lock,
    model::SharedModel,
    transport::{COLLECTOR_PREFIX, Endpoint, Transport},
};
use kube::Client;
use luthier::core::error_chain;
use luthier::{
    ClusterGuard, ComponentRunner, ControlPlaneComponent,
    apiserver::{ApiServer, Identity, timelines},
    controllers::{LocalDirectories, Options},
    core::{Observer, ReconcileOutcome, Runner},
    env::{Cancel, Env, MonotonicTime},
    kube::{Informers, ObjectKey},
    kubelet::{Kubelet, Machine},
    runtime::{Program, Simulated},
    sched_kube::Profiles,
    sim::{Network, Sim},
    store::{MemoryStore, State},
};
use std::{
    future::pending,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

pub(crate) const MASTERS: usize = 2;
pub(crate) const NODES: usize = 3;

const COLLECTOR_LOOP: &str = "garbage-collector-controller";
const LEASE_DURATION: Duration = Duration::from_secs(15);
/// Short enough for a partition of a node to end in evictions.
const NODE_GRACE_PERIOD: Duration = Duration::from_secs(25);
const TOLERATION_SECONDS: i64 = 10;
/// Delay before a process that failed to start is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Cluster {
    shared: Shared,
    masters: [Option<Env>; MASTERS],
    agents: [Option<Env>; NODES],
    runtimes: [Option<(Env, Simulated)>; NODES],
    /// Makes the random streams of each process differ from its predecessors'.
    starts: u64,
}

/// The parts that outlive every process.
#[derive(Clone)]
struct Shared {
    env: Env,
    network: Network,
    store: Arc<MemoryStore>,
    /// The parent of each node's directory for local volumes.
    disks: PathBuf,
    /// The position in the cluster's history that each agent keeps on its disk.
    guards: [ClusterGuard; NODES],
    defect: Option<Defect>,
    faults: Faults,
    model: SharedModel,
    transport: Transport,
}

impl Cluster {
    pub(crate) fn start(
        world: &Sim,
        store: Arc<MemoryStore>,
        model: SharedModel,
        disks: &Path,
        defect: Option<Defect>,
    ) -> Self {
        let env = world.env.clone();
        let faults = Faults::new(env.clone());
        let mut cluster = Self {
            shared: Shared {
                transport: Transport::new(env.clone(), faults.clone(), model.clone()),
                network: world.network.clone(),
                env,
                store,
                disks: disks.to_owned(),
                guards: Default::default(),
                defect,
                faults,
                model,
            },
            masters: Default::default(),
            agents: Default::default(),
            runtimes: Default::default(),
            starts: 0,
        };
        let now = world.env.now();
        cluster.start_masters();
        (0..NODES).for_each(|node| cluster.restart_node(node, true, now));
        cluster
    }

    /// Returns the clients of a master and a node. The first one has the master's watches.
    pub(crate) fn client_names(master: usize, node: usize) -> [String; 3] {
        [
            format!("master-{master}"),
            format!("{COLLECTOR_PREFIX}-{master}"),
            format!("node-{node}"),
        ]
    }

    pub(crate) fn admin(&self) -> Client {
        self.shared.client("user", Identity::admin(), None)
    }

    pub(crate) fn network(&self) -> Network {
        self.shared.network.clone()
    }

    pub(crate) fn faults(&self) -> &Faults {
        &self.shared.faults
    }

    pub(crate) fn store(&self) -> Arc<MemoryStore> {
        self.shared.store.clone()
    }

    pub(crate) fn runtimes(&self) -> impl Iterator<Item = &Simulated> {
        self.runtimes.iter().flatten().map(|(_, runtime)| runtime)
    }

    /// Gives the masters that start from now on a store with this content.
    pub(crate) fn replace_store(&mut self, state: State) {
        self.shared.store = Arc::new(MemoryStore::new(&self.new_process()));
        self.shared.store.machine().replace(state);
    }

    pub(crate) fn start_masters(&mut self) {
        let now = self.shared.env.now();
        (0..MASTERS).for_each(|master| self.restart_master(master, false, now));
    }

    pub(crate) fn stop_masters(&mut self) {
        (0..MASTERS).for_each(|master| self.stop_master(master, false));
    }

    fn stop_master(&mut self, master: usize, power_cut: bool) {
        if let Some(old) = self.masters[master].take() {
            old.kill();
        }
        if let Some(endpoint) = self.shared.transport.remove(master) {
            endpoint.close(power_cut);
        }
    }

    /// Kills a master and starts it again at `at`.
    pub(crate) fn restart_master(&mut self, master: usize, power_cut: bool, at: MonotonicTime) {
        let env = self.new_process();
        self.stop_master(master, power_cut);
        self.masters[master] = Some(env.clone());
        let work = self.shared.clone().run_master(env.clone(), master, at);
        env.spawn("master", work).detach();
    }

    /// Kills an agent, with its containers if `reboot`, and starts it again at `at`.
    pub(crate) fn restart_node(&mut self, node: usize, reboot: bool, at: MonotonicTime) {
        let (env, machine) = (self.new_process(), self.new_process());
        if let Some(old) = self.agents[node].replace(env.clone()) {
            old.kill();
        }
        if reboot && let Some((old, _)) = self.runtimes[node].take() {
            old.kill();
        }
        let (_, runtime) =
            self.runtimes[node].get_or_insert_with(|| (machine.clone(), runtime(machine)));
        let work = (self.shared.clone()).run_agent(env.clone(), node, runtime.clone(), at);
        env.spawn("agent", work).detach();
    }

    /// Ends every process, so that the history's memory is freed.
    pub(crate) fn kill(self) {
        let machines = self.runtimes.into_iter().flatten().map(|(env, _)| env);
        let processes = self.masters.into_iter().chain(self.agents).flatten();
        processes.chain(machines).for_each(|env| env.kill());
        (0..MASTERS).for_each(|master| drop(self.shared.transport.remove(master)));
    }

    fn new_process(&mut self) -> Env {
        self.starts += 1;
        let name = format!("process {}", self.starts);
        self.shared.env.node(&name, None)
    }
}

impl Shared {
    fn client(&self, name: &str, identity: Identity, master: Option<usize>) -> Client {
        let client = self.transport.client(name, identity, master);
        self.network.client(name, API, client)
    }

    fn account_client(&self, master: usize, account: &str) -> Client {
        let [own, collector, _] = Cluster::client_names(master, 0);
        let name = if account == "generic-garbage-collector" {
            collector
        } else {
            own
        };
        let identity = Identity::service_account("kube-system", account);
        never_denied(
            self.client(&name, identity, Some(master)),
            self.model.clone(),
        )
    }

    async fn run_master(self, env: Env, master: usize, at: MonotonicTime) {
        env.sleep_until(at).await;
        let store = FaultyStore::new(env.clone(), self.store.clone(), self.faults.clone(), master);
        let store = Arc::new(store);
        while let Err(error) = timelines::begin(&env, &*store).await {
            lock(&self.model).trace(format_args!("master {master}: {}", error_chain(&error)));
            env.sleep(RESTART_DELAY).await;
        }
        let api = loop {
            let builder = ApiServer::builder(env.clone(), store.clone())
                .with_default_toleration_seconds(TOLERATION_SECONDS, TOLERATION_SECONDS);
            match builder.build().await {
                Ok(api) => break api,
                Err(error) => lock(&self.model)
                    .trace(format_args!("master {master}: {}", error_chain(&error))),
            }
            env.sleep(RESTART_DELAY).await;
        };
        self.transport.add(master, Endpoint::new(api));

        let [name, collector_name, _] = Cluster::client_names(master, 0);
        let controllers = Identity::new("system:kube-controller-manager");
        let client = self.client(&name, controllers.clone(), Some(master));
        let informers = Informers::new(env.clone(), client.clone());
        let holder = env.rng("holder").uuid();
        let elected = |role, client| {
            let shared = self.clone();
            let client = never_denied(client, self.model.clone());
            ComponentRunner::new(env.clone(), role, client, informers.clone())
                .with_service_accounts(move |account| shared.account_client(master, account))
                .with_election(&holder, LEASE_DURATION)
                .with_observer(Some(self.observer(&name)))
        };
        let loops = |names: &[&str]| {
            let options = Options::default()
                .with_node_monitor_grace_period(NODE_GRACE_PERIOD)
                .with_local_storage(true);
            ControlPlaneComponent::Controllers(
                options.with_controllers(names.iter().copied()),
                None,
            )
        };
        // The collector has a client of its own, so that the model can attribute deletions to it.
        let collector = self.client(&collector_name, controllers, Some(master));
        let scheduler = self.client(&name, Identity::new("system:kube-scheduler"), Some(master));
        let components = [
            elected(loops(&["*", &format!("-{COLLECTOR_LOOP}")]), client),
            elected(loops(&[COLLECTOR_LOOP]), collector)
                .with_lease(ObjectKey::new("kube-system", "collector")),
            elected(
                ControlPlaneComponent::Scheduler(Profiles::default()),
                scheduler,
            ),
        ];
        for component in components {
            env.spawn("component", component.run(Cancel::new()))
                .detach();
        }
    }

    async fn run_agent(self, env: Env, node: usize, runtime: Simulated, at: MonotonicTime) {
        env.sleep_until(at).await;
        let [.., name] = Cluster::client_names(0, node);
        let identity = Identity::new(format!("system:node:{name}")).group("system:nodes");
        let mut client = self.client(&name, identity, None);
        if self.defect != Some(Defect::UnguardedAgents) {
            client = self.guards[node].client(client);
        }
        self.start_local_storage(&env, &name, client.clone());

        let _kubelet = loop {
            let builder = Kubelet::builder(env.clone(), client.clone(), Arc::new(runtime.clone()))
                .node_name(&name)
                .addresses([Ipv4Addr::new(192, 0, 2, node as u8 + 1).into()])
                .machine(Machine::simulated(64_000, 64 << 30, 110))
                .events(false);
            match builder.start().await {
                Ok(kubelet) => break kubelet,
                Err(error) => {
                    lock(&self.model).trace(format_args!("{name}: {}", error_chain(&error)));
                }
            }
            env.sleep(RESTART_DELAY).await;
        };
        pending::<()>().await;
    }

    fn start_local_storage(&self, env: &Env, node: &str, mut client: Client) {
        if self.defect == Some(Defect::UnconfirmedRemoval) {
            client = defects::confirming_every_removal(client);
        }
        let informers = Informers::new(env.clone(), client);
        let directories = LocalDirectories::new(&informers, node, self.disks.join(node));

        let mut runner = Runner::new(env.clone());
        runner.add(directories, luthier::core::Options::default());
        runner.observe(self.observer(node));
        env.spawn("local storage", runner.run(Cancel::new()))
            .detach();
    }

    fn observer(&self, process: &str) -> Observer {
        let process = process.to_owned();
        let model = self.model.clone();
        Arc::new(move |reconciled| {
            let (name, key) = (reconciled.name, reconciled.key);
            match reconciled.outcome {
                ReconcileOutcome::Done => {}
                ReconcileOutcome::Panic(text) => {
                    lock(&model).fail(format!("{name} panicked: {text}"));
                }
                other => lock(&model).trace(format_args!("{process}/{name} {key:?}: {other:?}")),
            }
        })
    }
}

/// Returns a runtime in which Jobs' containers exit, one in five with an error, and all others run.
fn runtime(env: Env) -> Simulated {
    let rng = Mutex::new(env.rng("programs"));
    Simulated::new(env).with_programs(move |config| {
        let mut rng = lock(&rng);
        let stop_time = Duration::from_millis(rng.below(3_000));
        let program = Program::new().with_stop(Some((stop_time, 143)));
        if config.image.as_str().contains("batch") {
            let run_time = Duration::from_millis(rng.below(15_000));
            program.with_exit(run_time, i32::from(rng.below(5) == 0))
        } else {
            program
        }
    })
}
