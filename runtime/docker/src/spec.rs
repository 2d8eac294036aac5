//! The translation of sandboxes, containers and limits into Docker's requests.

use crate::{features::Host, record::SandboxRecord};
use bollard::models::{
    ContainerCreateBody, ContainerUpdateBody, DeviceMapping, DeviceRequest, HealthConfig,
    HostConfig, HostConfigLogConfig, Mount as DockerMount, MountBindOptions,
    MountBindOptionsPropagationEnum as DockerPropagation, MountType,
};
use luthier_runtime::{
    AppArmor, ContainerConfig, ContainerUser, Device, Mount, Propagation, Resources, SandboxConfig,
    Seccomp, User,
    cdi::DeviceNode,
    confine::{CapabilitySet, MASKED_PATHS, READ_ONLY_PATHS},
};
use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Component, Path, PathBuf},
};

const SANDBOX_OOM_SCORE_ADJ: i32 = -998;
const MIN_CPU_SHARES: u64 = 2;
const MAX_CPU_SHARES: u64 = 262_144;
const MAX_SECCOMP_PROFILE_BYTES: u64 = 1 << 20;
/// Docker cannot lift a memory limit, but it can raise one beyond any machine.
const UNLIMITED_BYTES: i64 = 1 << 62;

/// The inputs of a container's request in addition to its configuration.
pub(crate) struct Context<'a> {
    pub(crate) host: &'a Host,
    pub(crate) sandbox_id: &'a str,
    pub(crate) sandbox: &'a SandboxRecord,
    pub(crate) resolv_conf: PathBuf,
    pub(crate) image_user: &'a str,
}

/// Returns the request for a pause container, without image, labels and cgroup.
pub(crate) fn sandbox(
    config: &SandboxConfig,
    host: &Host,
    record: &SandboxRecord,
    node_hostname: &str,
) -> ContainerCreateBody {
    let mut sysctls = config.sysctls.clone();
    if host.has_ipv6 && !config.host_network {
        // Docker turns IPv6 off in a namespace to which it gives no such address
        let name = "net.ipv6.conf.all.disable_ipv6".into();
        sysctls.entry(name).or_insert_with(|| "0".into());
    }
    let mode = |of_host, own: &str| Some(if of_host { "host" } else { own }.to_owned());
    let host_config = HostConfig {
        network_mode: mode(config.host_network, "none"),
        ipc_mode: mode(config.host_ipc, "shareable"),
        sysctls: Some(sysctls.into_iter().collect()),
        cpu_shares: Some(MIN_CPU_SHARES as i64),
        oom_score_adj: Some(SANDBOX_OOM_SCORE_ADJ.max(host.min_oom_score_adj).into()),
        readonly_rootfs: Some(true),
        security_opt: Some(vec!["no-new-privileges".into()]),
        ..shared_host_config(record, false)
    };
    let hostname = match &*config.hostname {
        "" => node_hostname,
        own => own,
    };
    ContainerCreateBody {
        hostname: (!config.host_network).then(|| hostname.to_owned()),
        ..body(host_config)
    }
}

