//! Reduces an observation to the facts that do not depend on timing, and compares them.
//!
//! | when | facts |
//! |---|---|
//! | after every step | Each container's runs and hooks, with their signals and ends. A process that starts or stops out of order does so after another step. Whether the phase is terminal. |
//! | unless a hook or a stop is under way | From the whole watch: the sequence of phases, and each container's exits and lasting waiting reasons. From the newest status: reason, conditions, and each container's state, last state, restart count, image, memory limit, `started` and `ready`. |
//!
//! A kubelet samples states, so those that end without a step or a back-off may be missing from a
//! watch. The order of two starts that need no step between them is not compared.

use super::observation::{Observation, items, memory_limit, statuses, text};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// The waiting reasons that the next sync may already replace.
const FLEETING_REASONS: [&str; 5] = [
    "",
    "ContainerCreating",
    "PodInitializing",
    "PostStartHookError",
    "RestartingAllContainers",
];

/// Sequences of values, by subject (`pod` or a container's name) and aspect.
pub(super) type Facts = BTreeMap<(String, String), Vec<String>>;

#[derive(Debug, PartialEq)]
pub(super) struct Difference {
    pub(super) subject: String,
    pub(super) aspect: String,
    pub(super) theirs: Vec<String>,
    pub(super) ours: Vec<String>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: ", self.subject, self.aspect)?;
        write!(f, "kubelet {:?}, Luthier {:?}", self.theirs, self.ours)
    }
}

pub(super) fn differences(theirs: &Facts, ours: &Facts) -> Vec<Difference> {
    let keys = BTreeSet::from_iter(theirs.keys().chain(ours.keys()));
    let all = keys.into_iter().map(|key| Difference {
        subject: key.0.clone(),
        aspect: key.1.clone(),
        theirs: theirs.get(key).cloned().unwrap_or_default(),
        ours: ours.get(key).cloned().unwrap_or_default(),
    });
    all.filter(|pair| pair.theirs != pair.ours).collect()
}

/// Returns the facts of both nodes that can be compared now.
pub(super) fn facts(pair: &[Observation; 2]) -> [Facts; 2] {
    let is_blocked = pair.iter().any(Observation::is_blocked);
    pair.each_ref().map(|observation| {
        let mut facts = Facts::new();
        add_processes(&mut facts, observation);
        entry(&mut facts, "pod", "terminal").push(observation.is_terminal().to_string());
        if !is_blocked {
            add_watch(&mut facts, observation);
            add_status(&mut facts, observation.pod());
        }
        facts
    })
}

fn add_processes(facts: &mut Facts, observation: &Observation) {
    for process in &observation.processes {
        let signal = if process.has_signal { " term" } else { "" };
        let end = match process.code {
            _ if !process.has_ended => "",
            Some(_) => " exit",
            None => " killed",
        };
        entry(facts, &process.container, &process.kind).push(format!("start{signal}{end}"));
    }
}

fn add_watch(facts: &mut Facts, observation: &Observation) {
    let mut exited = BTreeSet::new();
    for pod in &observation.versions {
        push_change(entry(facts, "pod", "phases"), text(&pod["status"]["phase"]));
        for status in statuses(pod) {
            let name = text(&status["name"]);
            for state in [&status["lastState"], &status["state"]] {
                // An exit without an ID is not that of a run, but one that the kubelet made up.
                if let Some(id) = state["terminated"]["containerID"].as_str()
                    && state["terminated"]["reason"] != "RestartingAllContainers"
                    && exited.insert(id)
                {
                    entry(facts, name, "exits").push(describe(state));
                }
            }

            let waiting = &status["state"]["waiting"];
            let reason = text(&waiting["reason"]);
            if !FLEETING_REASONS.contains(&reason) {
                let back_off = text(&waiting["message"]).strip_prefix("back-off ");
                let period = back_off.and_then(|rest| rest.split(' ').next());
                let count = &status["restartCount"];
                let wait = format!("{reason} {} after #{count}", period.unwrap_or("-"));
                push_change(entry(facts, name, "waits"), &wait);
            }
        }
    }
}

fn add_status(facts: &mut Facts, pod: &Value) {
    let mut set = |subject: &str, aspect: &str, value| entry(facts, subject, aspect).push(value);
    let is_released = pod["metadata"]["deletionGracePeriodSeconds"] == 0;
    set("pod", "released", is_released.to_string());
    set("pod", "reason", text(&pod["status"]["reason"]).to_owned());
    for condition in items(&pod["status"]["conditions"]) {
        let value = [&condition["status"], &condition["reason"]].map(text);
        set(
            "pod",
            text(&condition["type"]),
            value.join(" ").trim().to_owned(),
        );
    }

    for status in statuses(pod) {
        let name = text(&status["name"]);
        set(name, "state", describe(&status["state"]));
        set(name, "restartCount", status["restartCount"].to_string());
        set(name, "image", text(&status["image"]).to_owned());
        set(name, "ready", status["ready"].to_string());
        set(name, "started", (status["started"] == true).to_string());
        // The kubelet forgets the run before an exited one when it gets round to removing it.
        if status["state"]["terminated"].is_null() {
            set(name, "lastState", describe(&status["lastState"]));
        }
        if !status["state"]["running"].is_null() {
            set(name, "memory", memory_limit(status).to_owned());
        }
    }
}

