//! The events that tell a pod's owner why its volume is not attached.
//!
//! Tools and runbooks match on these texts. Sources: `reportMultiAttachError` in
//! `pkg/controller/volume/attachdetach/reconciler/reconciler.go`, and `GenerateAttachVolumeFunc` in
//! `pkg/volume/util/operationexecutor/operation_generator.go`.

use super::{
    AttachDetachController, Demand, VolumeId, Wait,
    plan::{Placement, Step},
};
use crate::error::{Error, ErrorKind};
use kube::ResourceExt;
use luthier_env::MonotonicTime;
use luthier_kube::TrimmedPod;
use std::time::Duration;

/// The time after which a silent attacher is reported, and after which a warning is repeated.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(120);

/// The last warnings of a placement, by pod UID, and their time.
#[derive(Clone, Debug)]
pub(super) struct Warned {
    notes: Vec<(Option<String>, String)>,
    at: MonotonicTime,
}

impl AttachDetachController {
    pub(super) fn report_step(
        &self,
        id: &VolumeId,
        demand: &Demand,
        placement: &Placement,
        step: Step,
        wait: &mut Wait,
        now: MonotonicTime,
    ) {
        let volume = &placement.volume_name;
        let status = placement.attachment.iter().find_map(|a| a.status.as_ref());
        let is_late = now - wait.since >= ATTACH_TIMEOUT;

        let cause = match step {
            Step::AwaitAttacher => {
                let error = status.and_then(|s| s.attach_error.as_ref()?.message.clone());
                error.or(is_late.then(|| {
                    format!(
                        "timed out waiting for external-attacher of {} CSI driver to attach volume {}",
                        id.driver, id.handle
                    )
                }))
            }
            Step::AwaitDetacher => {
                let error = status.and_then(|s| s.detach_error.as_ref()?.message.as_deref());
                let error =
                    error.map(|error| format!("volume attachment is being deleted: {error}"));
                error.or(is_late.then(|| "volume attachment is being deleted".to_owned()))
            }
            Step::AwaitNode if is_late => Some(format!(
                "node {} does not exist, or its agent does not support attached volumes",
                placement.node_name
            )),
            Step::AwaitOtherNode => {
                let others = demand.nodes.iter();
                let others = others.filter(|(node, _)| **node != placement.node_name);
                let users = Vec::from_iter(others.flat_map(|(_, (_, pods))| pods).map(|p| &**p));
                return self.warn(placement, wait, now, |pod| {
                    let cause = conflict(pod, &users);
                    format!("Multi-Attach error for volume {volume:?} {cause}")
                });
            }
            Step::List => {
                for pod in &placement.pods {
                    let note = format!("AttachVolume.Attach succeeded for volume {volume:?}");
                    self.recorder.normal(&**pod, "SuccessfulAttachVolume", note);
                }
                None
            }
            _ => None,
        };
        if let Some(cause) = cause {
            self.warn(placement, wait, now, |_| failure(volume, &cause));
        }
    }

    pub(super) fn warn_of_error(
        &self,
        placement: &Placement,
        error: &Error,
        wait: &mut Wait,
        now: MonotonicTime,
    ) {
        // A conflict with the kubelet's write of the node is routine.
        if error.kind() != ErrorKind::Conflict {
            let note = failure(&placement.volume_name, &error.full_message());
            self.warn(placement, wait, now, |_| note.clone());
        }
    }

    /// Records a warning for each pod, unless it has had the same one lately.
    fn warn(
        &self,
        placement: &Placement,
        wait: &mut Wait,
        now: MonotonicTime,
        note_for: impl Fn(&TrimmedPod) -> String,
    ) {
        let recent = wait.warned.take().filter(|w| now - w.at < ATTACH_TIMEOUT);
        let mut notes = vec![];
        for pod in &placement.pods {
            let note = (pod.uid(), note_for(pod));
            if recent.as_ref().is_none_or(|w| !w.notes.contains(&note)) {
                self.recorder.warning(&**pod, "FailedAttachVolume", &note.1);
            }
            notes.push(note);
        }

        let at = recent.map_or(now, |warned| warned.at);
        wait.warned = Some(Warned { notes, at });
    }
}

fn failure(volume: &str, cause: &str) -> String {
    format!("AttachVolume.Attach failed for volume {volume:?} : {cause}")
}

/// Describes the `users` of a volume on other nodes to `pod`. It names none of another namespace.
fn conflict(pod: &TrimmedPod, users: &[&TrimmedPod]) -> String {
    let neighbors = users
        .iter()
        .filter(|user| user.namespace() == pod.namespace());
    let names = Vec::from_iter(neighbors.map(|user| user.name_any()));
    let strangers = users.len() - names.len();

    let used_by = match (names.join(", "), strangers) {
        _ if users.is_empty() => {
            return "Volume is already exclusively attached to one node and can't be attached to \
                    another"
                .into();
        }
        (names, 0) => format!("pod(s) {names}"),
        (names, n) if names.is_empty() => format!("{n} pod(s) in different namespaces"),
        (names, n) => format!("pod(s) {names} and {n} pod(s) in different namespaces"),
    };
    format!("Volume is already used by {used_by}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_status::test_pods::pod;

    #[test]
    fn multi_attach_error_names_no_pod_of_another_namespace() {
        let waiting = pod("waiting", "n1", None);
        let neighbor = pod("neighbor", "n2", None);
        let mut stranger = pod("stranger", "n2", None);
        stranger.metadata.namespace = Some("other".into());

        assert_eq!(
            conflict(&waiting, &[&neighbor, &stranger]),
            "Volume is already used by pod(s) neighbor and 1 pod(s) in different namespaces"
        );
        assert_eq!(
            conflict(&waiting, &[&stranger]),
            "Volume is already used by 1 pod(s) in different namespaces"
        );
    }
}
