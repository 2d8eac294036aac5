//! The configuration of the controllers.

use crate::{aliases::refers_to, needed_kinds};
use ipnet::IpNet;
use std::{collections::BTreeSet, time::Duration};

/// The configuration of the controllers. The defaults are those of kube-controller-manager.
///
/// ```
/// use luthier_controllers::Options;
/// use std::time::Duration;
///
/// let options = Options::default()
///     .with_controllers(["*", "-cronjob"])
///     .with_node_monitor_grace_period(Duration::from_secs(20))
///     .with_cluster_cidrs(["10.42.0.0/16".parse().unwrap()]);
/// assert!(options.validate().is_ok());
/// assert_eq!(options.node_mask_v4, 24);
/// ```
#[non_exhaustive]
#[derive(Clone, Debug)]
pub struct Options {
    /// The controllers to run: `*` enables all, `name` enables one and `-name` disables one. See
    /// [`names`](crate::names).
    pub controllers: Vec<String>,
    /// The cluster's CA certificate in PEM format, which is published to pods in the
    /// `kube-root-ca.crt` ConfigMap.
    pub root_ca: Option<String>,
    /// The time without a heartbeat after which a node is marked unreachable.
    pub node_monitor_grace_period: Duration,
    /// The CIDRs from which nodes' pod CIDRs are allocated, one per IP family. If it is empty, none
    /// are allocated.
    pub cluster_cidrs: Vec<IpNet>,
    /// The prefix length of a node's IPv4 pod CIDR.
    #[doc(alias = "node_cidr_mask_size_ipv4")]
    pub node_mask_v4: u8,
    /// The prefix length of a node's IPv6 pod CIDR.
    #[doc(alias = "node_cidr_mask_size_ipv6")]
    pub node_mask_v6: u8,
    /// The number of succeeded or failed pods above which the oldest are deleted. 0 keeps all.
    #[doc(alias = "terminated_pod_gc_threshold")]
    pub terminated_pods: usize,
    /// The lifetime of signed certificates, unless a request specifies a shorter one.
    #[doc(alias = "cluster_signing_duration")]
    pub certificate_duration: Duration,
    /// Whether `*` includes `local-path-provisioner`. Off by default.
    pub local_storage: bool,
    /// The interval at which each HorizontalPodAutoscaler is evaluated.
    pub autoscaler_sync_period: Duration,
    /// The time for which an autoscaler keeps its highest proposal, unless its `behavior` sets one.
    pub autoscaler_downscale_stabilization: Duration,
    /// The relative distance of a metric from its target within which nothing is scaled.
    pub autoscaler_tolerance: f64,
    /// The time from a pod's start in which its CPU usage counts only if measured while ready.
    pub autoscaler_cpu_initialization_period: Duration,
    /// The time from a pod's start in which becoming unready counts as never having been ready.
    pub autoscaler_initial_readiness_delay: Duration,
    /// The kinds that some controller needs, and that the API server lacks.
    unserved_kinds: BTreeSet<&'static str>,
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
            autoscaler_sync_period: Duration::from_secs(15),
            autoscaler_downscale_stabilization: Duration::from_secs(300),
            autoscaler_tolerance: 0.1,
            autoscaler_cpu_initialization_period: Duration::from_secs(300),
            autoscaler_initial_readiness_delay: Duration::from_secs(30),
            unserved_kinds: BTreeSet::new(),
        }
    }
}

impl Options {
    /// Selects the controllers to run. See [`controllers`](Self::controllers) for the syntax.
    pub fn with_controllers(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.controllers = names.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the CA certificate to publish in every namespace.
    pub fn with_root_ca(mut self, pem: impl Into<String>) -> Self {
        self.root_ca = Some(pem.into());
        self
    }

    /// Sets the time without a heartbeat after which a node is marked unreachable.
    pub fn with_node_monitor_grace_period(mut self, period: Duration) -> Self {
        self.node_monitor_grace_period = period;
        self
    }

    /// Sets the CIDRs from which nodes' pod CIDRs are allocated.
    pub fn with_cluster_cidrs(mut self, cidrs: impl IntoIterator<Item = IpNet>) -> Self {
        self.cluster_cidrs = cidrs.into_iter().collect();
        self
    }

    /// Enables the local-path provisioner, which creates the default StorageClass `local-path` once
    /// and provisions its volumes. Each node has to run
    /// [`LocalDirectories`](crate::LocalDirectories).
    pub fn with_local_storage(mut self, enabled: bool) -> Self {
        self.local_storage = enabled;
        self
    }

    /// Limits `*` to the controllers for whose kinds `is_served` is true. It gets a group and a
    /// plural. For `ControlPlane` only.
    #[doc(hidden)]
    pub fn limit_to_kinds(&mut self, is_served: &dyn Fn(&str, &str) -> bool) {
        self.unserved_kinds = needed_kinds::unserved(is_served).collect();
    }

    /// Returns a kind that the controller `name` needs, and that is not served. For `ControlPlane`
    /// only.
    #[doc(hidden)]
    pub fn missing_kind(&self, name: &str) -> Option<&'static str> {
        needed_kinds::of(name).find(|kind| self.unserved_kinds.contains(kind))
    }

    pub(crate) fn serves_pods(&self) -> bool {
        !self.unserved_kinds.contains("pods")
    }

    /// Returns whether the controller with this name, one of [`names`](crate::names), is enabled.
    pub fn is_enabled(&self, name: &str) -> bool {
        let entries = || self.controllers.iter();
        let off = entries()
            .filter_map(|e| e.strip_prefix('-'))
            .any(|word| refers_to(word, name));
        let on = entries().any(|word| refers_to(word, name));
        let by_default = name != crate::local_path::CONTROLLER_NAME || self.local_storage;
        let by_default = by_default && self.missing_kind(name).is_none();
        !off && (on || (by_default && entries().any(|e| e == "*")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_are_enabled_and_disabled_by_name() {
        let all = Options::default().with_controllers(["*", "-b"]);
        assert!(all.is_enabled("a") && !all.is_enabled("b"));
        let one = Options::default().with_controllers(["a"]);
        assert!(one.is_enabled("a") && !one.is_enabled("b"));
    }

    #[test]
    fn short_names_select_their_controllers() {
        let options = Options::default().with_controllers(["*", "-job", "-podgc", "-svm"]);
        assert!(options.validate().is_ok());
        let off = Vec::from_iter(crate::names().filter(|name| !options.is_enabled(name)));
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
            ("svm", "not implemented"),
        ] {
            let error = Options::default()
                .with_controllers([entry])
                .validate()
                .unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
    }
}
