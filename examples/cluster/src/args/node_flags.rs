//! The record of the flags with which a node last started.
//!
//! A flag whose omission would cut off, stop or expose pods is kept: it is added to the next command
//! line that lacks it, as the entries of `config.yaml` are. The omission of others is reported.

#[cfg(test)]
mod tests;

use crate::{
    Context, Outcome,
    args::{Node, RuntimeKind},
    config::{has_value_name, is_given},
};
use clap::{ArgMatches, Command};
use luthier::{DataDir, kubelet::KubeletOptions};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    path::{self, Path},
};

/// The file in the data directory. Without it, no flag is recorded.
const FILE: &str = "node-flags.json";
const VERSION: u64 = 1;
const ALL: &str = "all";
/// The kept flag that belongs to the API server, and so also applies without a node.
pub(crate) const ADMISSION_PLUGINS: &str = "enable-admission-plugins";

/// The kept flags. docs/operate/defaults.md names the harm that the omission of each would do.
const KEPT: &[&str] = &[
    "cni-bin-dir",
    "cni-conf-dir",
    "default-local-storage-path",
    "disable-default-registry-endpoint",
    "disable-firewall-rules",
    ADMISSION_PLUGINS,
    "host-programs",
    "inherit-limits",
    "max-pods",
    "mtu",
    "network",
    "nodeport-addresses",
    "pod-manifest-path",
    "private-registry",
    "resolv-conf",
    "rootless",
    "standard-paths",
];
/// The flags that end when they are omitted, besides the kubelet's.
const REPORTED: &[&str] = &[
    "allowed-unsafe-sysctls",
    "bind-node-ip",
    "cni-timeout",
    "disable-tunnels",
    "node-external-ip",
    "node-ip",
    "pause-image",
    "runtime-handler",
];
/// The flags with which an agent departs from its cluster. A server saves its own in the cluster.
const REPORTED_OF_AGENT: &[&str] = &[
    "cluster-dns",
    "cluster-domain",
    "disable-kube-proxy",
    "disable-network-policy",
    "flannel-backend",
];

/// The values of flags, by name. A switch has none, and paths are absolute.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeFlags(BTreeMap<String, Vec<String>>);

impl NodeFlags {
    /// Collects the flags to record from a command line.
    pub(crate) fn given(command: &Command, matches: &ArgMatches) -> Outcome<Self> {
        let mut flags = BTreeMap::new();
        for arg in command.get_arguments() {
            let name = arg.get_long().unwrap_or_default();
            let is_of_agent = command.get_name() == "agent" && REPORTED_OF_AGENT.contains(&name);
            if !is_recorded(name) && !is_of_agent {
                continue;
            }

            if !is_given(matches, arg) {
                continue;
            }

            let mut values = Vec::new();
            if arg.get_action().takes_values() {
                let raw = matches.get_raw(arg.get_id().as_str()).into_iter().flatten();
                values.extend(raw.map(|value| value.to_string_lossy().into_owned()));
            }

            if has_value_name(arg, &["FILE", "DIR", "DIRS", "PATH"]) {
                for value in values.iter_mut().filter(|value| !value.is_empty()) {
                    *value = path::absolute(value.as_str())?.display().to_string();
                }
            }
            flags.insert(name.to_owned(), values);
        }
        Ok(Self(flags))
    }

    /// Reads the record in `data_dir`, without the flags that `forgotten` names.
    pub(crate) fn read(data_dir: &Path, forgotten: &[String]) -> Outcome<Self> {
        let file = data_dir.join(FILE);
        if forgotten.iter().any(|name| name == ALL) || !DataDir::has_own(data_dir, FILE) {
            return Ok(Self::default());
        }

        let bytes = fs::read(&file).context(file.display())?;
        let record: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let origin = record["directory"]
            .as_str()
            .filter(|_| record["version"] == VERSION);
        let flags = serde_json::from_value(record["flags"].clone()).map(Self);
        let (Some(origin), Ok(mut flags)) = (origin, flags) else {
            return Err(format!(
                "{} is damaged, or a later release wrote it: start once with all of the node's \
                 flags and --forget-flags all",
                file.display()
            )
            .into());
        };

        flags.0.retain(|name, _| !forgotten.contains(name));
        let here = data_dir.canonicalize().context(data_dir.display())?;
        flags.relocate(Path::new(origin), &here);
        Ok(flags)
    }

