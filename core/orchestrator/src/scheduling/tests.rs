//! The order and the cost of long backlogs.

#[cfg(feature = "fleet")]
mod claims;
mod crowds;
#[cfg(feature = "fleet")]
mod preemptors;
#[cfg(feature = "fleet")]
mod rest;
#[cfg(feature = "fleet")]
mod trades;

use super::*;
#[cfg(feature = "fleet")]
use luthier_core::MemoryCache;
use luthier_core::{Options, Runner};
use luthier_env::Cancel;
use luthier_sched::Resources;
use luthier_sched::{
    AffinityTerm, Decision, Event, Explanation, Framework, NodeSelector, NodeTerm, Operator,
    PodSelector, Rejection, Requirement, Snapshot, plugins,
};
use luthier_store::MemoryStore;
use serde::Deserialize;
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

const CAPACITY: i64 = 10_000;
/// A loop that spins would stop the paused clock, so further attempts fail and back off.
const MAX_ATTEMPTS: usize = 20_000;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Job {
    cpu: i64,
    memory: i64,
    priority: i32,
    never_preempts: bool,
    label: String,
    /// The pool of hosts, unless it is `jobs`.
    pool: Option<String>,
    /// Whether its selector also excludes a pool that is named like its label.
    has_own_selector: bool,
    /// The label of the jobs with which it shares no pool.
    apart_from: Option<String>,
    host: Option<String>,
    /// The host that it has last left.
    left: Option<String>,
    /// Whether its run there fails to stop.
    is_stuck: bool,
    /// The CPU that it is to have instead, on its host.
    resized: Option<i64>,
    /// The hosts that could not start it.
    avoided: Vec<String>,
    queue: Option<String>,
    /// The name of its gang, which has two members.
    gang: Option<String>,
}

impl Workload for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        let pool = self.pool.as_deref().unwrap_or("jobs");
        let mut requirements = vec![Requirement::new("pool", Operator::In, [pool])];
        if self.has_own_selector {
            requirements.push(Requirement::new("pool", Operator::NotIn, [&*self.label]));
        }
        let pod = match self.apart_from.as_deref() {
            Some(label) => pod.with_anti_affinity(AffinityTerm::new(
                "pool",
                "default",
                PodSelector::label("label", label),
            )),
            None => pod,
        };
        pod.with_requests(Resources::new(self.cpu, self.memory))
            .with_priority(self.priority)
            .with_never_preempt(self.never_preempts)
            .with_label("label", &*self.label)
            .with_selector(NodeSelector::any([NodeTerm::labels(requirements)]))
    }

    fn host(&self) -> Option<&str> {
        self.host.as_deref()
    }

    fn set_host(&mut self, host: Option<String>) {
        self.cpu = self.resized.take().unwrap_or(self.cpu);
        if self.host != host {
            let before = std::mem::replace(&mut self.host, host);
            self.left = before.or(self.left.take());
        }
    }
}

/// A pool and a capacity.
#[derive(Serialize, Deserialize)]
struct Machine(String, i64);

impl Host for Machine {
    fn describe(&self, node: NodeInfo) -> NodeInfo {
        let name = node.name.clone();
        node.with_label("pool", &*self.0)
            .with_label("host", &*name)
            .with_allocatable(Resources::new(self.1, self.1))
    }
}

/// A scheduler with the numbers of its attempts and of its hints.
#[derive(Debug)]
struct Counting(Framework, Arc<AtomicUsize>, Arc<AtomicUsize>);

impl Scheduler for Counting {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        assert!(self.1.fetch_add(1, Relaxed) < MAX_ATTEMPTS);
        self.0.schedule(pods, cluster)
    }

    fn may_help(&self, pod: &PodInfo, why: &Rejection, event: &Event) -> bool {
        self.2.fetch_add(1, Relaxed);
        self.0.may_help(pod, why, event)
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        self.0.explain(pod, cluster)
    }
}

struct Pool {
    env: Env,
    jobs: Mirror<Job>,
    hosts: Mirror<Machine>,
    attempts: Arc<AtomicUsize>,
    hints: Arc<AtomicUsize>,
    #[cfg(feature = "fleet")]
    restraints: Arc<MemoryCache<String, Restraint>>,
}

impl Pool {
    /// Starts with one host for `jobs`, and an empty one that they may not use.
    async fn start(jobs: &[Job]) -> Self {
        Self::start_with(jobs, |_| {}).await
    }

