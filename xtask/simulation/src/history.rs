//! One history: actions under faults, convergence, teardown, and convergence again.

use crate::{
    cluster::Cluster,
    convergence,
    defects::Defect,
    disaster::Disaster,
    injection::Injector,
    lock,
    model::{Model, SharedModel},
    random::pick,
    user::User,
};
use luthier::{
    env::Env,
    sim::{self, Sim},
    store::{KeyRange, MemoryStore, RangeRequest, Store},
};
use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::Path,
    sync::Arc,
    time::Duration,
};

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
    pub(crate) restores: u64,
    /// Local volumes that were bound.
    pub(crate) volumes: u64,
    pub(crate) removed_volumes: u64,
    pub(crate) writes: u64,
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
        self.restores += other.restores;
        self.volumes += other.volumes;
        self.removed_volumes += other.removed_volumes;
        self.writes += other.writes;
        self.virtual_time += other.virtual_time;
        self.digest ^= other.digest;
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} passed, with {} actions, {} faults, {} objects collected, {} restores, \
             {} local volumes ({} removed) and {} writes in {} virtual minutes; digest {:016x}",
            self.histories,
            self.actions,
            self.faults,
            self.collected,
            self.restores,
            self.volumes,
            self.removed_volumes,
            self.writes,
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

#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Settings {
    /// Whether each action, fault and write is printed.
    pub(crate) traced: bool,
    pub(crate) defect: Option<Defect>,
}

/// Runs the history of `seed`.
pub(crate) fn run(seed: u64, settings: Settings) -> Result<Summary, Failure> {
    let failure = |violation| Failure { seed, violation };
    let no_disks = |e: io::Error| failure(format!("cannot create a temporary directory: {e}"));
    let temporary = tempfile::tempdir().map_err(no_disks)?;
    let disks = temporary.path().canonicalize().map_err(no_disks)?;

    let (result, panic) = sim::run_reporting_panics(seed, async move |world| {
        history(world, settings, &disks).await
    });
    panic.map_or(result, Err).map_err(failure)
}

async fn history(world: Sim, settings: Settings, disks: &Path) -> Result<Summary, String> {
    let env = world.env.clone();
    let started = env.now();
    let store = Arc::new(MemoryStore::new(&env.node("store", None)));
    let model = Model::follow(&env, &*store, settings.traced).await;
    let mut cluster = Cluster::start(&world, store, model.clone(), disks, settings.defect);
    let mut user = User::new(&env, cluster.admin(), model.clone());
    user.prepare().await;

    let end = env.now() + Duration::from_secs(*pick(&mut env.rng("length"), &CHAOS_SECONDS));
    let acting = user.act_until(end);
    let mut injector = Injector::new(&env, model.clone(), end);
    let loses_store = env.rng("loss").below(3) == 0;
    let injecting = async {
        if loses_store {
            let disaster = Disaster {
                env: &env,
                cluster: &mut cluster,
                injector: &mut injector,
                model: &model,
                defect: settings.defect,
            };
            disaster.run(end).await;
        }
        injector.inject_until(&mut cluster, end).await;
    };
    let (actions, ()) = futures::join!(acting, injecting);
    converge(&env, &mut user, &model).await?;

    // Every change of a retention policy has now had time to reach the claims.
    lock(&model).settle_retention();
    user.delete_everything().await;
    converge(&env, &mut user, &model).await?;

    let digest = digest(&*cluster.store(), disks).await?;
    cluster.kill();
    let model = lock(&model);
    Ok(Summary {
        histories: 1,
        actions,
        faults: injector.count(),
        collected: model.collected(),
        restores: loses_store.into(),
        volumes: model.volumes().bound(),
        removed_volumes: model.volumes().removed(),
        writes: model.writes(),
        virtual_time: env.now() - started,
        digest,
    })
}

/// Hashes the store without the name of the temporary directory, which the seed does not determine.
async fn digest(store: &dyn Store, disks: &Path) -> Result<u64, String> {
    let all = store.range(RangeRequest::new(KeyRange::all())).await;
    let all = all.map_err(|e| e.to_string())?;

    let mut hasher = DefaultHasher::new();
    for kv in &all.kvs {
        let value = String::from_utf8_lossy(&kv.value).replace(&*disks.to_string_lossy(), "");
        (&kv.key, value, kv.modified.0, kv.version).hash(&mut hasher);
    }
    Ok(hasher.finish())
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
