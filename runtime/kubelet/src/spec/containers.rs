//! A uniform view of a pod's containers in start order, with their restart policies and back-off.
//!
//! Source: `pkg/api/v1/pod/util.go`.

use k8s_openapi::api::core::v1::{
    Container, ContainerRestartRule, EphemeralContainer, LifecycleHandler, Pod,
};
use luthier_env::Backoff;
use luthier_kube::rules::is_sidecar;
use luthier_runtime::{ContainerStatus, Exit};
use std::{borrow::Cow, time::Duration};

/// The role of a container in its pod.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum ContainerRole {
    /// An init container, which runs to completion before the next container starts.
    Init,
    /// An init container with `restartPolicy: Always`, which keeps running beside the others. The
    /// next container waits until it has started.
    Sidecar,
    /// A regular container from `spec.containers`.
    Main,
    /// An ephemeral container, as added by `kubectl debug`. It is never restarted.
    Ephemeral,
}

/// A container of a pod's spec, with its role.
#[derive(Clone, Debug)]
pub struct PodContainer<'a> {
    /// The container's role in the pod.
    pub role: ContainerRole,
    /// The container's spec. An ephemeral container is converted to a `Container`.
    pub container: Cow<'a, Container>,
}

/// The restart policy of a pod or container.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum RestartPolicy {
    Always,
    OnFailure,
    Never,
}

impl RestartPolicy {
    fn parse(text: Option<&str>) -> Self {
        match text {
            Some("Never") => Self::Never,
            Some("OnFailure") => Self::OnFailure,
            _ => Self::Always,
        }
    }
}

/// Returns all containers of a pod: init containers and sidecars, then main containers, then
/// ephemeral containers.
///
/// # Examples
/// ```
/// use luthier_kubelet::{ContainerRole, pod_containers};
///
/// let pod = serde_json::from_value(serde_json::json!({"spec": {
///     "containers": [{"name": "web"}],
///     "initContainers": [{"name": "proxy", "restartPolicy": "Always"}]
/// }}))?;
/// let roles: Vec<_> = pod_containers(&pod).iter().map(|c| c.role).collect();
/// assert_eq!(roles, [ContainerRole::Sidecar, ContainerRole::Main]);
/// # Ok::<(), serde_json::Error>(())
/// ```
pub fn pod_containers(pod: &Pod) -> Vec<PodContainer<'_>> {
    // An item takes kilobytes, so none passes through an iterator, and there is no spare room.
    let count = permanent_containers(pod).count() + ephemeral_containers(pod).count();
    let mut all = Vec::with_capacity(count);
    for (role, container) in permanent_containers(pod) {
        let container = Cow::Borrowed(container);
        all.push(PodContainer { role, container });
    }
    for container in ephemeral_containers(pod) {
        all.push(PodContainer::ephemeral(container));
    }
    all
}

/// Returns the pod's container with the given name.
pub fn pod_container<'a>(pod: &'a Pod, name: &str) -> Option<PodContainer<'a>> {
    if let Some((role, container)) = permanent_containers(pod).find(|(_, c)| c.name == name) {
        let container = Cow::Borrowed(container);
        return Some(PodContainer { role, container });
    }

    // The conversion of an ephemeral container is costly, so only the one that is wanted gets it.
    let ephemeral = ephemeral_containers(pod).find(|c| c.name == name);
    ephemeral.map(PodContainer::ephemeral)
}

/// Returns the init containers and sidecars, and then the main containers.
pub(crate) fn permanent_containers(pod: &Pod) -> impl Iterator<Item = (ContainerRole, &Container)> {
    let spec = pod.spec.as_ref();
    let init = spec
        .and_then(|spec| spec.init_containers.as_deref())
        .unwrap_or_default();
    let main = spec.map_or(&[][..], |spec| &spec.containers);

    let init = init.iter().map(|c| {
        let role = if is_sidecar(c) {
            ContainerRole::Sidecar
        } else {
            ContainerRole::Init
        };
        (role, c)
    });
    let main = main.iter().map(|c| (ContainerRole::Main, c));
    init.chain(main)
}

fn ephemeral_containers(pod: &Pod) -> impl Iterator<Item = &EphemeralContainer> {
    let all = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.ephemeral_containers.as_deref());
    all.unwrap_or_default().iter()
}

const RESTART_ALL_ACTION: &str = "RestartAllContainers";

/// Returns whether any container has a `RestartAllContainers` rule.
pub(crate) fn can_restart_all(pod: &Pod) -> bool {
    pod_containers(pod)
        .iter()
        .flat_map(|c| c.container.restart_policy_rules.iter().flatten())
        .any(|rule| rule.action == RESTART_ALL_ACTION)
}

