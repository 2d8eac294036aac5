//! The property test of the pod workers: generated pods, interrupted by restarts and reboots.
//!
//! For the further pods, `LUTHIER_SEED` sets the first seed and `LUTHIER_SEQUENCES` the number of
//! histories.

use super::{
    test_properties::{Violation, container_statuses, exit_code},
    test_scenario::Scenario,
    test_services,
    test_world::{Interruption, Machine, Verdicts, World},
};
use crate::{
    agent::Agent,
    lifecycle::{
        Input, Step,
        record::{EndCause, Life, PodRecord, StopCause},
        step,
        stops::{StopStage, has_turn},
    },
    spec::containers::pod_containers,
    test_node::TestNode,
};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use luthier_env::{Env, Rng, WallTime, lock};
use luthier_lab::few_or_all;
use serde_json::json;
use std::{
    ops::Range,
    panic::{self, AssertUnwindSafe},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

const QUICK_SEEDS: Range<u64> = 0..30;
/// The seeds among which a faulty state machine must be caught.
const SEARCH_SEEDS: Range<u64> = 0..150;
/// The time after which a new agent counts the failures of any generated probe.
const MAX_PROBE_DELAY_SECONDS: u64 = 3;

/// The interruptions of one history, by the number of the point at which each happens.
type Plan = Vec<(u64, Interruption)>;
/// A function from a seed and the number of points of the undisturbed history to further histories.
type Planner = fn(u64, u64) -> Vec<Plan>;

struct Counterexample {
    violation: Violation,
    report: String,
}

/// Plans one restart, and one reboot, at each point.
fn at_every_point(_seed: u64, points: u64) -> Vec<Plan> {
    let kinds = [Interruption::Restart, Interruption::Reboot];
    (1..=points)
        .flat_map(|point| kinds.map(|kind| vec![(point, kind)]))
        .collect()
}

/// Plans restarts at a quarter of all points, a reboot, and two reboots among fewer restarts.
fn at_random_points(seed: u64, points: u64) -> Vec<Plan> {
    let mut rng = Rng::new(seed).fork("interruptions");
    let chosen = (1..=2 * points).filter(|_| rng.below(4) == 0);
    let restarts: Plan = chosen.map(|point| (point, Interruption::Restart)).collect();
    let reboots = [(); 3].map(|()| (1 + rng.below(points), Interruption::Reboot));
    let mut mixed = reboots[1..].to_vec();
    mixed.extend(restarts.iter().step_by(3));
    vec![restarts, vec![reboots[0]], mixed]
}

/// Returns an agent that does not run, as the source of a node's settings.
fn template() -> Arc<Agent> {
    let node = TestNode::new(1, |runtime| runtime);
    node.env.kill();
    node.agent
}

/// Checks the histories of one pod, and returns their number.
async fn check_pod(
    template: &Agent,
    machine: Machine,
    seed: u64,
    planner: Planner,
) -> Result<usize, Counterexample> {
    let scenario = Arc::new(Scenario::new(seed));
    let undisturbed = run(template, &scenario, machine, &[], None).await?;

    let plans = planner(seed, lock(&undisturbed).points);
    for plan in &plans {
        let world = run(template, &scenario, machine, plan, None).await?;
        if plan.iter().any(|(_, kind)| *kind == Interruption::Reboot) {
            continue;
        }

        // A new agent may count a probe's failure later. All else must then be as under one agent
        // to which the probe responds that late.
        let delayed = delayed_verdicts(&lock(&undisturbed), &lock(&world));
        let reference = if delayed.is_some() {
            run(template, &scenario, machine, &[], delayed).await?
        } else {
            undisturbed.clone()
        };

        let expected = outcome(&lock(&reference));
        let world = lock(&world);
        if outcome(&world) != expected {
            let mut found =
                counterexample(Violation::RestartChangedOutcome, &scenario, plan, &world);
            found.report += &format!("\nexpected {expected:#?}");
            return Err(found);
        }
    }
    Ok(plans.len() + 1)
}

/// Returns the verdicts of `restarted`, if the first that differs was due right after a restart.
fn delayed_verdicts(undisturbed: &World, restarted: &World) -> Option<Verdicts> {
    let verdicts = undisturbed.verdicts.iter();
    let missed = verdicts.filter(|(run, at)| restarted.verdicts.get(*run) != Some(*at));
    let due = missed.map(|(_, at)| *at).min()?;

    let mut restarts = restarted.interrupted_at.iter();
    let is_excused = restarts.any(|at| (*at..=at + MAX_PROBE_DELAY_SECONDS).contains(&due));
    is_excused.then(|| restarted.verdicts.clone())
}

async fn run(
    template: &Agent,
    scenario: &Arc<Scenario>,
    machine: Machine,
    plan: &[(u64, Interruption)],
    replayed: Option<Verdicts>,
) -> Result<Arc<Mutex<World>>, Counterexample> {
    let env = Env::simulated_at(scenario.seed, WallTime(0));
    let world = Arc::new(Mutex::new(World::new(scenario.clone(), machine, plan)));
    lock(&world).replayed = replayed;
    test_services::run(&env, template, &world).await;

    let violation = lock(&world).violation;
    match violation {
        None => Ok(world),
        Some(violation) => Err(counterexample(violation, scenario, plan, &lock(&world))),
    }
}

fn counterexample(
    violation: Violation,
    scenario: &Scenario,
    plan: &[(u64, Interruption)],
    world: &World,
) -> Counterexample {
    let Scenario {
        seed,
        events,
        outage,
        keeps_containers,
        ..
    } = scenario;
    let report = format!(
        "{violation:?} with seed {seed} at point {}\nplan {plan:?}\nevents {events:?}, outage \
         {outage:?}, runtime keeps containers: {keeps_containers}\ninterrupted at {:?}, \
         verdicts {:?}\n{}\n{:#?}",
        world.points,
        world.interrupted_at,
        world.verdicts,
        json!(world.pod.spec),
        outcome(world)
    );
    Counterexample { violation, report }
}

/// Describes when each container ran and how it ended, and the last reported status.
fn outcome(world: &World) -> Vec<String> {
    let mut lines = Vec::new();
    for p in &world.processes {
        lines.push(format!(
            "{}: start {:?}, preStop {:?}, signal {:?}, exit {:?}",
            p.name, p.started, p.pre_stop, p.signalled, p.exit
        ));
    }
    lines.sort();

    if let Some(status) = &world.pod.status {
        lines.push(format!("{:?} {:?}", status.phase, status.reason));
        for c in container_statuses(status) {
            lines.push(format!(
                "{}#{}: {:?}",
                c.name,
                c.restart_count,
                exit_code(c)
            ));
        }
    }
    lines
}

/// Checks the real state machine, and reports each pod that fails.
async fn assert_properties(seeds: Range<u64>, planner: Planner) {
    let template = template();
    let mut failed_pods = 0;
    for seed in seeds {
        if let Err(found) = check_pod(&template, step, seed, planner).await {
            eprintln!("{}", found.report);
            failed_pods += 1;
        }
    }
    assert_eq!(failed_pods, 0);
}

/// Searches the pods whose spec has the text `feature` for a violation.
async fn assert_found(faulty: Machine, feature: &str, expected: Violation) {
    let template = template();
    let spec = |seed| json!(Scenario::new(seed).pod.spec).to_string();
    for seed in SEARCH_SEEDS.filter(|seed| spec(*seed).contains(feature)) {
        let result = check_pod(&template, faulty, seed, at_random_points).await;
        if result.is_err_and(|found| found.violation == expected) {
            return;
        }
    }
    panic!("no history shows {expected:?}");
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().expect(name))
}

