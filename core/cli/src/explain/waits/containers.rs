//! The steps from a pod's admission to the readiness of its containers.

use super::{Observed, Wait, event_text, instant, last_seen, reason_and_message};
use k8s_openapi::{
    api::core::v1::{
        Container, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, Event,
    },
    jiff::Timestamp,
};
use luthier_kube::rules::is_sidecar;

/// The events of a pod's setup in the order of its progress, each with the step that it shows.
const SETUP_EVENTS: [(&str, &str); 9] = [
    ("NetworkNotReady", "sandbox and network"),
    ("FailedCreatePodSandBox", "sandbox and network"),
    ("FailedAttachVolume", "volumes"),
    ("FailedMapVolume", "volumes"),
    ("FailedMount", "volumes"),
    ("Pulling", "image"),
    ("Pulled", "start of containers"),
    ("Created", "start of containers"),
    ("Started", "start of containers"),
];

#[derive(Clone, Copy, PartialEq)]
enum Role {
    Init,
    Sidecar,
    Main,
}

struct Member<'a> {
    observed: &'a Observed<'a>,
    role: Role,
    spec: &'a Container,
    status: Option<&'a ContainerStatus>,
}

/// Returns the step of the init container or sidecar that blocks the rest, or else that of each
/// container that is not ready.
pub(super) fn waits(observed: &Observed<'_>) -> Vec<Wait> {
    let Some(spec) = &observed.pod.spec else {
        return Vec::new();
    };
    let inits = spec.init_containers.iter().flatten();
    let inits = inits.map(|c| {
        (
            c,
            if is_sidecar(c) {
                Role::Sidecar
            } else {
                Role::Init
            },
        )
    });
    let all = inits.chain(spec.containers.iter().map(|c| (c, Role::Main)));
    let members = all.map(|(spec, role)| Member {
        observed,
        role,
        spec,
        status: statuses(observed).find(|status| status.name == spec.name),
    });

    // After a new sandbox the init containers run again, although the pod stays Initialized.
    let is_any_running = observed
        .status()
        .and_then(|status| status.container_statuses.as_ref())
        .is_some_and(|all| {
            all.iter()
                .filter_map(|c| c.state.as_ref())
                .any(|s| s.running.is_some())
        });
    let is_initialized = observed.is_true("Initialized");
    let is_blocking = |member: &Member<'_>| match member.role {
        Role::Init => !is_any_running && !member.has_completed(),
        Role::Sidecar => !is_initialized && !member.has_started(),
        Role::Main => false,
    };
    if let Some(blocking) = members.clone().find(is_blocking) {
        return vec![blocking.wait()];
    }

    let mut waits = Vec::new();
    for member in members.filter(|m| m.role != Role::Init) {
        let wait = member.wait();
        // Containers that wait for the pod's setup share one step.
        if !member.status.is_some_and(|s| s.ready) && !waits.contains(&wait) {
            waits.push(wait);
        }
    }
    waits
}

pub(super) fn statuses<'a>(
    observed: &'a Observed<'_>,
) -> impl Iterator<Item = &'a ContainerStatus> + Clone + use<'a> {
    let status = observed.status().into_iter();
    let lists = status.flat_map(|s| [&s.init_container_statuses, &s.container_statuses]);
    lists.flatten().flatten()
}

pub(super) fn exit_text(exit: &ContainerStateTerminated) -> String {
    let text = format!("exited with code {}", exit.exit_code);
    match reason_and_message(&exit.reason, &exit.message).trim() {
        "" => text,
        detail => format!("{text} ({detail})"),
    }
}

/// Returns the error in an event with the message `Failed to pull image "NAME": ERROR`.
fn pull_error(event: &Event) -> &str {
    let message = event.message.as_deref().unwrap_or_default().trim();
    message.split_once(": ").map_or(message, |(_, error)| error)
}

