//! The state of a pod, a workload or a claim.
//!
//! These rules read only an object's status, `spec.replicas`, and the times of its creation and
//! deletion. The console's lists decode no more.

use crate::VersionedField;
use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet},
        batch::v1::Job,
        core::v1::{ContainerStatus, PersistentVolumeClaim, Pod, PodStatus, ReplicationController},
    },
    jiff::{SignedDuration, Timestamp},
};

/// The time after which a pod that is still starting, or still terminating, counts as failing.
const PATIENCE: SignedDuration = SignedDuration::from_mins(5);

/// The state of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It works.
    Ready,
    /// It does not work yet, and has no fault.
    Starting,
    /// It is being deleted.
    Terminating,
    /// It has completed, is suspended, or is scaled to zero.
    Finished,
    /// It works in part.
    Degraded(Fault),
    /// It does not work.
    Failing(Fault),
}

/// The cause for which an object is degraded or failing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// One word, such as `Unschedulable`.
    pub reason: String,
    /// The details, which may be empty.
    pub message: String,
}

impl Fault {
    fn new(reason: &str, message: Option<&str>) -> Self {
        Self {
            reason: reason.to_owned(),
            message: message.unwrap_or_default().to_owned(),
        }
    }
}

impl Standing {
    /// Judges a workload by the numbers of its ready and its desired pods.
    pub fn of_replicas(ready: Option<i32>, desired: Option<i32>) -> Self {
        let [ready, desired] = [ready, desired].map(Option::unwrap_or_default);
        let message = format!("{ready} of {desired} pods ready");
        let fault = Fault::new("PodsNotReady", Some(&message));
        match (ready, desired) {
            (_, 0) => Self::Finished,
            (0, _) => Self::Failing(fault),
            _ if ready < desired => Self::Degraded(fault),
            _ => Self::Ready,
        }
    }

    fn failing(reason: &str, message: Option<&str>) -> Self {
        Self::Failing(Fault::new(reason, message))
    }
}

/// A kind whose objects have a [`Standing`].
pub trait Judged {
    /// Judges the object at the time `now`.
    fn standing(&self, now: Timestamp) -> Standing;
}

impl Judged for Pod {
    fn standing(&self, now: Timestamp) -> Standing {
        let no_status = PodStatus::default();
        let status = self.status.as_ref().unwrap_or(&no_status);
        let condition = |name: &str| status.conditions.iter().flatten().find(|c| c.type_ == name);
        let is_overdue = |since: Timestamp| now.duration_since(since) > PATIENCE;

        let phase = status.phase.as_deref();
        match &self.metadata.deletion_timestamp {
            Some(due) if is_overdue(due.0) => {
                let message = format!("its grace period ended at {}", due.0);
                return Standing::failing("Terminating", Some(&message));
            }
            Some(_) => return Standing::Terminating,
            None if phase == Some("Succeeded") => return Standing::Finished,
            None => {}
        }
        let has_failed = phase == Some("Failed");
        let ready = condition("Ready");
        if !has_failed && ready.is_some_and(|ready| ready.status == "True") {
            return Standing::Ready;
        }

        // The pod's own reason, such as Evicted, explains why its containers have ended.
        if let Some(reason) = &status.reason {
            return Standing::failing(reason, status.message.as_deref());
        }
        let mut containers = [&status.init_container_statuses, &status.container_statuses];
        // A sidecar is killed when the main containers have ended, and is then not the cause.
        if condition("Initialized").is_some_and(|c| c.status == "True") {
            containers.reverse();
        }
        let mut containers = containers.into_iter().flatten().flatten();
        if let Some(fault) = containers.find_map(container_fault) {
            return Standing::Failing(fault);
        }
        if has_failed {
            return Standing::failing("Failed", status.message.as_deref());
        }

        let scheduled = condition("PodScheduled");
        match scheduled.map(|c| (c.reason.as_deref(), c.message.as_deref())) {
            Some((Some("Unschedulable"), why)) => return Standing::failing("Unschedulable", why),
            // A queue holds the pod back on purpose, for any time.
            Some((Some("SchedulingGated"), _)) => return Standing::Starting,
            _ => {}
        }

        let latest = ready.or(scheduled);
        let changed = latest.and_then(|latest| latest.last_transition_time.as_ref());
        let since = changed.or(self.metadata.creation_timestamp.as_ref());
        if since.is_some_and(|since| is_overdue(since.0)) {
            return Standing::failing("NotReady", latest.and_then(|c| c.message.as_deref()));
        }
        Standing::Starting
    }
}

