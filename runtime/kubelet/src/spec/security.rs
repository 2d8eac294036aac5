//! A container's security settings, from its own `securityContext` or else its pod's.
//!
//! Sources: `pkg/kubelet/kuberuntime/security_context.go` and `pkg/securitycontext/util.go`.

use crate::spec::environment::ConfigError;
use k8s_openapi::api::core::v1::{
    Container, Pod, PodSecurityContext, SeccompProfile, SecurityContext,
};
use luthier_runtime::{
    AppArmor, Capabilities, ContainerConfig, Feature, Image, SeLinux, Seccomp, User,
};
use std::path::{self, Component, Path};

/// The prefix of the annotations that set a container's AppArmor profile.
pub(crate) const APP_ARMOR_ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

/// Sets every security field of `config`.
pub(crate) fn apply(
    config: ContainerConfig,
    runtime: &Capabilities,
    root: Option<&Path>,
    has_selinux: bool,
    pod: &Pod,
    c: &Container,
    image: Option<&Image>,
) -> Result<ContainerConfig, ConfigError> {
    let (of_pod, own) = contexts(pod, c);
    let capabilities = own.and_then(|s| s.capabilities.as_ref());
    let names = |list: Option<&Vec<String>>| -> Vec<String> {
        let all = list.into_iter().flatten();
        all.map(|n| n.trim_start_matches("CAP_").to_owned())
            .collect()
    };
    let groups_policy = of_pod.and_then(|s| s.supplemental_groups_policy.as_deref());
    let is_privileged = own.and_then(|s| s.privileged) == Some(true);
    let has_app_armor = runtime.supports(&config.image, Feature::AppArmor);
    let default_profile = (has_app_armor && !is_privileged).then_some(AppArmor::RuntimeDefault);
    Ok(config
        .with_user(user(of_pod, own, image)?)
        .with_strict_groups(groups_policy == Some("Strict"))
        .with_add_capabilities(names(capabilities.and_then(|c| c.add.as_ref())))
        .with_drop_capabilities(names(capabilities.and_then(|c| c.drop.as_ref())))
        .with_privileged(is_privileged)
        .with_read_only_root(own.and_then(|s| s.read_only_root_filesystem) == Some(true))
        .with_no_new_privileges(own.and_then(|s| s.allow_privilege_escalation) == Some(false))
        .with_unmasked_proc(own.and_then(|s| s.proc_mount.as_deref()) == Some("Unmasked"))
        .with_seccomp(seccomp(root, seccomp_profile(pod, c))?)
        .with_app_armor(app_armor(pod, c).or(default_profile).unwrap_or_default())
        .with_se_linux(se_linux(pod, c).filter(|_| has_selinux)))
}

/// Returns the container's seccomp profile, unless it is unconfined.
pub(crate) fn seccomp_profile<'a>(pod: &'a Pod, c: &'a Container) -> Option<&'a SeccompProfile> {
    let (of_pod, own) = contexts(pod, c);
    let profile = own.and_then(|s| s.seccomp_profile.as_ref());
    let profile = profile.or_else(|| of_pod?.seccomp_profile.as_ref());
    profile.filter(|p| p.type_ != "Unconfined")
}

/// Returns the profile of the container's field, else of its annotation, else of the pod.
pub(crate) fn app_armor(pod: &Pod, c: &Container) -> Option<AppArmor> {
    let (of_pod, own) = contexts(pod, c);
    let own = own.and_then(|s| s.app_armor_profile.as_ref());
    let annotations = pod.metadata.annotations.as_ref().filter(|_| own.is_none());
    let annotation = annotations.and_then(|a| a.get(&format!("{APP_ARMOR_ANNOTATION}{}", c.name)));
    match annotation.map_or("", String::as_str) {
        "" => {}
        "unconfined" => return Some(AppArmor::Unconfined),
        "runtime/default" => return Some(AppArmor::RuntimeDefault),
        name => {
            return Some(AppArmor::Localhost(
                name.strip_prefix("localhost/").unwrap_or(name).into(),
            ));
        }
    }
    let profile = own.or_else(|| of_pod?.app_armor_profile.as_ref())?;
    Some(match profile.type_.as_str() {
        "Unconfined" => AppArmor::Unconfined,
        "RuntimeDefault" => AppArmor::RuntimeDefault,
        _ => AppArmor::Localhost(profile.localhost_profile.clone().unwrap_or_default()),
    })
}

/// Returns the container's SELinux label, unless all its parts are empty.
pub(crate) fn se_linux(pod: &Pod, c: &Container) -> Option<SeLinux> {
    let (of_pod, own) = contexts(pod, c);
    let options = own.and_then(|s| s.se_linux_options.as_ref());
    let options = options
        .or_else(|| of_pod?.se_linux_options.as_ref())?
        .clone();
    let label = SeLinux::new()
        .with_user(options.user.unwrap_or_default())
        .with_role(options.role.unwrap_or_default())
        .with_kind(options.type_.unwrap_or_default())
        .with_level(options.level.unwrap_or_default());
    (label != SeLinux::new()).then_some(label)
}

fn contexts<'a>(
    pod: &'a Pod,
    c: &'a Container,
) -> (Option<&'a PodSecurityContext>, Option<&'a SecurityContext>) {
    let of_pod = pod.spec.as_ref().and_then(|s| s.security_context.as_ref());
    (of_pod, c.security_context.as_ref())
}

/// Resolves a Localhost profile below `<root>/seccomp`.
fn seccomp(root: Option<&Path>, profile: Option<&SeccompProfile>) -> Result<Seccomp, ConfigError> {
    let Some(profile) = profile else {
        return Ok(Seccomp::Unconfined);
    };
    if profile.type_ == "RuntimeDefault" {
        return Ok(Seccomp::RuntimeDefault);
    }
    let name = Path::new(profile.localhost_profile.as_deref().unwrap_or_default());
    let is_inside = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    if name.as_os_str().is_empty() || !name.components().all(is_inside) {
        return Err(ConfigError(format!(
            "seccompProfile.localhostProfile {name:?} must be a relative path without '..'"
        )));
    }
    let path = path::absolute(root.unwrap_or(Path::new("")).join("seccomp").join(name));
    path.map(Seccomp::Localhost)
        .map_err(|e| ConfigError(format!("seccompProfile.localhostProfile: {e}")))
}

/// Returns the user and groups to run as: the container's, else the pod's, else the image's.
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
            (None, None) => {
                "container has runAsNonRoot and the runtime does not report its image's user"
                    .to_owned()
            }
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    #[test]
    fn localhost_seccomp_profile_stays_below_the_profile_root() {
        let resolve = |name: &str| {
            let profile = from_value(json!({"type": "Localhost", "localhostProfile": name}));
            seccomp(Some(Path::new("/root-dir")), Some(&profile.unwrap())).ok()
        };
        let inside = Seccomp::Localhost("/root-dir/seccomp/a/b.json".into());
        assert_eq!(resolve("a/b.json"), Some(inside));
        for outside in ["", "/etc/passwd", "../agent-id", "a/../../b"] {
            assert_eq!(resolve(outside), None, "{outside}");
        }
    }

    #[test]
    fn run_as_non_root_requires_a_nonzero_numeric_user() {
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