    async fn start_with(jobs: &[Job], configure: impl FnOnce(&mut Planner<Job>)) -> Self {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let job_mirror = Mirror::start(&env, store.clone(), "jobs/");
        let hosts = Mirror::start(&env, store, "hosts/");
        let attempts = Arc::<AtomicUsize>::default();
        let hints = Arc::<AtomicUsize>::default();
        let scheduler = Counting(plugins::kubernetes(), attempts.clone(), hints.clone());
        let scheduling = SchedulingLoop::new(scheduler, job_mirror.clone(), hosts.clone());
        let pool = Self {
            env,
            jobs: job_mirror,
            hosts,
            attempts,
            hints,
            #[cfg(feature = "fleet")]
            restraints: Arc::new(MemoryCache::synced()),
        };
        #[cfg(feature = "fleet")]
        let scheduling = scheduling.restrained(pool.restraints.subscribe());
        pool.add_host("usable", "jobs", CAPACITY).await;
        pool.add_host("foreign", "other", CAPACITY).await;
        for (number, job) in jobs.iter().enumerate() {
            pool.jobs
                .create(&format!("{number:04}"), job)
                .await
                .unwrap();
        }

        configure(&mut lock(&scheduling.state).planner);
        let mut runner = Runner::new(pool.env.clone());
        runner.add(scheduling, Options::default());
        pool.env.spawn("loops", runner.run(Cancel::new())).detach();
        pool.bound().await;
        pool.attempts.store(0, Relaxed);
        pool
    }

    async fn add_host(&self, name: &str, pool: &str, capacity: i64) {
        self.hosts
            .create(name, &Machine(pool.to_owned(), capacity))
            .await
            .unwrap();
    }

    async fn remove_host(&self, name: &str) {
        let host = self.hosts.get(name).unwrap();
        self.hosts.delete(&host).await.unwrap();
    }

    #[cfg(feature = "fleet")]
    async fn resize_host(&self, name: &str, capacity: i64) {
        let seen = self.hosts.get(name).unwrap();
        let machine = Machine(seen.0.clone(), capacity);
        self.hosts.update(&seen, &machine).await.unwrap();
    }

    #[cfg(feature = "fleet")]
    fn restrain(&self, host: &str, takes_trial: bool) {
        let host = host.to_owned();
        self.restraints
            .put(host.clone(), Restraint { host, takes_trial });
    }

    #[cfg(feature = "fleet")]
    async fn edit(&self, number: usize, change: impl FnOnce(&mut Job)) {
        let seen = self.jobs.get(&format!("{number:04}")).unwrap();
        let mut job = seen.value().clone();
        change(&mut job);
        self.jobs.update(&seen, &job).await.unwrap();
    }

    async fn delete(&self, number: usize) {
        let job = self.jobs.get(&format!("{number:04}")).unwrap();
        self.jobs.delete(&job).await.unwrap();
    }

    /// Lets the loop act, though not sweep, and returns the numbers of the bound jobs.
    async fn bound(&self) -> Vec<usize> {
        self.env.sleep(Duration::from_millis(20)).await;
        let bound = self
            .jobs
            .list()
            .into_iter()
            .filter(|job| job.host.is_some());
        bound.map(|job| job.name().parse().unwrap()).collect()
    }
}

fn job(cpu: i64, memory: i64) -> Job {
    Job {
        cpu,
        memory,
        ..Job::default()
    }
}

#[tokio::test(start_paused = true)]
async fn unique_jobs_fill_freed_room_by_age_in_few_attempts() {
    const ROUNDS: usize = 100;
    let mut rng = Env::simulated(1).rng("sizes");
    let mut size = || 1 + rng.below(6_000) as i64;
    let random = Vec::from_iter((0..1_200).map(|_| job(size(), size())));
    let falling = Vec::from_iter((0..1_200).map(|n| job(6_000 - 4 * n, 1)));
    let labelled = Vec::from_iter((0..1_200).map(|n| Job {
        label: n.to_string(),
        ..job(size(), 1)
    }));

    for (jobs, most_attempts) in [(random, 20), (falling, 20), (labelled, 60)] {
        let pool = Pool::start(&jobs).await;
        let mut waiting = Vec::from_iter(0..jobs.len());
        let mut expected = vec![];
        for _ in 0..ROUNDS {
            waiting.retain(|number| {
                let together = || expected.iter().chain([number]).map(|n: &usize| &jobs[*n]);
                let fits = together().map(|job| job.cpu).sum::<i64>() <= CAPACITY
                    && together().map(|job| job.memory).sum::<i64>() <= CAPACITY;
                expected.extend(fits.then_some(*number));
                !fits
            });
            let mut sorted = expected.clone();
            sorted.sort_unstable();
            assert_eq!(pool.bound().await, sorted);
            pool.delete(expected.remove(0)).await;
        }
        let attempts = pool.attempts.load(Relaxed) / ROUNDS;
        assert!(attempts < most_attempts, "{attempts}");
    }
}

