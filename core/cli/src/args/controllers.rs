//! The flags of the controllers. Names and meanings follow kube-controller-manager.

use super::{InvalidValue, duration, positive_duration};
use clap::Args;
use luthier_controllers::Options;
use std::time::Duration;

#[derive(Args, Clone, Debug)]
pub(crate) struct ControllerOptions {
    /// Pod IP ranges, comma-separated, one per IP family. Saved in the cluster [default for a new
    /// cluster: 10.42.0.0/16]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) cluster_cidr: Vec<String>,
    /// Prefix length of each new node's IPv4 pod range. A /24 holds about 250 pods
    #[arg(long, value_name = "BITS", default_value_t = 24)]
    #[arg(value_parser = clap::value_parser!(u8).range(8..=30))]
    node_cidr_mask_size_ipv4: u8,
    /// Prefix length of each new node's IPv6 pod range
    #[arg(long, value_name = "BITS", default_value_t = 64)]
    #[arg(value_parser = clap::value_parser!(u8).range(32..=126))]
    node_cidr_mask_size_ipv6: u8,
    /// Number of finished pods above which the oldest are deleted; 0 keeps all
    #[arg(long, value_name = "N", default_value_t = 12_500)]
    terminated_pod_gc_threshold: usize,
    /// Time without a heartbeat after which a node is marked unreachable
    #[arg(long, value_name = "TIME", default_value = "50s", value_parser = positive_duration)]
    pub(crate) node_monitor_grace_period: Duration,
    /// Interval between the decisions for each HorizontalPodAutoscaler
    #[arg(long = "horizontal-pod-autoscaler-sync-period", value_name = "TIME", default_value = "15s", value_parser = positive_duration)]
    sync_period: Duration,
    /// Time for which an autoscaler keeps its highest recommendation
    #[arg(long = "horizontal-pod-autoscaler-downscale-stabilization", value_name = "TIME", default_value = "5m", value_parser = duration)]
    downscale_stabilization: Duration,
    /// Deviation from its target that an autoscaler ignores
    #[arg(
        long = "horizontal-pod-autoscaler-tolerance",
        value_name = "RATIO",
        default_value = "0.1",
        value_parser = tolerance
    )]
    tolerance: f64,
    /// Time after a pod's start in which its CPU samples count only once it is Ready
    #[arg(long = "horizontal-pod-autoscaler-cpu-initialization-period", value_name = "TIME", default_value = "5m", value_parser = duration)]
    cpu_initialization_period: Duration,
    /// Time after a pod's start in which a change of its readiness counts as the first
    #[arg(long = "horizontal-pod-autoscaler-initial-readiness-delay", value_name = "TIME", default_value = "30s", value_parser = duration)]
    initial_readiness_delay: Duration,
}

impl ControllerOptions {
    /// Returns the controller options, without the cluster's CIDRs.
    pub(crate) fn options(&self) -> Options {
        let mut options = Options::default();
        options.node_mask_v4 = self.node_cidr_mask_size_ipv4;
        options.node_mask_v6 = self.node_cidr_mask_size_ipv6;
        options.terminated_pods = self.terminated_pod_gc_threshold;
        options.autoscaler_sync_period = self.sync_period;
        options.autoscaler_downscale_stabilization = self.downscale_stabilization;
        options.autoscaler_tolerance = self.tolerance;
        options.autoscaler_cpu_initialization_period = self.cpu_initialization_period;
        options.autoscaler_initial_readiness_delay = self.initial_readiness_delay;
        options.with_node_monitor_grace_period(self.node_monitor_grace_period)
    }
}

fn tolerance(text: &str) -> Result<f64, InvalidValue> {
    let mut options = Options::default();
    options.autoscaler_tolerance = text.parse().map_err(InvalidValue::caused)?;
    options.validate().map_err(InvalidValue::caused)?;
    Ok(options.autoscaler_tolerance)
}
