//! The starts, kills and crashes of a process.

use super::{
    connection,
    ledger::{Ledger, Moment, OnExit, Outcome},
};
use crate::{
    TestCluster,
    cluster::WeakCluster,
    faults::Traffic,
    requests::Call,
    shared::{RESERVED_NAMES, Shared},
};
use futures::{FutureExt, future::BoxFuture};
use http::StatusCode;
use kube::Client;
use luthier_apiserver::Identity;
use luthier_env::{Cancel, CancelOnDrop, Env, Rng, lock};
use serde_json::Value;
use std::{
    future::pending,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex},
    time::Duration,
};

const RESTART_DELAY: Duration = Duration::from_secs(1);

/// A program, whose future yields the message of its error.
type Program =
    Box<dyn Fn(Arc<Instance>, Client) -> BoxFuture<'static, Option<String>> + Send + Sync>;

/// The owner of all instances of one process.
pub(super) struct Supervisor {
    pub(super) name: String,
    pub(super) ledger: Arc<Mutex<Ledger>>,
    pub(super) traffic: Arc<Traffic>,
    /// The client through the faults and the network, which instances reach by a connection.
    pub(super) client: Client,
    program: Program,
    pub(super) cluster: WeakCluster,
    pub(super) shared: Arc<Shared>,
    /// The node of the timers that restart the process.
    env: Env,
}

/// One life of a process, from a start to a kill.
pub(crate) struct Instance {
    pub(super) supervisor: Arc<Supervisor>,
    pub(super) env: Env,
    /// The stream from which the delays of its requests and watch events are drawn.
    pub(super) delays: Rng,
    pub(super) dead: Cancel,
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    pub(super) handshakes: super::tls::Handshakes,
    epoch: u64,
}

/// A write that is on its way to the API.
pub(crate) struct PendingWrite<'a> {
    instance: &'a Instance,
    number: usize,
    is_delete: bool,
    generates_name: bool,
    /// The store's revision before the write.
    revision: Option<u64>,
}

impl Supervisor {
    #[track_caller]
    pub(super) fn new(
        cluster: &TestCluster,
        name: &str,
        identity: Identity,
        program: Program,
    ) -> Arc<Self> {
        let shared = cluster.shared();
        let is_node = shared.plan.nodes.iter().any(|node| node.name == name);
        assert!(
            !is_node && !shared.is_master(name) && !RESERVED_NAMES.contains(&name),
            "the name {name:?} belongs to a part of the cluster: rename the process"
        );
        let traffic = cluster.faults().traffic().clone();
        let ledger = Arc::<Mutex<Ledger>>::default();
        {
            let mut state = traffic.lock();
            assert!(
                !state.processes.contains_key(name),
                "a process named {name:?} exists: restart it, or choose another name"
            );
            state.processes.insert(name.to_owned(), ledger.clone());
            state.is_verified = false;
            if let Some(point) = state.planned_crash.as_ref().filter(|p| p.process() == name) {
                lock(&ledger).arm(point.moment, point.number(), false);
            }
        }
        Arc::new(Self {
            name: name.to_owned(),
            ledger,
            traffic,
            client: cluster.client_as(name, identity),
            program,
            cluster: cluster.downgrade(),
            shared: shared.clone(),
            env: cluster.new_env(&format!("supervisor of {name}")),
        })
    }

    /// Starts an instance, unless one runs or the cluster is gone.
    pub(super) fn start(self: &Arc<Self>) {
        let epoch = lock(&self.ledger).epoch;
        self.start_in(epoch);
    }

    fn start_in(self: &Arc<Self>, epoch: u64) {
        let Some(cluster) = self.cluster.upgrade() else {
            return;
        };
        let instance = {
            let mut ledger = lock(&self.ledger);
            if ledger.epoch != epoch || ledger.running.is_some() {
                return;
            }
            ledger.epoch += 1;
            ledger.starts += 1;
            ledger.signals.clear();
            self.shared.transcribe_start(ledger.has_own_main);
            ledger.started_at = cluster.env().now().0;
            let name = format!("{} #{}", self.name, ledger.starts);
            let (env, delays) = self.shared.new_instance_env(&name, ledger.has_own_main);
            let dead = Cancel::new();
            ledger.running = Some((env.clone(), dead.clone()));
            Arc::new(Instance {
                supervisor: self.clone(),
                env,
                delays,
                dead,
                #[cfg(all(target_os = "linux", target_env = "gnu"))]
                handshakes: super::tls::Handshakes::default(),
                epoch: ledger.epoch,
            })
        };
        self.traffic.note(format!("{} starts", self.name));
        let env = instance.env.clone();
        env.spawn(self.name.clone(), instance.run()).detach();
    }

    pub(super) fn kill(&self) {
        self.kill_in(None);
    }

    /// Kills the running instance, if it is that of `epoch`, and returns the new epoch.
    fn kill_in(&self, epoch: Option<u64>) -> Option<u64> {
        let (running, next) = {
            let mut ledger = lock(&self.ledger);
            if epoch.is_some_and(|epoch| epoch != ledger.epoch) {
                return None;
            }
            ledger.epoch += 1;
            ledger.panic = None;
            (ledger.running.take(), ledger.epoch)
        };
        if let Some((env, dead)) = running {
            env.kill();
            dead.cancel();
        }
        Some(next)
    }

