//! The Linux capabilities that a container gets.

use luthier_runtime::ContainerConfig;

/// What containers may do unless told otherwise: the same as with containerd and Docker.
const DEFAULT: [&str; 14] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// All that Linux 6 knows, in the order of their numbers (capability.h).
const ALL: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// Returns the container's set, with the prefix `CAP_`. `ours` has a bit for each capability that
/// can be granted. The order is containerd's: add `ALL`, drop `ALL`, add names, drop names.
pub(crate) fn of(c: &ContainerConfig, ours: u64) -> Vec<String> {
    let has = |list: &[String], name: &str| list.iter().any(|given| bare(given) == name);
    let (added, dropped) = (&c.add_capabilities, &c.drop_capabilities);
    let wanted = |name: &str| {
        let initial = (DEFAULT.contains(&name) || has(added, "ALL")) && !has(dropped, "ALL");
        c.privileged || (initial || has(added, name)) && !has(dropped, name)
    };
    let all = ALL.iter().enumerate();
    all.filter(|(number, name)| ours & (1 << number) != 0 && wanted(name))
        .map(|(_, name)| format!("CAP_{name}"))
        .collect()
}

/// Returns a notice for each name that is unknown, or is added but cannot be granted.
pub(crate) fn notices(c: &ContainerConfig, ours: u64) -> Vec<String> {
    let added = c.add_capabilities.iter().map(|given| (given, true));
    let dropped = c.drop_capabilities.iter().map(|given| (given, false));
    let notice = |(given, is_added): (&String, bool)| {
        let name = bare(given);
        match ALL.iter().position(|known| *known == name) {
            None if name != "ALL" => Some(format!("the capability {given} is unknown")),
            Some(number) if is_added && ours & (1 << number) == 0 => Some(format!(
                "the capability {given} is not added: the agent lacks it"
            )),
            _ => None,
        }
    };
    added.chain(dropped).filter_map(notice).collect()
}

/// Returns the effective set of this process, a bit for each capability (proc(5), `CapEff`).
pub(crate) fn ours() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|l| l.strip_prefix("CapEff:"));
    line.and_then(|l| u64::from_str_radix(l.trim(), 16).ok())
        .unwrap_or(0)
}

fn bare(given: &str) -> String {
    let upper = given.to_uppercase();
    upper.strip_prefix("CAP_").unwrap_or(&upper).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(add: &[&str], drop: &[&str]) -> ContainerConfig {
        let owned = |list: &[&str]| list.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        ContainerConfig::new("c", "i")
            .with_add_capabilities(owned(add))
            .with_drop_capabilities(owned(drop))
    }

    #[test]
    fn single_names_take_precedence_over_all_and_drops_over_adds() {
        let set = |add, drop| of(&config(add, drop), u64::MAX);
        assert_eq!(set(&[], &[]).len(), 14);
        assert_eq!(set(&["cap_kill"], &["ALL"]), ["CAP_KILL"]);
        assert!(set(&["ALL"], &["ALL"]).is_empty());
        assert!(!set(&["KILL"], &["KILL"]).contains(&"CAP_KILL".into()));
        let most = set(&["ALL"], &["SYS_ADMIN"]);
        assert_eq!(most.len(), 40);
        assert!(!most.contains(&"CAP_SYS_ADMIN".into()));
    }

    #[test]
    fn unknown_and_ungrantable_capabilities_get_a_notice() {
        let found = notices(&config(&["CHOWN", "KILL"], &["ALL", "KIL"]), 1);
        let lacking = "the capability KILL is not added: the agent lacks it";
        assert_eq!(found, [lacking, "the capability KIL is unknown"]);
    }
}
