//! Preemptors that are alike, and trade their rooms to start by age.

use super::{
    claims::{running_on, submit, urgent},
    rest::pick,
    *,
};
use luthier_env::Rng;

/// Keeps one job from one host by its name.
#[derive(Debug)]
struct Banning(Framework, &'static str, &'static str);

impl Scheduler for Banning {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        let mut view = cluster.fork();
        let host = cluster.node(self.2).and_then(|node| cluster.info(node));
        if let Some(host) = host.filter(|_| *pods[0].name == *self.1) {
            view.set_node(NodeInfo::clone(host).with_unschedulable(true));
        }
        self.0.schedule(pods, &view)
    }

    fn may_help(&self, pod: &PodInfo, why: &Rejection, event: &Event) -> bool {
        self.0.may_help(pod, why, event)
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        self.0.explain(pod, cluster)
    }
}

#[tokio::test(start_paused = true)]
async fn like_preemptors_start_by_age_if_each_can_use_the_room_of_the_other() {
    for (name, host, first) in [("", "", 2), ("0002", "second", 3), ("0003", "usable", 3)] {
        let running = [
            running_on("usable", -1, job(CAPACITY, 1)),
            running_on("second", 0, job(CAPACITY, 1)),
        ];
        let pool = Pool::start_with(&running, |planner| {
            *planner = Planner::new(Box::new(Banning(plugins::kubernetes(), name, host)));
            supervise(planner);
        })
        .await;
        pool.add_host("second", "jobs", CAPACITY).await;
        submit(&pool, 2, urgent("default", CAPACITY, 1)).await;
        let younger = Job {
            label: "younger".to_owned(),
            ..urgent("default", CAPACITY, 1)
        };
        submit(&pool, 3, younger).await;

        pool.delete(1).await;
        assert_eq!(pool.bound().await, [first], "{name}");
        pool.delete(0).await;
        assert_eq!(pool.bound().await, [2, 3], "{name}");
    }
}

/// Returns a pool in which no two jobs with the label `rival` share a host, nor does a `hostile`
/// job with a `shy` one.
async fn pool_with_rivals(running: &[Job]) -> Pool {
    Pool::start_with(running, |planner| {
        planner.supervisor = Some(|job, name| {
            let mut pod = job.describe(PodInfo::new(name));
            let repelled = match &*job.label {
                "rival" => Some("rival"),
                "hostile" => Some("shy"),
                _ => None,
            };
            if let Some(label) = repelled {
                let others = PodSelector::label("label", label);
                pod = pod.with_anti_affinity(AffinityTerm::new("host", "default", others));
            }
            Some(Demand {
                stopping_on: Vec::from_iter(job.left.clone()),
                ..Demand::new(Ok(pod))
            })
        });
    })
    .await
}

fn labelled(label: &str, job: Job) -> Job {
    Job {
        label: label.to_owned(),
        ..job
    }
}