    pub(super) fn set_partitioned(&self, is_partitioned: bool) {
        match self.cluster.upgrade() {
            Some(cluster) if is_partitioned => cluster.partition(&self.name),
            Some(cluster) => cluster.heal(&self.name),
            None => {}
        }
    }
}

impl Instance {
    /// Creates an instance with the test's own client. It is no process of the cluster, and lives
    /// as long as that does.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    pub(super) fn of_scenario(cluster: &TestCluster, name: &str) -> Arc<Self> {
        let env = cluster.new_env(name);
        let supervisor = Supervisor {
            name: name.to_owned(),
            ledger: Arc::default(),
            traffic: cluster.faults().traffic().clone(),
            client: cluster.client(),
            program: Box::new(|_, _| pending().boxed()),
            cluster: cluster.downgrade(),
            shared: cluster.shared().clone(),
            env: env.clone(),
        };
        Arc::new(Self {
            supervisor: Arc::new(supervisor),
            delays: env.rng("connection"),
            env,
            dead: Cancel::new(),
            handshakes: super::tls::Handshakes::default(),
            epoch: 0,
        })
    }

    async fn run(self: Arc<Self>) {
        // Stopping the cluster kills only the Env.
        let _cut = CancelOnDrop(self.dead.clone());
        let supervisor = &self.supervisor;
        let client = connection::open(self.clone());
        let program = async { (supervisor.program)(self.clone(), client).await };
        let result = AssertUnwindSafe(program).catch_unwind().await;
        let (name, on_exit) = (&supervisor.name, lock(&supervisor.ledger).on_exit);
        let is_failed_main = matches!(result, Ok(Some(_))) && lock(&supervisor.ledger).has_own_main;
        let report = match (result, on_exit) {
            (Ok(_), OnExit::Restart) => return self.crash(),
            (Ok(None), OnExit::Allow) => None,
            (Ok(None), OnExit::Fail) => Some(format!(
                "the process {name:?} ended. If it should, call `allow_exit` or `restart_on_exit`"
            )),
            (Ok(Some(error)), _) => Some(format!(
                "the process {name:?} failed: {error}\nIf it should be restarted, as a pod would \
                 be, call `restart_on_exit`"
            )),
            (Err(_), _) => Some(format!("the process {name:?} panicked")),
        };
        if supervisor.kill_in(Some(self.epoch)).is_some()
            && !supervisor.shared.stopped.is_cancelled()
            && let Some(report) = report
        {
            supervisor.traffic.report_exit(report, is_failed_main);
        }
    }

    pub(crate) fn is_alive(&self) -> bool {
        !self.dead.is_cancelled()
    }

    /// Kills this instance, and starts the next one after a delay.
    pub(crate) fn crash(&self) {
        let supervisor = self.supervisor.clone();
        let Some(epoch) = supervisor.kill_in(Some(self.epoch)) else {
            return;
        };
        supervisor
            .traffic
            .note(format!("{} is down", supervisor.name));
        let delay = supervisor.env.sleep(RESTART_DELAY);
        lock(&supervisor.ledger).restart_epoch = Some(epoch);
        let restart = async move {
            delay.await;
            supervisor.start_in(epoch);
        };
        self.supervisor.env.spawn("restart", restart).detach();
    }

    /// Records a write. Never returns if the process crashes before it.
    pub(crate) async fn begin_write(&self, call: &Call) -> PendingWrite<'_> {
        let number = lock(&self.supervisor.ledger).send(call);
        self.crash_if_due(Moment::Before).await;
        let status = self.supervisor.shared.store.status().await;
        PendingWrite {
            instance: self,
            number,
            is_delete: call.info.verb == "delete",
            generates_name: call.generates_name(),
            revision: status.ok().map(|status| status.revision.0),
        }
    }

    async fn crash_if_due(&self, moment: Moment) {
        if lock(&self.supervisor.ledger).take_crash(moment) {
            self.crash();
            pending::<()>().await;
        }
    }
}

impl PendingWrite<'_> {
    /// Records the response. Never returns if the process crashes after this write.
    pub(crate) async fn finish(self, status: StatusCode, object: &Value) {
        let ledger = &self.instance.supervisor.ledger;
        if !status.is_success() {
            return lock(ledger).set_outcome(self.number, Outcome::Rejected(status.as_u16()));
        }
        lock(ledger).accept(self.number, self.has_changed(object));
        if let Some(name) = object["metadata"]["name"].as_str()
            && self.generates_name
        {
            lock(ledger).add_generated_name(name);
        }
        self.instance.crash_if_due(Moment::After).await;
    }

    /// Returns whether the write changed anything. If in doubt, it did.
    fn has_changed(&self, object: &Value) -> bool {
        let version = object["metadata"]["resourceVersion"].as_str();
        let version = version.and_then(|version| version.parse::<u64>().ok());
        let is_list = object["kind"]
            .as_str()
            .is_some_and(|kind| kind.ends_with("List"));
        match (object["items"].as_array(), version, self.revision) {
            (Some(deleted), ..) if is_list => !deleted.is_empty(),
            (_, Some(version), Some(before)) if !self.is_delete => version > before,
            _ => true,
        }
    }
}
