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
            node_monitor_grace_period: Duration::from_secs(40),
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

    /// Whether the loop of this name runs.
    pub(crate) fn wants(&self, name: &str) -> bool {
        let says = |word: &str| self.controllers.iter().any(|c| c == word);
        let by_default = name != crate::local_path::LOOP_NAME || self.local_storage;
        !says(&format!("-{name}")) && (says(name) || (says("*") && by_default))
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
}
