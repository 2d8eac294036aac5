//! Seeded histories of faults, restores and mixed versions.
//!
//! `LUTHIER_SEED` sets the first seed, and `LUTHIER_SEQUENCES` their number.

use super::{model::*, site::SECOND, *};
use crate::fleet::testing::{
    Simulation,
    simulation::model::{Behaviour, ModelDriver},
};
use luthier_env::Rng;

const WORKS_PER_ROUND: usize = 4;

fn draw_spec(rng: &mut Rng) -> Newer {
    let is_job = rng.below(2) == 0;
    let mut task = Task {
        extra_slots: i64::from(rng.below(6) == 0),
        priority: -i32::from(rng.below(3) == 0),
        may_preempt: rng.below(2) == 0,
        is_exclusive: rng.below(2) == 0,
        start_seconds: rng.below(3) as u32,
        stop_seconds: rng.below(6) as u32,
        run_seconds: is_job.then(|| rng.below(20) as u32),
        ..Task::default()
    };
    match rng.below(40) {
        0 => task.panics_in = "describe".into(),
        1 => task.panics_in = "start".into(),
        2..5 => return Newer::Wasm { module: task },
        _ => {}
    }
    Newer::Task {
        task,
        is_offline: true,
    }
}

async fn workload(client: Client<Newer>, round: usize, mut rng: Rng) {
    let total = (round + 1) * WORKS_PER_ROUND;
    for number in round * WORKS_PER_ROUND..total {
        let spec = draw_spec(&mut rng);
        match client.create(&format!("w{number}"), &spec).await {
            // The server has the older type.
            Err(error) if matches!(spec, Newer::Wasm { .. }) => {
                assert_eq!(*error.kind(), ErrorKind::Invalid);
            }
            result => result.unwrap(),
        }
    }
    client
        .delete(&format!("w{}", rng.below(total as u64)))
        .await
        .unwrap();
}

fn behaviour(spec: &Newer) -> Behaviour {
    let task = Task::from(spec.clone());
    assert!(task.panics_in != "start", "planted");
    Behaviour {
        start: task.start_seconds * SECOND,
        stop: Ok(task.stop_seconds * SECOND),
        exit: task.run_seconds.map(|seconds| (seconds * SECOND, 0)),
    }
}

fn simulation() -> Simulation<Newer> {
    Simulation::new(workload)
        .with_agents(3, Resources::new(3, 0))
        .with_driver(|env| {
            let driver = ModelDriver::new(env, behaviour);
            move |_: &Machine| driver.clone()
        })
        .with_version::<Task>(|server| server, |_, agent| agent)
        .with_ignored_panic("planted")
        .with_check(async |client| {
            for work in client.list().await.unwrap() {
                assert!(
                    !matches!(
                        work.spec,
                        Newer::Task {
                            is_offline: false,
                            ..
                        }
                    ),
                    "{work:?} has lost a field"
                );
            }
        })
}

#[test]
fn invariants_hold_under_seeded_faults() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = setting("LUTHIER_SEED", 0);
    let count = setting("LUTHIER_SEQUENCES", luthier_lab::few_or_all(6, 300));
    simulation().run(first..first + count);
}
