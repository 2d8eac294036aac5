use super::{Surroundings, time};
use crate::{
    actions::{Actions, Memory, ended_before, reported},
    members::{Member, Role},
};
use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, Pod, VolumeMountStatus,
};
use luthier_runtime::{ContainerView, PodView, State};

pub(super) struct Describe<'a> {
    pub(super) pod: &'a Pod,
    pub(super) view: &'a PodView,
    pub(super) memory: &'a Memory,
    pub(super) actions: &'a Actions,
    pub(super) around: &'a Surroundings,
}

impl Describe<'_> {
    pub(super) fn container(&self, member: &Member<'_>) -> ContainerStatus {
        let name = member.name();
        let c = &member.container;
        let old = reported(self.pod, name);
        let mut status = ContainerStatus {
            name: name.to_owned(),
            image: c.image.clone().unwrap_or_default(),
            resources: c.resources.clone(),
            allocated_resources: c.resources.as_ref().and_then(|r| r.requests.clone()),
            volume_mounts: volume_mounts(member),
            started: Some(false),
            ..ContainerStatus::default()
        };
        match self.view.container(name) {
            Some(newest) => self.known(member, newest, old, &mut status),
            None => self.unknown(member, old, &mut status),
        }
        status
    }

    fn known(
        &self,
        member: &Member<'_>,
        newest: &ContainerView,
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
            // the runtime forgot it, the API has not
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
                self.probed(member, newest, old, status);
            }
            State::Exited(exit) => {
                status.state = self.ended(newest);
                status.ready = member.role == Role::Init && exit.code == 0;
                if let Some(waits) = self.actions.waiting.get(member.name()) {
                    status.last_state = status.state.take();
                    status.state = waiting(&waits.reason, &waits.message);
                }
            }
            _ => self.not_yet(member, status),
        }
    }

    fn unknown(
        &self,
        member: &Member<'_>,
        old: Option<&ContainerStatus>,
        status: &mut ContainerStatus,
    ) {
        let Some(old) = old else {
            return self.not_yet(member, status);
        };
        status.restart_count = old.restart_count;
        status.last_state.clone_from(&old.last_state);
        if old.container_id.is_none() {
            return self.not_yet(member, status);
        }
        // It was there and is gone. What the API knows stays; an end that nobody saw counts as a failure.
        let was = old.state.clone().unwrap_or_default();
        let over = self.around.ended || self.pod.metadata.deletion_timestamp.is_some();
        if was.terminated.is_some() && (over || ended_before(self.pod, member)) {
            *status = old.clone();
            return;
        }
        status.restart_count += i32::from(!over);
        let lost = lost("The container could not be found").filter(|_| was.running.is_some());
        status.last_state = match was.terminated {
            Some(_) => old.state.clone(),
            None => lost.or_else(|| old.last_state.clone()),
        };
        self.not_yet(member, status);
    }

    /// It does not run, and never did in this attempt.
    fn not_yet(&self, member: &Member<'_>, status: &mut ContainerStatus) {
        let inits = self
            .pod
            .spec
            .as_ref()
            .and_then(|s| s.init_containers.as_ref());
        status.state = if let Some(waits) = self.actions.waiting.get(member.name()) {
            waiting(&waits.reason, &waits.message)
        } else if self.around.ended {
            lost("The pod ended before the container ran")
        } else if inits.is_some_and(|i| !i.is_empty()) {
            waiting("PodInitializing", "")
        } else {
            waiting("ContainerCreating", "")
        };
    }

    /// Started and ready, for a running container. While its probes have not spoken, it is what the API says of the same
    /// container: so nothing flips when the agent restarts.
    fn probed(
        &self,
        member: &Member<'_>,
        running: &ContainerView,
        old: Option<&ContainerStatus>,
        status: &mut ContainerStatus,
    ) {
        let probed = self.memory.probes.get(&running.id).copied();
        let probed = probed.unwrap_or_default();
        let old = old.filter(|o| o.container_id == status.container_id);
        let started = member.container.startup_probe.is_none()
            || probed
                .startup
                .unwrap_or_else(|| old.is_some_and(|o| o.started == Some(true)));
        let ready = member.container.readiness_probe.is_none()
            || probed
                .readiness
                .unwrap_or_else(|| old.is_some_and(|o| o.ready));
        status.started = Some(started);
        status.ready = started && ready && member.role != Role::Init;
    }

    fn ended(&self, c: &ContainerView) -> Option<ContainerState> {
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

    fn id(&self, c: &ContainerView) -> String {
        format!("{}://{}", self.around.runtime, c.id)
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

/// An end that nobody saw: 137, as if it had been killed.
fn lost(message: &str) -> Option<ContainerState> {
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

fn volume_mounts(member: &Member<'_>) -> Option<Vec<VolumeMountStatus>> {
    let mounts = member.container.volume_mounts.as_ref()?;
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
