//! The sysctls of connection tracking, with the defaults of kube-proxy
//! (`pkg/proxy/conntrack/sysctls.go` and `pkg/proxy/apis/config/v1alpha1/defaults.go`).
//!
//! Unlike kube-proxy, a node only raises them: the machine's other programs share them.
//!
//! An established connection is tracked for at least a day, and a half-closed one for at least an
//! hour, so that it gets a late response. The table has 32,768 entries for each core, between
//! 131,072 and 1,048,576, and a quarter as many buckets. All network namespaces share those two
//! sizes, so only a node in the machine's own namespace raises them.
//!
//! The last node to leave restores the values, except one that was changed while it ran. A
//! read-only sysctl, as in some containers, gives a warning.

use super::sysctl;
use serde::{Deserialize, Serialize};
use std::{io, num::NonZero, path::Path};

const ENTRIES_PER_CORE: usize = 32 << 10;
const MIN_ENTRIES: usize = 128 << 10;
const MAX_ENTRIES: usize = 1 << 20;
const ENTRIES_PER_BUCKET: i32 = 4;
const ESTABLISHED_SECONDS: i32 = 24 * 3600;
/// With the kernel's 60 seconds, a half-closed connection loses its translation before a slow
/// server has responded.
const CLOSE_WAIT_SECONDS: i32 = 3600;
/// A sysctl that only the machine's first network namespace has.
const OF_INITIAL_NAMESPACE: &str = "/proc/sys/net/core/netdev_max_backlog";

/// The sysctls as they were before a node changed them, in the order of [`settings`]. `None`: that
/// one is left alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BeforeTracking([Option<i32>; 4]);

#[derive(Debug)]
struct Setting {
    name: &'static str,
    value: i32,
    /// A size is shared by all network namespaces.
    is_size: bool,
}

impl Setting {
    fn risk(&self) -> &'static str {
        if self.is_size {
            "a busy node can run out of conntrack entries and drop new connections"
        } else {
            "a silent connection through a Service can lose its translation"
        }
    }

    fn replaces(&self, current: i32, is_initial_namespace: bool) -> bool {
        if self.is_size {
            // 0 is no limit.
            is_initial_namespace && (1..self.value).contains(&current)
        } else {
            current < self.value
        }
    }
}

fn settings(cores: usize) -> [Setting; 4] {
    let entries = (cores * ENTRIES_PER_CORE).clamp(MIN_ENTRIES, MAX_ENTRIES) as i32;
    let setting = |name, value, is_size| Setting {
        name,
        value,
        is_size,
    };
    [
        setting("netfilter/nf_conntrack_max", entries, true),
        setting(
            "netfilter/nf_conntrack_buckets",
            entries / ENTRIES_PER_BUCKET,
            true,
        ),
        setting(
            "netfilter/nf_conntrack_tcp_timeout_established",
            ESTABLISHED_SECONDS,
            false,
        ),
        setting(
            "netfilter/nf_conntrack_tcp_timeout_close_wait",
            CLOSE_WAIT_SECONDS,
            false,
        ),
    ]
}

fn machine_settings() -> [Setting; 4] {
    settings(std::thread::available_parallelism().map_or(1, NonZero::get))
}

impl BeforeTracking {
    /// Returns `None` until the kernel has loaded conntrack, which the node's first table causes.
    pub(super) fn read() -> Option<Self> {
        let settings = machine_settings();
        let current = settings
            .each_ref()
            .map(|setting| sysctl::read(setting.name).ok());
        if current.iter().all(Option::is_none) {
            return None;
        }

        let is_initial = Path::new(OF_INITIAL_NAMESPACE).exists();
        Some(Self(std::array::from_fn(|index| {
            current[index].filter(|value| settings[index].replaces(*value, is_initial))
        })))
    }

    /// Sets the sysctls that still have their old values, so an administrator's later change stays.
    ///
    /// Returns a warning for each that cannot be set.
    pub(super) fn adjust(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (setting, before) in machine_settings().iter().zip(self.0) {
            // The record of an earlier release can ask for a lower value.
            let before = before.filter(|before| *before < setting.value);
            let is_unchanged = before.is_some() && sysctl::read(setting.name).ok() == before;
            // In a container they can be read-only, and the network works without them.
            if is_unchanged && let Err(error) = sysctl::write(setting.name, setting.value) {
                warnings.push(format!(
                    "{error}; until it is at least {}, {}",
                    setting.value,
                    setting.risk()
                ));
            }
        }
        warnings
    }

    pub(super) fn restore(&self) -> io::Result<()> {
        for (setting, before) in machine_settings().iter().zip(self.0) {
            if let Some(before) = before
                && sysctl::read(setting.name).is_ok_and(|now| now == setting.value)
            {
                sysctl::write(setting.name, before)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_grows_with_the_cores_between_its_bounds() {
        let sizes = [1, 8, 256].map(|cores| settings(cores)[0].value);
        assert_eq!(sizes, [131_072, 262_144, 1_048_576]);
    }

    #[test]
    fn table_is_never_shrunk_nor_changed_from_another_namespace() {
        let [entries, ..] = settings(1);
        assert!(entries.replaces(65_536, true));
        assert!(!entries.replaces(65_536, false));
        assert!(!entries.replaces(262_144, true));
        assert!(!entries.replaces(0, true));
    }

    #[test]
    fn timeouts_are_only_raised_and_in_any_namespace() {
        let [.., established, close_wait] = settings(1);
        assert!(close_wait.replaces(60, false));
        assert!(!close_wait.replaces(7200, false));
        assert!(established.replaces(600, false));
        assert!(!established.replaces(432_000, true));
    }
}
