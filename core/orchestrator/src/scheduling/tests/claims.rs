//! The room that is kept for a preemptor, beside other work and beside a reservation.

use super::{rest::pool_with_queues, *};
use luthier_store::RangeRequest;

pub(super) fn urgent(queue: &str, cpu: i64, memory: i64) -> Job {
    Job {
        priority: 1,
        queue: Some(queue.to_owned()),
        ..job(cpu, memory)
    }
}

pub(super) fn patient(cpu: i64) -> Job {
    Job {
        never_preempts: true,
        ..urgent("default", cpu, 1)
    }
}

pub(super) fn running_on(host: &str, priority: i32, job: Job) -> Job {
    Job {
        priority,
        host: Some(host.to_owned()),
        ..job
    }
}

/// Creates a job, and lets the loop act.
pub(super) async fn submit(pool: &Pool, number: usize, job: Job) {
    let name = format!("{number:04}");
    pool.jobs.create(&name, &job).await.unwrap();
    pool.env.sleep(Duration::from_secs(2)).await;
}

/// Wakes the waiting jobs with a host that is of no use to them, and lets a sweep pass.
async fn assert_rests(pool: &Pool, pool_name: &str, capacity: i64) {
    pool.attempts.store(0, Relaxed);
    pool.add_host("useless", pool_name, capacity).await;
    pool.env.sleep(Duration::from_secs(400)).await;
    let attempts = pool.attempts.load(Relaxed);
    assert!(attempts < 50, "{attempts}");
}

