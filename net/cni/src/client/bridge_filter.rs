//! The kernel settings that Services need between the pods of one bridge.

use super::config::ConfigList;
use ipnet::IpNet;
use std::{fs, path::Path};

pub(super) const SYSCTLS: &str = "/proc/sys/net/bridge";
/// The plugins that put pods on a bridge; `flannel` delegates to `bridge`.
const BRIDGING: [&str; 2] = ["bridge", "flannel"];

/// Returns the sysctls in `directory` that the list needs and that are not 1. Without them a reply
/// is switched past connection tracking, and keeps the endpoint's address instead of the Service's.
pub(super) fn unset(list: &ConfigList, ranges: &[IpNet], directory: &Path) -> Vec<&'static str> {
    let mut programs = list.plugins.iter().map(|plugin| plugin.program.as_str());
    if !programs.any(|program| BRIDGING.contains(&program)) {
        return vec![];
    }
    let sysctl = |range: &IpNet| match range {
        IpNet::V4(_) => "bridge-nf-call-iptables",
        IpNet::V6(_) => "bridge-nf-call-ip6tables",
    };
    let mut names = Vec::from_iter(ranges.iter().map(sysctl));
    names.retain(|name| !fs::read_to_string(directory.join(name)).is_ok_and(|v| v.trim() == "1"));
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_a_bridge_needs_the_sysctl_of_each_family() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let ranges = ["10.42.0.0/24", "fd42::/64"].map(|range| range.parse().unwrap());
        let unset_for = |program: &str| {
            let list = json!({"name": "pods", "type": program});
            fs::write(path.join("pods.conf"), list.to_string()).unwrap();
            unset(&ConfigList::read(path).unwrap(), &ranges, path)
        };
        assert_eq!(unset_for("ptp"), [""; 0]);
        assert_eq!(unset_for("bridge").len(), 2);
        fs::write(path.join("bridge-nf-call-iptables"), "1\n").unwrap();
        fs::write(path.join("bridge-nf-call-ip6tables"), "0\n").unwrap();
        assert_eq!(unset_for("bridge"), ["bridge-nf-call-ip6tables"]);
    }
}
