//! Refused workloads wake others, and each such chain must end.

use super::*;
use luthier_env::Rng;
use std::collections::BTreeMap;

pub(super) const QUEUES: [&str; 3] = ["default", "heavy", "capped"];
const HOSTS: [&str; 3] = ["usable", "second", "third"];

pub(super) fn queue_rules() -> QueueRules {
    let rule = |weight, cpu| QueueRule {
        weight,
        limits: BTreeMap::from([("cpu".to_owned(), cpu)]),
    };
    QueueRules(BTreeMap::from([
        ("heavy".to_owned(), rule(3, 2 * CAPACITY)),
        ("capped".to_owned(), rule(1, CAPACITY)),
    ]))
}

pub(super) async fn pool_with_queues(jobs: &[Job], overtaking_limit: Duration) -> Pool {
    Pool::start_with(jobs, |planner| {
        supervise(planner);
        planner.set_queues(queue_rules());
        planner.overtaking.limit = overtaking_limit;
    })
    .await
}

/// Returns an urgent job on a host that cannot start it.
fn moving(queue: &str) -> Job {
    Job {
        priority: 1,
        queue: Some(queue.to_owned()),
        host: Some("foreign".to_owned()),
        avoided: vec!["foreign".to_owned()],
        ..job(CAPACITY, 1)
    }
}

#[tokio::test(start_paused = true)]
async fn moving_jobs_of_several_queues_rest_although_they_could_preempt() {
    let pool = pool_with_queues(&[job(CAPACITY, 1)], Duration::MAX).await;
    for (name, queue) in ["0001", "0002", "0003"].into_iter().zip(QUEUES) {
        pool.jobs.create(name, &moving(queue)).await.unwrap();
    }
    pool.bound().await;
    pool.add_host("tiny", "jobs", 1).await;
    pool.env.sleep(Duration::from_secs(60)).await;

    assert_eq!(pool.bound().await, [0, 1, 2, 3]);
    let attempts = pool.attempts.load(Relaxed);
    assert!(attempts < 20, "{attempts}");
}

#[tokio::test(start_paused = true)]
async fn job_behind_like_moving_ones_preempts_at_once() {
    let mut jobs = vec![moving("default"); 50];
    jobs.push(Job {
        host: None,
        ..moving("default")
    });
    let blocker = |priority| Job {
        priority,
        host: Some("usable".to_owned()),
        ..job(1, 1)
    };
    jobs.extend([blocker(0), blocker(1)]);
    let pool = pool_with_queues(&jobs, Duration::MAX).await;

    let victim = || pool.jobs.get("0051").unwrap();
    assert!(victim().host.is_some());
    pool.delete(52).await;
    pool.bound().await;
    assert!(victim().host.is_none());
}

#[tokio::test(start_paused = true)]
async fn job_that_avoids_only_other_hosts_stays_where_it_is() {
    let moved = Job {
        host: Some("usable".to_owned()),
        cpu: 1,
        ..moving("default")
    };
    let pool = pool_with_queues(&[], Duration::MAX).await;
    let created = pool.jobs.create("0000", &moved).await.unwrap();

    assert_eq!(pool.bound().await, [0]);
    assert_eq!(Some(pool.jobs.get("0000").unwrap().revision()), created);
    assert_eq!(pool.attempts.load(Relaxed), 0);
}

pub(super) fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.below(values.len() as u64) as usize]
}

fn random_job(rng: &mut Rng, labels: &[&str]) -> Job {
    Job {
        priority: pick(rng, &[0, 0, 1, 1, 2]),
        never_preempts: rng.below(5) == 0,
        queue: Some(pick(rng, &QUEUES).to_owned()),
        gang: (rng.below(6) == 0).then(|| rng.below(2).to_string()),
        label: pick(rng, labels).to_owned(),
        apart_from: (rng.below(8) == 0).then(|| pick(rng, labels).to_owned()),
        ..job(
            pick(rng, &[2_000, 2_000, 5_000, 6_000, CAPACITY]),
            pick(rng, &[1, 1, 6_000]),
        )
    }
}

async fn disturb_host(pool: &Pool, rng: &mut Rng) {
    let name = pick(rng, &HOSTS);
    let machine = Machine("jobs".to_owned(), pick(rng, &[5_000, CAPACITY]));
    let written = match pool.hosts.get(name) {
        None => pool.hosts.create(name, &machine).await,
        Some(seen) if rng.below(4) == 0 => pool.hosts.delete(&seen).await,
        Some(seen) => pool.hosts.update(&seen, &machine).await,
    };
    written.unwrap();
}

/// Quarantines a host, allows it a trial, or trusts it again.
fn disturb_trust(pool: &Pool, rng: &mut Rng) {
    let host = pick(rng, &HOSTS).to_owned();
    match pick(rng, &[None, None, Some(false), Some(true)]) {
        Some(takes_trial) => pool.restrain(&host, takes_trial),
        None => pool.restraints.remove(&host),
    }
}

/// Fills the index of selectors with jobs that fit nowhere, so that later jobs wait in the pools.
async fn crowd_selectors(pool: &Pool) {
    for number in 100..140 {
        let job = super::crowds::choosy(number, 2 * CAPACITY);
        pool.jobs
            .create(&format!("{number:04}"), &job)
            .await
            .unwrap();
    }
}

/// Changes one job or host as a user or a supervisor might, or lets time pass.
async fn disturb(pool: &Pool, rng: &mut Rng, labels: &[&str]) {
    let name = format!("{:04}", rng.below(24));
    let Some(seen) = pool.jobs.get(&name) else {
        pool.jobs
            .create(&name, &random_job(rng, labels))
            .await
            .unwrap();
        return;
    };
    let mut job = seen.value().clone();
    match rng.below(11) {
        0 => return pool.delete(name.parse().unwrap()).await,
        1 => return pool.env.sleep(Duration::from_secs(rng.below(30))).await,
        2 => return disturb_host(pool, rng).await,
        3 | 4 => job.avoided = Vec::from_iter(job.host.clone()),
        5 => job.is_stuck = !job.is_stuck,
        6 => job.resized = Some(pick(rng, &[2_000, 5_000])),
        7 => return disturb_trust(pool, rng),
        _ => job.left = None,
    }
    pool.jobs.update(&seen, &job).await.unwrap();
}

#[test]
fn attempts_end_after_each_seeded_change() {
    for seed in 0..luthier_lab::few_or_all(20, 400) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut rng = Rng::new(seed);
            let limit = pick(&mut rng, &[Duration::ZERO, Duration::from_secs(20)]);
            let pool = pool_with_queues(&[], limit).await;
            for host in &HOSTS[1..] {
                pool.add_host(host, "jobs", CAPACITY).await;
            }
            // An empty host that no job may use ends most searches for a gap early.
            if rng.below(4) > 0 {
                pool.remove_host("foreign").await;
            }
            if rng.below(4) == 0 {
                crowd_selectors(&pool).await;
            }
            let labels = pick(&mut rng, &[&["a"][..], &["a", "b"]]);
            for step in 0..200 {
                disturb(&pool, &mut rng, labels).await;
                pool.bound().await;
                let attempts = pool.attempts.swap(0, Relaxed);
                assert!(attempts < 1_000, "{attempts} in step {step} of seed {seed}");
            }
        });
    }
}