impl Member<'_> {
    fn has_started(&self) -> bool {
        self.status.is_some_and(|s| s.started == Some(true))
    }

    fn has_completed(&self) -> bool {
        let exit = self
            .status
            .and_then(|s| s.state.as_ref()?.terminated.as_ref());
        exit.is_some_and(|exit| exit.exit_code == 0)
    }

    fn last_exit(&self) -> Option<&ContainerStateTerminated> {
        self.status?.last_state.as_ref()?.terminated.as_ref()
    }

    fn step(&self, step: &str, since: Option<Timestamp>) -> Wait {
        let role = match self.role {
            Role::Init => "init container",
            Role::Sidecar => "sidecar",
            Role::Main => "container",
        };
        Wait::new(format!("{step} of {role} {}", self.spec.name), since)
    }

    fn wait(&self) -> Wait {
        let state = self
            .status
            .and_then(|s| s.state.clone())
            .unwrap_or_default();
        if let Some(running) = &state.running {
            return self.while_running(instant(&running.started_at));
        }
        if let Some(exit) = &state.terminated {
            // The next run waits for its volumes.
            let is_since_exit = |event: &Event| last_seen(event) >= instant(&exit.finished_at);
            let mount = self.observed.newest(&["FailedMount"], is_since_exit);
            return self.after_exit("exit", exit).because(mount.map(event_text));
        }
        self.while_waiting(&state.waiting.unwrap_or_default())
    }

    fn while_running(&self, started: Option<Timestamp>) -> Wait {
        if self.role == Role::Init {
            let wait = self.step("completion", started);
            return wait.because("it is still running".to_owned());
        }

        let (wait, probe) = if self.has_started() {
            // It may have been ready for a while.
            let since = started.max(self.observed.changed_at("ContainersReady"));
            if self.spec.readiness_probe.is_none() {
                return self.step("readiness", since);
            }
            (self.step("readiness probe", since), "Readiness probe")
        } else if self.spec.startup_probe.is_some() {
            (self.step("startup probe", started), "Startup probe")
        } else {
            return self.step("start", started).because(self.hook_text());
        };
        let failure = self.event("Unhealthy", probe, started).map(event_text);
        wait.because(failure.unwrap_or_else(|| "the probe has not succeeded yet".to_owned()))
    }

    fn after_exit(&self, step: &str, exit: &ContainerStateTerminated) -> Wait {
        let restarts = self.status.map_or(0, |s| s.restart_count);
        let wait = self
            .step(step, instant(&exit.finished_at))
            .because(format!("it {}; restarts: {restarts}", exit_text(exit)));

        // A kill by the kubelet looks like any other exit in the status.
        let started = instant(&exit.started_at);
        let events = [
            self.event("FailedPostStartHook", "", started),
            self.event("Unhealthy", "Startup probe", started),
            self.event("Unhealthy", "Liveness probe", started),
        ];
        let last = events.into_iter().flatten().max_by_key(|e| last_seen(e));
        wait.because(last.map(event_text))
    }

    fn while_waiting(&self, waiting: &ContainerStateWaiting) -> Wait {
        let cause = reason_and_message(&waiting.reason, &waiting.message);
        let since = self.startable_since();
        match waiting.reason.as_deref().unwrap_or_default() {
            "" | "ContainerCreating" | "PodInitializing" => self.setup(),
            "CrashLoopBackOff" => match self.last_exit() {
                Some(exit) => self.after_exit("crash loop", exit).because(cause),
                None => self.step("crash loop", since).because(cause),
            },
            "ImagePullBackOff" => {
                // The status may name only the back-off, and the event has the registry's error.
                let failure = self
                    .event("Failed", "Failed to pull", None)
                    .filter(|event| !cause.contains(pull_error(event)))
                    .map(event_text);
                self.step("image", since).because(cause).because(failure)
            }
            "CreateContainerConfigError" => self.step("configuration", since).because(cause),
            reason if reason.contains("Image") || reason == "RegistryUnavailable" => {
                self.step("image", since).because(cause)
            }
            _ => self.step("start", since).because(cause),
        }
    }

    /// Returns the step of a container for which the status has no more than "not created yet".
    fn setup(&self) -> Wait {
        let observed = self.observed;
        let reasons = SETUP_EVENTS.map(|(reason, _)| reason);
        let exited = self.last_exit().and_then(|exit| instant(&exit.finished_at));
        let newest = observed.newest(&reasons, |event| last_seen(event) >= exited);
        let shown = newest.and_then(|event| {
            let mut steps = SETUP_EVENTS.iter();
            Some((
                event,
                steps.find(|(r, _)| event.reason.as_deref() == Some(*r))?.1,
            ))
        });
        if let Some((event, step)) = shown {
            let since = instant(&event.first_timestamp).or(last_seen(event));
            let wait = Wait::new(step, since.max(exited));
            return match event.reason.as_deref() {
                Some("Created" | "Started") => {
                    wait.because(event_text(event)).because(self.hook_text())
                }
                _ => wait.because(event_text(event)),
            };
        }

        if self.status.is_none() {
            let cause = "the node has not reported on the pod yet".to_owned();
            return Wait::new("admission", observed.bound_at()).because(cause);
        }
        let step = if observed.is_true("PodReadyToStartContainers") {
            "volumes, image or start of containers"
        } else {
            "sandbox and network, or volumes"
        };
        let since = observed.changed_at("PodReadyToStartContainers");
        Wait::new(step, since.or(observed.bound_at()))
            .because("no event reports a failure".to_owned())
    }

    /// Returns the time from which nothing before this container kept it from starting.
    fn startable_since(&self) -> Option<Timestamp> {
        let observed = self.observed;
        let earlier = observed
            .status()
            .and_then(|s| s.init_container_statuses.as_ref());
        let earlier = earlier.into_iter().flatten();
        let exits = earlier
            .take_while(|status| status.name != self.spec.name)
            .filter_map(|status| status.state.as_ref()?.terminated.as_ref());
        let finished = exits
            .chain(self.last_exit())
            .map(|e| instant(&e.finished_at));
        finished.chain([observed.bound_at()]).max().flatten()
    }

    fn hook_text(&self) -> Option<String> {
        self.spec.lifecycle.as_ref()?.post_start.as_ref()?;
        Some(format!(
            "the postStart hook of {} has not returned",
            self.spec.name
        ))
    }

    /// Returns this container's newest event from `since` on whose message starts with `prefix`.
    ///
    /// Kubernetes gives all probes one reason, and all failed steps of a start another. So `prefix`
    /// has the words of its kubelet, by which alone those events differ.
    fn event(&self, reason: &str, prefix: &str, since: Option<Timestamp>) -> Option<&Event> {
        let field = format!("{{{}}}", self.spec.name);
        self.observed.newest(&[reason], |event| {
            let path = event.involved_object.field_path.as_deref();
            path.is_some_and(|path| path.ends_with(&field))
                && event
                    .message
                    .as_ref()
                    .is_some_and(|m| m.starts_with(prefix))
                && last_seen(event) >= since
        })
    }
}