fn reported_lists(pod: &mut Pod) -> impl Iterator<Item = &mut Vec<ContainerStatus>> {
    let status = pod.status.iter_mut();
    status
        .flat_map(|s| [&mut s.init_container_statuses, &mut s.container_statuses])
        .flatten()
}

#[tokio::test(start_paused = true)]
async fn properties_hold_with_interruptions_at_random_points() {
    assert_properties(QUICK_SEEDS, at_random_points).await;
}

#[tokio::test(start_paused = true)]
async fn properties_hold_with_an_interruption_at_each_point() {
    // The cost grows with the square of the number of points.
    let max_containers = few_or_all(1, usize::MAX);
    let fits = |seed: &u64| pod_containers(&Scenario::new(*seed).pod).len() <= max_containers;
    for seed in SEARCH_SEEDS.filter(fits).take(few_or_all(2, 4)) {
        assert_properties(seed..seed + 1, at_every_point).await;
    }
}

#[tokio::test(start_paused = true)]
async fn properties_hold_for_pods_that_once_violated_them() {
    for seed in [53, 117, 634, 952, 964, 1076, 2110, 2154, 3072, 5478, 5600] {
        assert_properties(seed..seed + 1, at_random_points).await;
    }
}

#[tokio::test(start_paused = true)]
async fn machine_that_takes_a_lost_container_for_a_new_one_is_caught() {
    fn faulty(mut record: PodRecord, input: &Input<'_>) -> Step {
        let mut pod = input.pod.clone();
        record
            .runs
            .retain(|run| input.view.container(&run.name).is_some());
        for list in reported_lists(&mut pod) {
            list.retain(|c| exit_code(c).is_some() || input.view.container(&c.name).is_some());
        }
        step(
            record,
            &Input {
                pod: &pod,
                ..input.clone()
            },
        )
    }
    assert_found(faulty, "Never", Violation::RanTooOften).await;
}

