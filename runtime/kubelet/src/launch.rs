//! Starting one container: its image, its configuration, its program, its postStart hook.

use crate::{
    actions::{Failure, Start, Waiting},
    agent::Agent,
    environment::{ConfigError, References, environment, expand},
    hooks, hosts, images,
    members::{BACK_OFF, Member, Role},
    qos, sandbox, volumes,
};
use k8s_openapi::api::core::v1::{Pod, PodSecurityContext, SeccompProfile, SecurityContext};
use luthier_runtime::{
    ContainerConfig, ContainerId, ErrorKind, Image, SandboxNetwork, SandboxView, Seccomp, User,
};
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

/// Everything that containers of one pod have in common when they start.
#[derive(Debug)]
pub(crate) struct Ground<'a> {
    pub(crate) agent: &'a Agent,
    pub(crate) pod: &'a Pod,
    pub(crate) sandbox: &'a SandboxView,
    pub(crate) refs: &'a References,
}

impl Ground<'_> {
    /// Starts a container and runs its postStart hook. Returns whether both succeeded; if not, the
    /// runtime's view shows the container's end.
    ///
    /// # Errors
    /// What the container's status is to say, and when to try again.
    pub(crate) async fn start(
        &self,
        member: &Member<'_>,
        start: &Start,
        before: Option<&Failure>,
    ) -> Result<bool, Failure> {
        let Self { agent, pod, .. } = *self;
        let image = images::ensure(agent, pod, member, before).await?;
        let fails = |reason: &str, message: String| {
            agent.say_of(pod, member, true, "Failed", format!("Error: {message}"));
            images::failure(agent, before, Waiting::new(reason, message), None)
        };
        let config = self.config(member, start, image.as_ref()).await;
        let config = config.map_err(|e| fails("CreateContainerConfigError", e.0))?;
        let made = agent.runtime.create(&self.sandbox.id, &config).await;
        let id = made.map_err(|e| match &e.kind {
            ErrorKind::InvalidConfig(why) | ErrorKind::Unsupported(why) => {
                fails("CreateContainerConfigError", why.clone())
            }
            ErrorKind::Image(..) => fails("ErrImagePull", e.kind.to_string()),
            _ => fails("CreateContainerError", e.to_string()),
        })?;
        agent.say_of(pod, member, false, "Created", "Container created");
        if let Err(e) = agent.runtime.start(&id).await {
            if matches!(e.kind, ErrorKind::CannotRun(_)) {
                // The view shows it as ended: from there on it is a container that failed.
                agent.say_of(pod, member, true, "Failed", format!("Error: {e}"));
                return Ok(false);
            }
            return Err(fails("RunContainerError", e.to_string()));
        }
        agent.say_of(pod, member, false, "Started", "Container started");
        if let Some(hook) = hooks::post_start(member) {
            // As long as it takes: it ends with the container.
            let limit = Duration::from_secs(24 * 3600);
            if let Err(why) = hooks::run(agent, pod, member, &id, hook, limit).await {
                let note = format!("PostStartHook failed: {why}");
                agent.say_of(pod, member, true, "FailedPostStartHook", note);
                let grace = Duration::from_secs(2);
                if let Err(e) = agent.runtime.stop(&id, grace).await {
                    return Err(fails("PostStartHookError", e.to_string()));
                }
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn config(
        &self,
        member: &Member<'_>,
        start: &Start,
        image: Option<&Image>,
    ) -> Result<ContainerConfig, ConfigError> {
        let Self {
            agent, pod, refs, ..
        } = *self;
        let c = &member.container;
        let mut env = environment(pod, c, refs)?;
        if sandbox::is_host_program(member) && self.sandbox.network != SandboxNetwork::Host {
            let why = "a host: program runs on the node's network, so it cannot join a pod that \
                has a network of its own; use an image";
            return Err(ConfigError(why.to_owned()));
        }
        let pid_target = self.pid_target(member).await?;
        let hosts = agent.runtime.capabilities().own_root && agent.root.is_some();
        let hosts = hosts.then(|| hosts::file(pod, &agent.dns.domain, &refs.pod_ips));
        let unreadable = |e| ConfigError(format!("cannot read the node's /etc/hosts: {e}"));
        let hosts = hosts.transpose().map_err(unreadable)?;
        let mounts = volumes::place(agent, pod, member, start.attempt, &env, hosts).await?;
        if let Some(at) = agent.api_address {
            for (name, value) in [
                ("HOST", at.ip().to_string()),
                ("PORT", at.port().to_string()),
            ] {
                let name = format!("KUBERNETES_SERVICE_{name}");
                env.retain(|(n, _)| *n != name);
                env.push((name, value));
            }
        }
        if c.volume_devices.iter().flatten().next().is_some() {
            return Err(ConfigError("this node has no block volumes".to_owned()));
        }
        let value_of = |name: &str| env.iter().find(|(n, _)| n == name).map(|(_, v)| v.clone());
        let words = |words: &Option<Vec<String>>| -> Vec<String> {
            let all = words.iter().flatten();
            all.map(|w| expand(w, value_of)).collect()
        };
        let of_pod = pod.spec.as_ref().and_then(|s| s.security_context.as_ref());
        let own = c.security_context.as_ref();
        let capabilities = own.and_then(|s| s.capabilities.as_ref());
        let names = |list: Option<&Vec<String>>| -> Vec<String> {
            let all = list.into_iter().flatten();
            all.map(|n| n.trim_start_matches("CAP_").to_owned())
                .collect()
        };
        let memory = agent
            .allocatable
            .get("memory")
            .and_then(crate::quantity::whole);
        let mut annotations = BTreeMap::new();
        if !start.back_off.is_zero() {
            annotations.insert(BACK_OFF.to_owned(), start.back_off.as_secs().to_string());
        }
        let log = PathBuf::from(member.name()).join(format!("{}.log", start.attempt));
        let on = |value: Option<bool>| value == Some(true);
        Ok(
            ContainerConfig::new(member.name(), c.image.clone().unwrap_or_default())
                .with_image_id(image.map(|i| i.id.clone()).unwrap_or_default())
                .with_attempt(start.attempt)
                .with_command(words(&c.command))
                .with_args(words(&c.args))
                .with_working_dir(c.working_dir.clone().unwrap_or_default())
                .with_mounts(mounts)
                .with_stdin(on(c.stdin))
                .with_stdin_once(on(c.stdin_once))
                .with_tty(on(c.tty))
                .with_user(user(of_pod, own, image)?)
                .with_add_capabilities(names(capabilities.and_then(|c| c.add.as_ref())))
                .with_drop_capabilities(names(capabilities.and_then(|c| c.drop.as_ref())))
                .with_privileged(on(own.and_then(|s| s.privileged)))
                .with_read_only_root(on(own.and_then(|s| s.read_only_root_filesystem)))
                .with_no_new_privileges(
                    own.and_then(|s| s.allow_privilege_escalation) == Some(false),
                )
                .with_seccomp(seccomp(agent, of_pod, own))
                .with_pid_target(pid_target)
                .with_resources(qos::resources(pod, c, memory.unwrap_or(0).max(0) as u64))
                .with_log_path(if agent.root.is_some() {
                    log
                } else {
                    PathBuf::new()
                })
                .with_stop_signal(stop_signal(member))
                .with_annotations(annotations)
                .with_env(env),
        )
    }

    /// Returns the container whose processes an ephemeral container is to see.
    async fn pid_target(&self, member: &Member<'_>) -> Result<Option<ContainerId>, ConfigError> {
        let Some(spec) = &self.pod.spec else {
            return Ok(None);
        };
        let mut ephemeral = spec.ephemeral_containers.iter().flatten();
        let own = ephemeral.find(|c| c.name == member.name());
        let target = own.and_then(|c| c.target_container_name.as_deref());
        let sees_all = spec.host_pid == Some(true)
            || spec.share_process_namespace == Some(true)
            || sandbox::is_host_program(member);
        let Some(target) = target.filter(|name| !name.is_empty() && !sees_all) else {
            return Ok(None);
        };
        let runtime = &self.agent.runtime;
        let fails = |why: &str| ConfigError(format!("targetContainerName {target:?}: {why}"));
        if !runtime.capabilities().shared_pids {
            return Err(fails(
                "the runtime of this node cannot share PID namespaces",
            ));
        }
        let view = runtime.view(self.pod.metadata.uid.as_deref().unwrap_or_default());
        let view = view.await.map_err(|e| fails(&e.to_string()))?;
        let running = view.container(target).filter(|c| c.state.is_running());
        let running = running.ok_or_else(|| fails("that container is not running"))?;
        Ok(Some(running.id.clone()))
    }
}

fn stop_signal(member: &Member<'_>) -> String {
    let of_lifecycle = member.container.lifecycle.as_ref();
    let signal = of_lifecycle.and_then(|l| l.stop_signal.clone());
    // An init container that is a sidecar may have one too.
    let takes = matches!(member.role, Role::Main | Role::Sidecar | Role::Init);
    signal.filter(|_| takes).unwrap_or_default()
}

/// Who it runs as: what the container says, else the pod, else the image.
fn user(
    of_pod: Option<&PodSecurityContext>,
    own: Option<&SecurityContext>,
    image: Option<&Image>,
) -> Result<User, ConfigError> {
    let id = |value: Option<i64>| value.and_then(|v| u32::try_from(v).ok());
    let uid = own
        .and_then(|s| s.run_as_user)
        .or(of_pod.and_then(|s| s.run_as_user));
    let gid = own
        .and_then(|s| s.run_as_group)
        .or(of_pod.and_then(|s| s.run_as_group));
    let not_root = own
        .and_then(|s| s.run_as_non_root)
        .or(of_pod.and_then(|s| s.run_as_non_root));
    if not_root == Some(true) {
        let of_image = image.map(|i| i.user.split(':').next().unwrap_or_default());
        let why = match (uid, of_image) {
            (Some(0), _) => "container's runAsUser breaks non-root policy".to_owned(),
            (None, Some(name)) if name.is_empty() || name.parse::<u32>() == Ok(0) => {
                "container has runAsNonRoot and image will run as root".to_owned()
            }
            (None, Some(name)) if name.parse::<u32>().is_err() => format!(
                "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify user is non-root"
            ),
            _ => String::new(),
        };
        if !why.is_empty() {
            return Err(ConfigError(why));
        }
    }
    let mut groups: Vec<u32> = of_pod
        .and_then(|s| s.supplemental_groups.as_ref())
        .into_iter()
        .flatten()
        .filter_map(|g| id(Some(*g)))
        .collect();
    groups.extend(id(of_pod.and_then(|s| s.fs_group)));
    Ok(User {
        uid: id(uid),
        gid: id(gid),
        supplemental_groups: groups,
    })
}

fn seccomp(
    agent: &Agent,
    of_pod: Option<&PodSecurityContext>,
    own: Option<&SecurityContext>,
) -> Seccomp {
    let profile: Option<&SeccompProfile> = own
        .and_then(|s| s.seccomp_profile.as_ref())
        .or(of_pod.and_then(|s| s.seccomp_profile.as_ref()));
    match profile.map(|p| (p.type_.as_str(), p.localhost_profile.as_deref())) {
        Some(("RuntimeDefault", _)) => Seccomp::RuntimeDefault,
        Some(("Localhost", Some(name))) => {
            let root = agent.root.clone().unwrap_or_default();
            Seccomp::Localhost(root.join("seccomp").join(name))
        }
        _ => Seccomp::Unconfined,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    #[test]
    fn a_container_that_must_not_be_root_needs_a_number() {
        let run = |of_pod: Value, own: Value, image: &str| {
            let image = Image::new("x").with_user(image);
            let (of_pod, own) = (from_value(of_pod).unwrap(), from_value(own).unwrap());
            user(Some(&of_pod), Some(&own), Some(&image)).map(|u| u.uid)
        };
        let strict = json!({"runAsNonRoot": true});
        assert_eq!(run(json!({}), json!({}), ""), Ok(None));
        assert_eq!(run(json!({"runAsUser": 5}), json!({}), ""), Ok(Some(5)));
        assert_eq!(
            run(json!({"runAsUser": 5}), json!({"runAsUser": 6}), ""),
            Ok(Some(6))
        );
        for root in ["", "0", "00", "+0:7", ":7"] {
            assert!(run(strict.clone(), json!({}), root).is_err(), "{root}");
        }
        assert!(run(strict.clone(), json!({}), "web").is_err());
        assert!(run(strict.clone(), json!({"runAsUser": 0}), "7").is_err());
        assert_eq!(run(strict.clone(), json!({}), "7:8"), Ok(None));
        assert_eq!(run(strict, json!({"runAsUser": 7}), "web"), Ok(Some(7)));
    }
}
