//! Computes the API status of each container (`convertToAPIContainerStatuses` in
//! pkg/kubelet/kubelet_pods.go).

use super::{StatusContext, time};
use crate::{
    lifecycle::{
        actions::{PodActions, api_status},
        history::{History, KILLED_EXIT_CODE, RESTART_ALL_MESSAGE, RESTART_ALL_REASON},
        record::{PostStart, Successor},
    },
    spec::containers::{ContainerRole, PodContainer},
};
use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, ContainerUser, LinuxContainerUser, Pod, VolumeMountStatus,
};
use luthier_runtime::{ContainerStatus as RuntimeContainerStatus, State};

/// The inputs from which container statuses are computed.
pub(super) struct StatusBuilder<'a> {
    pub(super) pod: &'a Pod,
    pub(super) history: &'a History,
    pub(super) actions: &'a PodActions,
    pub(super) context: &'a StatusContext,
}

impl StatusBuilder<'_> {
    pub(super) fn container(&self, pod_container: &PodContainer<'_>) -> ContainerStatus {
        let name = pod_container.name();
        let c = &pod_container.container;
        let old = api_status(self.pod, name);
        let mut status = ContainerStatus {
            name: name.to_owned(),
            image: c.image.clone().unwrap_or_default(),
            resources: c.resources.clone(),
            allocated_resources: c.resources.as_ref().and_then(|r| r.requests.clone()),
            volume_mounts: volume_mounts(pod_container),
            started: Some(false),
            ..ContainerStatus::default()
        };

        // A reboot can take a reported attempt that never ran. The restart count does not fall back.
        let newest = self.history.view.container(name).filter(|c| {
            let count = c.attempt as i32 + i32::from(is_void(c));
            !self.history.is_lost(c) || old.is_none_or(|old| old.restart_count <= count)
        });
        if let Some(newest) = newest {
            self.fill_from_runtime(pod_container, newest, old, &mut status);
        } else {
            status.restart_count = old.map_or(0, |old| old.restart_count);
            status.last_state = old.and_then(|old| old.last_state.clone());
            self.set_not_started(pod_container, &mut status);
        }

        // Only the prober sets it, which skips ephemeral containers (`UpdatePodStatus` in
        // pkg/kubelet/prober/prober_manager.go).
        if pod_container.role == ContainerRole::Ephemeral {
            status.started = None;
        }

        let Some((old, code)) = old.and_then(|old| Some((old, exit_code(old)?))) else {
            return status;
        };
        let keeps_old = match exit_code(&status) {
            // The report was made when the runtime still had the container.
            Some(_) => {
                newest.is_some_and(|c| self.history.is_lost(c))
                    && old.restart_count == status.restart_count
                    && self.is_ending()
            }
            // The API server would reject the whole status. This is an init container that runs again
            // in a new sandbox under `OnFailure`.
            None => !pod_container.may_leave_terminated(self.pod, code),
        };
        if keeps_old { old.clone() } else { status }
    }

    fn is_ending(&self) -> bool {
        self.actions.finished
            || self.context.ended
            || self.history.record.life.end_cause().is_some()
    }

    /// Returns the state of an exited container that is reported as waiting for its next run.
    fn awaited_restart(
        &self,
        pod_container: &PodContainer<'_>,
        exited: &RuntimeContainerStatus,
        code: i32,
    ) -> Option<ContainerState> {
        // Kubernetes gives no reason to an init container that has succeeded, not even a sidecar.
        if pod_container.role == ContainerRole::Sidecar && code == 0 {
            return None;
        }
        if let Some(reason) = self.actions.waiting.get(pod_container.name()) {
            return waiting(&reason.reason, &reason.message);
        }

        // The reason of a back-off stays until the next run (pkg/kubelet/reason_cache.go).
        let old = api_status(self.pod, pod_container.name())
            .filter(|old| old.container_id == Some(self.id(exited)))
            .and_then(|old| old.state.clone());
        if self.actions.will_start(pod_container.name())
            && old.as_ref().is_some_and(|state| state.waiting.is_some())
        {
            return old;
        }

        let run = self.history.record.run(exited);
        let has_failed_hook = run.is_some_and(|run| run.post_start == PostStart::Failed);
        match self.history.successor(exited) {
            _ if self.is_ending() => None,
            Successor::RestartAll if is_void(exited) => {
                waiting(RESTART_ALL_REASON, RESTART_ALL_MESSAGE)
            }
            Successor::RestartAll => old.filter(|state| state.waiting.is_some()),
            // After `terminated`, the replacement could never be reported.
            Successor::Replacement if !pod_container.may_leave_terminated(self.pod, code) => {
                waiting("ContainerCreating", "")
            }
            Successor::ByPolicy
                if has_failed_hook && pod_container.should_restart(self.pod, code) =>
            {
                waiting("PostStartHookError", "The postStart hook failed")
            }
            Successor::Replacement | Successor::ByPolicy => None,
        }
    }

    fn fill_from_runtime(
        &self,
        pod_container: &PodContainer<'_>,
        newest: &RuntimeContainerStatus,
        old: Option<&ContainerStatus>,
        status: &mut ContainerStatus,
    ) {
        if newest.state != State::Created {
            if !newest.image.is_empty() {
                status.image.clone_from(&newest.image);
            }
            status.container_id = Some(self.id(newest));
            status.image_id.clone_from(&newest.image_id);

            // Only the API knows the user of a container that the runtime has lost.
            let same = old.filter(|old| old.container_id == status.container_id);
            status.user = user(newest).or_else(|| same?.user.clone());
        }
        status.restart_count = newest.attempt as i32;
        let before = self
            .history
            .view
            .containers
            .iter()
            .filter(|c| c.name == newest.name && c.attempt < newest.attempt)
            .max_by_key(|c| c.attempt);
        status.last_state = match before {
            Some(before) => self.ended(before),
            // The runtime no longer has the previous attempt, but the API status may.
            None => old
                .filter(|o| o.restart_count == status.restart_count)
                .and_then(|o| o.last_state.clone()),
        };
        match &newest.state {
            State::Running { started } => {
                status.state = Some(ContainerState {
                    running: Some(ContainerStateRunning {
                        started_at: Some(time(*started)),
                    }),
                    ..ContainerState::default()
                });
                self.set_started_and_ready(pod_container, newest, old, status);
            }
            State::Exited(exit) => {
                status.state = self.ended(newest);
                status.ready = pod_container.role == ContainerRole::Init && exit.code == 0;
                if let Some(waiting) = self.awaited_restart(pod_container, newest, exit.code) {
                    status.last_state = status.state.replace(waiting);
                }

                // Kubernetes has removed the container, and already counts its next run.
                if is_void(newest) {
                    status.restart_count += 1;
                    status.container_id = None;
                }
            }
            _ => {
                self.set_not_started(pod_container, status);

                // The kubelet creates and starts in one sync, so clients take a higher count as the
                // sign that the run has begun. Until then, the status is that of the wait for it.
                if let Some(old) = old.filter(|old| old.restart_count < status.restart_count)
                    && let Some(before) = before.filter(|before| !is_void(before))
                    && old.restart_count <= before.attempt as i32
                {
                    status.restart_count = before.attempt as i32;
                    status.container_id = Some(self.id(before));
                    status.image_id.clone_from(&before.image_id);

                    let has_failed = self.actions.waiting.contains_key(pod_container.name());
                    if !has_failed && old.state.iter().any(|state| state.waiting.is_some()) {
                        status.state.clone_from(&old.state);
                    }
                }
            }
        }
    }

    /// Sets the state of a container whose current attempt has not started.
    fn set_not_started(&self, pod_container: &PodContainer<'_>, status: &mut ContainerStatus) {
        let inits = self
            .pod
            .spec
            .as_ref()
            .and_then(|s| s.init_containers.as_ref());

        let name = pod_container.name();
        status.state = if let Some(reason) = self.actions.waiting.get(name) {
            waiting(&reason.reason, &reason.message)
        } else if let Some(failure) = self.history.results.failures.get(name)
            && self.actions.will_start(name)
        {
            // The reason of a failure stays during the next try (pkg/kubelet/reason_cache.go).
            waiting(&failure.then.reason, &failure.then.message)
        } else if inits.is_some_and(|i| !i.is_empty()) {
            waiting("PodInitializing", "")
        } else {
            waiting("ContainerCreating", "")
        };
    }

    /// Sets `started` and `ready` for a running container. Until its probes have a result, the
    /// values in the API status are kept, so that a restart of the agent does not change them.
    fn set_started_and_ready(
        &self,
        pod_container: &PodContainer<'_>,
        running: &RuntimeContainerStatus,
        old: Option<&ContainerStatus>,
        status: &mut ContainerStatus,
    ) {
        let results = self.history.results.probes.get(&running.id).copied();
        let results = results.unwrap_or_default();
        let old = old.filter(|o| o.container_id == status.container_id);
        let started =
            pod_container.container.startup_probe.is_none() || results.startup == Some(true);
        let ready = pod_container.container.readiness_probe.is_none()
            || results
                .readiness
                .unwrap_or_else(|| old.is_some_and(|o| o.ready));
        status.started = Some(started);
        status.ready = started
            && ready
            && !running.unready
            && matches!(
                pod_container.role,
                ContainerRole::Main | ContainerRole::Sidecar
            );
    }

    fn ended(&self, c: &RuntimeContainerStatus) -> Option<ContainerState> {
        let exit = c.state.exit()?;
        Some(ContainerState {
            terminated: Some(ContainerStateTerminated {
                container_id: Some(self.id(c)),
                exit_code: exit.code,
                signal: exit.signal,
                reason: Some(exit.reason.clone()).filter(|r| !r.is_empty()),
                message: Some(exit.message.clone()).filter(|m| !m.is_empty()),
                // Clients subtract the two times, also if the container was stopped before it ran.
                started_at: Some(time(exit.started.unwrap_or(exit.finished))),
                finished_at: Some(time(exit.finished)),
            }),
            ..ContainerState::default()
        })
    }

    fn id(&self, c: &RuntimeContainerStatus) -> String {
        format!("{}://{}", self.context.runtime, c.id)
    }
}

