//! A workload with kept places, leases, gangs and queues.

use super::*;

const QUEUES: [&str; 2] = ["limited", "heavy"];
const MAX_RUNS: u64 = 50;

pub(super) fn simulation(seed: u64) -> Simulation<Newer> {
    Simulation::new(workload)
        .with_rounds(3)
        .with_servers(if seed.is_multiple_of(5) { 3 } else { 1 })
        .with_agents(AGENTS, Resources::new(4, 0))
        .with_server(move |server| {
            let limited = WorkQueue::new().with_limit("cpu", 4);
            let server = server
                .with_queue(QUEUES[0], limited.with_limit("works", 3))
                .with_queue(QUEUES[1], WorkQueue::new().with_weight(3));
            match seed % 3 {
                0 => server.with_overtaking_limit(20 * SECOND),
                _ => server,
            }
        })
        .with_driver(|env| {
            let driver = ModelDriver::new(env, behaviour);
            move |_: &Machine| driver.clone()
        })
        .with_invariant(|all| {
            for work in all {
                assert!(
                    work.runs < MAX_RUNS,
                    "{} restarts without a pause",
                    work.name
                );
            }
        })
        .with_sickness()
        .with_restores()
}

async fn workload(client: Client<Newer>, round: usize, mut rng: Rng) {
    for number in round * 3..(round + 1) * 3 {
        create(&client, &format!("w{number}"), draw_task(&mut rng)).await;
    }
    create_gang(&client, round, &mut rng).await;

    for _ in 0..5 {
        let all = client.list().await.unwrap();
        let Some(seen) = all.get(rng.below(all.len() as u64 + 1) as usize) else {
            continue;
        };
        let result = match rng.below(12) {
            0..2 => client.delete(&seen.name).await,
            2 => {
                let name = format!("w{}", rng.below(3 * (round as u64 + 1)));
                create(&client, &name, draw_task(&mut rng)).await;
                Ok(())
            }
            3 => {
                toggle_drain(&client, &mut rng).await;
                Ok(())
            }
            4..7 => client.relocate(seen).await,
            _ => client
                .update(seen, &changed(seen, &mut rng))
                .await
                .map(drop),
        };
        // The work may have changed, finished or disappeared, or lack a place.
        if let Err(error) = result {
            use ErrorKind::{Conflict, Invalid, NotFound};
            assert!(
                matches!(error.kind(), Conflict | Invalid | NotFound),
                "{error:?}"
            );
        }
    }
}

async fn create(client: &Client<Newer>, name: &str, task: Task) {
    if let Err(error) = client.create(name, &task.into()).await {
        assert_eq!(*error.kind(), ErrorKind::Exists, "{error:?}");
    }
}

async fn create_gang(client: &Client<Newer>, round: usize, rng: &mut Rng) {
    let size = 2 + rng.below(2) as u32;
    let shared = draw_task(rng);
    for rank in 0..size {
        let member = Task {
            gang: Some((format!("g{round}"), size)),
            keeps_place: false,
            priority: shared.priority,
            queue: shared.queue.clone(),
            ..draw_task(rng)
        };
        create(client, &format!("g{round}-{rank}"), member).await;
    }
}

fn draw_task(rng: &mut Rng) -> Task {
    let mut seconds = |one_in, limit| (rng.below(one_in) == 0).then(|| rng.below(limit) as u32);
    Task {
        run_seconds: seconds(2, 40),
        deadline_seconds: seconds(12, 120),
        loss_seconds: seconds(10, 20),
        lease_seconds: seconds(2, 12).map(|extra| 5 + extra),
        keeps_place: rng.below(2) == 0,
        queue: QUEUES.get(rng.below(3) as usize).map(|&it| it.to_owned()),
        extra_slots: i64::from(rng.below(6) == 0),
        priority: -i32::from(rng.below(3) == 0),
        may_preempt: rng.below(2) == 0,
        is_exclusive: rng.below(3) == 0,
        start_seconds: rng.below(3) as u32,
        stop_seconds: rng.below(6) as u32,
        restarts: rng.below(6).saturating_sub(2) as u32,
        updates_in_place: rng.below(2) == 0,
        ..Task::default()
    }
}

fn changed(seen: &Work<Newer>, rng: &mut Rng) -> Newer {
    let mut task = Task::from(seen.spec.clone());
    match rng.below(6) {
        0..3 => task.extra_slots = rng.below(4) as i64,
        3 => task.lease_seconds = task.lease_seconds.map(|seconds| seconds + 1),
        4 => task.is_exclusive = !task.is_exclusive,
        _ => task.stop_seconds += 1,
    }
    task.into()
}