/// Returns the request for a container, without image, labels and cgroup. Reads its seccomp profile.
///
/// # Errors
/// The reason why the configuration is invalid.
pub(crate) fn container(
    c: &ContainerConfig,
    cx: &Context<'_>,
) -> Result<ContainerCreateBody, String> {
    if let Some(key) = c.extensions.keys().next() {
        return Err(format!("unknown extension {key}"));
    }
    let pod = cx.sandbox;
    let of_sandbox = format!("container:{}", cx.sandbox_id);
    let mode = |of_host| Some(if of_host { "host" } else { &of_sandbox }.to_owned());
    // Docker applies additions and removals in another order than Kubernetes
    let capabilities = CapabilitySet::container_default().changed_by(c, cx.host.grantable)?;
    let paths = |all: &[&str]| {
        let kept = all.iter().filter(|_| !c.unmasked_proc);
        (!c.privileged).then(|| kept.map(|path| (*path).to_owned()).collect())
    };
    let mapped = c.devices.iter().filter(|device| !needs_mount(c, device));
    let devices = mapped.map(|device| DeviceMapping {
        path_on_host: Some(device.host_path.display().to_string()),
        path_in_container: Some(device.container_path.display().to_string()),
        cgroup_permissions: Some(device.permissions.clone()),
    });
    let limits = limits(&c.resources, cx.host);
    let is_limit = |bytes: &i64| *bytes < UNLIMITED_BYTES;
    let oom_score_adj = c.resources.oom_score_adj.unwrap_or(0);
    let host_config = HostConfig {
        network_mode: Some(of_sandbox.clone()),
        ipc_mode: mode(pod.host_ipc),
        pid_mode: match &c.pid_target {
            _ if pod.host_pid || pod.share_pids => mode(pod.host_pid),
            target => target.as_ref().map(|id| format!("container:{id}")),
        },
        mounts: Some(mounts(c, cx)?),
        devices: Some(devices.collect()),
        device_requests: cdi_request(c).map(|request| vec![request]),
        group_add: Some(
            c.user
                .supplemental_groups
                .iter()
                .map(u32::to_string)
                .collect(),
        ),
        cap_add: Some(capabilities.names().map(Into::into).collect()),
        privileged: Some(c.privileged),
        readonly_rootfs: Some(c.read_only_root),
        security_opt: Some(security_options(c)?),
        masked_paths: paths(MASKED_PATHS),
        readonly_paths: paths(READ_ONLY_PATHS),
        oom_score_adj: Some(oom_score_adj.max(cx.host.min_oom_score_adj).into()),
        cpu_shares: limits.cpu_shares,
        cpu_quota: limits.cpu_quota,
        cpu_period: limits.cpu_period,
        memory: limits.memory.filter(is_limit),
        memory_swap: limits.memory_swap.filter(is_limit),
        pids_limit: limits.pids_limit,
        ..shared_host_config(pod, log_path(c, pod)?.is_some())
    };
    let env: BTreeMap<_, _> = c.env.iter().map(|(name, value)| (name, value)).collect();
    let list = |words: &[String]| (!words.is_empty()).then(|| words.to_vec());
    let working_dir = Path::new("/").join(&c.working_dir).display().to_string();
    Ok(ContainerCreateBody {
        entrypoint: list(&c.command),
        cmd: list(&c.args),
        env: Some(
            env.iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect(),
        ),
        working_dir: (!c.working_dir.is_empty()).then_some(working_dir),
        user: user(&c.user, cx.image_user),
        tty: Some(c.tty),
        open_stdin: Some(c.stdin),
        stdin_once: Some(c.stdin_once),
        stop_signal: Some(c.stop_signal.clone()),
        ..body(host_config)
    })
}

/// Returns the path of a container's CRI log, if it has one.
pub(crate) fn log_path(
    c: &ContainerConfig,
    pod: &SandboxRecord,
) -> Result<Option<PathBuf>, String> {
    if !(c.log_path.components()).all(|part| matches!(part, Component::Normal(_))) {
        let path = c.log_path.display();
        return Err(format!(
            "the log path {path} must be below the log directory"
        ));
    }
    let is_set = |path: &Path| !path.as_os_str().is_empty();
    let has_log = is_set(&pod.log_directory) && is_set(&c.log_path);
    Ok(has_log.then(|| pod.log_directory.join(&c.log_path)))
}

/// Returns the request that sets `resources`, and leaves their `None` fields unchanged.
pub(crate) fn limits(resources: &Resources, host: &Host) -> ContainerUpdateBody {
    let memory = resources
        .memory_limit
        .map(|bytes| match i64::try_from(bytes) {
            Ok(bytes @ 1..UNLIMITED_BYTES) => bytes,
            _ => UNLIMITED_BYTES,
        });
    let or_unlimited = |limit: i64| if limit > 0 { limit } else { -1 };
    let shares = resources.cpu_shares;
    ContainerUpdateBody {
        cpu_shares: shares.map(|shares| shares.clamp(MIN_CPU_SHARES, MAX_CPU_SHARES) as i64),
        cpu_quota: resources.cpu_quota.map(or_unlimited),
        cpu_period: resources.cpu_period.map(u64::cast_signed),
        memory,
        // This is memory and swap together, and defaults to twice the memory
        memory_swap: memory.map(|bytes| if host.has_swap_limit { bytes } else { -1 }),
        pids_limit: resources.pids_limit.map(or_unlimited),
        ..Default::default()
    }
}

