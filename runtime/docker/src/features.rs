//! The features of a daemon on this machine.

use bollard::models::SystemInfo;
use luthier_runtime::{Capabilities, Feature, NetworkOwner, confine::CapabilitySet};
use std::{collections::BTreeSet, fs, path::PathBuf};

/// The API of Docker 23, the first to give privileged containers only the capabilities it has.
const OWN_CAPABILITIES_API_MINOR: usize = 42;
/// The API of Docker 25, the first with recursively read-only mounts.
const RECURSIVE_MOUNTS_API_MINOR: usize = 44;

/// The properties of the daemon and its machine. The daemon is assumed to have the agent's
/// privileges, since both run as root.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) capabilities: Capabilities,
    pub(crate) limitations: Vec<String>,
    /// The daemon's data directory.
    pub(crate) root: PathBuf,
    /// The names of the daemon's OCI runtimes.
    pub(crate) runtimes: BTreeSet<String>,
    pub(crate) grantable: CapabilitySet,
    pub(crate) min_oom_score_adj: i32,
    pub(crate) has_ipv6: bool,
    pub(crate) has_swap_limit: bool,
    /// Whether the daemon resolves CDI devices.
    pub(crate) has_cdi: bool,
}

/// Returns the reason, if any, why pods cannot run on this daemon.
pub(crate) fn refusal(info: &SystemInfo) -> Option<String> {
    if security_option(info, "rootless").is_some() {
        return Some("rootless Docker; use a daemon that runs as root".into());
    }
    if security_option(info, "userns").is_some() {
        return Some("Docker with userns-remap, whose containers cannot read pods' files".into());
    }
    let root = info.docker_root_dir.as_deref().unwrap_or_default();
    let error = fs::read_dir(format!("{root}/containers")).err()?;
    Some(format!(
        "a daemon whose data directory cannot be read ({root}: {error}); run the agent as root on \
         the daemon's machine"
    ))
}

impl Host {
    /// Reads the machine's properties. `limits` are the features of its cgroups.
    pub(crate) fn detect(info: &SystemInfo, api_minor: usize, limits: &BTreeSet<Feature>) -> Self {
        let number = |path| fs::read_to_string(path).ok()?.trim().parse::<i32>().ok();
        let grantable = CapabilitySet::effective();
        let last_capability = number("/proc/sys/kernel/cap_last_cap").unwrap_or(0);
        let privileged = api_minor >= OWN_CAPABILITIES_API_MINOR
            || grantable.names().count() as i32 > last_capability;
        let min_oom_score_adj = if grantable.contains("SYS_RESOURCE") {
            -1000
        } else {
            number("/proc/self/oom_score_adj").unwrap_or(0)
        };
        let seccomp = security_option(info, "seccomp").is_some_and(|o| !o.ends_with("=unconfined"));
        // The daemon discards a limit that it does not report, and only warns
        let limit =
            |feature, reported| (feature, limits.contains(&feature) && reported == Some(true));
        let expected = [
            limit(Feature::MemoryLimit, info.memory_limit),
            limit(Feature::CpuLimit, info.cpu_cfs_quota),
            limit(Feature::PidsLimit, info.pids_limit),
            limit(Feature::PodLimits, Some(true)),
            (Feature::Privileged, privileged),
            (Feature::BidirectionalMounts, privileged),
            (Feature::Seccomp, seccomp),
        ];
        let optional = [
            (
                Feature::AppArmor,
                security_option(info, "apparmor").is_some(),
            ),
            (
                Feature::RecursiveReadOnly,
                api_minor >= RECURSIVE_MOUNTS_API_MINOR,
            ),
        ];
        let missing = expected.iter().filter(|(_, present)| !present);
        let limitations = missing.map(|(f, _)| format!("Docker cannot apply {f} on this machine"));
        let detected = expected
            .iter()
            .chain(&optional)
            .filter(|(_, present)| *present);
        let features = detected.map(|(feature, _)| *feature).chain([
            Feature::ReadOnlyRoot,
            Feature::ReadOnlyMounts,
            Feature::AddCapabilities,
            Feature::DropCapabilities,
            Feature::NoNewPrivileges,
            Feature::UnmaskedProc,
            Feature::Devices,
            Feature::CdiDevices,
            Feature::SharedPids,
        ]);
        Self {
            capabilities: capabilities().with_features("", features),
            limitations: limitations.collect(),
            root: info.docker_root_dir.clone().unwrap_or_default().into(),
            runtimes: info
                .runtimes
                .iter()
                .flat_map(|all| all.keys().cloned())
                .collect(),
            grantable,
            min_oom_score_adj,
            has_ipv6: fs::metadata("/proc/sys/net/ipv6/conf").is_ok(),
            has_swap_limit: info.swap_limit == Some(true),
            has_cdi: info.cdi_spec_dirs.iter().any(|dirs| !dirs.is_empty()),
        }
    }
}

fn capabilities() -> Capabilities {
    let mut all = Capabilities::new("docker", NetworkOwner::Agent).with_shared_pids(true);
    (all.exec, all.tty, all.port_forward, all.resize) = (true, true, true, true);
    (all.own_root, all.limits, all.adopts_after_restart) = (true, true, true);
    let why = "Docker does not run programs of the host";
    all.refused_images.insert("host:/".into(), why.into());
    all
}

/// Returns an entry such as `name=seccomp,profile=default`.
fn security_option<'a>(info: &'a SystemInfo, name: &str) -> Option<&'a String> {
    let wanted = format!("name={name}");
    let mut all = info.security_options.iter().flatten();
    all.find(|option| option.split(',').next() == Some(&wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(option: &str) -> SystemInfo {
        SystemInfo {
            security_options: Some(vec![option.into()]),
            ..Default::default()
        }
    }

    #[test]
    fn setting_that_the_daemon_would_ignore_is_not_declared() {
        let limits = BTreeSet::from([Feature::MemoryLimit]);
        let supports = |option, minor, feature| {
            let host = Host::detect(&info(option), minor, &limits);
            host.capabilities.supports("app", feature)
        };
        assert!(supports(
            "name=seccomp,profile=builtin",
            44,
            Feature::Seccomp
        ));
        assert!(!supports(
            "name=seccomp,profile=unconfined",
            44,
            Feature::Seccomp
        ));
        assert!(supports("name=apparmor", 41, Feature::AppArmor));
        assert!(supports("", 44, Feature::RecursiveReadOnly));
        for feature in [
            Feature::RecursiveReadOnly,
            Feature::AppArmor,
            Feature::MemoryLimit,
        ] {
            assert!(!supports("", 43, feature), "{feature}");
        }
    }

    #[test]
    fn rootless_and_remapped_daemons_are_refused() {
        assert!(
            refusal(&info("name=rootless"))
                .unwrap()
                .contains("rootless")
        );
        assert!(
            refusal(&info("name=userns"))
                .unwrap()
                .contains("userns-remap")
        );
    }
}
