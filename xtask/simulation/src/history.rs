//! One history: actions under faults, convergence, teardown, and convergence again.

use crate::{
    cluster::Cluster,
    convergence, injection, lock,
    model::{Model, SharedModel},
    random::pick,
    user::User,
};
use luthier::{
    env::Env,
    sim::{self, Sim},
    store::{MemoryStore, Store},
};
use std::{fmt, sync::Arc, time::Duration};

/// The lengths, one for each history, of the phase in which the user acts and faults are injected.
const CHAOS_SECONDS: [u64; 3] = [30, 45, 90];
/// A converged cluster must send no write for this long, Leases and heartbeats aside.
const QUIET_DURATION: Duration = Duration::from_secs(45);
/// Covers the longest backoff of a Job's pods and the idle limit of a watch.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// Counts of what one or more histories did.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) histories: u64,
    pub(crate) actions: u64,
    pub(crate) faults: u64,
    /// Objects that the garbage collector deleted.
    pub(crate) collected: u64,
    pub(crate) revisions: u64,
    pub(crate) virtual_time: Duration,
    /// Hash of the final store.
    pub(crate) digest: u64,
}

impl Summary {
    pub(crate) fn add(&mut self, other: &Self) {
        self.histories += other.histories;
        self.actions += other.actions;
        self.faults += other.faults;
        self.collected += other.collected;
        self.revisions += other.revisions;
        self.virtual_time += other.virtual_time;
        self.digest ^= other.digest;
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} passed, with {} actions, {} faults, {} objects collected and {} revisions \
             in {} virtual minutes; digest {:016x}",
            self.histories,
            self.actions,
            self.faults,
            self.collected,
            self.revisions,
            self.virtual_time.as_secs() / 60,
            self.digest,
        )
    }
}

/// The first violated invariant of a history.
#[derive(Debug)]
pub(crate) struct Failure {
    seed: u64,
    violation: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}: {}", self.seed, self.violation)
    }
}

/// Runs the history of `seed`. With `traced`, prints each action, fault and write.
pub(crate) fn run(seed: u64, traced: bool) -> Result<Summary, Failure> {
    let (result, panic) =
        sim::run_reporting_panics(seed, async move |world| history(world, traced).await);
    let result = panic.map_or(result, Err);
    result.map_err(|violation| Failure { seed, violation })
}

async fn history(world: Sim, traced: bool) -> Result<Summary, String> {
    let env = world.env.clone();
    let started = env.now();
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new(&env.node("store", None)));
    let model = Model::follow(&env, &*store, traced).await;
    let mut cluster = Cluster::start(&world, store.clone(), model.clone());
    let mut user = User::new(&env, cluster.admin(), model.clone());
    user.prepare().await;

    let end = env.now() + Duration::from_secs(*pick(&mut env.rng("length"), &CHAOS_SECONDS));
    let acting = user.act_until(end);
    let injecting = injection::inject_until(&env, &mut cluster, &model, end);
    let (actions, faults) = futures::join!(acting, injecting);
    converge(&env, &mut user, &model).await?;

    // Every change of a retention policy has now had time to reach the claims.
    lock(&model).settle_retention();
    user.delete_everything().await;
    converge(&env, &mut user, &model).await?;

    let digest = sim::digest(&*store).await.map_err(|e| e.to_string())?;
    cluster.kill();
    let model = lock(&model);
    Ok(Summary {
        histories: 1,
        actions,
        faults,
        collected: model.collected(),
        revisions: model.revision(),
        virtual_time: env.now() - started,
        digest,
    })
}

/// Waits until the cluster is in its desired state and has stopped writing.
async fn converge(env: &Env, user: &mut User, model: &SharedModel) -> Result<(), String> {
    let deadline = env.now() + CONVERGENCE_TIMEOUT;
    loop {
        user.provision_volumes().await;
        env.sleep(Duration::from_secs(3)).await;
        let model = lock(model);
        if let Some(violation) = model.violation() {
            return Err(violation);
        }
        let (written_at, write) = model.last_write();
        let pending = convergence::pending_work(&model);
        if pending.is_none() && env.now() - written_at >= QUIET_DURATION {
            return Ok(());
        }
        if env.now() >= deadline {
            return Err(match pending {
                Some(pending) => format!("no convergence: {pending}"),
                None => format!("the converged cluster keeps writing: {write}"),
            });
        }
    }
}