#[tokio::test(start_paused = true)]
async fn machine_that_keeps_startup_results_only_in_memory_is_caught() {
    fn faulty(mut record: PodRecord, input: &Input<'_>) -> Step {
        let mut pod = input.pod.clone();
        for run in &mut record.runs {
            run.has_passed_startup = false;
        }
        for status in reported_lists(&mut pod).flatten() {
            status.started = None;
        }
        step(
            record,
            &Input {
                pod: &pod,
                ..input.clone()
            },
        )
    }
    assert_found(faulty, "startupProbe", Violation::StartupProbeRepeated).await;
}

#[tokio::test(start_paused = true)]
async fn machine_that_fails_a_pod_at_its_deadline_without_waiting_is_caught() {
    fn faulty(record: PodRecord, input: &Input<'_>) -> Step {
        let mut step = step(record, input);
        if let Life::Terminating(EndCause::Failed(failure)) = &step.record.life
            && failure.reason == "DeadlineExceeded"
        {
            step.status.phase = Some("Failed".to_owned());
        }
        step
    }
    assert_found(
        faulty,
        "activeDeadlineSeconds",
        Violation::TerminalWhileRunning,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn machine_that_delays_the_pre_stop_hook_of_a_sidecar_is_caught() {
    fn faulty(record: PodRecord, input: &Input<'_>) -> Step {
        let mut step = step(record, input);
        for action in &mut step.stops {
            let name = &input.view.by_id(&action.id).unwrap().name;
            if step.record.life.end_cause().is_some() && !has_turn(input.pod, input.view, name) {
                action.stage = StopStage::AwaitTurn;
            }
        }
        step
    }
    assert_found(faulty, "preStop", Violation::PreStopLate).await;
}

#[tokio::test(start_paused = true)]
async fn machine_that_keeps_liveness_failures_only_in_memory_is_caught() {
    fn faulty(mut record: PodRecord, input: &Input<'_>) -> Step {
        let mut results = input.results.probes.values();
        if results.all(|results| results.liveness != Some(false)) {
            for run in record.runs.iter_mut().filter(|run| run.is_running()) {
                run.stop
                    .take_if(|stop| stop.cause == StopCause::LivenessProbe);
            }
        }
        step(record, input)
    }
    assert_found(faulty, "livenessProbe", Violation::RestartChangedOutcome).await;
}

#[test]
fn properties_hold_in_histories_of_further_pods() {
    let first = setting("LUTHIER_SEED", QUICK_SEEDS.end);
    let wanted = setting("LUTHIER_SEQUENCES", few_or_all(8, 100_000));
    let histories = AtomicUsize::new(0);

    // Two fifths have interruptions at random points, in four histories for each pod.
    let random_end = first + (wanted / 10).max(2);
    assert_on_each_core(first..random_end, at_random_points, &histories);

    let further = (random_end..).take_while(|_| histories.load(Relaxed) < wanted as usize);
    assert_on_each_core(further, at_every_point, &histories);
    println!("{} histories", histories.into_inner());
}

/// Spreads `seeds` over the cores, and counts their histories. A failure stops all threads.
fn assert_on_each_core(
    seeds: impl Iterator<Item = u64> + Send,
    planner: Planner,
    histories: &AtomicUsize,
) {
    let remaining = Mutex::new(Some(seeds));
    let next_seed = || lock(&remaining).as_mut()?.next();
    let check_seeds = async || {
        let template = template();
        while let Some(seed) = next_seed() {
            let result = check_pod(&template, step, seed, planner).await;
            let count = result.unwrap_or_else(|found| panic!("{}", found.report));
            histories.fetch_add(count, Relaxed);
        }
    };

    thread::scope(|threads| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            threads.spawn(|| {
                let mut runtime = tokio::runtime::Builder::new_current_thread();
                let runtime = runtime.enable_all().start_paused(true).build().unwrap();
                let run = AssertUnwindSafe(|| runtime.block_on(check_seeds()));
                if let Err(failure) = panic::catch_unwind(run) {
                    *lock(&remaining) = None;
                    panic::resume_unwind(failure);
                }
            });
        }
    });
}