#[tokio::test(start_paused = true)]
async fn preemptor_keeps_its_claim_beside_a_later_reservation() {
    let pool = pool_with_queues(&[job(CAPACITY, 1)], Duration::ZERO).await;
    submit(&pool, 1, urgent("heavy", CAPACITY, 1)).await;
    submit(&pool, 2, urgent("capped", CAPACITY, 1)).await;
    assert_rests(&pool, "jobs", 1).await;

    pool.delete(0).await;
    assert_eq!(pool.bound().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn preemptors_of_two_hosts_rest_beside_the_later_reservation_of_a_gang() {
    let running = [
        running_on("usable", 0, job(CAPACITY, CAPACITY)),
        running_on("second", -1, job(5_000, 9_999)),
        running_on("second", 1, job(5_000, 1)),
    ];
    let pool = pool_with_queues(&running, Duration::ZERO).await;
    pool.remove_host("foreign").await;
    pool.add_host("second", "jobs", CAPACITY).await;
    submit(&pool, 3, urgent("capped", 2_000, 6_000)).await;
    submit(&pool, 4, urgent("default", 6_000, 1)).await;
    pool.delete(2).await;
    for number in [5, 6] {
        let member = Job {
            gang: Some("pair".to_owned()),
            ..urgent("heavy", CAPACITY, 1)
        };
        submit(&pool, number, member).await;
    }
    assert_rests(&pool, "jobs", 1).await;
}

#[tokio::test(start_paused = true)]
async fn later_reservation_on_another_host_does_not_repel_a_preemptor() {
    let running = [
        running_on("usable", 0, job(CAPACITY, 1)),
        running_on("second", 1, job(2 * CAPACITY, 1)),
    ];
    let pool = pool_with_queues(&running, Duration::ZERO).await;
    pool.add_host("second", "jobs", 2 * CAPACITY).await;
    for (number, queue, rival) in [(2, "heavy", "capped"), (3, "capped", "heavy")] {
        let job = Job {
            label: queue.to_owned(),
            apart_from: Some(rival.to_owned()),
            ..urgent(queue, CAPACITY, 1)
        };
        submit(&pool, number, job).await;
    }
    assert_rests(&pool, "other", CAPACITY).await;

    pool.delete(0).await;
    assert_eq!(pool.bound().await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn preemptor_does_not_take_the_room_of_an_earlier_reservation() {
    let running = [job(4_000, 1), urgent("default", 2_000, 1)];
    let pool = pool_with_queues(&running, Duration::ZERO).await;
    submit(&pool, 2, patient(5_000)).await;
    submit(&pool, 3, urgent("default", 3_000, 1)).await;
    assert_eq!(pool.bound().await, [1]);

    pool.delete(0).await;
    assert_eq!(pool.bound().await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn claimed_room_is_kept_from_older_work_of_the_same_priority() {
    let pool = pool_with_queues(&[job(5_000, 1), job(5_000, 1)], Duration::MAX).await;
    submit(&pool, 2, patient(5_000)).await;
    submit(&pool, 3, urgent("default", CAPACITY, 1)).await;

    pool.delete(0).await;
    assert!(pool.bound().await.is_empty());
    pool.delete(1).await;
    assert_eq!(pool.bound().await, [3]);
}

#[tokio::test(start_paused = true)]
async fn claimed_room_goes_to_work_of_a_higher_priority() {
    let pool = pool_with_queues(&[job(5_000, 1), job(5_000, 1)], Duration::MAX).await;
    let highest = Job {
        priority: 2,
        ..patient(5_000)
    };
    submit(&pool, 2, highest).await;
    submit(&pool, 3, urgent("default", CAPACITY, 1)).await;

    pool.delete(0).await;
    assert_eq!(pool.bound().await, [2]);
}

#[tokio::test(start_paused = true)]
async fn preemptor_takes_a_lower_claim_on_a_stopping_run_instead_of_a_victim() {
    // The healthy run is on another host, or beside the stopping one.
    for (cpu, healthy_on) in [(CAPACITY, "second"), (CAPACITY / 2, "usable")] {
        let stopping = Job {
            left: Some("usable".to_owned()),
            pool: Some("nowhere".to_owned()),
            ..job(cpu, 1)
        };
        let pool = pool_with_queues(&[stopping], Duration::MAX).await;
        submit(&pool, 9, running_on(healthy_on, 0, job(cpu, 1))).await;
        if healthy_on == "second" {
            pool.add_host("second", "jobs", CAPACITY).await;
        }
        submit(&pool, 1, job(cpu, 1)).await;
        submit(&pool, 2, urgent("default", cpu, 1)).await;
        assert_eq!(pool.bound().await, [9]);

        pool.delete(0).await;
        assert_eq!(pool.bound().await, [2, 9]);
    }
}

#[tokio::test(start_paused = true)]
async fn lower_claim_that_repels_a_preemptor_from_an_empty_host_costs_no_victim() {
    let pool = pool_with_queues(&[job(CAPACITY, 1)], Duration::MAX).await;
    let lower = Job {
        label: "lower".to_owned(),
        ..urgent("default", CAPACITY, 1)
    };
    submit(&pool, 1, lower).await;
    pool.add_host("small", "jobs", 100).await;
    let higher = Job {
        priority: 2,
        apart_from: Some("lower".to_owned()),
        ..job(100, 1)
    };
    submit(&pool, 2, higher).await;
    assert_eq!(pool.bound().await, [2]);
}

#[tokio::test(start_paused = true)]
async fn reservation_that_moves_to_the_host_of_a_claim_is_later_than_that() {
    let running = [
        running_on("usable", 0, job(CAPACITY, 1)),
        running_on("second", 1, job(CAPACITY, 1)),
    ];
    let pool = pool_with_queues(&running, Duration::ZERO).await;
    pool.add_host("second", "jobs", 2 * CAPACITY - 1).await;
    submit(&pool, 2, patient(CAPACITY)).await;
    submit(&pool, 3, urgent("default", CAPACITY, 1)).await;
    pool.remove_host("second").await;
    assert_eq!(pool.bound().await, [1]);

    pool.delete(0).await;
    assert_eq!(pool.bound().await, [1, 3]);
}

#[tokio::test(start_paused = true)]
async fn room_of_a_run_that_stops_anyway_goes_to_the_oldest_work() {
    let stopping = Job {
        left: Some("usable".to_owned()),
        pool: Some("nowhere".to_owned()),
        ..job(CAPACITY, 1)
    };
    let pool = pool_with_queues(&[stopping], Duration::MAX).await;
    submit(&pool, 1, patient(CAPACITY)).await;
    submit(&pool, 2, urgent("default", CAPACITY, 1)).await;

    pool.delete(0).await;
    assert_eq!(pool.bound().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn lower_claim_does_not_delay_work_that_fits_beside_a_stopping_run() {
    let stopping = Job {
        left: Some("usable".to_owned()),
        pool: Some("nowhere".to_owned()),
        ..job(7_000, 1)
    };
    let pool = pool_with_queues(&[stopping], Duration::MAX).await;
    submit(&pool, 1, job(5_000, 1)).await;
    submit(&pool, 2, urgent("default", 3_000, 1)).await;
    assert_eq!(pool.bound().await, [2]);
}

#[tokio::test(start_paused = true)]
async fn renewed_reservation_stays_earlier_than_a_claim() {
    let running = [job(4_000, 1), urgent("default", 2_000, 1)];
    let pool = pool_with_queues(&running, Duration::ZERO).await;
    submit(&pool, 2, patient(5_000)).await;
    submit(&pool, 3, urgent("default", 3_000, 1)).await;

    pool.resize_host("usable", CAPACITY + 1).await;
    assert_eq!(pool.bound().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn gang_keeps_its_reservation_when_a_member_changes() {
    let heavy = |cpu| Job {
        queue: Some("heavy".to_owned()),
        ..job(cpu, 1)
    };
    let pool = pool_with_queues(&[heavy(2_000)], Duration::ZERO).await;
    for number in [1, 2] {
        let member = Job {
            gang: Some("pair".to_owned()),
            ..heavy(5_000)
        };
        submit(&pool, number, member).await;
    }
    submit(&pool, 3, job(2_000, 1)).await;

    pool.edit(1, |job| job.label = "changed".to_owned()).await;
    assert_eq!(pool.bound().await, [0]);
}

#[tokio::test(start_paused = true)]
async fn work_reserves_although_a_preemptor_waits_in_the_queue_with_the_turn() {
    let heavy = |job| Job {
        queue: Some("heavy".to_owned()),
        ..job
    };
    let running = [
        running_on("usable", 0, heavy(job(2_000, 1))),
        running_on("usable", 1, heavy(job(4_000, 1))),
        running_on("usable", 1, heavy(job(4_000, 1))),
    ];
    let pool = pool_with_queues(&running, Duration::ZERO).await;
    submit(&pool, 3, urgent("default", 2_000, 1)).await;
    submit(&pool, 4, heavy(patient(8_000))).await;
    assert_eq!(stored_holder(&pool).await, "0004");
}

#[tokio::test(start_paused = true)]
async fn each_reservation_is_stored_at_once() {
    let pool = pool_with_queues(&vec![job(CAPACITY, 1); 4], Duration::ZERO).await;
    for number in 1..4 {
        assert_eq!(stored_holder(&pool).await, format!("{number:04}"));
        pool.delete(number - 1).await;
        assert_eq!(pool.bound().await, [number]);
    }
    assert!(stored_holder(&pool).await.is_null());
}

async fn stored_holder(pool: &Pool) -> serde_json::Value {
    let timers = RangeRequest::new(KeyRange::one("fleet/scheduler/timers"));
    let timers = pool.jobs.store.range(timers).await.unwrap().kvs;
    let timers: serde_json::Value = serde_json::from_slice(&timers[0].value).unwrap();
    timers["reservation"]["holder"]["name"].clone()
}