fn body(host_config: HostConfig) -> ContainerCreateBody {
    ContainerCreateBody {
        // Kubernetes ignores an image's HEALTHCHECK
        healthcheck: Some(HealthConfig {
            test: Some(vec!["NONE".into()]),
            ..Default::default()
        }),
        host_config: Some(host_config),
        ..Default::default()
    }
}

/// Returns the settings of all of a pod's containers, which override the daemon's defaults.
fn shared_host_config(pod: &SandboxRecord, has_log: bool) -> HostConfig {
    let options = crate::logs::DRIVER_OPTIONS.iter();
    let options = options.map(|&(name, value)| (name.into(), value.into()));
    HostConfig {
        uts_mode: pod.host_network.then(|| "host".into()),
        runtime: pod.runtime.clone(),
        cap_drop: Some(vec!["ALL".into()]),
        init: Some(false),
        log_config: Some(HostConfigLogConfig {
            typ: Some(if has_log { "json-file" } else { "none" }.into()),
            config: has_log.then(|| options.collect()),
        }),
        ..Default::default()
    }
}

fn user(user: &User, of_image: &str) -> Option<String> {
    let name = of_image.split(':').next().filter(|name| !name.is_empty());
    match (user.uid, user.gid) {
        (Some(uid), Some(gid)) => Some(format!("{uid}:{gid}")),
        (None, Some(gid)) => Some(format!("{}:{gid}", name.unwrap_or("0"))),
        (uid, None) => uid.map(|uid| uid.to_string()),
    }
}

/// Returns the identity that Docker gives a container whose user and group are both numbers. For
/// any other, Docker consults the image's files and does not report the result.
pub(crate) fn known_user(wanted: &User, of_image: &str) -> Option<ContainerUser> {
    let text = user(wanted, of_image).unwrap_or_else(|| of_image.to_owned());
    let (uid, gid) = text.split_once(':')?;
    let gid = gid.parse().ok()?;
    let groups = wanted.supplemental_groups.iter().copied().chain([gid]);
    Some(ContainerUser::new(uid.parse().ok()?, gid, groups))
}

fn cdi_request(c: &ContainerConfig) -> Option<DeviceRequest> {
    let names = Vec::from_iter(c.requested_cdi_devices().into_iter().map(str::to_owned));
    (!names.is_empty()).then(|| DeviceRequest {
        driver: Some("cdi".into()),
        device_ids: Some(names),
        ..Default::default()
    })
}

/// Returns whether a device must be a bind mount. For a privileged container Docker skips a mapping
/// to a path that the node has, so a block volume at `/dev/vda` would be the node's own disk.
fn needs_mount(c: &ContainerConfig, device: &Device) -> bool {
    let is_other_device = || {
        let wanted = DeviceNode::like(&device.container_path, &device.host_path.metadata().ok()?)?;
        Some(!wanted.is_same_device(&device.container_path.metadata().ok()?))
    };
    c.privileged && is_other_device() == Some(true)
}

fn mounts(c: &ContainerConfig, cx: &Context<'_>) -> Result<Vec<DockerMount>, String> {
    let resolv_conf =
        Mount::new(&cx.resolv_conf, "/etc/resolv.conf").with_read_only(c.read_only_root);
    let devices = c.devices.iter().filter(|device| needs_mount(c, device));
    let devices = Vec::from_iter(devices.map(|d| Mount::new(&d.host_path, &d.container_path)));

    // Docker rejects two mounts at one path, of which the later would hide the earlier
    let all = [&resolv_conf].into_iter().chain(&c.mounts).chain(&devices);
    let all: BTreeMap<_, _> = all
        .map(|m| (Path::new("/").join(&m.container_path), m))
        .collect();
    let convert = |(target, mount): (PathBuf, &Mount)| {
        let target = target.display().to_string();
        let propagation = match mount.propagation {
            // Docker chooses rprivate, or rslave for a parent of its own data directory
            Propagation::Private => None,
            Propagation::HostToContainer => Some(DockerPropagation::RSLAVE),
            Propagation::Bidirectional if c.privileged => Some(DockerPropagation::RSHARED),
            Propagation::Bidirectional => {
                return Err(format!(
                    "mountPropagation of {target}: Bidirectional needs a privileged container"
                ));
            }
        };
        let recursive = mount.recursive_read_only;
        Ok(DockerMount {
            typ: Some(MountType::BIND),
            source: Some(mount.host_path.display().to_string()),
            target: Some(target),
            read_only: Some(mount.read_only || recursive),
            bind_options: Some(MountBindOptions {
                propagation,
                // From Docker 25 on, read-only mounts are recursive by default
                read_only_non_recursive: (mount.read_only && !recursive).then_some(true),
                read_only_force_recursive: recursive.then_some(true),
                ..Default::default()
            }),
            ..Default::default()
        })
    };
    all.into_iter().map(convert).collect()
}

