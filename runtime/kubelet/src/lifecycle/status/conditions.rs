//! The pod conditions that the kubelet owns (pkg/kubelet/status/generate.go).

use super::{RESTARTING_ALL, time};
use crate::{
    lifecycle::{
        history::History,
        record::{EndCause, Life},
    },
    spec::containers::{ContainerRole, can_restart_all, permanent_containers, pod_containers},
};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition, PodStatus};
use luthier_env::WallTime;

/// Returns the conditions that the kubelet owns.
pub(super) fn conditions(
    pod: &Pod,
    status: &PodStatus,
    sandbox: bool,
    history: &History,
) -> Vec<PodCondition> {
    let life = &history.record.life;
    let phase = if was_deleted_while_pending(pod, history) {
        "Pending"
    } else {
        status.phase.as_deref().unwrap_or_default()
    };
    let all = ConditionInputs { pod, status, phase };
    let containers = all.containers_ready();
    let condition = |type_: &str, (status, reason, message): ConditionValue| PodCondition {
        type_: type_.to_owned(),
        status: if status { "True" } else { "False" }.to_owned(),
        reason,
        message,
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    };
    let mut conditions = vec![
        condition("PodReadyToStartContainers", (sandbox, None, None)),
        condition("Initialized", all.initialized(life)),
        condition("Ready", all.ready(&containers)),
        condition("ContainersReady", containers),
        condition("PodScheduled", met()),
    ];
    if can_restart_all(pod) {
        conditions.push(condition(RESTARTING_ALL, all.restarting_all(life)));
    }
    conditions
}

/// Returns whether `getPhase` leaves a deleted pod pending. `TerminatePod` then sets the phase
/// `Failed`, and does not compute the conditions again.
fn was_deleted_while_pending(pod: &Pod, history: &History) -> bool {
    if history.record.life.end_cause() != Some(&EndCause::Deleted) {
        return false;
    }

    let mut is_any_unstarted = false;
    for spec in pod_containers(pod) {
        let last = history.view.container(spec.name());
        let code = last.and_then(|c| c.state.exit()).map(|exit| exit.code);
        match (spec.role, code) {
            (ContainerRole::Init, Some(code)) if code != 0 && !spec.should_restart(pod, code) => {
                return false;
            }
            (ContainerRole::Main, None) => is_any_unstarted |= last.is_none(),
            _ => {}
        }
    }
    is_any_unstarted
}

/// Sets `lastTransitionTime` on each condition of `new`.
///
/// A condition whose status is the same as in `pod` keeps its time. A new or changed one gets
/// `now`.
pub fn set_transition_times(pod: &Pod, new: &mut PodStatus, now: WallTime) {
    let old = pod.status.as_ref().and_then(|s| s.conditions.as_deref());
    for c in new.conditions.iter_mut().flatten() {
        let before = old.iter().copied().flatten().find(|o| o.type_ == c.type_);
        c.last_transition_time = match before {
            Some(o) if o.status == c.status => o.last_transition_time.clone(),
            _ => Some(time(now)),
        };
    }
}

/// The status, reason and message of a condition.
type ConditionValue = (bool, Option<String>, Option<String>);

fn met() -> ConditionValue {
    (true, None, None)
}

fn unmet(reason: &str, message: String) -> ConditionValue {
    let message = Some(message).filter(|m| !m.is_empty());
    (false, Some(reason.to_owned()), message)
}

struct ConditionInputs<'a> {
    pod: &'a Pod,
    status: &'a PodStatus,
    phase: &'a str,
}

impl ConditionInputs<'_> {
    fn find(&self, name: &str) -> Option<&ContainerStatus> {
        let s = self.status;
        [&s.container_statuses, &s.init_container_statuses]
            .into_iter()
            .flatten()
            .flatten()
            .find(|s| s.name == name)
    }

    /// Returns the names of the containers in these roles that are not `fit`, separated by spaces
    /// as in Kubernetes' messages.
    fn names_failing(
        &self,
        roles: &[ContainerRole],
        fit: impl Fn(ContainerRole, &ContainerStatus) -> bool,
    ) -> String {
        let names: Vec<_> = permanent_containers(self.pod)
            .filter(|(role, _)| roles.contains(role))
            .filter(|(role, c)| !self.find(&c.name).is_some_and(|s| fit(*role, s)))
            .map(|(_, c)| c.name.as_str())
            .collect();
        names.join(" ")
    }

    fn containers_ready(&self) -> ConditionValue {
        match self.phase {
            "Succeeded" => return unmet("PodCompleted", String::new()),
            "Failed" => return unmet("PodFailed", String::new()),
            _ => {}
        }
        let unready = self.names_failing(&[ContainerRole::Sidecar, ContainerRole::Main], |_, s| {
            s.ready
        });
        if unready.is_empty() {
            return met();
        }
        let message = format!("containers with unready status: [{unready}]");
        unmet("ContainersNotReady", message)
    }

    fn ready(&self, containers: &ConditionValue) -> ConditionValue {
        if !containers.0 {
            return containers.clone();
        }
        let spec = self.pod.spec.as_ref();
        let gates = spec.and_then(|s| s.readiness_gates.as_ref());
        let old = self.pod.status.as_ref().and_then(|s| s.conditions.as_ref());
        let closed: Vec<_> = gates
            .into_iter()
            .flatten()
            .filter_map(|gate| {
                let name = &gate.condition_type;
                match old.into_iter().flatten().find(|c| c.type_ == *name) {
                    Some(c) if c.status == "True" => None,
                    Some(c) => Some(format!("readiness gate {name:?} is {}", c.status)),
                    None => Some(format!("readiness gate {name:?} has no condition yet")),
                }
            })
            .collect();
        if closed.is_empty() {
            met()
        } else {
            unmet("ReadinessGatesNotReady", closed.join(", "))
        }
    }

    fn restarting_all(&self, life: &Life) -> ConditionValue {
        match (self.phase, life) {
            ("Succeeded", _) => unmet("PodCompleted", String::new()),
            ("Failed", _) => unmet("PodFailed", String::new()),
            (_, Life::Restarting(_)) => (
                true,
                Some("RestartAllContainersStarted".to_owned()),
                Some("container exited with restart policy rule".to_owned()),
            ),
            _ => (false, None, None),
        }
    }

    fn initialized(&self, life: &Life) -> ConditionValue {
        if self.phase == "Succeeded" {
            return (true, Some("PodCompleted".to_owned()), None);
        }
        let ran = |s: &ContainerStatus| {
            let current = s.state.as_ref();
            s.started == Some(true)
                || current.is_some_and(|s| s.running.is_some() || s.terminated.is_some())
                || s.last_state
                    .as_ref()
                    .is_some_and(|s| s.terminated.is_some())
        };

        // Once the pod was initialized, a restarting sidecar or init container changes nothing.
        let mut reported = self.pod.status.iter().flat_map(|s| &s.conditions).flatten();
        if reported.any(|c| c.type_ == "Initialized" && c.status == "True")
            || self.status.container_statuses.iter().flatten().any(ran)
        {
            return met();
        }
        let incomplete = self.names_failing(
            &[ContainerRole::Init, ContainerRole::Sidecar],
            |role, s| match role {
                // Kubernetes' next report of an ending pod comes after its sidecars have exited.
                ContainerRole::Sidecar => s.started == Some(true) && life.end_cause().is_none(),
                _ => s.ready,
            },
        );
        if incomplete.is_empty() {
            return met();
        }
        let message = format!("containers with incomplete status: [{incomplete}]");
        unmet("ContainersNotInitialized", message)
    }
}
