//! All that one node has shown of one pod: its versions in the watch, and its processes.

use super::{generate::ENDLESS_SECONDS, processes::Process};
use serde_json::Value;
use std::sync::Arc;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Observation {
    pub(super) versions: Vec<Arc<Value>>,
    pub(super) processes: Vec<Process>,
}

impl Observation {
    /// Returns the newest version of the pod.
    pub(super) fn pod(&self) -> &Value {
        self.versions.last().map_or(&Value::Null, |pod| pod)
    }

    pub(super) fn spec(&self, container: &str) -> &Value {
        let found = specs(self.pod()).find(|spec| spec["name"] == container);
        found.unwrap_or(&Value::Null)
    }

    pub(super) fn status(&self, container: &str) -> &Value {
        let found = statuses(self.pod()).find(|status| status["name"] == container);
        found.unwrap_or(&Value::Null)
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &Process> {
        self.processes.iter().filter(|process| !process.has_ended)
    }

    pub(super) fn is_terminal(&self) -> bool {
        matches!(text(&self.pod()["status"]["phase"]), "Succeeded" | "Failed")
    }

    pub(super) fn is_deleted(&self) -> bool {
        !self.pod()["metadata"]["deletionTimestamp"].is_null()
    }

    /// Returns whether the node waits for a hook or for a signalled container. The kubelet's worker
    /// for the pod then neither updates the status nor reacts to anything else.
    pub(super) fn is_blocked(&self) -> bool {
        self.live().any(|p| !p.is_run() || p.has_signal)
    }

    /// Returns whether more is expected to happen without a further step. This only delays the next
    /// step: it never decides whether the nodes agree.
    pub(super) fn is_in_motion(&self) -> bool {
        let pod = self.pod();
        let mut conditions = items(&pod["status"]["conditions"]);
        let is_passing = |c: &Value| match text(&c["type"]) {
            "AllContainersRestarting" | "PodResizeInProgress" => c["status"] == "True",
            _ => false,
        };
        if self.live().any(|process| process.code.is_some()) {
            return true;
        }

        if self.is_blocked() {
            let of_deletion = pod["metadata"]["deletionGracePeriodSeconds"].as_u64();
            let grace = of_deletion.or(pod["spec"]["terminationGracePeriodSeconds"].as_u64());
            let is_stopping = self.live().any(|p| p.has_signal || p.kind == "preStop");
            let is_restarting =
                conditions.any(|c| c["type"] == "AllContainersRestarting" && is_passing(c));
            return is_stopping && (grace != Some(ENDLESS_SECONDS) || is_restarting);
        }
        if self.is_terminal() {
            return self.is_deleted() && pod["metadata"]["deletionGracePeriodSeconds"] != 0;
        }

        self.is_deleted()
            || !pod["spec"]["activeDeadlineSeconds"].is_null()
            || self.live().next().is_none()
            || conditions.any(is_passing)
            || specs(pod).any(|spec| self.is_container_in_motion(spec))
    }

    fn is_container_in_motion(&self, spec: &Value) -> bool {
        let name = text(&spec["name"]);
        let status = self.status(name);
        let state = &status["state"];
        let Some(run) = self.live().find(|run| run.container == name) else {
            // A run that a failed postStart hook has ended may not be in the status yet.
            let mut exits = [state, &status["lastState"]].into_iter();
            let is_reported = exits.any(|state| !state["terminated"].is_null());
            if !is_reported && self.processes.iter().any(|p| p.container == name) {
                return true;
            }

            return match state["terminated"]["exitCode"].as_i64() {
                Some(code) => self.is_restart_due(spec, code),
                None => !matches!(
                    text(&state["waiting"]["reason"]),
                    "PodInitializing" | "RestartingAllContainers"
                ),
            };
        };

        let is_behind =
            |probe: &str, field: &str| run.probes.get(probe).is_some_and(|&ok| status[field] != ok);
        let has_failed = |probe: &str| run.probes.get(probe) == Some(&false);
        state["running"].is_null()
            || status["image"] != spec["image"]
            || memory_limit(status) != memory_limit(spec)
            || is_behind("startupProbe", "started")
            || is_behind("readinessProbe", "ready")
            || has_failed("startupProbe")
            || has_failed("livenessProbe")
    }

    fn is_restart_due(&self, spec: &Value, code: i64) -> bool {
        let name = text(&spec["name"]);
        if name.starts_with("ephemeral") || (name.starts_with("init") && code == 0) {
            return false;
        }
        let of_pod = text(&self.pod()["spec"]["restartPolicy"]);
        match spec["restartPolicy"].as_str().unwrap_or(of_pod) {
            _ if matching_rule(spec, code).is_some() => true,
            "OnFailure" => code != 0,
            policy => policy == "Always",
        }
    }
}

/// Returns the action of the container's restart rule for an exit code.
pub(super) fn matching_rule(spec: &Value, code: i64) -> Option<&str> {
    let rule = items(&spec["restartPolicyRules"]).find(|rule| {
        let is_listed = items(&rule["exitCodes"]["values"]).any(|value| *value == code);
        is_listed == (rule["exitCodes"]["operator"] == "In")
    });
    rule?["action"].as_str()
}

/// Returns the memory limit in a container's spec or status.
pub(super) fn memory_limit(container: &Value) -> &str {
    text(&container["resources"]["limits"]["memory"])
}

pub(super) fn specs(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    lists.into_iter().flat_map(|list| items(&pod["spec"][list]))
}

pub(super) fn statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = [
        "initContainerStatuses",
        "containerStatuses",
        "ephemeralContainerStatuses",
    ];
    lists
        .into_iter()
        .flat_map(|list| items(&pod["status"][list]))
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
