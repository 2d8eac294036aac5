//! Long backlogs on many hosts, whose bindings are decided ahead of their writes.

use super::*;
use luthier_store::{Store, StoreWrapper, Txn, TxnResponse, WrappedStore};

const HOSTS: usize = 500;
const JOBS_PER_HOST: usize = 10;
const JOBS: usize = HOSTS * JOBS_PER_HOST;
/// The number of bindings after which the last plan has begun, and has several rounds left.
const MIDWAY: usize = 2_000;
/// The round that is under way, and the one that was begun before the change was delivered.
const TWO_ROUNDS: usize = 1_024;

/// A store whose transactions take a millisecond, so that something can happen between two rounds.
#[derive(Debug)]
struct Slow(Env, MemoryStore);

#[async_trait]
impl StoreWrapper for Slow {
    fn inner(&self) -> &dyn Store {
        &self.1
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        self.0.sleep(Duration::from_millis(1)).await;
        self.1.txn(txn).await
    }
}

/// Returns a pool that has bound `MIDWAY` of as many jobs as fill its hosts.
async fn midway() -> Pool {
    let env = Env::simulated(1);
    let store = Arc::new(WrappedStore(Slow(env.clone(), MemoryStore::new(&env))));
    let pool = Pool {
        jobs: Mirror::start(&env, store.clone(), "jobs/"),
        hosts: Mirror::start(&env, store, "hosts/"),
        attempts: Arc::default(),
        hints: Arc::default(),
        env,
    };
    for number in 0..HOSTS {
        let name = format!("{number:03}");
        pool.add_host(&name, "jobs", CAPACITY).await;
    }
    for number in 0..JOBS {
        let name = format!("{number:04}");
        pool.jobs.create(&name, &tenth()).await.unwrap();
    }

    let bindings = pool.jobs.subscribe().filter(|change| {
        std::future::ready(matches!(change, Delta::Upsert { new, .. } if new.host.is_some()))
    });
    let scheduler = Counting(
        plugins::kubernetes(),
        pool.attempts.clone(),
        pool.hints.clone(),
    );
    let scheduling = SchedulingLoop::new(scheduler, pool.jobs.clone(), pool.hosts.clone());
    let mut runner = Runner::new(pool.env.clone());
    runner.add(scheduling, Options::default());
    pool.env.spawn("loops", runner.run(Cancel::new())).detach();
    bindings.take(MIDWAY).count().await;
    pool
}

fn tenth() -> Job {
    let share = CAPACITY / JOBS_PER_HOST as i64;
    job(share, share)
}

/// Lets the loop finish, and returns the bound jobs in the order of their bindings.
async fn outcome(pool: &Pool) -> Vec<Arc<Record<Job>>> {
    pool.env.sleep(Duration::from_millis(500)).await;
    let mut bound = pool.jobs.list();
    bound.retain(|job| job.host.is_some());
    bound.sort_by_key(|job| job.revision());

    let mut loads = BTreeMap::<_, i64>::new();
    for job in &bound {
        *loads.entry(&job.host).or_default() += job.cpu;
    }
    assert!(loads.values().all(|load| *load <= CAPACITY));
    bound
}

fn bound_after(bound: &[Arc<Record<Job>>], revision: Revision) -> &[Arc<Record<Job>>] {
    &bound[bound.partition_point(|job| job.revision() <= revision)..]
}

#[tokio::test(start_paused = true)]
async fn long_backlog_is_written_host_by_host() {
    let bound = outcome(&midway().await).await;
    assert_eq!(bound.len(), JOBS);
    let visits = bound[MIDWAY..].chunk_by(|one, next| one.host == next.host);
    assert!(visits.count() < HOSTS + HOSTS / 10);
}

#[tokio::test(start_paused = true)]
async fn urgent_job_overtakes_unsent_bindings_and_takes_their_room_without_a_victim() {
    let pool = midway().await;
    let urgent = Job {
        priority: 1,
        ..tenth()
    };
    let created = pool.jobs.create("urgent", &urgent).await.unwrap().unwrap();

    let bound = outcome(&pool).await;
    let later = bound_after(&bound, created);
    let overtaken_by = later.iter().position(|job| job.name() == "urgent").unwrap();
    assert!(overtaken_by <= TWO_ROUNDS && later.len() > 2 * TWO_ROUNDS);
    assert_eq!(bound.len(), JOBS);
    assert!(pool.jobs.list().iter().all(|job| job.left.is_none()));
}

#[tokio::test(start_paused = true)]
async fn older_job_that_is_pending_again_overtakes_unsent_bindings() {
    let pool = midway().await;
    let oldest = pool.jobs.get("0000").unwrap();
    let unbound = pool.jobs.update(&oldest, &tenth()).await.unwrap().unwrap();

    let bound = outcome(&pool).await;
    let later = bound_after(&bound, unbound);
    assert!(later.iter().position(|job| job.name() == "0000").unwrap() <= TWO_ROUNDS);
    assert_eq!(bound.len(), JOBS);
}

#[tokio::test(start_paused = true)]
async fn host_that_closes_gets_none_of_its_unsent_bindings() {
    let pool = midway().await;
    let last = pool.hosts.list().pop().unwrap();
    let other = Machine("other".to_owned(), CAPACITY);
    let closed = pool.hosts.update(&last, &other).await.unwrap().unwrap();

    let bound = outcome(&pool).await;
    let is_there = |job: &&Arc<Record<Job>>| job.host() == Some(last.name());
    assert_eq!(
        bound_after(&bound, closed).iter().filter(is_there).count(),
        0
    );
    let kept = bound.iter().filter(is_there).count();
    assert!(kept < JOBS_PER_HOST);
    assert_eq!(bound.len(), JOBS - JOBS_PER_HOST + kept);
}

#[tokio::test(start_paused = true)]
async fn job_that_changes_before_its_binding_is_sent_is_placed_as_it_now_is() {
    let pool = midway().await;
    let mut waiting = pool.jobs.list();
    waiting.retain(|job| job.host.is_none());
    let halves = waiting.iter().rev().take(40);
    let half = job(CAPACITY / 2, 1);
    let updates = halves.map(|job| pool.jobs.update(job, &half));
    let updated = join_all(updates).await.into_iter().flatten().flatten();
    assert!(updated.count() > 20);

    // `outcome` checks the loads.
    assert!(outcome(&pool).await.len() >= JOBS - 40);
}

#[tokio::test(start_paused = true)]
async fn job_that_is_created_on_a_host_takes_the_room_of_its_unsent_bindings() {
    let pool = midway().await;
    let last = pool.hosts.list().pop().unwrap();
    let placed = Job {
        host: Some(last.name().to_owned()),
        ..tenth()
    };
    pool.jobs.create("placed", &placed).await.unwrap();
    assert_eq!(outcome(&pool).await.len(), JOBS);
}

#[tokio::test(start_paused = true)]
async fn steady_urgent_jobs_waste_few_decisions() {
    let pool = midway().await;
    let urgent = Job {
        priority: 1,
        ..job(0, 0)
    };
    for number in 0..100 {
        pool.jobs
            .create(&format!("urgent-{number}"), &urgent)
            .await
            .unwrap();
    }
    assert_eq!(outcome(&pool).await.len(), JOBS + 100);
    let attempts = pool.attempts.load(Relaxed);
    assert!(attempts < 2 * JOBS, "{attempts}");
}
