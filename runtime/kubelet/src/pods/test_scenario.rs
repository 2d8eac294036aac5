//! Generates a pod, the behaviour of its containers and the events around it from a seed.

use k8s_openapi::api::core::v1::Pod;
use luthier_env::Rng;
use serde_json::{Value, json};
use std::ops::Range;

/// The second at which every pod is deleted, if it was not before.
pub(super) const LAST_EVENT_SECOND: u64 = 24;
/// The longest grace period of a pod.
pub(super) const MAX_GRACE_SECONDS: u64 = 6;

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) pod: Pod,
    /// The events, with the second of each.
    pub(super) events: Vec<(u64, Event)>,
    /// The seconds in which no status reaches the API.
    pub(super) outage: Range<u64>,
    /// Whether the runtime keeps exited containers across a reboot, as containerd does.
    pub(super) keeps_containers: bool,
}

#[derive(Copy, Clone, Debug)]
pub(super) enum Event {
    Delete {
        grace_seconds: i64,
    },
    Evict,
    /// The first main container gets another image.
    ChangeImage,
    /// The first main container gets resources that need a restart.
    Resize,
    AddEphemeral,
    KillSandbox,
}

/// The behaviour of one run of a container. Times are seconds.
#[derive(Copy, Clone, Debug)]
pub(super) struct Program {
    pub(super) runs_for: u64,
    pub(super) exit_code: i32,
    pub(super) stops_in: u64,
    pub(super) stop_code: i32,
    pub(super) hook_takes: u64,
    pub(super) fails_post_start: bool,
    /// The age at which the startup probe has a result.
    pub(super) starts_in: u64,
    pub(super) fails_startup: bool,
    /// The age from which the liveness probe fails.
    pub(super) healthy_for: u64,
}

impl Scenario {
    pub(super) fn new(seed: u64) -> Self {
        let rng = &mut Rng::new(seed);
        let mut events = vec![(LAST_EVENT_SECOND, Event::Delete { grace_seconds: 4 })];
        let grace_seconds = pick(rng, &[0, 3, 6]);
        for event in [
            Event::Delete { grace_seconds },
            Event::Evict,
            Event::ChangeImage,
            Event::Resize,
            Event::AddEphemeral,
            Event::KillSandbox,
        ] {
            if one_in(rng, 5) {
                events.push((rng.below(LAST_EVENT_SECOND), event));
            }
        }

        let outage_start = pick(rng, &[0, 1, 3, 8]);
        Self {
            seed,
            pod: pod(rng),
            events,
            outage: outage_start..outage_start + pick(rng, &[0, 0, 3, 12]),
            keeps_containers: one_in(rng, 4),
        }
    }

    pub(super) fn program(&self, name: &str, attempt: u32) -> Program {
        let rng = &mut Rng::new(self.seed).fork(&format!("{name} {attempt}"));
        let is_init = name.starts_with("init");
        let durations: &[u64] = if is_init { &[1, 2] } else { &[2, 5, 9, 99, 99] };
        let codes: &[i32] = if is_init {
            &[0, 0, 0, 0, 1, 42]
        } else {
            &[0, 1, 42]
        };
        Program {
            runs_for: pick(rng, durations),
            exit_code: pick(rng, codes),
            stops_in: pick(rng, &[1, 3, 99]),
            stop_code: pick(rng, &[0, 143]),
            hook_takes: pick(rng, &[1, 1, 2, 7]),
            fails_post_start: one_in(rng, 5),
            starts_in: pick(rng, &[1, 2]),
            fails_startup: one_in(rng, 5),
            healthy_for: pick(rng, &[4, 99]),
        }
    }
}

fn pod(rng: &mut Rng) -> Pod {
    let mut inits = Vec::new();
    for index in 0..rng.below(4) {
        let role = pick(rng, &["init", "sidecar"]);
        inits.push(container(rng, role, index));
    }
    let mains = Vec::from_iter((0..=rng.below(2)).map(|index| container(rng, "main", index)));

    let policy = pick(rng, &["Always", "OnFailure", "Never"]);
    let grace = pick(rng, &[0, 3, MAX_GRACE_SECONDS]);
    let deadline = pick(rng, &[None, None, None, Some(4), Some(15)]);
    let pod = json!({
        "metadata": {"name": "p", "namespace": "ns", "uid": "u", "generation": 1},
        "spec": {
            "nodeName": "node",
            "initContainers": inits,
            "containers": mains,
            "restartPolicy": policy,
            "terminationGracePeriodSeconds": grace,
            "activeDeadlineSeconds": deadline
        }
    });
    serde_json::from_value(pod).unwrap()
}

fn container(rng: &mut Rng, role: &str, index: u64) -> Value {
    let mut container = json!({"name": format!("{role}{index}"), "image": "first"});
    let policy = match role {
        "sidecar" => Some("Always"),
        _ if !one_in(rng, 3) => None,
        "init" => Some(pick(rng, &["OnFailure", "Never"])),
        _ => Some(pick(rng, &["Always", "OnFailure", "Never"])),
    };
    container["restartPolicy"] = json!(policy);
    if policy.is_some() && one_in(rng, 3) {
        let action = pick(rng, &["Restart", "RestartAllContainers"]);
        let (operator, code) = pick(rng, &[("In", 42), ("In", 0), ("NotIn", 0)]);
        container["restartPolicyRules"] =
            json!([{"action": action, "exitCodes": {"operator": operator, "values": [code]}}]);
    }
    if role == "init" {
        return container;
    }

    if role == "main" && index == 0 {
        container["resources"] = json!({"requests": {"cpu": "100m"}});
        container["resizePolicy"] =
            json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    }
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
        if one_in(rng, 3) {
            container[probe] =
                json!({"exec": {"command": [probe]}, "periodSeconds": 1, "failureThreshold": 1});
        }
    }
    for hook in ["postStart", "preStop"] {
        if one_in(rng, 3) {
            container["lifecycle"][hook] = json!({"exec": {"command": [hook]}});
        }
    }
    container
}

fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.below(values.len() as u64) as usize]
}

fn one_in(rng: &mut Rng, count: u64) -> bool {
    rng.below(count) == 0
}