/// Returns the fault of a container that has failed or cannot start.
pub fn container_fault(container: &ContainerStatus) -> Option<Fault> {
    let state = container.state.as_ref()?;
    if let Some(ended) = state.terminated.as_ref().filter(|t| t.exit_code != 0) {
        let name = &container.name;
        let message = format!("container {name} exited with {}", ended.exit_code);
        let reason = ended.reason.as_deref().unwrap_or("Error");
        return Some(Fault::new(reason, Some(&message)));
    }

    let waiting = state.waiting.as_ref()?;
    match waiting.reason.as_deref()? {
        "ContainerCreating" | "PodInitializing" => None,
        reason => Some(Fault::new(reason, waiting.message.as_deref())),
    }
}

impl Judged for Deployment {
    fn standing(&self, _: Timestamp) -> Standing {
        const STALLED: &str = "ProgressDeadlineExceeded";
        let status = self.status.as_ref();
        let desired = self.spec.optional().and_then(|spec| spec.replicas);
        let standing = Standing::of_replicas(status.and_then(|s| s.ready_replicas), desired);

        // The pods of the old revision stay ready while a rollout is stuck.
        let conditions = status.and_then(|status| status.conditions.as_ref());
        let mut conditions = conditions.into_iter().flatten();
        match conditions.find(|c| c.reason.as_deref() == Some(STALLED)) {
            Some(stalled) if matches!(standing, Standing::Ready | Standing::Degraded(_)) => {
                Standing::Degraded(Fault::new(STALLED, stalled.message.as_deref()))
            }
            _ => standing,
        }
    }
}

impl Judged for StatefulSet {
    fn standing(&self, _: Timestamp) -> Standing {
        let ready = self.status.as_ref().and_then(|s| s.ready_replicas);
        Standing::of_replicas(ready, self.spec.optional().and_then(|spec| spec.replicas))
    }
}

impl Judged for ReplicaSet {
    fn standing(&self, _: Timestamp) -> Standing {
        let ready = self.status.as_ref().and_then(|s| s.ready_replicas);
        Standing::of_replicas(ready, self.spec.optional().and_then(|spec| spec.replicas))
    }
}

impl Judged for ReplicationController {
    fn standing(&self, _: Timestamp) -> Standing {
        let ready = self.status.as_ref().and_then(|s| s.ready_replicas);
        Standing::of_replicas(ready, self.spec.as_ref().and_then(|spec| spec.replicas))
    }
}

impl Judged for DaemonSet {
    fn standing(&self, _: Timestamp) -> Standing {
        let status = self.status.as_ref();
        let desired = status.map(|status| status.desired_number_scheduled);
        Standing::of_replicas(status.map(|status| status.number_ready), desired)
    }
}

impl Judged for Job {
    fn standing(&self, _: Timestamp) -> Standing {
        let conditions = self.status.as_ref().and_then(|s| s.conditions.as_deref());
        let holding = |names: &[&str]| {
            let mut all = conditions.into_iter().flatten();
            all.find(|c| c.status == "True" && names.contains(&c.type_.as_str()))
        };

        // `FailureTarget` and `SuccessCriteriaMet` give the outcome while the last pods end.
        if let Some(failed) = holding(&["Failed", "FailureTarget"]) {
            let reason = failed.reason.as_deref().unwrap_or("Failed");
            let message = format!("failed: {}", failed.message.as_deref().unwrap_or(reason));
            Standing::failing(reason, Some(&message))
        } else if holding(&["Complete", "SuccessCriteriaMet", "Suspended"]).is_some() {
            Standing::Finished
        } else if self.metadata.deletion_timestamp.is_some() {
            Standing::Terminating
        } else {
            Standing::Ready
        }
    }
}

impl Judged for PersistentVolumeClaim {
    fn standing(&self, _: Timestamp) -> Standing {
        match self.status.as_ref().and_then(|s| s.phase.as_deref()) {
            _ if self.metadata.deletion_timestamp.is_some() => Standing::Terminating,
            Some("Bound") => Standing::Ready,
            Some("Lost") => Standing::failing(
                "Lost",
                Some("its volume is gone, or bound to another claim"),
            ),
            // A claim may wait for its first pod for any time, and that pod then reports a fault.
            _ => Standing::Starting,
        }
    }
}