/// Tells a job to stop, without a preemption.
async fn withdraw(pool: &Pool, number: usize) {
    pool.edit(number, |job| {
        job.left = job.host.take().or(job.left.take());
        job.pool = Some("nowhere".to_owned());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn trade_does_not_take_the_room_of_a_third_preemptor() {
    let running = [
        running_on("usable", -3, job(5_000, 1)),
        running_on("second", -2, job(5_000, 1)),
        running_on("usable", -1, job(5_000, 1)),
    ];
    let pool = pool_with_rivals(&running).await;
    pool.add_host("second", "jobs", 5_000).await;
    for (number, label) in [(3, ""), (4, "rival"), (5, "rival")] {
        submit(&pool, number, labelled(label, urgent("default", 5_000, 1))).await;
    }
    assert!(pool.bound().await.is_empty());

    for (victim, bound) in [(1, &[4][..]), (0, &[3, 4]), (2, &[3, 4, 5])] {
        pool.delete(victim).await;
        assert_eq!(pool.bound().await, bound);
    }
}

#[tokio::test(start_paused = true)]
async fn room_is_not_traded_to_an_elder_that_cannot_start_in_it_yet() {
    let running = [
        running_on("second", -2, job(8_000, 1)),
        running_on("second", -2, labelled("rival", job(2_000, 1))),
        running_on("usable", -1, job(8_000, 1)),
        running_on("usable", -1, labelled("rival", job(2_000, 1))),
    ];
    let pool = pool_with_rivals(&running).await;
    pool.add_host("second", "jobs", CAPACITY).await;
    submit(&pool, 4, labelled("rival", urgent("default", 8_000, 1))).await;
    submit(&pool, 5, urgent("default", 8_000, 1)).await;
    withdraw(&pool, 3).await;
    assert!(pool.bound().await.is_empty());

    for (victim, bound) in [(2, &[5][..]), (0, &[5]), (1, &[4, 5])] {
        pool.delete(victim).await;
        assert_eq!(pool.bound().await, bound);
    }
}

#[tokio::test(start_paused = true)]
async fn elder_starts_in_traded_room_although_a_similar_preemptor_there_has_to_wait() {
    let mut jobs = vec![];
    for (host, priority) in [("usable", -2), ("second", -1)] {
        jobs.push(running_on(host, priority, job(7_000, 1)));
        jobs.push(running_on(host, -3, labelled("hostile", job(1_000, 1))));
    }
    // The victims must not start again on the other host.
    for victim in &mut jobs {
        victim.pool = Some("nowhere".to_owned());
    }
    // With so many lines in the backlog, labels no longer tell further jobs apart.
    let too_large = |number: usize| labelled(&number.to_string(), job(2 * CAPACITY, 1));
    jobs.extend((0..40).map(too_large));
    let pool = pool_with_rivals(&jobs).await;
    pool.add_host("second", "jobs", CAPACITY).await;
    for number in [50, 51] {
        submit(&pool, number, labelled("shy", urgent("default", 2_000, 1))).await;
    }
    submit(&pool, 52, urgent("default", 7_000, 1)).await;
    let younger = Job {
        apart_from: Some("nobody".to_owned()),
        ..urgent("default", 7_000, 1)
    };
    submit(&pool, 53, younger).await;
    assert!(pool.bound().await.is_empty());

    pool.delete(0).await;
    pool.bound().await;
    pool.delete(2).await;
    assert_eq!(pool.bound().await, [52, 53]);
}

/// Panics where it would bind the job with this name.
#[derive(Debug)]
struct Panicking(Framework, &'static str);

impl Scheduler for Panicking {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        let decision = self.0.schedule(pods, cluster);
        assert!(*pods[0].name != *self.1 || !matches!(decision, Decision::Bind(_)));
        decision
    }

    fn may_help(&self, pod: &PodInfo, why: &Rejection, event: &Event) -> bool {
        self.0.may_help(pod, why, event)
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        self.0.explain(pod, cluster)
    }
}

#[tokio::test(start_paused = true)]
async fn fault_of_the_elder_does_not_delay_the_younger_preemptor() {
    let running = [
        running_on("usable", -1, job(CAPACITY, 1)),
        running_on("second", 0, job(CAPACITY, 1)),
    ];
    let pool = Pool::start_with(&running, |planner| {
        *planner = Planner::new(Box::new(Panicking(plugins::kubernetes(), "0002")));
        supervise(planner);
    })
    .await;
    pool.add_host("second", "jobs", CAPACITY).await;
    for number in [2, 3] {
        submit(&pool, number, urgent("default", CAPACITY, 1)).await;
    }
    assert!(pool.bound().await.is_empty());

    pool.delete(1).await;
    assert_eq!(pool.bound().await, [3]);
}

/// Each host has a large run and a small one, and room for one preemptor without the large run.
#[test]
fn seeded_trades_among_rivals_come_to_rest_and_start_every_preemptor() {
    const HOSTS: [&str; 3] = ["usable", "second", "third"];
    const LABELS: [&str; 2] = ["", "rival"];
    for seed in 0..luthier_lab::few_or_all(40, 200) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut rng = Rng::new(seed);
            let mut running = vec![];
            for host in HOSTS {
                let small = labelled(pick(&mut rng, &LABELS), job(2_000, 1));
                for job in [job(8_000, 1), small] {
                    running.push(running_on(host, pick(&mut rng, &[-2, -1]), job));
                }
            }
            let pool = pool_with_rivals(&running).await;
            for host in &HOSTS[1..] {
                pool.add_host(host, "jobs", CAPACITY).await;
            }
            let preemptors = Vec::from_iter(running.len()..running.len() + HOSTS.len());
            for number in &preemptors {
                let job = labelled(pick(&mut rng, &LABELS), urgent("default", 8_000, 1));
                submit(&pool, *number, job).await;
            }

            let mut remaining = Vec::from_iter(0..running.len());
            for number in &remaining {
                withdraw(&pool, *number).await;
            }
            while !remaining.is_empty() {
                let number = remaining.remove(rng.below(remaining.len() as u64) as usize);
                pool.delete(number).await;
                let bound = pool.bound().await;
                pool.env.sleep(Duration::from_secs(320)).await;
                assert_eq!(pool.bound().await, bound, "seed {seed}");
                let attempts = pool.attempts.swap(0, Relaxed);
                assert!(attempts < 200, "{attempts} with seed {seed}");
            }
            assert_eq!(pool.bound().await, preemptors, "seed {seed}");
        });
    }
}