fn security_options(c: &ContainerConfig) -> Result<Vec<String>, String> {
    // Volumes are not relabelled, so a container with an SELinux label could not read them
    let mut options = vec!["label=disable".to_owned()];
    options.extend(c.no_new_privileges.then(|| "no-new-privileges".into()));
    options.extend(match &c.seccomp {
        Seccomp::RuntimeDefault => None,
        Seccomp::Localhost(path) if !c.privileged => Some(format!("seccomp={}", seccomp(path)?)),
        _ => Some("seccomp=unconfined".into()),
    });
    options.extend(match &c.app_armor {
        AppArmor::RuntimeDefault => None,
        AppArmor::Unconfined => Some("apparmor=unconfined".into()),
        AppArmor::Localhost(name) if !name.is_empty() => Some(format!("apparmor={name}")),
        other => return Err(format!("appArmorProfile: {other:?} is not supported")),
    });
    Ok(options)
}

/// Reads a seccomp profile, which Docker takes by content.
fn seccomp(path: &Path) -> Result<String, String> {
    let invalid =
        |why: &dyn ToString| format!("seccompProfile {}: {}", path.display(), why.to_string());
    let mut text = Vec::new();
    File::open(path)
        .and_then(|file| {
            file.take(MAX_SECCOMP_PROFILE_BYTES + 1)
                .read_to_end(&mut text)
        })
        .map_err(|e| invalid(&e))?;
    if text.len() as u64 > MAX_SECCOMP_PROFILE_BYTES {
        return Err(invalid(&"the file is over 1 MiB"));
    }
    let profile: serde_json::Value = serde_json::from_slice(&text).map_err(|e| invalid(&e))?;
    match profile["defaultAction"].as_str() {
        // Docker would run the container without a filter
        None | Some("") => Err(invalid(&"defaultAction is missing")),
        Some(_) => Ok(profile.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_without_a_user_keeps_the_user_of_the_image() {
        let group = User {
            gid: Some(5),
            ..User::default()
        };
        assert_eq!(user(&group, "web:web").unwrap(), "web:5");
        assert_eq!(user(&group, "").unwrap(), "0:5");
        assert_eq!(user(&User::default(), "web"), None);
    }

    #[test]
    fn user_is_known_only_if_user_and_group_are_numbers() {
        let known = |image| known_user(&User::default(), image);
        assert_eq!(known("7:8"), Some(ContainerUser::new(7, 8, [8])));
        for image in ["", "7", "web:8", "7:web"] {
            assert_eq!(known(image), None, "{image}");
        }
    }

    #[test]
    fn device_of_a_privileged_container_is_mounted_over_another_of_the_node() {
        let device = |path: &str| Device {
            host_path: "/dev/zero".into(),
            container_path: path.into(),
            permissions: "rwm".into(),
        };
        let plain = ContainerConfig::new("c", "image");
        assert!(!needs_mount(&plain, &device("/dev/null")));

        let privileged = plain.with_privileged(true);
        assert!(needs_mount(&privileged, &device("/dev/null")));
        assert!(!needs_mount(&privileged, &device("/dev/zero")));
        assert!(!needs_mount(&privileged, &device("/no/such/path")));
    }

    #[test]
    fn seccomp_profile_without_a_default_action_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["{}", "unconfined", "[]", ""] {
            std::fs::write(&file, text).unwrap();
            assert!(seccomp(file.path()).is_err(), "{text}");
        }
    }
}