/// Returns whether a restart of all containers has discarded the run.
fn is_void(container: &RuntimeContainerStatus) -> bool {
    let exit = container.state.exit();
    exit.is_some_and(|exit| exit.reason == RESTART_ALL_REASON)
}

fn user(container: &RuntimeContainerStatus) -> Option<ContainerUser> {
    let user = container.user.as_ref()?;

    // The API rejects the whole status for such an ID (`validateLinuxContainerUser`), which a
    // directory service can give the user of a host program.
    let own = [user.uid, user.gid];
    let mut ids = own.iter().chain(&user.supplemental_groups);
    if ids.any(|id| i32::try_from(*id).is_err()) {
        return None;
    }

    let groups = user.supplemental_groups.iter().copied().map(i64::from);
    let groups: Vec<_> = groups.collect();
    Some(ContainerUser {
        linux: Some(LinuxContainerUser {
            uid: user.uid.into(),
            gid: user.gid.into(),
            supplemental_groups: (!groups.is_empty()).then_some(groups),
        }),
    })
}

fn exit_code(status: &ContainerStatus) -> Option<i32> {
    Some(status.state.as_ref()?.terminated.as_ref()?.exit_code)
}

fn waiting(reason: &str, message: &str) -> Option<ContainerState> {
    Some(ContainerState {
        waiting: Some(ContainerStateWaiting {
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()).filter(|m| !m.is_empty()),
        }),
        ..ContainerState::default()
    })
}

/// Returns the state for an unobserved exit: code 137, as if the container had been killed.
pub(super) fn unknown_exit(message: &str) -> Option<ContainerState> {
    Some(ContainerState {
        terminated: Some(ContainerStateTerminated {
            exit_code: KILLED_EXIT_CODE,
            reason: Some("ContainerStatusUnknown".to_owned()),
            message: Some(message.to_owned()),
            ..ContainerStateTerminated::default()
        }),
        ..ContainerState::default()
    })
}

fn volume_mounts(pod_container: &PodContainer<'_>) -> Option<Vec<VolumeMountStatus>> {
    let mounts = pod_container.container.volume_mounts.as_ref()?;
    let status = mounts.iter().map(|m| VolumeMountStatus {
        name: m.name.clone(),
        mount_path: m.mount_path.clone(),
        read_only: m.read_only,
        recursive_read_only: match m.recursive_read_only.as_deref() {
            Some("Enabled") => Some("Enabled".to_owned()),
            _ => (m.read_only == Some(true)).then(|| "Disabled".to_owned()),
        },
        ..VolumeMountStatus::default()
    });
    Some(status.collect())
}
