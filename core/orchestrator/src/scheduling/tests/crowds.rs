//! Many selectors that match the same hosts, and many preemptors on one host.

use super::*;
use luthier_store::Delete;

pub(super) fn choosy(number: usize, cpu: i64) -> Job {
    Job {
        label: number.to_string(),
        has_own_selector: true,
        ..job(cpu, 1)
    }
}

#[tokio::test(start_paused = true)]
async fn freed_room_costs_the_same_attempts_behind_any_number_of_selectors() {
    const ROUNDS: usize = 100;
    // Selectors that match few hosts have an index, and the others do not.
    for (hosts, has_foreign) in [(3, true), (3, false), (70, true)] {
        let mut attempts = vec![];
        for selectors in [200, 800] {
            let pool = Pool::start(&[]).await;
            if !has_foreign {
                pool.remove_host("foreign").await;
            }
            for number in 0..hosts + selectors {
                let name = format!("{number:04}");
                pool.jobs
                    .create(&name, &choosy(number, CAPACITY))
                    .await
                    .unwrap();
            }
            for number in 1..hosts {
                let name = format!("host-{number}");
                pool.add_host(&name, "jobs", CAPACITY).await;
            }
            assert_eq!(pool.bound().await, Vec::from_iter(0..hosts));
            pool.attempts.store(0, Relaxed);

            for number in 0..ROUNDS {
                pool.delete(number).await;
                let expected = Vec::from_iter(number + 1..=number + hosts);
                assert_eq!(pool.bound().await, expected);
            }
            attempts.push(pool.attempts.load(Relaxed) / ROUNDS);
        }
        assert!(attempts.iter().all(|it| *it <= 70), "{attempts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn many_selectors_fill_freed_room_by_age_wherever_they_fit() {
    let mut rng = Env::simulated(1).rng("sizes");
    let jobs = Vec::from_iter((0..600).map(|number| Job {
        pool: Some(["jobs", "other"][rng.below(2) as usize].to_owned()),
        ..choosy(number, 1 + rng.below(6_000) as i64)
    }));
    let pool = Pool::start(&jobs).await;

    let mut waiting = Vec::from_iter(0..jobs.len());
    let mut expected: Vec<usize> = vec![];
    for _ in 0..100 {
        waiting.retain(|number| {
            let together = expected.iter().chain([number]).map(|it| &jobs[*it]);
            let beside = together.filter(|job| job.pool == jobs[*number].pool);
            let fits = beside.map(|job| job.cpu).sum::<i64>() <= CAPACITY;
            expected.extend(fits.then_some(*number));
            !fits
        });
        let mut sorted = expected.clone();
        sorted.sort_unstable();
        assert_eq!(pool.bound().await, sorted);

        // Room opens twice before the loop acts.
        let mut deletions = Txn::new();
        for number in expected.drain(..2) {
            let key = pool.jobs.key(&format!("{number:04}"));
            deletions = deletions.then(Delete::new(KeyRange::one(key)));
        }
        pool.jobs.store.txn(deletions).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn job_behind_many_selectors_preempts_as_soon_as_that_is_enough() {
    let urgent = |number, cpu| Job {
        priority: 1,
        ..choosy(number, cpu)
    };
    let mut jobs = vec![urgent(0, 6_000), job(4_000, 1)];
    jobs.extend((2..52).map(|number| urgent(number, 2 * CAPACITY)));
    jobs.push(urgent(52, 8_000));
    let pool = Pool::start(&jobs).await;
    assert_eq!(pool.bound().await, [0, 1]);

    pool.delete(0).await;
    assert_eq!(pool.bound().await, [52]);
}

#[tokio::test(start_paused = true)]
async fn room_that_no_selector_may_use_costs_few_attempts() {
    let patient = |number| Job {
        priority: 1,
        never_preempts: true,
        ..choosy(number, CAPACITY)
    };
    let pool = Pool::start(&[job(1, 1), job(1, 1)]).await;
    for number in 2..500 {
        let name = format!("{number:04}");
        pool.jobs.create(&name, &patient(number)).await.unwrap();
    }
    assert_eq!(pool.bound().await, [0, 1]);
    pool.attempts.store(0, Relaxed);

    pool.delete(0).await;
    assert_eq!(pool.bound().await, [1]);
    assert!(pool.attempts.load(Relaxed) < 50);
}

#[tokio::test(start_paused = true)]
async fn preemptors_of_one_host_bind_by_age_in_few_attempts_for_each_victim() {
    const RUNS: usize = 100;
    let small = job(CAPACITY / RUNS as i64, 1);
    let pool = Pool::start_with(&vec![small.clone(); RUNS], supervise).await;
    let urgent = Job {
        priority: 1,
        ..small
    };
    for number in RUNS..2 * RUNS {
        let name = format!("{number:04}");
        pool.jobs.create(&name, &urgent).await.unwrap();
        pool.bound().await;
    }
    assert!(pool.bound().await.is_empty());
    pool.attempts.store(0, Relaxed);

    for number in 0..RUNS {
        pool.delete(number).await;
        assert_eq!(pool.bound().await, Vec::from_iter(RUNS..=RUNS + number));
    }
    let attempts = pool.attempts.load(Relaxed) / RUNS;
    assert!(attempts < 20, "{attempts}");
}
