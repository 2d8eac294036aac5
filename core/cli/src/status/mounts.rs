//! The volumes that keep pods from starting, which only events report.

use super::objects::{for_each_listed, may_list};
use crate::{Outcome, explain::last_seen};
use k8s_openapi::{
    api::core::v1::{ContainerStatus, Event, Pod},
    jiff::Timestamp,
};
use kube::{Client, api::ListParams};
use luthier_env::Env;
use luthier_kube::rules::diagnosis::container_fault;
use std::collections::BTreeMap;

pub(super) const FAILED_MOUNT: &str = "FailedMount";
/// The reasons of the events of the steps after the volumes.
const LATER_STEPS: [&str; 2] = ["FailedCreatePodSandBox", "Pulling"];

/// The time and the message of the last failed mount of each pod, by the pod's UID.
#[derive(Debug, Default)]
pub(super) struct FailedMounts(BTreeMap<String, (Option<Timestamp>, String)>);

impl FailedMounts {
    /// Finds none for a user who may not list events.
    pub(super) async fn read(env: &Env, client: &Client) -> Outcome<Self> {
        let of_reason = |reason: &str| ListParams::default().fields(&format!("reason={reason}"));
        let mut mounts = Self::default();
        if may_list::<Event>(env, client).await? {
            for_each_listed(env, client, of_reason(FAILED_MOUNT), |event| {
                mounts.add(event);
            })
            .await?;
        }
        for reason in LATER_STEPS {
            if !mounts.0.is_empty() {
                for_each_listed(env, client, of_reason(reason), |event| mounts.add(event)).await?;
            }
        }
        Ok(mounts)
    }

    /// Keeps a failed mount, or forgets the one before a later step.
    fn add(&mut self, event: Event) {
        let at = last_seen(&event);
        let uid = event.involved_object.uid.unwrap_or_default();
        if self.0.get(&uid).is_some_and(|(known, _)| *known > at) {
            return;
        }
        if event.reason.as_deref() == Some(FAILED_MOUNT) {
            self.0.insert(uid, (at, event.message.unwrap_or_default()));
        } else {
            self.0.remove(&uid);
        }
    }

    /// Returns the message of the mount that `pod` waits for. That is so if each of its containers
    /// has exited before the mount failed, or is yet to be created and has no fault of its own.
    pub(super) fn cause_of(&self, pod: &Pod) -> Option<&str> {
        let (failed_at, message) = self.0.get(pod.metadata.uid.as_ref()?)?;
        let status = pod.status.as_ref()?;
        let is_held_up = |container: &ContainerStatus| {
            let state = container.state.clone().unwrap_or_default();
            match state.terminated {
                Some(exit) => exit.finished_at.map(|time| time.0) <= *failed_at,
                None => state.running.is_none() && container_fault(container).is_none(),
            }
        };

        let has_ended =
            status.phase.as_deref() == Some("Failed") || pod.metadata.deletion_timestamp.is_some();
        let lists = [&status.init_container_statuses, &status.container_statuses];
        let mut containers = lists.into_iter().flatten().flatten();
        (!has_ended && containers.all(is_held_up)).then_some(message.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn time(second: u32) -> String {
        format!("2026-01-01T00:00:{second:02}Z")
    }

    fn event(reason: &str, second: u32) -> Event {
        let event = json!({
            "metadata": {},
            "involvedObject": {"uid": "1"},
            "reason": reason,
            "message": format!("at {second}"),
            "lastTimestamp": time(second),
        });
        from_value(event).unwrap()
    }

    fn pod(phase: &str, state: &Value) -> Pod {
        let container = json!({
            "name": "main", "image": "", "imageID": "", "ready": false, "restartCount": 0,
            "state": state,
        });
        let status = json!({"phase": phase, "containerStatuses": [container]});
        from_value(json!({"metadata": {"uid": "1"}, "status": status})).unwrap()
    }

    #[test]
    fn last_failed_mount_is_the_cause_until_the_pod_gets_past_its_volumes() {
        let exited = |at| json!({"terminated": {"exitCode": 137, "finishedAt": time(at)}});
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        let mut mounts = FailedMounts::default();
        mounts.add(event(FAILED_MOUNT, 20));
        mounts.add(event(FAILED_MOUNT, 10));
        mounts.add(event("Pulling", 5));

        for (phase, state, expected) in [
            ("Running", exited(20), Some("at 20")),
            ("Pending", waiting("ContainerCreating"), Some("at 20")),
            ("Running", exited(21), None),
            ("Failed", exited(20), None),
            ("Running", json!({"running": {}}), None),
            ("Pending", waiting("ImagePullBackOff"), None),
        ] {
            assert_eq!(mounts.cause_of(&pod(phase, &state)), expected, "{state}");
        }

        for reason in LATER_STEPS {
            mounts.add(event(FAILED_MOUNT, 20));
            mounts.add(event(reason, 30));
            let further = pod("Pending", &waiting("ContainerCreating"));
            assert_eq!(mounts.cause_of(&further), None, "{reason}");
        }
    }
}
