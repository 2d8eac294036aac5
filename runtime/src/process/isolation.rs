//! Decides which namespaces a sandbox gets, and rejects what cannot be granted.

use crate::{Capabilities, ErrorKind, NetworkOwner, SandboxConfig, shim::wire::Isolation};
use std::path::Path;

/// The sysctls of an IPC namespace besides `fs/mqueue/*` (ipc_namespaces(7)).
const IPC_SYSCTLS: [&str; 3] = ["kernel/shm", "kernel/msg", "kernel/sem"];

/// Returns the namespaces to create, or `None` if the sandbox needs none. `allowed` is whether
/// this process may create any, and `group` the pod's cgroup.
pub(super) fn plan(
    config: &SandboxConfig,
    capabilities: &Capabilities,
    allowed: bool,
    group: &Path,
) -> Result<Option<Isolation>, ErrorKind> {
    check(config, capabilities, allowed)?;
    let own_name = !config.host_network && !config.hostname.is_empty();
    let mut isolation = Isolation {
        ids: config.user_namespace.map(|r| (r.first_host_id, r.count)),
        network: capabilities.network == NetworkOwner::Agent && !config.host_network,
        ipc: !config.host_ipc,
        uts: own_name,
        hostname: config.hostname.clone(),
        pids: config.share_pids,
        group: group.to_owned(),
        ..Isolation::default()
    };
    for (name, value) in &config.sysctls {
        let invalid = |why| ErrorKind::InvalidConfig(format!("the sysctl {name} {why}"));
        let path = sysctl_path(name).ok_or_else(|| invalid("is not a valid name"))?;
        let is_ipc = path.starts_with("fs/mqueue/")
            || IPC_SYSCTLS.iter().any(|prefix| path.starts_with(prefix));
        let fault = match (path.starts_with("net/"), is_ipc) {
            (true, _) if isolation.network => None,
            (true, _) => Some("would change the node: the pod uses the node's network"),
            (_, true) if isolation.ipc => None,
            (_, true) => Some("would change the node: the pod uses the node's IPC namespace"),
            _ => Some("would change the node: it belongs to no network or IPC namespace"),
        };
        if let Some(why) = fault {
            return Err(invalid(why));
        }
        if names_attached_interface(&path) {
            isolation.interface_sysctls.push((path, value.clone()));
        } else {
            isolation.sysctls.push((path, value.clone()));
        }
    }
    let needed =
        capabilities.own_root || isolation.network || isolation.pids || !config.sysctls.is_empty();
    Ok((allowed && needed).then_some(isolation))
}

fn check(c: &SandboxConfig, capabilities: &Capabilities, allowed: bool) -> Result<(), ErrorKind> {
    let unsupported = |what: &str| Err(ErrorKind::Unsupported(what.into()));
    let invalid = |why: &str| Err(ErrorKind::InvalidConfig(why.into()));
    if !c.sysctls.is_empty() && !allowed {
        return unsupported("sysctls, without the privilege to create namespaces");
    }
    if c.share_pids && !capabilities.shared_pids {
        return unsupported("a shared PID namespace, without the privilege to create namespaces");
    }
    if c.share_pids && c.host_pid {
        return invalid("a shared PID namespace excludes the node's PID namespace");
    }
    let Some(ids) = c.user_namespace else {
        return Ok(());
    };
    if !capabilities.user_namespaces {
        return unsupported(
            "a user namespace: it needs the machine's root, container images, idmapped mounts \
             (Linux 6.3) and user.max_user_namespaces above 0",
        );
    }
    if c.host_pid || c.host_ipc {
        return invalid("a user namespace excludes the node's PID and IPC namespaces");
    }
    let end = ids.first_host_id.checked_add(ids.count);
    if ids.first_host_id == 0 || ids.count < 2 || end.is_none() {
        return invalid("a user namespace needs at least 2 host IDs, from 1 to 4294967294");
    }
    Ok(())
}

