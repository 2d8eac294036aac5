use crate::{
    aliases::{is_absent, refers_to},
    error::{Error, Result},
};
use ipnet::IpNet;
use std::time::Duration;

/// What can be chosen about the loops. The defaults are kube-controller-manager's.
#[non_exhaustive]
#[derive(Clone, Debug)]
pub struct Options {
    /// Which loops run, by name: `*` for all, `name` for one, `-name` for all but one. See [`names`](crate::names).
    pub controllers: Vec<String>,
    /// The certificate of the cluster's authority (PEM), which pods find in the ConfigMap `kube-root-ca.crt`.
    pub root_ca: Option<String>,
    /// How long a node may be silent before it counts as unreachable.
    pub node_monitor_grace_period: Duration,
    /// The networks from which nodes get theirs, one a family. Empty: nodes get none.
    pub cluster_cidrs: Vec<IpNet>,
    /// The prefix length of a node's IPv4 network.
    pub node_mask_v4: u8,
    /// The prefix length of a node's IPv6 network.
    pub node_mask_v6: u8,
    /// How many pods that are over may stay before the oldest are deleted; 0 keeps all.
    pub terminated_pods: usize,
    /// How long signed certificates are good, unless the request asks for less.
    pub certificate_duration: Duration,
    /// Whether the loop `local-path-provisioner` is among those that `*` selects. Off by default.
    pub local_storage: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            controllers: vec!["*".to_owned()],
            root_ca: None,
            node_monitor_grace_period: Duration::from_secs(50),
            cluster_cidrs: vec![],
            node_mask_v4: 24,
            node_mask_v6: 64,
            terminated_pods: 12_500,
            certificate_duration: Duration::from_secs(365 * 24 * 3600),
            local_storage: false,
        }
    }
}

impl Options {
    /// Chooses the loops that run, as [`controllers`](Self::controllers) says.
    pub fn with_controllers(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.controllers = names.into_iter().map(Into::into).collect();
        self
    }

    /// Publishes this certificate to all namespaces.
    pub fn with_root_ca(mut self, pem: impl Into<String>) -> Self {
        self.root_ca = Some(pem.into());
        self
    }

    /// Sets how long a node may be silent.
    pub fn with_node_monitor_grace_period(mut self, period: Duration) -> Self {
        self.node_monitor_grace_period = period;
        self
    }

    /// Gives each node a part of these networks.
    pub fn with_cluster_cidrs(mut self, cidrs: impl IntoIterator<Item = IpNet>) -> Self {
        self.cluster_cidrs = cidrs.into_iter().collect();
        self
    }

    /// Creates the default StorageClass `local-path`, once, and provisions its volumes. Each node
    /// has to run [`LocalDirectories`](crate::LocalDirectories).
    pub fn with_local_storage(mut self, enabled: bool) -> Self {
        self.local_storage = enabled;
        self
    }

    /// Checks that every entry of [`controllers`](Self::controllers) names a controller. The short
    /// names of kube-controller-manager, such as `deployment`, are accepted too.
    ///
    /// # Errors
    /// For an unknown name, and for selecting a controller that only Kubernetes has.
    pub fn validate(&self) -> Result<()> {
        for entry in self.controllers.iter().filter(|entry| *entry != "*") {
            let word = entry.strip_prefix('-').unwrap_or(entry);
            let cause = if crate::names().any(|name| refers_to(word, name)) {
                continue;
            } else if !is_absent(word) {
                let mut known = Vec::from_iter(crate::names());
                known.sort_unstable();
                format!("it is not one of {}", known.join(", "))
            } else if word == entry {
                "it is not implemented".to_owned()
            } else {
                continue;
            };
            return Err(Error::invalid(
                "select the controller",
                format_args!("{word:?}"),
                cause,
            ));
        }
        Ok(())
    }

    /// Whether the loop of this name runs.
    pub(crate) fn wants(&self, name: &str) -> bool {
        let entries = || self.controllers.iter();
        let off = entries()
            .filter_map(|e| e.strip_prefix('-'))
            .any(|word| refers_to(word, name));
        let on = entries().any(|word| refers_to(word, name));
        let by_default = name != crate::local_path::LOOP_NAME || self.local_storage;
        !off && (on || (by_default && entries().any(|e| e == "*")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loops_are_chosen_by_name() {
        let all = Options::default().with_controllers(["*", "-b"]);
        assert!(all.wants("a") && !all.wants("b"));
        let one = Options::default().with_controllers(["a"]);
        assert!(one.wants("a") && !one.wants("b"));
    }

    #[test]
    fn short_names_select_their_controllers() {
        let options = Options::default().with_controllers(["*", "-job", "-podgc", "-attachdetach"]);
        assert!(options.validate().is_ok());
        let off = Vec::from_iter(crate::names().filter(|name| !options.wants(name)));
        let expected = [
            "pod-garbage-collector-controller",
            "job-controller",
            "local-path-provisioner",
        ];
        assert_eq!(off, expected);
    }

    #[test]
    fn unknown_or_unimplemented_controller_is_refused() {
        for (entry, cause) in [
            ("deploymnet", "\"deploymnet\": it is not one of "),
            ("-deploymnet", "\"deploymnet\": it is not one of "),
            ("attachdetach", "not implemented"),
        ] {
            let error = Options::default()
                .with_controllers([entry])
                .validate()
                .unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
    }
}
