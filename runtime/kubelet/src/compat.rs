//! Deprecated aliases that keep the former names of renamed items compiling.

#![allow(deprecated)]

use crate::{Machine, PodActions, PodContainer};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use luthier_env::WallTime;
use std::path::Path;

#[deprecated(since = "0.1.0", note = "renamed to `PodContainer`")]
#[doc(hidden)]
pub type Member<'a> = PodContainer<'a>;

#[deprecated(since = "0.1.0", note = "renamed to `PodSyncState`")]
#[doc(hidden)]
pub type Memory = crate::PodSyncState;

#[deprecated(since = "0.1.0", note = "renamed to `StatusContext`")]
#[doc(hidden)]
pub type Surroundings = crate::StatusContext;

#[deprecated(since = "0.1.0", note = "renamed to `ProbeResults`")]
#[doc(hidden)]
pub type Probed = crate::ProbeResults;

#[deprecated(since = "0.1.0", note = "renamed to `StartFailure`")]
#[doc(hidden)]
pub type Failure = crate::StartFailure;

#[deprecated(since = "0.1.0", note = "renamed to `ContainerToStart`")]
#[doc(hidden)]
pub type Start = crate::ContainerToStart;

#[deprecated(since = "0.1.0", note = "renamed to `ContainerToStop`")]
#[doc(hidden)]
pub type Stop = crate::ContainerToStop;

#[deprecated(since = "0.1.0", note = "renamed to `PodActions`")]
#[doc(hidden)]
pub type Actions = PodActions;

#[deprecated(since = "0.1.0", note = "renamed to `StatusReason`")]
#[doc(hidden)]
pub type Waiting = crate::StatusReason;

#[deprecated(since = "0.1.0", note = "renamed to `StopReason`")]
#[doc(hidden)]
pub use crate::StopReason as Why;

#[deprecated(since = "0.1.0", note = "renamed to `ContainerRole`")]
#[doc(hidden)]
pub use crate::ContainerRole as Role;

#[deprecated(since = "0.1.0", note = "renamed to `BACK_OFF_ANNOTATION`")]
#[doc(hidden)]
pub const BACK_OFF: &str = crate::BACK_OFF_ANNOTATION;

#[deprecated(since = "0.1.0", note = "renamed to `API_SERVER_USER`")]
#[doc(hidden)]
pub const API_SERVER: &str = crate::API_SERVER_USER;

#[deprecated(since = "0.1.0", note = "renamed to `pod_container`")]
#[doc(hidden)]
pub fn member<'a>(pod: &'a Pod, name: &str) -> Option<PodContainer<'a>> {
    crate::pod_container(pod, name)
}

#[deprecated(since = "0.1.0", note = "renamed to `pod_containers`")]
#[doc(hidden)]
pub fn members(pod: &Pod) -> Vec<PodContainer<'_>> {
    crate::pod_containers(pod)
}

#[deprecated(since = "0.1.0", note = "renamed to `set_transition_times`")]
#[doc(hidden)]
pub fn with_transitions(pod: &Pod, new: &mut PodStatus, now: WallTime) {
    crate::set_transition_times(pod, new, now);
}

impl PodActions {
    #[deprecated(since = "0.1.0", note = "renamed to `will_start`")]
    #[doc(hidden)]
    pub fn comes(&self, name: &str) -> bool {
        self.will_start(name)
    }
}

impl PodContainer<'_> {
    #[deprecated(since = "0.1.0", note = "renamed to `should_restart`")]
    #[doc(hidden)]
    pub fn runs_again_after(&self, pod: &Pod, code: i32) -> bool {
        self.should_restart(pod, code)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `restarts_after_kill`")]
    #[doc(hidden)]
    pub fn is_replaced(&self, pod: &Pod) -> bool {
        self.restarts_after_kill(pod)
    }
}

impl Machine {
    #[deprecated(since = "0.1.0", note = "renamed to `detect`")]
    #[doc(hidden)]
    pub fn here(root: &Path) -> Self {
        Self::detect(root)
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        API_SERVER, Actions, BACK_OFF, Failure, Machine, Member, Memory, Probed, Role, Start, Stop,
        Surroundings, Waiting, Why, member, members,
        test_fixtures::{pod, seconds},
        with_transitions,
    };

    #[test]
    fn former_names_resolve_to_the_renamed_items() {
        let pod = pod("Always", "a");
        let container: Member<'_> = member(&pod, "a").unwrap();
        assert_eq!(members(&pod)[0].role, Role::Main);
        assert!(container.runs_again_after(&pod, 0) && container.is_replaced(&pod));
        assert!(!Actions::default().comes("a"));
        assert_eq!(API_SERVER, crate::API_SERVER_USER);
        assert_eq!(BACK_OFF, crate::BACK_OFF_ANNOTATION);
        assert_eq!(Why::Changed, crate::StopReason::Changed);
        with_transitions(&pod, &mut Default::default(), seconds(0));
        let _: (Memory, Probed, Surroundings, Waiting) = Default::default();
        let _: Option<(Failure, Start, Stop)> = None;
        let _ = Machine::here;
    }
}