fn describe(state: &Value) -> String {
    if let Some(exit) = state.get("terminated") {
        format!("terminated {} {}", exit["exitCode"], text(&exit["reason"]))
    } else if let Some(waiting) = state.get("waiting") {
        format!("waiting {}", text(&waiting["reason"]))
    } else if state.get("running").is_some() {
        "running".to_owned()
    } else {
        "none".to_owned()
    }
}

fn entry<'a>(facts: &'a mut Facts, subject: &str, aspect: &str) -> &'a mut Vec<String> {
    let key = (subject.to_owned(), aspect.to_owned());
    facts.entry(key).or_default()
}

fn push_change(sequence: &mut Vec<String>, value: &str) {
    if sequence.last().is_none_or(|last| last != value) {
        sequence.push(value.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::differential_pods::processes::Process;
    use serde_json::json;
    use std::sync::Arc;

    /// Returns the life of a container that fails twice, backs off, and runs again.
    fn crash_loop() -> Observation {
        let exit = |id: &str, code: i32| json!({"terminated": {"containerID": id, "exitCode": code, "reason": "Error"}});
        let creating = json!({"waiting": {"reason": "ContainerCreating"}});
        let back_off =
            json!({"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s"}});
        let running = json!({"running": {}});
        let versions = [
            ("Pending", 0, &creating, json!({})),
            ("Running", 0, &running, json!({})),
            ("Running", 0, &exit("a", 1), json!({})),
            ("Running", 1, &running, exit("a", 1)),
            ("Running", 1, &back_off, exit("b", 42)),
            ("Running", 2, &running, exit("b", 42)),
        ]
        .map(|(phase, count, state, last)| {
            let status = json!({
                "name": "main0", "restartCount": count, "state": state, "lastState": last,
                "started": true, "ready": true,
            });
            let ready = json!({"type": "Ready", "status": "True"});
            let status =
                json!({"phase": phase, "containerStatuses": [status], "conditions": [ready]});
            Arc::new(json!({ "status": status }))
        });
        let processes = [Some(1), Some(42), None].map(|code| Process {
            container: "main0".to_owned(),
            kind: "run".to_owned(),
            code,
            has_ended: code.is_some(),
            ..Process::default()
        });
        Observation {
            versions: versions.into(),
            processes: processes.into(),
        }
    }

    fn differing_aspects(change: impl FnOnce(&mut Observation)) -> String {
        let mut pair = [crash_loop(), crash_loop()];
        change(&mut pair[1]);
        let [theirs, ours] = facts(&pair);
        let found = differences(&theirs, &ours);
        Vec::from_iter(found.into_iter().map(|d| d.aspect)).join(" ")
    }

    #[test]
    fn planted_difference_in_a_status_is_found() {
        let waiting = json!({"waiting": {"reason": "RunContainerError"}});
        for (version, field, value, expected) in [
            (3, "/phase", json!("Pending"), "phases"),
            (5, "/phase", json!("Failed"), "phases terminal"),
            (5, "/conditions/0/status", json!("False"), "Ready"),
            (2, "~/state/terminated/exitCode", json!(2), "exits"),
            (2, "~/state/terminated/reason", json!("OOMKilled"), "exits"),
            (2, "~/state", waiting, "waits"),
            (4, "~/state/waiting/message", json!("back-off 20s"), "waits"),
            (4, "~/state/waiting/reason", json!(""), "waits"),
            (5, "~/restartCount", json!(3), "restartCount"),
            (5, "~/lastState", json!({}), "lastState"),
            (5, "~/started", json!(false), "started"),
            (5, "~/ready", json!(false), "ready"),
        ] {
            let pointer = format!("/status{}", field.replace('~', "/containerStatuses/0"));
            let found = differing_aspects(|ours| {
                let pod = Arc::make_mut(&mut ours.versions[version]);
                *pod.pointer_mut(&pointer).unwrap() = value;
            });
            assert_eq!(found, expected, "{pointer} of version {version}");
        }
    }

    #[test]
    fn planted_difference_in_the_processes_is_found() {
        type Change = fn(&mut Vec<Process>);
        let changes: [(Change, &str); 5] = [
            (|all| all[2].has_signal = true, "run"),
            (|all| all[2].has_ended = true, "run"),
            (|all| all[1].code = None, "run"),
            (|all| all.push(all[0].clone()), "run"),
            (|all| all[2].kind = "preStop".to_owned(), "preStop run"),
        ];
        for (change, expected) in changes {
            let found = differing_aspects(|ours| change(&mut ours.processes));
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn exit_that_is_seen_only_as_the_last_state_is_no_difference() {
        assert_eq!(differing_aspects(|ours| drop(ours.versions.remove(2))), "");
    }
}
