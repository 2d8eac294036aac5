//! The loss of the store, the operator's mistakes after it, and the restore of a snapshot.

use crate::{
    cluster::Cluster,
    defects::Defect,
    injection::Injector,
    lock,
    model::{Checkpoint, Model, SharedModel},
    random::pick,
};
use luthier::{
    apiserver::timelines,
    env::{Env, MonotonicTime},
    runtime::{ContainerId, ContainerRuntime, Simulated},
    store::State,
};
use std::time::Duration;

/// The `--bump-revision` of the manual.
const BUMP_REVISIONS: u64 = 1_000_000_000;
/// Virtual time passes only when no task can run, so after this the model has read earlier writes.
const INSTANT: Duration = Duration::from_millis(1);

/// The store on which the servers run between the loss and the restore.
#[derive(Copy, Clone, Debug)]
enum Substitute {
    /// The servers stay down.
    Nothing,
    /// A second cluster at the addresses of the first.
    Empty,
    /// The snapshot's data without a restore, as after the rollback of a disk.
    OldCopy,
}

/// The content of a store, and the model that belongs to it.
#[derive(Clone)]
struct Snapshot {
    state: State,
    model: Checkpoint,
}

/// A container that ran when the store was lost.
struct Survivor {
    /// A reboot gives the node another runtime, and leaves this one as it is.
    runtime: Simulated,
    pod_uid: String,
    id: ContainerId,
}

pub(crate) struct Disaster<'a> {
    pub(crate) env: &'a Env,
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) injector: &'a mut Injector,
    pub(crate) model: &'a SharedModel,
    pub(crate) defect: Option<Defect>,
}

impl Disaster<'_> {
    /// Takes a snapshot, loses the store and restores it before `end`. Other faults go on.
    pub(crate) async fn run(mut self, end: MonotonicTime) {
        let mut rng = self.env.rng("disaster");
        let start = self.env.now();
        let mut moment = |from: f64| start + (end - start).mul_f64(from + rng.unit() * 0.3);
        let saved_at = moment(0.0);
        let lost_at = moment(0.3);
        let restored_at = moment(0.7);

        self.injector.inject_until(self.cluster, saved_at).await;
        let mut snapshot = self.save().await;
        self.injector.inject_until(self.cluster, lost_at).await;

        let substitutes = [Substitute::Nothing, Substitute::Empty, Substitute::OldCopy];
        let substitute = *pick(&mut rng, &substitutes);
        lock(self.model).trace(format_args!("FAULT loss of the store, then {substitute:?}"));
        self.stop_masters().await;
        match substitute {
            Substitute::Nothing => self.env.sleep_until(restored_at).await,
            Substitute::OldCopy => self.run_on(snapshot.clone(), restored_at).await,
            Substitute::Empty => {
                let empty = Snapshot {
                    state: State::new(),
                    model: Checkpoint::default(),
                };
                self.run_on(empty, restored_at).await;
            }
        }

        let is_bumped = self.defect != Some(Defect::UnbumpedRestore);
        lock(self.model).trace(format_args!("FAULT restore (bumped: {is_bumped})"));
        if is_bumped {
            snapshot.state.skip(BUMP_REVISIONS);
        }
        self.install(snapshot).await;
        let store = self.cluster.store();
        let begun = timelines::begin_after_restore(self.env, &*store).await;
        begun.expect("the store is in memory");
        self.cluster.start_masters();
    }

    /// Takes a snapshot at the next instant without a write, when the model agrees with the store.
    async fn save(&self) -> Snapshot {
        let store = self.cluster.store();
        loop {
            let state = store.machine().state();
            self.env.sleep(INSTANT).await;
            if state.status().revision == store.machine().status().revision {
                let model = lock(self.model);
                model.trace(format_args!("SNAPSHOT"));
                return Snapshot {
                    state,
                    model: model.checkpoint(),
                };
            }
        }
    }

    async fn stop_masters(&mut self) {
        self.cluster.stop_masters();
        self.env.sleep(INSTANT).await;
    }

    async fn install(&mut self, snapshot: Snapshot) {
        self.cluster.replace_store(snapshot.state);
        Model::rewind(self.model, snapshot.model, &*self.cluster.store()).await;
    }

    /// Runs the servers on the wrong store until `end`. No agent may stop a pod that it lacks.
    async fn run_on(&mut self, wrong: Snapshot, end: MonotonicTime) {
        let mut survivors = self.survivors().await;
        self.install(wrong).await;
        survivors.retain(|one| !lock(self.model).objects().0.contains_key(&one.pod_uid));

        self.cluster.start_masters();
        self.injector.inject_until(self.cluster, end).await;
        self.stop_masters().await;

        for Survivor {
            runtime,
            pod_uid,
            id,
        } in survivors
        {
            if !running(&runtime, &pod_uid).await.contains(&id) {
                let violation = format!("pod {pod_uid:.6} was stopped for a store that lost it");
                lock(self.model).fail(violation);
            }
        }
    }

    /// Returns the containers that have no reason to end.
    async fn survivors(&self) -> Vec<Survivor> {
        let uids: Vec<String> = lock(self.model)
            .objects()
            .iter()
            .filter(|pod| pod.is_active_pod() && pod.spec["restartPolicy"] == "Always")
            .map(|pod| pod.metadata.uid.clone())
            .collect();

        let mut survivors = vec![];
        for runtime in self.cluster.runtimes() {
            for uid in &uids {
                let ids = running(runtime, uid).await.into_iter();
                survivors.extend(ids.map(|id| Survivor {
                    runtime: runtime.clone(),
                    pod_uid: uid.clone(),
                    id,
                }));
            }
        }
        survivors
    }
}

async fn running(runtime: &Simulated, pod_uid: &str) -> Vec<ContainerId> {
    let pod = runtime
        .view(pod_uid)
        .await
        .expect("the runtime is in memory");
    let containers = pod.containers.into_iter();
    containers
        .filter(|container| container.state.is_running())
        .map(|container| container.id)
        .collect()
}
