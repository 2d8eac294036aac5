//! The PodGroup protection controller: a deleted PodGroup stays until its pods are terminal.
//!
//! Source: `pkg/controller/scheduling/podgroupprotection`.

use crate::{
    error::{Error, Result},
    finalizers::{is_waiting_for, protect, release},
    live,
    pod_status::is_terminal,
    source_index::SourceIndex,
    writer::Writer,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects, PodGroup, TrimmedPod};
use luthier_macros::async_impl;
use std::time::Duration;

const FINALIZER: &str = "scheduling.k8s.io/podgroup-protection";
/// The interval between checks of a group in use. A short-lived pod may cause no event.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct PodGroupProtectionController {
    groups: Objects<PodGroup>,
    /// The pods that are not terminal, by the key of their group.
    members: SourceIndex<TrimmedPod>,
    writer: Writer,
}

impl PodGroupProtectionController {
    pub(crate) fn new(
        groups: Objects<PodGroup>,
        pods: Objects<TrimmedPod>,
        writer: Writer,
    ) -> Self {
        let group = |pod: &TrimmedPod| Vec::from_iter(group_of(pod).map(|key| key.to_string()));
        Self {
            groups,
            members: SourceIndex::new(pods, group),
            writer,
        }
    }
}

/// Returns the group of a pod that is not terminal.
fn group_of(pod: &TrimmedPod) -> Option<ObjectKey> {
    let name = pod
        .spec
        .as_ref()?
        .scheduling_group
        .as_ref()?
        .pod_group_name
        .as_ref()?;
    (!is_terminal(pod)).then(|| ObjectKey::new(pod.namespace().unwrap_or_default(), name))
}

#[async_impl]
impl ControlLoop for PodGroupProtectionController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "podgroup-protection-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.groups)
            .deltas(self.members.subscribe(), |pod| {
                Vec::from_iter(group_of(pod))
            });
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(group) = self.groups.get(key) else {
            return Ok(Next::Done);
        };
        protect(&self.writer, &*group, FINALIZER).await?;
        if !is_waiting_for(&*group, FINALIZER) {
            return Ok(Next::Done);
        }
        let is_member = |pod: &TrimmedPod| group_of(pod).as_ref() == Some(key);
        let cached = self.members.get(&key.to_string());
        if cached.iter().any(|pod| is_member(pod))
            || !live::list(self.writer.client(), Some(&key.namespace), is_member)
                .await?
                .is_empty()
        {
            return Ok(Next::After(RECHECK_INTERVAL));
        }
        release(&self.writer, &*group, FINALIZER, |_| true).await?;
        Ok(Next::Done)
    }
}
