//! The facts of a configuration by which a program can check it against its cluster.

use super::{
    CniOptions,
    config::{ConfigList, Plugin},
};
use ipnet::IpNet;
use luthier_net::Result;

/// A description of the configuration that a [`Cni`](crate::Cni) would run.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConfigSummary {
    /// The name of the network.
    pub name: String,
    /// The `type` of each plugin, followed by that of its IPAM plugin.
    pub programs: Vec<String>,
    /// The subnets that the `ipam` sections name, in the forms of `host-local`.
    pub subnets: Vec<IpNet>,
    /// Whether a plugin receives the node's pod ranges, through the capability `ipRanges`.
    pub takes_pod_ranges: bool,
}

impl ConfigSummary {
    /// Reads the configuration directory. It runs no plugin and changes nothing.
    ///
    /// # Errors
    /// [`NotReady`](luthier_net::ErrorKind::NotReady) if the configuration is missing or damaged.
    pub fn read(options: &CniOptions) -> Result<Self> {
        let list = ConfigList::read(&options.conf_dir)?;

        let mut subnets = Vec::new();
        for ipam in list.plugins.iter().filter_map(|p| p.fields.get("ipam")) {
            let sets = ipam["ranges"].as_array().into_iter().flatten();
            let ranges = sets.filter_map(|set| set.as_array()).flatten();
            let texts = ranges.chain([ipam]).filter_map(|r| r["subnet"].as_str());
            // Calico also accepts the word `usePodCidr` there.
            subnets.extend(texts.filter_map(|text| text.parse::<IpNet>().ok()));
        }

        let programs = list.plugins.iter().flat_map(Plugin::programs);
        Ok(Self {
            takes_pod_ranges: list.declares("ipRanges"),
            name: list.name,
            programs: programs.map(str::to_owned).collect(),
            subnets,
        })
    }
}
