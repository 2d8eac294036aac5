//! The steps that move a pod on, and the choice of the next one.

use super::{
    generate::{self, GRACE_SECONDS, IMAGES, Random},
    nodes::Side,
    observation::{Observation, memory_limit, text},
    processes::Process,
};
use luthier_lab::Outcome;
use serde_json::{Value, json};

/// The number of steps after which a pod that still runs is deleted.
const MAX_FREE_STEPS: usize = 12;
/// The number of runs after which a container is left alone: its next back-off would be 20 s.
const MAX_RUNS: usize = 3;
/// The container whose image and resources change.
const CHANGED: &str = "main0";
const RESIZED_LIMIT: &str = "96Mi";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// A container's process or hook exits.
    Exit {
        container: String,
        kind: String,
        code: i32,
    },
    /// A probe of the container's current run has this result from now on.
    Probe {
        container: String,
        probe: &'static str,
        is_ok: bool,
    },
    Delete {
        grace_seconds: u64,
    },
    /// The pod gets an `activeDeadlineSeconds` that has passed.
    Deadline,
    ChangeImage,
    Resize,
    AddEphemeral,
}

impl Step {
    pub(super) fn kind(&self) -> String {
        match self {
            Self::Exit { kind, .. } => format!("end of {kind}"),
            Self::Probe { probe, .. } => (*probe).to_owned(),
            Self::Delete { .. } => "Delete".to_owned(),
            other => format!("{other:?}"),
        }
    }

    /// Returns whether the step fails a probe that ends a container which has exited before.
    pub(super) fn kills_restarted_container(&self, seen: &Observation) -> bool {
        matches!(self, Self::Probe { container, probe, is_ok: false }
            if *probe != "readinessProbe" && seen.status(container)["restartCount"] != 0)
    }

    pub(super) fn apply(&self, side: &Side, pod: &str) -> Outcome {
        let send = |method: &str, subresource: &str, body: Value| {
            let path = side.api.path(&format!("pods/{pod}{subresource}"));
            side.api.send(method, &path, &body)
        };
        let patch =
            |subresource: &str, spec: Value| send("PATCH", subresource, json!({"spec": spec}));
        match self {
            Self::Exit {
                container,
                kind,
                code,
            } => side.processes.exit(pod, container, kind, *code),
            Self::Probe {
                container,
                probe,
                is_ok,
            } => side.processes.set_probe(pod, container, probe, *is_ok),
            Self::Delete { grace_seconds } => {
                send("DELETE", "", json!({"gracePeriodSeconds": grace_seconds}))
            }
            Self::Deadline => patch("", json!({"activeDeadlineSeconds": 1})),
            Self::ChangeImage => {
                let container = json!({"name": CHANGED, "image": IMAGES[1]});
                patch("", json!({"containers": [container]}))
            }
            Self::Resize => {
                let resources = json!({"limits": {"memory": RESIZED_LIMIT}});
                let container = json!({"name": CHANGED, "resources": resources});
                patch("/resize", json!({"containers": [container]}))
            }
            Self::AddEphemeral => {
                let container = generate::plain_container(pod, "ephemeral");
                let spec = json!({"ephemeralContainers": [container]});
                patch("/ephemeralcontainers", spec)
            }
        }
    }
}

/// Chooses the step after `taken` others. Returns `None` once the pod has ended and is deleted.
pub(super) fn next(random: &mut Random, seen: &Observation, taken: usize) -> Option<Step> {
    let mut live = Vec::from_iter(seen.live());
    // The order of their connections depends on timing.
    live.sort_by_key(|process| (&process.container, &process.kind));

    if seen.is_blocked() {
        live.retain(|process| !process.is_run() || process.has_signal);
        let process = random.pick(&live);
        let codes: &[i32] = if process.is_run() {
            &[0, 143]
        } else if !may_end(seen, &process.container) {
            &[0]
        } else {
            &[0, 0, 0, 0, 1]
        };
        return Some(exit(process, random.pick(codes)));
    }
    if seen.is_deleted() {
        return None;
    }

    let delete = Step::Delete {
        grace_seconds: random.pick(&GRACE_SECONDS),
    };
    if seen.is_terminal() || taken >= MAX_FREE_STEPS {
        return Some(delete);
    }

    let mut choices = vec![(1, delete), (1, Step::Deadline)];
    if seen.spec("ephemeral").is_null() {
        choices.push((1, Step::AddEphemeral));
    }
    for run in live {
        choices.extend(steps_of_run(random, seen, run));
    }
    let weighted = choices.iter().flat_map(|(n, step)| vec![step; *n]);
    Some(random.pick(&Vec::from_iter(weighted)).clone())
}

/// Returns the steps that a running container allows, each with its weight.
fn steps_of_run(random: &mut Random, seen: &Observation, run: &Process) -> Vec<(usize, Step)> {
    let name = run.container.as_str();
    let spec = seen.spec(name);
    let may_end = may_end(seen, name);
    let probe = |probe: &'static str, is_ok: bool| Step::Probe {
        container: name.to_owned(),
        probe,
        is_ok,
    };
    let has = |probe: &str| !spec[probe].is_null();
    let is_starting = has("startupProbe") && !run.probes.contains_key("startupProbe");

    let mut steps = Vec::new();
    if name.starts_with("init") {
        let code = random.pick(&[0, 0, 0, 0, 1, 42]);
        steps.push((30, exit(run, if may_end { code } else { 0 })));
    } else if may_end {
        let weight = if name.starts_with("main") { 5 } else { 2 };
        steps.push((weight, exit(run, random.pick(&[0, 1, 42]))));
    }

    if is_starting {
        steps.push((16, probe("startupProbe", true)));
    }
    if is_starting && may_end {
        steps.push((4, probe("startupProbe", false)));
    }
    if !is_starting && may_end && has("livenessProbe") {
        steps.push((4, probe("livenessProbe", false)));
    }
    if !is_starting && has("readinessProbe") {
        let is_ready = run.probes.get("readinessProbe") == Some(&true);
        let weight = if is_ready { 1 } else { 6 };
        steps.push((weight, probe("readinessProbe", !is_ready)));
    }

    if name == CHANGED && text(&spec["image"]) == IMAGES[0] {
        steps.push((2, Step::ChangeImage));
    }
    if name == CHANGED && memory_limit(spec) != RESIZED_LIMIT {
        steps.push((2, Step::Resize));
    }
    steps
}

fn may_end(seen: &Observation, container: &str) -> bool {
    let runs = seen.processes.iter().filter(|process| process.is_run());
    runs.filter(|run| run.container == container).count() < MAX_RUNS
}

fn exit(process: &Process, code: i32) -> Step {
    Step::Exit {
        container: process.container.clone(),
        kind: process.kind.clone(),
        code,
    }
}
