//! The steps that a bound pod waits in, derived from its status, its events and its node. The
//! reasons are those of Kubernetes (pkg/kubelet/events/event.go), so any kubelet's pods qualify.

mod containers;
#[cfg(test)]
mod tests;

use k8s_openapi::{
    api::{
        coordination::v1::LeaseSpec,
        core::v1::{Event, NodeCondition, Pod, PodCondition, PodStatus},
    },
    apimachinery::pkg::apis::meta::v1::Time,
    jiff::{SignedDuration, Timestamp},
};
use kube::ResourceExt;

/// The API's record of a bound pod at one time.
pub(super) struct Observed<'a> {
    pub(super) pod: &'a Pod,
    pub(super) node: NodeView,
    /// The pod's events. They expire, so they only add to what the status shows.
    pub(super) events: Vec<Event>,
    pub(super) now: Timestamp,
}

pub(super) enum NodeView {
    Unreadable,
    Missing,
    Found {
        conditions: Vec<NodeCondition>,
        lease: Option<LeaseSpec>,
    },
}

/// A step that keeps a pod from being Ready.
#[derive(Debug, PartialEq)]
pub(super) struct Wait {
    pub(super) step: String,
    pub(super) since: Option<Timestamp>,
    pub(super) causes: Vec<String>,
}

impl Wait {
    fn new(step: impl Into<String>, since: Option<Timestamp>) -> Self {
        Self {
            step: step.into(),
            since,
            causes: Vec::new(),
        }
    }

    fn because(mut self, cause: impl Into<Option<String>>) -> Self {
        self.causes.extend(cause.into().filter(|c| !c.is_empty()));
        self
    }
}

/// Returns the steps that the pod waits in, which are none if it is Ready and not terminating.
pub(super) fn waits(observed: &Observed<'_>) -> Vec<Wait> {
    let is_deleted = observed.pod.metadata.deletion_timestamp.is_some();
    if observed.has_ended() {
        return Vec::from_iter([observed.end()].into_iter().chain(observed.termination()));
    }
    if observed.is_true("Ready") && !is_deleted {
        return Vec::new();
    }

    // The status of a pod on a silent node is stale.
    if let Some(silence) = observed.node_silence() {
        return Vec::from_iter([silence].into_iter().chain(observed.termination()));
    }

    let mut waits = Vec::from_iter(observed.node_fault());
    if is_deleted {
        waits.extend(observed.termination());
    } else {
        waits.extend(containers::waits(observed));
        waits.extend(observed.closed_gates());
    }
    if waits.is_empty() {
        let ready = observed.condition("Ready");
        let wait = Wait::new("the node's next report", observed.changed_at("Ready"));
        waits.push(wait.because(ready.map(|c| reason_and_message(&c.reason, &c.message))));
    }
    waits
}

