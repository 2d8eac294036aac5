//! Preemptors beside each other, beside limits, and beside hosts that change.

use super::{
    claims::{patient, running_on, submit, urgent},
    rest::{QUEUES, pick, pool_with_queues},
    *,
};
use crate::scheduling::notes::FirmClaim;
use luthier_env::Rng;
use luthier_sched::PodUid;
use luthier_store::Delete;
use std::collections::BTreeMap;

/// Returns a pool in which job 4 waits for jobs 2 and 3 on `second`, and the larger job 5 for
/// jobs 0 and 1 on `usable`.
async fn pool_with_two_preemptors() -> Pool {
    let running = [
        running_on("usable", 0, job(5_000, 1)),
        running_on("usable", 0, job(5_000, 1)),
        running_on("second", -1, job(2_500, 1)),
        running_on("second", -1, job(2_500, 1)),
    ];
    let pool = pool_with_queues(&running, Duration::MAX).await;
    pool.add_host("second", "jobs", 5_000).await;
    submit(&pool, 4, urgent("default", 5_000, 1)).await;
    submit(&pool, 5, urgent("default", CAPACITY, 1)).await;
    assert!(pool.bound().await.is_empty());
    pool
}

#[tokio::test(start_paused = true)]
async fn claimed_room_is_kept_from_an_older_preemptor_of_another_host() {
    let pool = pool_with_two_preemptors().await;
    pool.delete(0).await;
    assert!(pool.bound().await.is_empty());
    pool.delete(1).await;
    assert_eq!(pool.bound().await, [5]);
}

#[tokio::test(start_paused = true)]
async fn preemptors_keep_their_hosts_when_victims_stop_on_both_at_once() {
    let pool = pool_with_two_preemptors().await;
    for (victims, bound) in [(["0000", "0002"], &[][..]), (["0001", "0003"], &[4, 5])] {
        let deletions = victims.iter().fold(Txn::new(), |txn, name| {
            txn.then(Delete::new(KeyRange::one(pool.jobs.key(name))))
        });
        pool.jobs.store.txn(deletions).await.unwrap();
        assert_eq!(pool.bound().await, bound);
    }
}

#[tokio::test(start_paused = true)]
async fn claim_outlasts_a_change_of_its_host() {
    let pool = pool_with_two_preemptors().await;
    pool.delete(0).await;
    pool.resize_host("usable", CAPACITY + 1).await;
    assert!(pool.bound().await.is_empty());

    pool.delete(1).await;
    assert_eq!(pool.bound().await, [5]);
}

#[tokio::test(start_paused = true)]
async fn preemptor_leaves_a_trial_to_other_work() {
    let pool = pool_with_queues(&[job(CAPACITY, 1)], Duration::MAX).await;
    pool.restrain("sick", false);
    pool.bound().await;
    pool.add_host("sick", "jobs", CAPACITY).await;
    submit(&pool, 1, urgent("default", CAPACITY, 1)).await;

    pool.restrain("sick", true);
    assert_eq!(pool.bound().await, [0]);
    pool.delete(0).await;
    assert_eq!(pool.bound().await, [1]);
    assert_eq!(pool.jobs.get("0001").unwrap().host(), Some("usable"));
}

#[tokio::test(start_paused = true)]
async fn preemptor_stays_with_its_victims_when_a_run_stops_on_another_host() {
    let victim = running_on("usable", 0, patient(5_000));
    let other = running_on("second", 1, job(CAPACITY, 1));
    let pool = pool_with_queues(&[victim.clone(), victim, other], Duration::MAX).await;
    pool.add_host("second", "jobs", CAPACITY).await;
    submit(&pool, 3, patient(CAPACITY)).await;
    submit(&pool, 4, patient(CAPACITY)).await;
    submit(&pool, 5, urgent("default", CAPACITY, 1)).await;
    pool.edit(2, |job| {
        job.left = job.host.take();
        job.pool = Some("nowhere".to_owned());
    })
    .await;
    pool.resize_host("usable", CAPACITY + 1).await;

    for number in 0..3 {
        pool.delete(number).await;
        pool.bound().await;
    }
    assert_eq!(pool.bound().await, [3, 5]);
}

