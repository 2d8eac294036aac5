//! Computes the API status of each container.

use super::{StatusContext, time};
use crate::{
    lifecycle::actions::{PodActions, PodSyncState, api_status, terminated_in_api},
    pod_containers::{ContainerRole, PodContainer},
};
use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, Pod, VolumeMountStatus,
};
use luthier_runtime::{ContainerStatus as RuntimeContainerStatus, PodStatus, State};

/// The inputs from which container statuses are computed.
pub(super) struct StatusBuilder<'a> {
    pub(super) pod: &'a Pod,
    pub(super) view: &'a PodStatus,
    pub(super) sync_state: &'a PodSyncState,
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
        match self.view.container(name) {
            Some(newest) => self.fill_from_runtime(pod_container, newest, old, &mut status),
            None => self.fill_from_api(pod_container, old, &mut status),
        }
        status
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
        }
        status.restart_count = newest.attempt as i32;
        let before = self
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
                if let Some(reason) = self.actions.waiting.get(pod_container.name()) {
                    status.last_state = status.state.take();
                    status.state = waiting(&reason.reason, &reason.message);
                }
            }
            _ => self.set_not_started(pod_container, status),
        }
    }

    fn fill_from_api(
        &self,
        pod_container: &PodContainer<'_>,
        old: Option<&ContainerStatus>,
        status: &mut ContainerStatus,
    ) {
        let Some(old) = old else {
            return self.set_not_started(pod_container, status);
        };
        status.restart_count = old.restart_count;
        status.last_state.clone_from(&old.last_state);
        if old.container_id.is_none() {
            return self.set_not_started(pod_container, status);
        }
        // The container has disappeared from the runtime. Keep what the API status has, and count
        // an unobserved exit as a failure.
        let was = old.state.clone().unwrap_or_default();
        let over = self.context.ended || self.pod.metadata.deletion_timestamp.is_some();
        if was.terminated.is_some() && (over || terminated_in_api(self.pod, pod_container)) {
            *status = old.clone();
            return;
        }
        if pod_container.role == ContainerRole::Ephemeral {
            status.container_id.clone_from(&old.container_id);
            status.state = unknown_exit("The container could not be found");
            return;
        }
        status.restart_count += i32::from(!over);
        let unknown_exit =
            unknown_exit("The container could not be found").filter(|_| was.running.is_some());
        status.last_state = match was.terminated {
            Some(_) => old.state.clone(),
            None => unknown_exit.or_else(|| old.last_state.clone()),
        };
        self.set_not_started(pod_container, status);
    }

    /// Sets the state of a container whose current attempt has not started.
    fn set_not_started(&self, pod_container: &PodContainer<'_>, status: &mut ContainerStatus) {
        let inits = self
            .pod
            .spec
            .as_ref()
            .and_then(|s| s.init_containers.as_ref());
        status.state = if let Some(reason) = self.actions.waiting.get(pod_container.name()) {
            waiting(&reason.reason, &reason.message)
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
        let results = self.sync_state.probes.get(&running.id).copied();
        let results = results.unwrap_or_default();
        let old = old.filter(|o| o.container_id == status.container_id);
        let started = pod_container.container.startup_probe.is_none()
            || results
                .startup
                .unwrap_or_else(|| old.is_some_and(|o| o.started == Some(true)));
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
                started_at: exit.started.map(time),
                finished_at: Some(time(exit.finished)),
            }),
            ..ContainerState::default()
        })
    }

    fn id(&self, c: &RuntimeContainerStatus) -> String {
        format!("{}://{}", self.context.runtime, c.id)
    }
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
            exit_code: 137,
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