impl PodContainer<'_> {
    fn ephemeral(container: &EphemeralContainer) -> Self {
        Self {
            role: ContainerRole::Ephemeral,
            container: Cow::Owned(to_container(container)),
        }
    }

    /// Returns the container's name.
    pub fn name(&self) -> &str {
        &self.container.name
    }

    /// Returns whether the container is restarted after it exits with `code`.
    pub fn should_restart(&self, pod: &Pod, code: i32) -> bool {
        let is_done = self.role == ContainerRole::Init && code == 0;
        self.matching_rule(code).is_some() || (!is_done && self.policy_restarts(pod, code))
    }

    /// Returns whether an exit with `code` restarts all containers of the pod.
    pub(crate) fn restarts_all(&self, code: i32) -> bool {
        self.matching_rule(code)
            .is_some_and(|rule| rule.action == RESTART_ALL_ACTION)
    }

    /// Returns whether the API server accepts another state after `terminated` with `code`
    /// (`ValidateContainerStateTransition` in pkg/apis/core/validation/validation.go).
    pub(crate) fn may_leave_terminated(&self, pod: &Pod, code: i32) -> bool {
        self.policy_restarts(pod, code)
            || self.matching_rule(code).is_some()
            || (self.role != ContainerRole::Ephemeral && can_restart_all(pod))
    }

    pub(crate) fn post_start(&self) -> Option<&LifecycleHandler> {
        self.container.lifecycle.as_ref()?.post_start.as_ref()
    }

    pub(crate) fn pre_stop(&self) -> Option<&LifecycleHandler> {
        self.container.lifecycle.as_ref()?.pre_stop.as_ref()
    }

    /// Returns whether the container is restarted after the kubelet kills it, for example for a
    /// failed probe. The exit code is ignored in that case.
    pub fn restarts_after_kill(&self, pod: &Pod) -> bool {
        self.policy(pod) != RestartPolicy::Never
    }

    /// Returns whether the container is expected to exit. An ephemeral one waits for its user.
    pub(crate) fn runs_to_completion(&self, pod: &Pod) -> bool {
        match self.role {
            ContainerRole::Init => true,
            ContainerRole::Main => self.policy(pod) != RestartPolicy::Always,
            ContainerRole::Sidecar | ContainerRole::Ephemeral => false,
        }
    }

    /// Returns the first rule for an exit code. Rules apply only if the container has its own
    /// restart policy (`ContainerShouldRestart` in pkg/api/v1/pod/util.go).
    fn matching_rule(&self, code: i32) -> Option<&ContainerRestartRule> {
        self.container.restart_policy.as_ref()?;
        let mut rules = self.container.restart_policy_rules.iter().flatten();
        rules.find(|rule| {
            rule.exit_codes.as_ref().is_some_and(|on| {
                let listed = on.values.iter().flatten().any(|v| *v == code);
                listed == (on.operator == "In")
            })
        })
    }

    fn policy_restarts(&self, pod: &Pod, code: i32) -> bool {
        match self.policy(pod) {
            RestartPolicy::Always => true,
            RestartPolicy::OnFailure => code != 0,
            RestartPolicy::Never => false,
        }
    }

    fn policy(&self, pod: &Pod) -> RestartPolicy {
        if self.role == ContainerRole::Ephemeral {
            return RestartPolicy::Never;
        }
        let own = self.container.restart_policy.as_deref();
        let of_pod = || pod.spec.as_ref()?.restart_policy.as_deref();
        RestartPolicy::parse(own.or_else(of_pod))
    }
}

/// The runtime annotation that holds the back-off, in seconds, that applies after a container
/// exits.
///
/// The back-off survives a restart of the agent because it is stored in the runtime.
pub const BACK_OFF_ANNOTATION: &str = "luthier/back-off";

const INITIAL_BACK_OFF: Duration = Duration::from_secs(10);
/// The default and the highest value of a node's limit on the back-off.
pub(crate) const MAX_BACK_OFF: Duration = Duration::from_secs(300);
const BACK_OFF_RESET_AFTER: Duration = Duration::from_secs(600);

/// Returns the back-off after the exit of `last`, and the back-off to annotate the next attempt
/// with.
///
/// The first restart is immediate. The back-off then starts at 10 s and doubles. It never exceeds
/// `max` (`newCrashLoopBackOff` in pkg/kubelet/kubelet.go). A run of 600 s resets it.
pub(crate) fn back_off(last: &ContainerStatus, exit: &Exit, max: Duration) -> (Duration, Duration) {
    let annotated = last
        .annotations
        .get(BACK_OFF_ANNOTATION)
        .and_then(|s| s.parse().ok());
    let wait = Duration::from_secs(annotated.unwrap_or(0)).min(max);
    let ran = exit.finished.0.saturating_sub(last.created.0);
    if Duration::from_nanos(ran) >= BACK_OFF_RESET_AFTER {
        return (Duration::ZERO, INITIAL_BACK_OFF);
    }
    let next = Backoff::new(INITIAL_BACK_OFF, MAX_BACK_OFF).after(Some(wait));
    (wait, next)
}

/// Converts an ephemeral container to a `Container`, dropping `targetContainerName`.
fn to_container(c: &EphemeralContainer) -> Container {
    let c = c.clone();
    Container {
        args: c.args,
        command: c.command,
        env: c.env,
        env_from: c.env_from,
        image: c.image,
        image_pull_policy: c.image_pull_policy,
        lifecycle: c.lifecycle,
        liveness_probe: c.liveness_probe,
        name: c.name,
        ports: c.ports,
        readiness_probe: c.readiness_probe,
        resize_policy: c.resize_policy,
        resources: c.resources,
        restart_policy: c.restart_policy,
        restart_policy_rules: c.restart_policy_rules,
        security_context: c.security_context,
        startup_probe: c.startup_probe,
        stdin: c.stdin,
        stdin_once: c.stdin_once,
        termination_message_path: c.termination_message_path,
        termination_message_policy: c.termination_message_policy,
        tty: c.tty,
        volume_devices: c.volume_devices,
        volume_mounts: c.volume_mounts,
        working_dir: c.working_dir,
    }
}