/// Converts a name to its path below `/proc/sys`. The first separator decides whether dots or
/// slashes separate the parts; the other character stands for a dot in a part (sysctl.d(5)).
fn sysctl_path(name: &str) -> Option<String> {
    let parts: Vec<String> = match name.chars().find(|c| matches!(c, '.' | '/'))? {
        '.' => name.split('.').map(|p| p.replace('/', ".")).collect(),
        _ => name.split('/').map(str::to_owned).collect(),
    };
    let valid = parts.iter().all(|p| !matches!(&**p, "" | "." | ".."));
    valid.then(|| parts.join("/"))
}

/// Returns whether the sysctl exists only once the network plugin has added an interface.
fn names_attached_interface(path: &str) -> bool {
    let parts: Vec<_> = path.split('/').collect();
    matches!(parts[..], ["net", _, "conf" | "neigh", interface, _]
        if !["all", "default", "lo"].contains(&interface))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::IdRange;

    fn planned(config: &SandboxConfig) -> Result<Isolation, String> {
        let capabilities = Capabilities::new("test", NetworkOwner::Agent)
            .with_shared_pids(true)
            .with_user_namespaces(true);
        let plan = plan(config, &capabilities, true, Path::new(""));
        plan.map(Option::unwrap_or_default)
            .map_err(|e| e.to_string())
    }

    fn pod() -> SandboxConfig {
        SandboxConfig::new("p", 0u32)
    }

    fn with_sysctl(name: &str) -> SandboxConfig {
        pod().with_sysctls([(name.to_owned(), "1".to_owned())])
    }

    #[test]
    fn sysctl_names_with_dots_or_slashes_give_the_same_path() {
        for name in [
            "net.ipv4.conf.e0/1.rp_filter",
            "net/ipv4/conf/e0.1/rp_filter",
        ] {
            let later = planned(&with_sysctl(name)).unwrap().interface_sysctls;
            assert_eq!(later, [("net/ipv4/conf/e0.1/rp_filter".into(), "1".into())]);
        }
        let now = planned(&with_sysctl("kernel/shm_rmid_forced")).unwrap();
        assert_eq!(now.sysctls[0].0, "kernel/shm_rmid_forced");
    }

    #[test]
    fn sysctl_outside_the_pods_namespaces_is_rejected() {
        for (config, fault) in [
            (with_sysctl("vm.swappiness"), "no network or IPC"),
            (with_sysctl("net/../vm/swappiness"), "not a valid name"),
            (with_sysctl("net.//.vm.swappiness"), "not a valid name"),
            (
                with_sysctl("net.ipv4.ip_forward").with_host_network(true),
                "node's network",
            ),
            (with_sysctl("kernel.sem").with_host_ipc(true), "node's IPC"),
        ] {
            let error = planned(&config).unwrap_err();
            assert!(error.contains(fault), "{error}");
        }
    }

    #[test]
    fn contradictory_namespaces_and_bad_id_ranges_are_rejected() {
        let user = |first, count| pod().with_user_namespace(IdRange::new(first, count));
        assert!(planned(&user(65536, 65536)).is_ok());
        for config in [
            pod().with_share_pids(true).with_host_pid(true),
            user(65536, 65536).with_host_pid(true),
            user(65536, 65536).with_host_ipc(true),
            user(0, 65536),
            user(65536, 0),
            user(u32::MAX - 10, 65536),
        ] {
            assert!(planned(&config).is_err(), "{config:?}");
        }
    }

    #[test]
    fn namespaces_are_refused_by_a_runtime_without_privileges() {
        let capabilities = Capabilities::new("test", NetworkOwner::Host);
        let plan = |config| plan(&config, &capabilities, false, Path::new(""));
        assert!(matches!(plan(pod()), Ok(None)));
        for config in [
            pod().with_share_pids(true),
            pod().with_user_namespace(IdRange::new(65536, 65536)),
            with_sysctl("kernel.sem"),
        ] {
            assert!(matches!(plan(config), Err(ErrorKind::Unsupported(_))));
        }
    }
}
