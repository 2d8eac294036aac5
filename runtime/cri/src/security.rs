//! The namespaces and security contexts of sandboxes and containers.

use crate::{api, paths::absolute};
use luthier_runtime::{
    AppArmor, ContainerConfig, ErrorKind, SandboxConfig, Seccomp,
    confine::{MASKED_PATHS, READ_ONLY_PATHS},
};
use std::fs;

pub(crate) fn of_sandbox(
    config: &SandboxConfig,
    host_network: bool,
) -> Result<api::SandboxSecurity, ErrorKind> {
    if config.host_pid && config.share_pids {
        return Err(ErrorKind::InvalidConfig(
            "shareProcessNamespace excludes hostPID".into(),
        ));
    }
    let mode = |is_node| {
        if is_node {
            api::NAMESPACE_NODE
        } else {
            api::NAMESPACE_POD
        }
    };
    let ids = Vec::from_iter(config.user_namespace.map(|range| api::IdMapping {
        host_id: range.first_host_id,
        length: range.count,
    }));
    let namespaces = api::Namespaces {
        network: mode(host_network),
        pid: if config.host_pid || config.share_pids {
            mode(config.host_pid)
        } else {
            api::NAMESPACE_CONTAINER
        },
        ipc: mode(config.host_ipc),
        target: String::new(),
        user: Some(api::UserNamespace {
            mode: mode(ids.is_empty()),
            uids: ids.clone(),
            gids: ids,
        }),
    };
    Ok(api::SandboxSecurity {
        namespaces: Some(namespaces),
        privileged: config.privileged,
        seccomp: profile(api::PROFILE_DEFAULT, ""),
    })
}

pub(crate) fn of_container(
    config: &ContainerConfig,
    mut namespaces: api::Namespaces,
    image: &api::Image,
) -> Result<api::ContainerSecurity, ErrorKind> {
    if let Some(target) = &config.pid_target {
        (namespaces.pid, namespaces.target) = (api::NAMESPACE_TARGET, target.0.clone());
    }
    // The daemon needs the user to set a group, and to look up the user's other groups.
    let (uid, user_name) = match config.user.uid.map(i64::from).or(image.uid) {
        None if !image.user_name.is_empty() => (None, image.user_name.clone()),
        uid => (uid.or(Some(0)), String::new()),
    };
    let (app_armor, app_armor_name) = match &config.app_armor {
        AppArmor::Unconfined => (profile(api::PROFILE_UNCONFINED, ""), "unconfined".into()),
        AppArmor::RuntimeDefault => (profile(api::PROFILE_DEFAULT, ""), "runtime/default".into()),
        AppArmor::Localhost(name) => (
            profile(api::PROFILE_LOCALHOST, name),
            format!("localhost/{name}"),
        ),
        other => {
            return Err(ErrorKind::Unsupported(format!(
                "the AppArmor profile {other:?}"
            )));
        }
    };
    // A daemon masks only the paths that the request lists.
    let (mut masked_paths, mut read_only_paths) = (vec![], vec![]);
    if !config.unmasked_proc {
        masked_paths.extend(
            MASKED_PATHS
                .iter()
                .map(|&path| path.to_owned())
                .chain(thermal_throttles()),
        );
        read_only_paths.extend(READ_ONLY_PATHS.iter().map(|&path| path.to_owned()));
    }
    Ok(api::ContainerSecurity {
        capabilities: Some(api::Capabilities {
            add: config.add_capabilities.clone(),
            drop: config.drop_capabilities.clone(),
        }),
        privileged: config.privileged,
        namespaces: Some(namespaces),
        se_linux: config.se_linux.clone().map(|label| api::SeLinux {
            user: label.user,
            role: label.role,
            kind: label.kind,
            level: label.level,
        }),
        uid,
        user_name,
        gid: config.user.gid.map(i64::from),
        groups: config
            .user
            .supplemental_groups
            .iter()
            .map(|&id| id.into())
            .collect(),
        strict_groups: config.strict_groups,
        read_only_root: config.read_only_root,
        no_new_privileges: config.no_new_privileges,
        masked_paths,
        read_only_paths,
        seccomp: match &config.seccomp {
            Seccomp::Unconfined => profile(api::PROFILE_UNCONFINED, ""),
            Seccomp::RuntimeDefault => profile(api::PROFILE_DEFAULT, ""),
            Seccomp::Localhost(path) => profile(api::PROFILE_LOCALHOST, &absolute(path)?),
        },
        app_armor,
        app_armor_name,
    })
}

fn profile(kind: i32, name: &str) -> Option<api::Profile> {
    let name = name.to_owned();
    Some(api::Profile { kind, name })
}

/// Lists the processors' thermal throttling counters, a side channel.
fn thermal_throttles() -> impl Iterator<Item = String> {
    let cpus = fs::read_dir("/sys/devices/system/cpu")
        .into_iter()
        .flatten()
        .flatten();
    let paths = cpus.map(|cpu| cpu.path().join("thermal_throttle"));
    paths
        .filter(|path| path.exists())
        .map(|path| path.display().to_string())
}
