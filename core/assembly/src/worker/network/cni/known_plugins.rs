//! Infers from a CNI configuration who chooses the pods' addresses and who enforces policies.
//!
//! CNI has no way to ask a plugin for either, so the names of the programs decide.

use ipnet::IpNet;
use luthier_net_cni::ConfigSummary;
use luthier_net_kube::Enforcement;

/// The plugins of networks that bring their own address management, egress and NetworkPolicy.
const FULL_NETWORKS: &[&str] = &[
    "antrea",
    "calico",
    "cilium-cni",
    "kube-ovn",
    "ovn-k8s-cni-overlay",
    "weave-net",
];

/// The plugins that give a pod an interface or an address, and enforce no policy.
const BASIC: &[&str] = &[
    "bridge",
    "dhcp",
    "flannel",
    "host-device",
    "host-local",
    "ipvlan",
    "luthier",
    "macvlan",
    "ptp",
    "static",
    "vlan",
];

/// The reference plugins that only adjust the result of another.
const CHAINED: &[&str] = &[
    "bandwidth",
    "firewall",
    "loopback",
    "portmap",
    "sbr",
    "tuning",
    "vrf",
];

/// The plugins that run others, which the configuration need not name.
const DELEGATING: &[&str] = &["multus", "multus-shim"];

/// Returns the subnets that the plugins have in place of the node's podCIDRs, which are none if
/// they manage addresses themselves. Returns `None` if they may be using the podCIDRs.
/// `presumes_pod_ranges` decides for an unknown plugin.
pub(super) fn subnets(config: &ConfigSummary, presumes_pod_ranges: bool) -> Option<Vec<IpNet>> {
    if config.takes_pod_ranges {
        return None;
    }
    if !config.subnets.is_empty() {
        return Some(config.subnets.clone());
    }
    if find(config, BASIC).is_some() || find(config, DELEGATING).is_some() {
        return None;
    }

    let has_own_addresses = find(config, FULL_NETWORKS).is_some() || !presumes_pod_ranges;
    has_own_addresses.then(Vec::new)
}

pub(super) fn enforcement(config: &ConfigSummary) -> Enforcement {
    if let Some(name) = find(config, FULL_NETWORKS) {
        return Enforcement::Delegated(format!("the CNI plugin {name} attaches its pods"));
    }

    let mut programs = config.programs.iter().map(String::as_str);
    match programs.find(|name| !BASIC.contains(name) && !CHAINED.contains(name)) {
        Some(name) => Enforcement::Unknown(format!(
            "it leaves policies to the CNI plugin {name}, which may not enforce them"
        )),
        None => Enforcement::Missing(format!(
            "its CNI plugins ({}) enforce no policy, so policies hold only if a separate policy \
             controller runs",
            config.programs.join(", ")
        )),
    }
}

fn find<'a>(config: &'a ConfigSummary, names: &[&str]) -> Option<&'a str> {
    let mut programs = config.programs.iter().map(String::as_str);
    programs.find(|program| names.contains(program))
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_net_cni::CniOptions;
    use serde_json::{Value, json};

    fn config(plugin: Value) -> ConfigSummary {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let list = json!({ "name": "pods", "plugins": [plugin, { "type": "portmap" }] });
        std::fs::write(path.join("pods.conflist"), list.to_string()).unwrap();
        ConfigSummary::read(&CniOptions::new(path).with_conf_dir(path)).unwrap()
    }

    #[test]
    fn pod_ranges_are_ignored_only_for_plugins_that_manage_addresses() {
        for (program, ipam, presumes_pod_ranges, is_ignored) in [
            ("weave-net", "", true, true),
            ("calico", "calico-ipam", false, true),
            ("calico", "host-local", false, false),
            ("flannel", "", false, false),
            ("bridge", "whereabouts", false, false),
            ("multus", "", false, false),
            ("other", "", false, true),
            ("other", "", true, false),
        ] {
            let config = config(json!({ "type": program, "ipam": { "type": ipam } }));
            assert_eq!(
                subnets(&config, presumes_pod_ranges),
                is_ignored.then(Vec::new),
                "{config:?}"
            );
        }
    }

    #[test]
    fn named_subnet_counts_unless_the_plugin_takes_the_pod_ranges() {
        let mut plugin = json!({ "type": "bridge", "ipam": { "subnet": "10.42.0.0/16" } });
        let named: IpNet = "10.42.0.0/16".parse().unwrap();
        assert_eq!(subnets(&config(plugin.clone()), false), Some(vec![named]));

        plugin["capabilities"] = json!({ "ipRanges": true });
        assert_eq!(subnets(&config(plugin), false), None);
    }

    #[test]
    fn enforcement_is_missing_only_if_every_plugin_is_known_to_lack_it() {
        let of = |program: &str| enforcement(&config(json!({ "type": program })));
        assert!(matches!(of("flannel"), Enforcement::Missing(_)));
        assert!(matches!(of("weave-net"), Enforcement::Delegated(_)));
        assert!(matches!(of("multus"), Enforcement::Unknown(_)));
    }
}