#[tokio::test(start_paused = true)]
async fn preemptor_chooses_other_victims_as_soon_as_its_room_is_lost() {
    for loss in ["to a higher priority", "to a restraint", "with its host"] {
        let running = [
            running_on("usable", -1, job(CAPACITY, 1)),
            running_on("second", 0, job(CAPACITY, 1)),
        ];
        let pool = pool_with_queues(&running, Duration::MAX).await;
        pool.add_host("second", "jobs", CAPACITY).await;
        submit(&pool, 2, urgent("default", CAPACITY, 1)).await;
        assert_eq!(pool.bound().await, [1]);

        match loss {
            "to a higher priority" => {
                let highest = Job {
                    priority: 2,
                    ..job(1_000, 1)
                };
                submit(&pool, 3, highest).await;
            }
            "to a restraint" => pool.restrain("usable", false),
            _ => pool.remove_host("usable").await,
        }
        assert!(pool.bound().await.is_empty(), "{loss}");
    }
}

#[tokio::test(start_paused = true)]
async fn claim_keeps_its_part_of_a_limit_from_a_higher_priority() {
    let pool = pool_with_queues(&[job(CAPACITY, 1)], Duration::MAX).await;
    submit(&pool, 1, urgent("capped", CAPACITY, 1)).await;
    let highest = Job {
        priority: 2,
        pool: Some("other".to_owned()),
        ..urgent("capped", CAPACITY, 1)
    };
    submit(&pool, 2, highest).await;

    pool.delete(0).await;
    assert_eq!(pool.bound().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn claim_keeps_its_part_of_a_limit_from_older_work() {
    let pool = pool_with_queues(&[job(5_000, 1), job(5_000, 1)], Duration::MAX).await;
    let older = Job {
        never_preempts: true,
        ..urgent("capped", 5_000, 1)
    };
    submit(&pool, 2, older).await;
    submit(&pool, 3, urgent("capped", CAPACITY, 1)).await;

    pool.delete(0).await;
    assert!(pool.bound().await.is_empty());
    pool.delete(1).await;
    assert_eq!(pool.bound().await, [3]);
}

#[tokio::test(start_paused = true)]
async fn stale_notes_exceed_no_limit_and_are_deleted() {
    let waiting = urgent("capped", CAPACITY, 1);
    let jobs = [running_on("foreign", 1, waiting.clone()), waiting];
    let note = FirmClaim {
        host: "usable".to_owned(),
        ..FirmClaim::default()
    };
    let claims = BTreeMap::from(["0001", "gone"].map(|it| (PodUid(it.into()), note.clone())));
    let pool = Pool::start_with(&jobs, |planner| {
        supervise(planner);
        planner.set_queues(rest::queue_rules());
        for (uid, note) in &claims {
            planner.unsaved.set_claim(&uid.0, Some(note));
        }
        let notes = Notes {
            claims,
            ..Notes::default()
        };
        planner.resume(MonotonicTime::default(), notes);
    })
    .await;

    assert_eq!(pool.bound().await, [0]);
    let notes = Notes::load(&*pool.jobs.store).await.unwrap();
    assert!(notes.claims.is_empty());
}

#[tokio::test(start_paused = true)]
async fn preemptors_of_one_host_start_by_age_whatever_their_queues() {
    for queue in ["default", "heavy"] {
        let running = [
            running_on("usable", -1, job(4_000, 1)),
            running_on("usable", 0, job(3_000, 1)),
        ];
        let pool = pool_with_queues(&running, Duration::MAX).await;
        submit(&pool, 2, urgent("default", 7_000, 1)).await;
        submit(&pool, 3, urgent(queue, 3_000, 1)).await;
        assert!(pool.bound().await.is_empty());

        pool.delete(0).await;
        assert_eq!(pool.bound().await, [2]);
    }
}

#[tokio::test(start_paused = true)]
async fn higher_priority_takes_claimed_room_only_if_it_finds_no_other() {
    for gang in [None, Some("pair".to_owned())] {
        let running = [
            running_on("usable", -1, job(5_000, 1)),
            running_on("usable", -1, job(5_000, 1)),
            running_on("second", 0, job(7_000, 1)),
        ];
        let pool = pool_with_queues(&running, Duration::MAX).await;
        pool.add_host("second", "jobs", CAPACITY).await;
        submit(&pool, 3, urgent("default", CAPACITY, 1)).await;
        pool.delete(0).await;

        let highest = Job {
            priority: 2,
            gang,
            ..job(1_000, 1)
        };
        submit(&pool, 4, highest.clone()).await;
        submit(&pool, 5, highest).await;
        pool.delete(1).await;
        assert_eq!(pool.bound().await, [2, 3, 4, 5]);
    }
}

#[tokio::test(start_paused = true)]
async fn preemptor_chooses_other_victims_when_the_stopping_runs_no_longer_suffice() {
    for change in ["smaller host", "stuck victim", "larger request"] {
        let running = [
            running_on("usable", -1, job(3_000, 1)),
            running_on("usable", -1, job(3_000, 1)),
            running_on("usable", 5, job(4_000, 1)),
            running_on("second", 0, job(CAPACITY, 1)),
        ];
        let pool = pool_with_queues(&running, Duration::MAX).await;
        pool.add_host("second", "jobs", CAPACITY).await;
        submit(&pool, 4, urgent("default", 6_000, 1)).await;
        assert_eq!(pool.bound().await, [2, 3]);

        match change {
            "smaller host" => pool.resize_host("usable", 8_000).await,
            "stuck victim" => pool.edit(0, |job| job.is_stuck = true).await,
            _ => pool.edit(4, |job| job.cpu = 8_000).await,
        }
        assert_eq!(pool.bound().await, [2], "{change}");
    }
}

#[tokio::test(start_paused = true)]
async fn preemptor_that_has_lost_its_room_takes_a_trial_before_another_victim() {
    let running = [
        running_on("usable", -1, job(CAPACITY, 1)),
        running_on("second", 0, job(CAPACITY, 1)),
    ];
    let pool = pool_with_queues(&running, Duration::MAX).await;
    pool.add_host("second", "jobs", CAPACITY).await;
    pool.restrain("sick", false);
    pool.bound().await;
    pool.add_host("sick", "jobs", CAPACITY).await;
    submit(&pool, 2, urgent("default", CAPACITY, 1)).await;
    pool.edit(0, |job| job.pool = Some("nowhere".to_owned()))
        .await;
    pool.bound().await;
    pool.restrain("sick", true);
    assert_eq!(pool.bound().await, [1]);

    pool.edit(0, |job| job.is_stuck = true).await;
    assert_eq!(pool.bound().await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn claim_on_a_removed_host_no_longer_repels_other_work() {
    let pool = pool_with_queues(&[job(CAPACITY, 1)], Duration::MAX).await;
    pool.add_host("small", "jobs", 1_000).await;
    let preemptor = Job {
        label: "preemptor".to_owned(),
        ..urgent("default", CAPACITY, 1)
    };
    submit(&pool, 1, preemptor).await;
    let repelled = Job {
        apart_from: Some("preemptor".to_owned()),
        ..job(500, 1)
    };
    submit(&pool, 2, repelled).await;
    assert!(pool.bound().await.is_empty());

    pool.remove_host("usable").await;
    assert_eq!(pool.bound().await, [2]);
}

#[tokio::test(start_paused = true)]
async fn preemptors_with_more_victims_than_one_write_holds_empty_one_host_each() {
    // The scheduler looks for victims on at most 100 of them.
    const HOSTS: usize = 110;
    const RUNS_PER_HOST: usize = 125;
    const PREEMPTORS: usize = 4;
    let pool = pool_with_queues(&[], Duration::MAX).await;
    pool.remove_host("usable").await;
    let small = patient(CAPACITY / RUNS_PER_HOST as i64);
    for host in 0..HOSTS {
        pool.add_host(&host.to_string(), "jobs", CAPACITY).await;
        let run = running_on(&host.to_string(), 0, small.clone());
        for number in host * RUNS_PER_HOST..(host + 1) * RUNS_PER_HOST {
            pool.jobs.create(&number.to_string(), &run).await.unwrap();
        }
    }
    let runs = pool.bound().await.len();

    for number in runs..runs + PREEMPTORS {
        let preemptor = urgent("default", CAPACITY, 1);
        pool.jobs
            .create(&number.to_string(), &preemptor)
            .await
            .unwrap();
    }
    assert_eq!(runs - pool.bound().await.len(), PREEMPTORS * RUNS_PER_HOST);
}

#[tokio::test(start_paused = true)]
async fn preemptor_that_has_had_to_give_up_its_room_gets_it_back() {
    for cause in ["a higher priority", "a restraint", "a silent host"] {
        let pool = pool_with_queues(&[job(CAPACITY, 1)], Duration::MAX).await;
        pool.add_host("second", "jobs", CAPACITY).await;
        submit(&pool, 9, running_on("second", 9, job(CAPACITY, 1))).await;
        submit(&pool, 1, patient(CAPACITY)).await;
        submit(&pool, 2, urgent("default", CAPACITY, 1)).await;

        match cause {
            "a higher priority" => {
                let highest = Job {
                    priority: 2,
                    ..job(CAPACITY, 1)
                };
                submit(&pool, 3, highest).await;
                pool.delete(3).await;
            }
            "a restraint" => {
                pool.restrain("usable", false);
                pool.bound().await;
                pool.restraints.remove(&"usable".to_owned());
            }
            _ => {
                pool.remove_host("usable").await;
                pool.bound().await;
                pool.add_host("usable", "jobs", CAPACITY).await;
            }
        }
        pool.bound().await;
        pool.delete(0).await;
        assert_eq!(pool.bound().await, [2, 9], "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn preemptor_takes_other_free_room_before_that_of_a_lower_claim() {
    let running = [
        running_on("usable", -1, job(5_000, 1)),
        running_on("usable", 5, job(5_000, 1)),
        running_on("second", 0, job(CAPACITY, 1)),
        running_on("third", 5, job(5_000, 1)),
        running_on("third", 5, job(5_000, 1)),
    ];
    let pool = pool_with_queues(&running, Duration::MAX).await;
    pool.add_host("second", "jobs", CAPACITY).await;
    pool.add_host("third", "jobs", CAPACITY).await;
    let highest = Job {
        priority: 2,
        ..job(5_000, 1)
    };
    submit(&pool, 5, highest).await;
    submit(&pool, 6, urgent("default", CAPACITY, 1)).await;
    assert_eq!(pool.bound().await, [1, 3, 4]);

    // The empty host has the better score.
    let deletions = ["0002", "0003"].iter().fold(Txn::new(), |txn, name| {
        txn.then(Delete::new(KeyRange::one(pool.jobs.key(name))))
    });
    pool.jobs.store.txn(deletions).await.unwrap();
    assert_eq!(pool.bound().await, [1, 4, 5, 6]);
}

#[tokio::test(start_paused = true)]
async fn next_leader_keeps_no_room_for_a_claim_that_was_given_up() {
    let pool = pool_with_queues(&[job(CAPACITY, 1)], Duration::MAX).await;
    submit(&pool, 1, urgent("capped", CAPACITY, 1)).await;
    pool.edit(1, |job| job.pool = Some("nowhere".to_owned()))
        .await;
    pool.bound().await;
    pool.edit(0, |job| job.pool = Some("nowhere".to_owned()))
        .await;
    submit(&pool, 2, patient(CAPACITY)).await;
    let mut notes = Notes::load(&*pool.jobs.store).await.unwrap();
    let firm = FirmClaim {
        host: "usable".to_owned(),
        ..FirmClaim::default()
    };
    notes.claims.insert(PodUid("0003".into()), firm);

    // The limit admits one of the two claims.
    let mut jobs = Vec::from_iter(pool.jobs.list().iter().map(|it| it.value().clone()));
    jobs.push(urgent("capped", CAPACITY, 1));
    let next = Pool::start_with(&jobs, |planner| {
        supervise(planner);
        planner.set_queues(rest::queue_rules());
        planner.resume(MonotonicTime::default(), notes);
    })
    .await;
    next.delete(0).await;
    assert_eq!(next.bound().await, [3]);
}

#[tokio::test(start_paused = true)]
async fn preemptor_that_needs_more_room_prefers_a_stopping_run_to_a_further_victim() {
    let running = [
        running_on("usable", -1, job(5_000, 1)),
        running_on("usable", 0, job(5_000, 1)),
        running_on("second", 5, job(CAPACITY, 1)),
    ];
    let pool = pool_with_queues(&running, Duration::MAX).await;
    pool.add_host("second", "jobs", CAPACITY).await;
    submit(&pool, 3, urgent("default", 5_000, 1)).await;
    pool.edit(2, |job| {
        job.left = job.host.take();
        job.pool = Some("nowhere".to_owned());
    })
    .await;
    assert_eq!(pool.bound().await, [1]);

    pool.edit(3, |job| job.cpu = CAPACITY).await;
    assert_eq!(pool.bound().await, [1]);
    pool.delete(2).await;
    assert_eq!(pool.bound().await, [1, 3]);
}

#[tokio::test(start_paused = true)]
async fn preemptor_takes_the_room_of_a_host_that_is_trusted_again() {
    let pool = pool_with_queues(&[job(CAPACITY, 1)], Duration::MAX).await;
    pool.restrain("sick", false);
    pool.bound().await;
    pool.add_host("sick", "jobs", CAPACITY).await;
    submit(&pool, 1, urgent("default", CAPACITY, 1)).await;
    pool.edit(0, |job| job.pool = Some("nowhere".to_owned()))
        .await;
    pool.bound().await;
    pool.restrain("sick", true);
    assert!(pool.bound().await.is_empty());

    pool.restraints.remove(&"sick".to_owned());
    assert_eq!(pool.bound().await, [1]);
}

/// Creates, deletes or stops one job, or changes a host.
async fn disturb(pool: &Pool, rng: &mut Rng, queues: &[&str]) {
    let number = rng.below(14) as usize;
    let name = format!("{number:04}");
    if pool.jobs.get(&name).is_none() {
        let job = Job {
            priority: pick(rng, &[0, 0, 1, 1, 2]),
            never_preempts: rng.below(5) == 0,
            queue: Some(pick(rng, queues).to_owned()),
            ..job(pick(rng, &[2_000, 3_000, 5_000, 6_000, CAPACITY]), 1)
        };
        pool.jobs.create(&name, &job).await.unwrap();
        return;
    }
    match rng.below(7) {
        0 | 1 => pool.delete(number).await,
        2 => {
            let host = pick(rng, &["usable", "second"]);
            if pool.hosts.get(host).is_some() {
                pool.resize_host(host, CAPACITY + rng.below(100) as i64)
                    .await;
            }
        }
        _ => pool.edit(number, |job| job.left = None).await,
    }
}

/// Changes the trust in a host, or lets it fall silent or return.
async fn disturb_health(pool: &Pool, rng: &mut Rng) {
    let host = pick(rng, &["usable", "second"]);
    match rng.below(4) {
        _ if pool.hosts.get(host).is_none() => pool.add_host(host, "jobs", CAPACITY).await,
        0 => pool.remove_host(host).await,
        1 => pool.restraints.remove(&host.to_owned()),
        _ => pool.restrain(host, rng.below(2) == 0),
    }
}

/// Checks that no host or queue is overcommitted, and that each noted claim is of a waiting job.
async fn assert_is_sound(pool: &Pool, context: &str) {
    let jobs = pool.jobs.list();
    for host in ["usable", "second"] {
        let is_there = |it: &Option<String>| it.as_deref() == Some(host);
        let there = jobs
            .iter()
            .filter(|it| is_there(&it.host) || is_there(&it.left));
        let cpu: i64 = there.map(|job| job.cpu).sum();
        assert!(cpu <= CAPACITY, "{cpu} on {host} in {context}");
    }

    let capped = jobs
        .iter()
        .filter(|it| it.queue.as_deref() == Some("capped"));
    let cpu: i64 = capped.filter(|it| it.host.is_some()).map(|it| it.cpu).sum();
    assert!(cpu <= CAPACITY, "{cpu} in the capped queue in {context}");

    for uid in Notes::load(&*pool.jobs.store).await.unwrap().claims.keys() {
        let job = pool.jobs.get(&uid.0);
        assert!(
            job.is_some_and(|it| it.host.is_none()),
            "{uid:?} in {context}"
        );
    }
}

#[test]
fn seeded_preemptions_keep_all_limits_and_leave_nothing_to_a_sweep() {
    for seed in 0..luthier_lab::few_or_all(12, 200) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut rng = Rng::new(seed);
            let limit = pick(&mut rng, &[Duration::ZERO, Duration::MAX, Duration::MAX]);
            let queues = pick(&mut rng, &[&QUEUES[..1], &QUEUES]);
            let pool = pool_with_queues(&[], limit).await;
            pool.add_host("second", "jobs", CAPACITY).await;

            for step in 0..100 {
                disturb(&pool, &mut rng, queues).await;
                let bound = pool.bound().await;
                let context = format!("step {step} of seed {seed}");
                assert_is_sound(&pool, &context).await;

                // A reservation would lapse meanwhile.
                if limit == Duration::MAX && rng.below(2) == 0 {
                    pool.env.sleep(Duration::from_secs(320)).await;
                    assert_eq!(pool.bound().await, bound, "{context}");
                }
                assert!(pool.attempts.swap(0, Relaxed) < 500, "{context}");
            }
        });
    }
}

#[test]
fn seeded_preemptions_on_sick_hosts_keep_all_limits_and_wait_for_no_retry() {
    for seed in 0..luthier_lab::few_or_all(12, 200) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut rng = Rng::new(seed);
            let queues = pick(&mut rng, &[&QUEUES[..1], &QUEUES]);
            let pool = pool_with_queues(&[], Duration::MAX).await;
            pool.add_host("second", "jobs", CAPACITY).await;

            for step in 0..100 {
                match rng.below(5) {
                    0 => disturb_health(&pool, &mut rng).await,
                    _ => disturb(&pool, &mut rng, queues).await,
                }
                // Behind the front of a line, the sweep after an event finds a restrained host.
                pool.env.sleep(Duration::from_secs(25)).await;
                let bound = pool.bound().await;
                let context = format!("step {step} of seed {seed}");
                assert_is_sound(&pool, &context).await;

                pool.env.sleep(Duration::from_secs(320)).await;
                assert_eq!(pool.bound().await, bound, "{context}");
                assert!(pool.attempts.swap(0, Relaxed) < 500, "{context}");
            }
        });
    }
}
