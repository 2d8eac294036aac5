//! Seeded histories of faults, restores and mixed versions.
//!
//! `LUTHIER_SEED` sets the first seed, and `LUTHIER_SEQUENCES` their number. With
//! `RUST_LOG=luthier_orchestrator=trace`, each decision and each stored status is printed.

mod earlier_agent;
mod keeper;
mod stateful;

use super::{model::*, site::SECOND, *};
use crate::fleet::testing::{Simulation, simulation::model::ModelDriver};
use keeper::{KEPT, Keeper};
use luthier_env::Rng;
use std::panic::catch_unwind;

const WORKS_PER_ROUND: usize = 4;
const AGENTS: usize = 3;

#[test]
fn invariants_hold_under_seeded_faults() {
    run_seeds(luthier_lab::few_or_all(6, 150), simulation);
}

#[test]
fn invariants_hold_under_seeded_sickness() {
    run_seeds(luthier_lab::few_or_all(4, 60), |seed| {
        simulation(seed).with_sickness()
    });
}

#[test]
fn places_leases_gangs_and_queues_hold_under_seeded_sickness_and_restores() {
    run_seeds(luthier_lab::few_or_all(6, 150), stateful::simulation);
}

fn run_seeds(count: u64, simulation: fn(u64) -> Simulation<Newer>) {
    if let Ok(filter) = std::env::var("RUST_LOG") {
        let log = tracing_subscriber::fmt().with_env_filter(filter);
        // The other test may have installed it.
        let _ = log.without_time().try_init();
    }
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = setting("LUTHIER_SEED", 0);
    let count = setting("LUTHIER_SEQUENCES", count);

    let fails = |seed: &u64| catch_unwind(|| simulation(*seed).run([*seed])).is_err();
    let failed = Vec::from_iter((first..first + count).filter(fails).take(8));
    assert!(
        failed.is_empty(),
        "repeat with LUTHIER_SEQUENCES=1, and LUTHIER_SEED set to one of {failed:?}"
    );
}

fn simulation(seed: u64) -> Simulation<Newer> {
    let simulation = Simulation::new(workload)
        .with_rounds(3)
        .with_servers(if seed % 5 < 2 { 3 } else { 1 })
        .with_agents(AGENTS, Resources::new(3, 0))
        .with_driver(|env| {
            let driver = ModelDriver::new(env, behaviour);
            move |_: &Machine| driver.clone()
        })
        .with_check(check_specs);

    let simulation = match seed % 3 {
        0 => simulation
            .with_server(|server| server.with_loop(Keeper::new))
            .with_version::<Task>(|server| server.with_loop(Keeper::new), |_, agent| agent)
            .with_check(keeper::check),
        _ => simulation.with_version::<Task>(|server| server, |_, agent| agent),
    };
    // Agents of the earlier release cannot hold the invariants through a restore.
    match seed % 4 {
        0 => simulation.with_agent_main(Arc::new(|args| Box::pin(earlier_agent::run(args)))),
        _ => simulation.with_restores(),
    }
}

async fn workload(client: Client<Newer>, round: usize, mut rng: Rng) {
    let total = (round + 1) * WORKS_PER_ROUND;
    for number in round * WORKS_PER_ROUND..total {
        create(&client, &format!("w{number}"), &mut rng).await;
    }
    for _ in 0..4 {
        let name = format!("w{}", rng.below(total as u64));
        match rng.below(10) {
            0..3 => client.delete(&name).await.unwrap(),
            3 => client.delete(KEPT).await.unwrap(),
            4 => create(&client, &name, &mut rng).await,
            5 => toggle_drain(&client, &mut rng).await,
            _ => update(&client, &name, &mut rng).await,
        }
    }
}

async fn create(client: &Client<Newer>, name: &str, rng: &mut Rng) {
    let spec = draw_spec(rng);
    if let Err(error) = client.create(name, &spec).await {
        // The server may have the older type.
        let is_too_new = matches!(
            (error.kind(), spec),
            (ErrorKind::Invalid, Newer::Wasm { .. })
        );
        assert!(
            is_too_new || *error.kind() == ErrorKind::Exists,
            "{error:?}"
        );
    }
}

fn draw_spec(rng: &mut Rng) -> Newer {
    let mut seconds = |one_in, limit| (rng.below(one_in) == 0).then(|| rng.below(limit) as u32);
    let mut task = Task {
        run_seconds: seconds(2, 20),
        deadline_seconds: seconds(6, 60),
        loss_seconds: seconds(8, 20),
        extra_slots: i64::from(rng.below(6) == 0),
        priority: -i32::from(rng.below(3) == 0),
        may_preempt: rng.below(2) == 0,
        is_exclusive: rng.below(2) == 0,
        start_seconds: rng.below(3) as u32,
        stop_seconds: rng.below(6) as u32,
        restarts: rng.below(8).saturating_sub(5) as u32,
        updates_in_place: rng.below(2) == 0,
        ..Task::default()
    };
    match rng.below(40) {
        0 => task.panics_in = "describe".into(),
        1 => task.panics_in = "start".into(),
        // This outlasts the election after a restore.
        30.. => task.stop_seconds = 20,
        2..5 => return Newer::Wasm { module: task },
        _ => {}
    }
    Newer::Task {
        task,
        is_offline: true,
    }
}

async fn update(client: &Client<Newer>, name: &str, rng: &mut Rng) {
    let Some(seen) = client.get(name).await.unwrap() else {
        return;
    };
    let mut spec = seen.spec.clone();
    let Newer::Task { task, .. } = &mut spec else {
        return;
    };
    match rng.below(5) {
        // The client would call it.
        _ if task.panics_in == "describe" => return,
        0 => task.extra_slots = 1 - task.extra_slots,
        1 => task.is_exclusive = !task.is_exclusive,
        2 => task.deadline_seconds = Some(rng.below(60) as u32),
        _ => task.stop_seconds += 1,
    }
    // The work may have changed, finished or disappeared.
    if let Err(error) = client.update(&seen, &spec).await {
        use ErrorKind::{Conflict, Invalid, NotFound};
        assert!(
            matches!(error.kind(), Conflict | Invalid | NotFound),
            "{error:?}"
        );
    }
}

async fn toggle_drain(client: &Client<Newer>, rng: &mut Rng) {
    let agents = client.agents().await.unwrap();
    let (agent, availability) = match agents
        .iter()
        .find(|it| it.availability != Availability::Active)
    {
        Some(draining) => (draining, Availability::Active),
        None => (
            &agents[rng.below(agents.len() as u64) as usize],
            Availability::Draining,
        ),
    };
    client
        .set_availability(&agent.name, availability)
        .await
        .unwrap();
}

/// The simulation follows a spec from its first write. This covers the way there.
async fn check_specs(client: Client<Newer>) {
    for work in client.list().await.unwrap() {
        let lacks_field = matches!(
            work.spec,
            Newer::Task {
                is_offline: false,
                ..
            }
        );
        assert!(
            !lacks_field || work.name == KEPT,
            "{work:?} has lost a field"
        );
    }
}
