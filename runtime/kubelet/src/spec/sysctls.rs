//! The sysctls that pods may set (Kubernetes: pkg/kubelet/sysctl).

use crate::spec::rejection::Rejection;
use k8s_openapi::api::core::v1::Pod;

/// The sysctls that affect neither the node nor other pods, with the first Linux version in which
/// each belongs to a namespace.
const SAFE: &[(&str, (u32, u32))] = &[
    ("kernel.shm_rmid_forced", (0, 0)),
    ("net.ipv4.ip_local_port_range", (0, 0)),
    ("net.ipv4.tcp_syncookies", (0, 0)),
    ("net.ipv4.ping_group_range", (0, 0)),
    ("net.ipv4.ip_unprivileged_port_start", (0, 0)),
    ("net.ipv4.ip_local_reserved_ports", (3, 16)),
    ("net.ipv4.tcp_keepalive_time", (4, 5)),
    ("net.ipv4.tcp_fin_timeout", (4, 6)),
    ("net.ipv4.tcp_keepalive_intvl", (4, 5)),
    ("net.ipv4.tcp_keepalive_probes", (4, 5)),
    ("net.ipv4.tcp_rmem", (4, 15)),
    ("net.ipv4.tcp_wmem", (4, 15)),
];
const NETWORK_PREFIX: &str = "net.";
const IPC_PREFIXES: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];

/// The allowed sysctl names, in dotted form. A name that ends in `*` is a prefix.
#[derive(Clone, Debug)]
pub(crate) struct AllowList(Vec<String>);

impl AllowList {
    /// Returns the sysctls that are safe under the kernel `release`, and `unsafe_patterns`.
    ///
    /// # Errors
    /// The first pattern that is malformed or belongs to no namespace.
    pub(crate) fn new(release: &str, unsafe_patterns: &[String]) -> Result<Self, String> {
        let mut numbers = release.split(|c: char| !c.is_ascii_digit());
        let mut number = || numbers.next().and_then(|n| n.parse::<u32>().ok());
        let version = number().zip(number());
        let safe = SAFE
            .iter()
            .filter(|(_, since)| version.is_none_or(|v| v >= *since));
        let mut all: Vec<_> = safe.map(|(name, _)| (*name).to_owned()).collect();
        for given in unsafe_patterns {
            let pattern = dotted(given);
            let name = pattern.strip_suffix('*').unwrap_or(&pattern);
            let is_valid = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
            if !name.chars().all(is_valid) || !(name.starts_with(NETWORK_PREFIX) || is_ipc(name)) {
                return Err(format!(
                    "{given:?} is not a namespaced sysctl: expected a name, or a prefix and *, \
                     that begins with {NETWORK_PREFIX}, {}",
                    IPC_PREFIXES.join(", ")
                ));
            }
            all.push(pattern);
        }
        Ok(Self(all))
    }

    /// Checks that each of the pod's sysctls is allowed and in a namespace of the pod's own.
    pub(crate) fn check(&self, pod: &Pod, own_network: bool) -> Result<(), Rejection> {
        let Some(spec) = &pod.spec else {
            return Ok(());
        };
        let security = spec.security_context.iter();
        for sysctl in security.flat_map(|s| s.sysctls.iter().flatten()) {
            let name = dotted(&sysctl.name);
            let allows = |pattern: &String| match pattern.strip_suffix('*') {
                Some(prefix) => name.starts_with(prefix),
                None => name == *pattern,
            };
            let why = if !self.0.iter().any(allows) {
                "not allowlisted"
            } else if name.starts_with(NETWORK_PREFIX) && !own_network {
                "not allowed with host net enabled"
            } else if is_ipc(&name) && spec.host_ipc == Some(true) {
                "not allowed with host ipc enabled"
            } else {
                continue;
            };
            let message = format!("forbidden sysctl: {name:?} {why}");
            return Err(Rejection::new("SysctlForbidden", message));
        }
        Ok(())
    }
}

fn is_ipc(name: &str) -> bool {
    IPC_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Converts `net/ipv4/conf/eth0.1/x` to `net.ipv4.conf.eth0/1.x`. The first separator of a sysctl's
/// name decides which form it has.
pub(crate) fn dotted(name: &str) -> String {
    if name.chars().find(|c| matches!(c, '.' | '/')) != Some('/') {
        return name.to_owned();
    }
    let parts: Vec<_> = name.split('/').map(|part| part.replace('.', "/")).collect();
    parts.join(".")
}
