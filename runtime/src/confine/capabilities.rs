//! The Linux capabilities that a container gets.

use crate::ContainerConfig;
use luthier_env::Rights;
use serde::{Deserialize, Serialize};

/// The default capabilities of a container, as in containerd and Docker.
const DEFAULT_CAPABILITIES: [&str; 14] = [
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

/// All capabilities of Linux 6, ordered by number (capability.h).
const ALL_CAPABILITIES: [&str; 41] = [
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

/// A set of Linux capabilities. Names have no `CAP_` prefix.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapabilitySet(pub(crate) u64);

impl CapabilitySet {
    /// Returns the effective set of this process, which is all that it can grant.
    pub fn effective() -> Self {
        Self(Rights::probe().capabilities())
    }

    /// Returns the set that containerd and Docker give a container by default.
    pub fn container_default() -> Self {
        DEFAULT_CAPABILITIES
            .iter()
            .fold(Self(0), |set, name| set.with(name))
    }

    /// Applies a container's changes to this set, within `grantable`. The order is containerd's:
    /// add `ALL`, drop `ALL`, add names, drop names. A privileged container gets all.
    ///
    /// # Errors
    /// A name is unknown, or is added but cannot be granted.
    pub fn changed_by(self, config: &ContainerConfig, grantable: Self) -> Result<Self, String> {
        let (add_all, added) = parse("add", &config.add_capabilities)?;
        let (drop_all, dropped) = parse("drop", &config.drop_capabilities)?;
        if config.privileged {
            return Ok(grantable);
        }
        if let Some(name) = Self(added & !dropped & !grantable.0).names().next() {
            return Err(format!(
                "capabilities.add: {name} cannot be granted, because the agent lacks it"
            ));
        }
        let initial = match (drop_all, add_all) {
            (true, _) => 0,
            (_, true) => u64::MAX,
            _ => self.0,
        };
        Ok(Self((initial | added) & !dropped & grantable.0))
    }

    /// Returns whether it has the capability of this name.
    pub fn contains(self, name: &str) -> bool {
        bit(name).is_some_and(|bit| self.0 & bit != 0)
    }

    /// Adds the capability of this name, if there is one.
    #[must_use]
    pub fn with(self, name: &str) -> Self {
        Self(self.0 | bit(name).unwrap_or(0))
    }

    /// Lists its names, in the order of their numbers.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let all = ALL_CAPABILITIES.into_iter().enumerate();
        all.filter_map(move |(number, name)| (self.0 >> number & 1 == 1).then_some(name))
    }
}

fn bit(name: &str) -> Option<u64> {
    Some(1 << ALL_CAPABILITIES.iter().position(|known| *known == name)?)
}

/// Returns whether the list has `ALL`, and the bits of its other names.
fn parse(field: &str, list: &[String]) -> Result<(bool, u64), String> {
    let (mut all, mut bits) = (false, 0);
    for given in list {
        let upper = given.to_ascii_uppercase();
        match upper.strip_prefix("CAP_").unwrap_or(&upper) {
            "ALL" => all = true,
            name => {
                let unknown = || format!("capabilities.{field}: {given} is not a capability");
                bits |= bit(name).ok_or_else(unknown)?;
            }
        }
    }
    Ok((all, bits))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(add: &[&str], drop: &[&str], grantable: u64) -> Result<Vec<&'static str>, String> {
        let owned = |list: &[&str]| list.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        let config = ContainerConfig::new("c", "i")
            .with_add_capabilities(owned(add))
            .with_drop_capabilities(owned(drop));
        let set = CapabilitySet::container_default().changed_by(&config, CapabilitySet(grantable));
        Ok(set?.names().collect())
    }

    #[test]
    fn single_names_take_precedence_over_all_and_drops_over_adds() {
        let set = |add, drop| changed(add, drop, u64::MAX).unwrap();
        assert_eq!(set(&[], &[]).len(), 14);
        assert_eq!(set(&["cap_kill"], &["all"]), ["KILL"]);
        assert!(set(&["ALL"], &["ALL"]).is_empty());
        assert!(!set(&["KILL"], &["KILL"]).contains(&"KILL"));
        let most = set(&["ALL"], &["SYS_ADMIN"]);
        assert_eq!(most.len(), 40);
        assert!(!most.contains(&"SYS_ADMIN"));
    }

    #[test]
    fn unknown_and_ungrantable_capabilities_are_rejected() {
        let unknown = changed(&[], &["KIL"], u64::MAX).unwrap_err();
        assert_eq!(unknown, "capabilities.drop: KIL is not a capability");
        let lacking = changed(&["CHOWN", "KILL"], &[], 1).unwrap_err();
        assert!(lacking.starts_with("capabilities.add: KILL cannot be granted"));
        assert_eq!(changed(&["ALL"], &[], 1).unwrap(), ["CHOWN"]);
    }
}
