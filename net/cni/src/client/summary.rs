//! The facts of a configuration by which a program can check it against its cluster.

use super::{
    CniOptions,
    config::{ConfigList, Plugin},
};
use ipnet::IpNet;
use luthier_net::Result;
use serde::Deserialize;
use serde_json::Value;
use std::path::Path;

/// A description of the configuration that a [`Cni`](crate::Cni) would run.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConfigSummary {
    /// The name of the network.
    pub name: String,
    /// The `type` of each plugin, followed by that of its IPAM plugin. The default network of
    /// Multus stands in its place, if the directory shows it.
    pub programs: Vec<String>,
    /// The subnets that the `ipam` sections name, in the forms of `host-local` and `whereabouts`.
    pub subnets: Vec<IpNet>,
    /// Whether a plugin asks for the node's pod ranges, by `ipRanges` or Calico's `usePodCidr`.
    pub takes_pod_ranges: bool,
}

impl ConfigSummary {
    /// Reads the configuration directory. It runs no plugin and changes nothing.
    ///
    /// # Errors
    /// [`NotReady`](luthier_net::ErrorKind::NotReady) if the configuration is missing or damaged.
    pub fn read(options: &CniOptions) -> Result<Self> {
        let mut list = ConfigList::read(&options.conf_dir)?;
        let resolve = |plugin: Plugin| {
            default_network(&plugin, &options.conf_dir).unwrap_or_else(|| vec![plugin])
        };
        list.plugins = list.plugins.into_iter().flat_map(resolve).collect();

        let sections = list.plugins.iter().filter_map(|p| p.fields.get("ipam"));
        let texts = Vec::from_iter(sections.flat_map(subnet_texts));
        let has_keyword = texts
            .iter()
            .any(|text| text.to_ascii_lowercase().starts_with("usepodcidr"));
        // A range of whereabouts may have the form `FIRST-LAST/PREFIX`.
        let subnets = texts
            .iter()
            .filter_map(|text| text.rsplit('-').next()?.parse::<IpNet>().ok());

        let programs = list.plugins.iter().flat_map(Plugin::programs);
        Ok(Self {
            takes_pod_ranges: has_keyword || list.declares("ipRanges"),
            name: list.name,
            programs: programs.map(str::to_owned).collect(),
            subnets: subnets.map(|subnet| subnet.trunc()).collect(),
        })
    }
}

fn subnet_texts(ipam: &Value) -> impl Iterator<Item = &str> {
    let sets = ipam["ranges"].as_array().into_iter().flatten();
    let ranges = sets.chain([&ipam["ipRanges"]]).filter_map(Value::as_array);
    let all = ranges.flatten().chain([ipam]);
    all.filter_map(|range| range["subnet"].as_str().or(range["range"].as_str()))
}

/// Returns the plugins that give a pod its first interface, if `plugin` is Multus.
fn default_network(plugin: &Plugin, directory: &Path) -> Option<Vec<Plugin>> {
    if !matches!(plugin.program.as_str(), "multus" | "multus-shim") {
        return None;
    }

    if let Some(path) = plugin.fields.get("clusterNetwork").and_then(Value::as_str) {
        // The path is that in Multus's container, which mounts this directory.
        let path = directory.join(Path::new(path).file_name()?);
        return Some(ConfigList::read_file(directory, &path).ok()?.plugins);
    }
    let first = plugin.fields.get("delegates")?.get(0)?;
    match first.get("plugins") {
        Some(plugins) => Vec::<Plugin>::deserialize(plugins).ok(),
        None => Some(vec![Plugin::deserialize(first).ok()?]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn summary(plugin: Value) -> ConfigSummary {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        for (file, plugin) in [
            ("0.conflist", plugin),
            ("1.conflist", json!({ "type": "calico" })),
        ] {
            let list = json!({ "name": "pods", "plugins": [plugin] });
            std::fs::write(path.join(file), list.to_string()).unwrap();
        }
        ConfigSummary::read(&CniOptions::new(path).with_conf_dir(path)).unwrap()
    }

    #[test]
    fn multus_is_replaced_by_its_default_network_if_that_can_be_read() {
        for (field, value, program) in [
            ("delegates", json!([{ "type": "weave-net" }]), "weave-net"),
            (
                "delegates",
                json!([{ "plugins": [{ "type": "ptp" }] }]),
                "ptp",
            ),
            ("clusterNetwork", json!("/host/net.d/1.conflist"), "calico"),
            ("clusterNetwork", json!("an-object"), "multus"),
        ] {
            let found = summary(json!({ "type": "multus", field: value }));
            assert_eq!(found.programs, [program]);
        }
    }

    #[test]
    fn subnets_are_read_from_host_local_and_whereabouts() {
        let subnet: IpNet = "10.42.0.0/16".parse().unwrap();
        let mixed = json!([[{ "subnet": "usePodCidrIPv6" }], [{ "subnet": subnet }]]);
        for (ipam, takes_pod_ranges) in [
            (json!({ "ranges": mixed }), true),
            (json!({ "range": "10.42.0.9-10.42.7.9/16" }), false),
            (json!({ "ipRanges": [{ "range": subnet }] }), false),
        ] {
            let found = summary(json!({ "type": "bridge", "ipam": ipam }));
            assert_eq!(found.subnets, [subnet]);
            assert_eq!(found.takes_pod_ranges, takes_pod_ranges);
        }
    }
}
