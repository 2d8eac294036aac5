//! The status and the warnings of one sync.

use crate::time::api_time;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
};
use luthier_kube::Recorder;

pub(super) const ABLE_TO_SCALE: &str = "AbleToScale";
pub(super) const SCALING_ACTIVE: &str = "ScalingActive";
pub(super) const SCALING_LIMITED: &str = "ScalingLimited";

/// An autoscaler with the status that is about to be written.
pub(super) struct Report<'a> {
    pub(super) autoscaler: &'a HorizontalPodAutoscaler,
    pub(super) status: HorizontalPodAutoscalerStatus,
    recorder: &'a Recorder,
    now: Timestamp,
}

impl<'a> Report<'a> {
    pub(super) fn new(
        autoscaler: &'a HorizontalPodAutoscaler,
        recorder: &'a Recorder,
        now: Timestamp,
    ) -> Self {
        Self {
            autoscaler,
            status: autoscaler.status.clone().unwrap_or_default(),
            recorder,
            now,
        }
    }

    /// Sets a condition in its place. A sync may set one several times, so the transition time is
    /// relative to the stored status.
    pub(super) fn set(
        &mut self,
        kind: &str,
        holds: bool,
        reason: &str,
        message: impl Into<String>,
    ) {
        let status = if holds { "True" } else { "False" };
        let mut stored = self
            .autoscaler
            .status
            .iter()
            .flat_map(|s| &s.conditions)
            .flatten();
        let unchanged = stored.find(|c| c.type_ == kind && c.status == status);
        let mut new = unchanged
            .cloned()
            .unwrap_or_else(|| HorizontalPodAutoscalerCondition {
                type_: kind.to_owned(),
                status: status.to_owned(),
                last_transition_time: Some(api_time(self.now)),
                ..Default::default()
            });
        (new.reason, new.message) = (Some(reason.to_owned()), Some(message.into()));
        let all = self.status.conditions.get_or_insert_default();
        match all.iter_mut().find(|c| c.type_ == kind) {
            Some(old) => *old = new,
            None => all.push(new),
        }
    }

    /// Records a warning event.
    pub(super) fn warn(&self, reason: &str, note: impl Into<String>) {
        self.recorder.warning(self.autoscaler, reason, note);
    }
}