#[tokio::test(start_paused = true)]
async fn small_host_gets_the_small_job_behind_large_ones() {
    let mut jobs = vec![job(CAPACITY, 1); 50];
    jobs.push(job(10, 1));
    let pool = Pool::start(&jobs).await;

    pool.add_host("small", "jobs", 10).await;
    assert_eq!(pool.bound().await, [0, 50]);
}

#[tokio::test(start_paused = true)]
async fn job_behind_larger_ones_preempts_as_soon_as_that_is_enough() {
    let urgent = |cpu| Job {
        priority: 1,
        ..job(cpu, 1)
    };
    let mut jobs = vec![urgent(6_000), job(4_000, 1)];
    jobs.extend(vec![urgent(2 * CAPACITY); 50]);
    jobs.push(urgent(8_000));
    let pool = Pool::start(&jobs).await;
    assert_eq!(pool.bound().await, [0, 1]);

    pool.delete(0).await;
    assert_eq!(pool.bound().await, [52]);
}

#[tokio::test(start_paused = true)]
async fn sweeps_try_a_long_backlog_once_and_in_parts() {
    let pool = Pool::start(&vec![job(CAPACITY, 1); 2_500]).await;
    pool.delete(0).await;

    pool.env.sleep(Duration::from_secs(15)).await;
    assert!((1_000..1_100).contains(&pool.attempts.load(Relaxed)));
    pool.env.sleep(Duration::from_secs(200)).await;
    assert!((2_498..2_600).contains(&pool.attempts.load(Relaxed)));
}

#[tokio::test(start_paused = true)]
async fn freed_room_concerns_only_the_selectors_that_match_its_host() {
    const HOSTS: usize = 100;
    let pinned = |number: usize| Job {
        pool: Some((number % HOSTS).to_string()),
        ..job(CAPACITY, 1)
    };
    // The hosts come last, so they are added to lines that exist.
    let pool = Pool::start(&Vec::from_iter((0..3 * HOSTS).map(pinned))).await;
    for name in (0..HOSTS).map(|number| number.to_string()) {
        pool.add_host(&name, &name, CAPACITY).await;
    }
    assert_eq!(pool.bound().await, Vec::from_iter(0..HOSTS));
    pool.attempts.store(0, Relaxed);
    pool.hints.store(0, Relaxed);

    for number in 0..HOSTS {
        pool.delete(number).await;
        assert_eq!(
            pool.bound().await,
            Vec::from_iter(number + 1..=number + HOSTS)
        );
    }
    assert_eq!(pool.attempts.load(Relaxed), 2 * HOSTS);
    assert!(pool.hints.load(Relaxed) <= 4 * HOSTS);
}

/// Makes a job take room on the host that it has left, until it is deleted.
fn supervise(planner: &mut Planner<Job>) {
    planner.supervisor = Some(|job, name| {
        let gang = job.gang.clone().filter(|_| job.host.is_none());
        let pod = job.describe(PodInfo::new(name));
        let resize = |cpu| Box::new(pod.clone().with_requests(Resources::new(cpu, job.memory)));
        Some(Demand {
            resized: job.resized.map(resize),
            stopping_on: Vec::from_iter(job.left.clone()),
            stuck_on: Vec::from_iter(job.left.clone().filter(|_| job.is_stuck)),
            avoided: job.avoided.clone(),
            queue: job.queue.clone(),
            gang: gang.map(|key| GangDemand { key, size: 2 }),
            ..Demand::new(Ok(pod))
        })
    });
}

#[tokio::test(start_paused = true)]
async fn mass_preemption_binds_by_age_in_few_attempts_for_each_victim() {
    const HOSTS: usize = 200;
    let pool = Pool::start_with(&vec![job(CAPACITY, 1); HOSTS], supervise).await;
    for number in 1..HOSTS {
        pool.add_host(&number.to_string(), "jobs", CAPACITY).await;
    }
    assert_eq!(pool.bound().await, Vec::from_iter(0..HOSTS));
    pool.attempts.store(0, Relaxed);

    let urgent = Job {
        priority: 1,
        ..job(CAPACITY, 1)
    };
    for number in HOSTS..2 * HOSTS {
        let name = format!("{number:04}");
        pool.jobs.create(&name, &urgent).await.unwrap();
        pool.bound().await;
    }
    assert!(pool.bound().await.is_empty());

    for number in 0..HOSTS {
        pool.delete(number).await;
        assert_eq!(pool.bound().await, Vec::from_iter(HOSTS..=HOSTS + number));
    }
    let attempts = pool.attempts.load(Relaxed) / HOSTS;
    assert!(attempts < 60, "{attempts}");
}