    /// Records the flags of a node that has started. `data_dir` is canonical.
    pub(crate) fn save(&self, data_dir: &Path) {
        let file = data_dir.join(FILE);
        let directory = data_dir.to_string_lossy();
        let record = json!({ "version": VERSION, "directory": directory, "flags": self.0 });
        let text = format!("{record:#}\n");
        if fs::read_to_string(&file).is_ok_and(|old| old == text) {
            return;
        }

        // Not fatal: on a full disk, only a running node can free space.
        if let Err(error) = luthier::env::replace_file(&file, text.as_bytes()) {
            tracing::warn!(
                "cannot record the node's flags in {}: {error}",
                file.display()
            );
        }
    }

    /// Records the flags of a server without a node, which has not reserved the file.
    pub(crate) fn save_without_node(&self, data_dir: &Path) {
        let is_own = DataDir::has_own(data_dir, FILE);
        if !is_own && self.0.is_empty() {
            return;
        }

        let file = data_dir.join(FILE);
        if is_own || file.symlink_metadata().is_err() {
            self.save(data_dir);
        } else {
            tracing::warn!(
                "cannot record the server's flags, because Luthier did not create {}: move it away",
                file.display()
            );
        }
    }

    /// Removes and returns the flags whose names are selected.
    pub(crate) fn take(&mut self, selects: impl Fn(&str) -> bool) -> Self {
        let all = std::mem::take(&mut self.0).into_iter();
        let (taken, rest) = all.partition(|(name, _)| selects(name));
        self.0 = rest;
        Self(taken)
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Splits the recorded flags that `given` lacks into those that are kept and those that end.
    /// `node` has the same command line as `given`.
    pub(crate) fn omitted(mut self, given: &Self, node: &Node) -> (Self, Self) {
        self.0.retain(|name, _| !given.0.contains_key(name));
        let (kept, ended) = self
            .0
            .clone()
            .into_iter()
            .partition(|(name, _)| self.is_kept(name, given, node));
        (Self(kept), Self(ended))
    }

    /// Returns whether an omitted flag stays. One that the command line rules out does not, so
    /// that a line which is valid alone is never refused for it.
    fn is_kept(&self, name: &str, given: &Self, node: &Node) -> bool {
        let value = self.value(name).unwrap_or_default();
        let only_programs = node.runtime == Some(RuntimeKind::Process) && !node.runtimes.is_set();
        let fits = |network: &&str| match *network {
            "ptp" | "bridge" => !only_programs,
            "none" => !node.network.is_mesh(),
            _ => !only_programs && !node.network.is_mesh(),
        };
        let network = given
            .value("network")
            .or(self.value("network").filter(fits));

        match name {
            "network" => network.is_some(),
            "mtu" => !matches!(network, Some("cni" | "none")),
            "cni-bin-dir" | "cni-conf-dir" => match network {
                Some("cni") => true,
                Some("none") => false,
                _ => node.runtimes.container_runtime_endpoint.is_some(),
            },
            "nodeport-addresses" => !node.network.disable_kube_proxy,
            "host-programs" => !only_programs,
            "disable-default-registry-endpoint" => node.runtimes.daemon().is_none(),
            "private-registry" | "resolv-conf" => {
                value.is_empty() || !matches!(fs::exists(value), Ok(false))
            }
            _ => KEPT.contains(&name),
        }
    }

    /// Removes a flag if it has this value.
    pub(crate) fn forget_value(&mut self, name: &str, value: &str) {
        if self.value(name) == Some(value) {
            self.0.remove(name);
        }
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.first().map(String::as_str)
    }

    /// Returns the flags as words of a command line.
    pub(crate) fn words(&self) -> Vec<String> {
        let mut words = Vec::new();
        for (name, values) in &self.0 {
            if values.is_empty() {
                words.push(format!("--{name}"));
            }
            words.extend(values.iter().map(|value| format!("--{name}={value}")));
        }
        words
    }

    /// Adapts the paths to a directory that was moved or copied from `origin`.
    fn relocate(&mut self, origin: &Path, here: &Path) {
        if origin.canonicalize().is_ok_and(|origin| origin == here) {
            return;
        }
        for value in self.0.values_mut().flatten() {
            if let Ok(inner) = Path::new(value.as_str()).strip_prefix(origin) {
                *value = here.join(inner).display().to_string();
            }
        }
    }
}

/// Parses a value of `--forget-flags`.
pub(crate) fn kept_name(text: &str) -> Result<String, &'static str> {
    let name = text.trim_start_matches('-');
    if name == ALL || is_recorded(name) {
        Ok(name.to_owned())
    } else {
        Err("expected `all`, or a flag that the data directory keeps, such as `network`")
    }
}

fn is_recorded(name: &str) -> bool {
    KEPT.contains(&name)
        || REPORTED.contains(&name)
        || KubeletOptions::FLAGS.iter().any(|flag| flag.name == name)
}
