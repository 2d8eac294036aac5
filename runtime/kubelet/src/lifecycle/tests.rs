//! The property test of the state machine: generated pods, interrupted by restarts and reboots.

use super::{
    Input, Step,
    record::{EndCause, Life, PodRecord},
    step,
    stops::{StopStage, has_turn},
    test_model::{Interruption, Machine, Model},
    test_properties::{Violation, container_statuses, exit_code},
    test_scenario::Scenario,
};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use luthier_env::Rng;
use luthier_lab::few_or_all;
use serde_json::json;
use std::ops::Range;

const QUICK_SEEDS: Range<u64> = 0..150;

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

/// Plans restarts at a quarter of all points, a reboot, and both with a second reboot.
fn at_random_points(seed: u64, points: u64) -> Vec<Plan> {
    let mut rng = Rng::new(seed).fork("interruptions");
    let chosen = (1..=2 * points).filter(|_| rng.below(4) == 0);
    let restarts: Plan = chosen.map(|point| (point, Interruption::Restart)).collect();
    let reboots = [(); 3].map(|()| (1 + rng.below(points), Interruption::Reboot));
    let mixed = [&reboots[1..], &restarts[..]].concat();
    vec![restarts, vec![reboots[0]], mixed]
}

/// Checks the histories of one pod, and returns their number.
fn check_pod(machine: Machine, seed: u64, planner: Planner) -> Result<usize, Counterexample> {
    let scenario = Scenario::new(seed);
    let undisturbed = run(&scenario, machine, &[])?;
    let expected = outcome(&undisturbed);

    let plans = planner(seed, undisturbed.points);
    for plan in &plans {
        let model = run(&scenario, machine, plan)?;
        if plan.iter().all(|(_, kind)| *kind == Interruption::Restart)
            && outcome(&model) != expected
        {
            let mut found =
                counterexample(Violation::RestartChangedOutcome, &scenario, plan, &model);
            found.report += &format!("\nexpected {expected:#?}");
            return Err(found);
        }
    }
    Ok(plans.len() + 1)
}

fn run<'a>(
    scenario: &'a Scenario,
    machine: Machine,
    plan: &'a [(u64, Interruption)],
) -> Result<Model<'a>, Counterexample> {
    let mut model = Model::new(scenario, machine, plan);
    match model.run() {
        Ok(()) => Ok(model),
        Err(violation) => Err(counterexample(violation, scenario, plan, &model)),
    }
}

fn counterexample(
    violation: Violation,
    scenario: &Scenario,
    plan: &[(u64, Interruption)],
    model: &Model<'_>,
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
         {outage:?}, runtime keeps containers: {keeps_containers}\n{}\n{:#?}",
        model.points,
        json!(model.pod.spec),
        outcome(model)
    );
    Counterexample { violation, report }
}

/// Describes when each container ran and how it ended, and the last reported status.
fn outcome(model: &Model<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for p in &model.processes {
        lines.push(format!(
            "{}: start {:?}, preStop {:?}, signal {:?}, exit {:?}",
            p.name, p.started, p.pre_stop, p.signalled, p.exit
        ));
    }
    lines.sort();

    if let Some(status) = &model.pod.status {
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

/// Checks the real state machine, and returns the number of histories.
fn assert_properties(seeds: Range<u64>, planner: Planner) -> usize {
    let mut histories = 0;
    let mut failed_pods = 0;
    for seed in seeds {
        match check_pod(step, seed, planner) {
            Ok(count) => histories += count,
            Err(found) => {
                eprintln!("{}", found.report);
                failed_pods += 1;
            }
        }
    }
    assert_eq!(failed_pods, 0);
    histories
}

fn assert_found(faulty: Machine, expected: Violation) {
    let mut found = QUICK_SEEDS.filter_map(|seed| check_pod(faulty, seed, at_random_points).err());
    assert!(found.any(|found| found.violation == expected));
}

fn reported_lists(pod: &mut Pod) -> impl Iterator<Item = &mut Vec<ContainerStatus>> {
    let status = pod.status.iter_mut();
    status
        .flat_map(|s| [&mut s.init_container_statuses, &mut s.container_statuses])
        .flatten()
}

#[test]
fn properties_hold_with_interruptions_at_random_points() {
    assert_properties(QUICK_SEEDS, at_random_points);
}

#[test]
fn properties_hold_with_an_interruption_at_each_point() {
    assert_properties(0..4, at_every_point);
}

#[test]
fn properties_hold_for_pods_that_once_violated_them() {
    for seed in [117, 952, 964, 2154, 5478] {
        assert_properties(seed..seed + 1, at_random_points);
    }
}

#[test]
fn machine_that_takes_a_lost_container_for_a_new_one_is_caught() {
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
    assert_found(faulty, Violation::RanTooOften);
}

#[test]
fn machine_that_keeps_startup_results_only_in_memory_is_caught() {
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
    assert_found(faulty, Violation::StartupProbeRepeated);
}

#[test]
fn machine_that_fails_a_pod_at_its_deadline_without_waiting_is_caught() {
    fn faulty(record: PodRecord, input: &Input<'_>) -> Step {
        let mut step = step(record, input);
        if let Life::Terminating(EndCause::Failed(failure)) = &step.record.life
            && failure.reason == "DeadlineExceeded"
        {
            step.status.phase = Some("Failed".to_owned());
        }
        step
    }
    assert_found(faulty, Violation::TerminalWhileRunning);
}

#[test]
fn machine_that_delays_the_pre_stop_hook_of_a_sidecar_is_caught() {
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
    assert_found(faulty, Violation::PreStopLate);
}

#[test]
fn properties_hold_in_histories_of_further_pods() {
    let seeds = few_or_all(QUICK_SEEDS.end..QUICK_SEEDS.end + 20, 0..10_000);
    let mut histories = assert_properties(seeds.clone(), at_random_points);

    let mut seed = seeds.end;
    while histories < few_or_all(100, 100_000) {
        histories += assert_properties(seed..seed + 1, at_every_point);
        seed += 1;
    }
    println!("{histories} histories of {} pods", seed - seeds.start);
}