impl Observed<'_> {
    fn status(&self) -> Option<&PodStatus> {
        self.pod.status.as_ref()
    }

    fn condition(&self, type_: &str) -> Option<&PodCondition> {
        let conditions = self.status()?.conditions.as_ref()?;
        conditions.iter().find(|c| c.type_ == type_)
    }

    fn is_true(&self, type_: &str) -> bool {
        self.condition(type_).is_some_and(|c| c.status == "True")
    }

    fn changed_at(&self, type_: &str) -> Option<Timestamp> {
        instant(&self.condition(type_)?.last_transition_time)
    }

    fn bound_at(&self) -> Option<Timestamp> {
        let created = instant(&self.pod.metadata.creation_timestamp);
        self.changed_at("PodScheduled").or(created)
    }

    fn has_ended(&self) -> bool {
        let phase = self.status().and_then(|s| s.phase.as_deref());
        matches!(phase, Some("Succeeded" | "Failed"))
    }

    /// Returns the newest event with one of `reasons` that `is_wanted`. Times are in whole seconds,
    /// so of two events in one second that with the later reason counts as newer.
    fn newest(&self, reasons: &[&str], is_wanted: impl Fn(&Event) -> bool) -> Option<&Event> {
        let ranked = self.events.iter().filter_map(|event| {
            let reason = event.reason.as_deref()?;
            Some((reasons.iter().position(|r| *r == reason)?, event))
        });
        let wanted = ranked.filter(|(_, event)| is_wanted(event));
        let newest = wanted.max_by_key(|(rank, event)| (last_seen(event), *rank));
        newest.map(|(_, event)| event)
    }

    fn node_ready(&self) -> Option<&NodeCondition> {
        let NodeView::Found { conditions, .. } = &self.node else {
            return None;
        };
        conditions.iter().find(|c| c.type_ == "Ready")
    }

    fn node_silence(&self) -> Option<Wait> {
        let lease = match &self.node {
            NodeView::Unreadable => return None,
            NodeView::Missing => {
                let cause = "no Node has this name, so the pod will be deleted".to_owned();
                return Some(Wait::new("node is missing", None).because(cause));
            }
            NodeView::Found { lease, .. } => lease.as_ref(),
        };
        let renewed = lease.and_then(|l| l.renew_time.as_ref()).map(|t| t.0);

        let Some(ready) = self.node_ready() else {
            let cause = "its kubelet has never reported a status".to_owned();
            return Some(Wait::new("node is silent", None).because(cause));
        };
        if ready.status == "Unknown" {
            let since = renewed.or(instant(&ready.last_transition_time));
            let cause = reason_and_message(&ready.reason, &ready.message);
            return Some(Wait::new("node is silent", since).because(cause));
        }

        // The Lease shows a silence before the node lifecycle controller does.
        let seconds = lease?.lease_duration_seconds?;
        let has_expired = self.now.duration_since(renewed?).as_secs() > i64::from(seconds);
        let cause = format!("its kubelet has not renewed its Lease of {seconds} s");
        has_expired.then(|| Wait::new("node is silent", renewed).because(cause))
    }

    fn node_fault(&self) -> Option<Wait> {
        let ready = self.node_ready().filter(|c| c.status == "False")?;
        let wait = Wait::new("node is not ready", instant(&ready.last_transition_time));
        Some(wait.because(reason_and_message(&ready.reason, &ready.message)))
    }

    /// Describes a pod in a terminal phase.
    fn end(&self) -> Wait {
        let status = self.status().cloned().unwrap_or_default();
        let cause = reason_and_message(&status.reason, &status.message);
        let message = status.message.unwrap_or_default();
        // The reasons of a rejection are an open set. These are the words of Kubernetes' kubelet
        // (`rejectPod` in `pkg/kubelet/kubelet.go`).
        if message.starts_with("Pod was rejected") {
            let since = instant(&status.start_time).or(self.bound_at());
            return Wait::new("admission, which has failed for good", since).because(cause);
        }

        let phase = status.phase.unwrap_or_default();
        let exits = containers::statuses(self).filter_map(|container| {
            Some((
                &container.name,
                container.state.as_ref()?.terminated.as_ref()?,
            ))
        });
        let finished = exits.clone().filter_map(|(_, e)| instant(&e.finished_at));
        let since = finished.max().or(self.changed_at("Ready"));
        let mut wait =
            Wait::new(format!("none, the pod has ended as {phase}"), since).because(cause);
        for (name, exit) in exits.filter(|(_, exit)| exit.exit_code != 0) {
            wait = wait.because(format!("container {name} {}", containers::exit_text(exit)));
        }
        wait
    }

    fn termination(&self) -> Option<Wait> {
        // The timestamp is the end of the grace period.
        let deadline = instant(&self.pod.metadata.deletion_timestamp)?;
        let grace = self.pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
        let since = deadline.checked_sub(SignedDuration::from_secs(grace)).ok();
        let disruption = self
            .condition("DisruptionTarget")
            .filter(|c| c.status == "True");
        let mut wait = Wait::new("termination", since)
            .because(disruption.map(|c| reason_and_message(&c.reason, &c.message)));

        let running = containers::statuses(self)
            .filter(|c| c.state.as_ref().is_some_and(|s| s.running.is_some()));
        let running = Vec::from_iter(running.map(|c| c.name.as_str())).join(", ");
        if !running.is_empty() {
            let tense = if deadline > self.now { "ends" } else { "ended" };
            wait = wait.because(format!(
                "still running: {running}; the grace period {tense} at {deadline}"
            ));
        } else if grace > 0 {
            wait = wait.because("the node has not confirmed the pod's teardown".to_owned());
        }

        let failure = self.newest(&["FailedPreStopHook", "FailedKillPod"], |event| {
            last_seen(event) >= since
        });
        wait = wait.because(failure.map(event_text));
        let finalizers = self.pod.finalizers().join(", ");
        if !finalizers.is_empty() {
            wait = wait.because(format!("finalizers remain: {finalizers}"));
        }
        Some(wait)
    }

    fn closed_gates(&self) -> impl Iterator<Item = Wait> {
        let gates = self
            .pod
            .spec
            .iter()
            .flat_map(|s| &s.readiness_gates)
            .flatten();
        let closed = gates.filter(|gate| !self.is_true(&gate.condition_type));
        closed.map(|gate| {
            let name = &gate.condition_type;
            let since = self.changed_at(name).or(self.bound_at());
            let wait = Wait::new(format!("readiness gate {name}"), since);
            match self.condition(name) {
                None => wait.because("no controller has set this condition".to_owned()),
                Some(condition) => wait
                    .because(format!("the condition is {}", condition.status))
                    .because(reason_and_message(&condition.reason, &condition.message)),
            }
        })
    }
}

fn instant(time: &Option<Time>) -> Option<Timestamp> {
    time.as_ref().map(|time| time.0)
}

/// Returns the time at which an event last occurred.
pub(crate) fn last_seen(event: &Event) -> Option<Timestamp> {
    let repeated = event
        .series
        .as_ref()
        .and_then(|s| s.last_observed_time.as_ref());
    let precise = repeated.or(event.event_time.as_ref()).map(|time| time.0);
    instant(&event.last_timestamp).or(precise)
}

fn reason_and_message(reason: &Option<String>, message: &Option<String>) -> String {
    let parts = [reason, message].into_iter().flatten().map(String::as_str);
    Vec::from_iter(parts.filter(|part| !part.is_empty())).join(": ")
}

fn event_text(event: &Event) -> String {
    let message = event.message.as_deref().unwrap_or_default().trim();
    match event.count {
        Some(count @ 2..) => format!("{message} ({count} times)"),
        _ => message.to_owned(),
    }
}
