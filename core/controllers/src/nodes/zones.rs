//! The rate at which unready nodes get their `NoExecute` taint.
//!
//! When many nodes fail together, the fault is more likely in the network or the control plane than
//! in the nodes, and evicting their pods would do harm. The thresholds and rates are the defaults
//! of kube-controller-manager.
//!
//! Source: `handleDisruption` in `pkg/controller/nodelifecycle/node_lifecycle_controller.go`.

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use luthier_env::MonotonicTime;
use std::{collections::BTreeMap, time::Duration};

const TAINT_INTERVAL: Duration = Duration::from_secs(10);
/// The interval in a large zone that is partially disrupted. In a small one, no node is tainted.
const DISRUPTED_TAINT_INTERVAL: Duration = Duration::from_secs(100);
const MAX_SMALL_ZONE_NODES: usize = 50;
const MIN_DISRUPTED_NODES: usize = 3;
const MIN_DISRUPTED_PERCENT: usize = 55;
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-disruption";

/// A region and a zone. Nodes without these labels form one zone.
pub(super) type Zone = (String, String);

pub(super) fn zone_of(node: &Node) -> Zone {
    let label = |name: &str| {
        let labels = node.labels();
        let beta = labels.get(&format!("failure-domain.beta.kubernetes.io/{name}"));
        let value = beta.or_else(|| labels.get(&format!("topology.kubernetes.io/{name}")));
        value.cloned().unwrap_or_default()
    };
    (label("region"), label("zone"))
}

/// The numbers of ready and unready nodes in each zone.
#[derive(Debug, Default)]
pub(super) struct ZoneCounts(BTreeMap<Zone, (usize, usize)>);

impl ZoneCounts {
    pub(super) fn count(&mut self, node: &Node, ready: bool) {
        if !node.labels().contains_key(EXCLUDE_LABEL) {
            let counts = self.0.entry(zone_of(node)).or_default();
            counts.0 += usize::from(ready);
            counts.1 += usize::from(!ready);
        }
    }

    pub(super) fn is_all_down(&self) -> bool {
        !self.0.is_empty() && self.0.values().all(|(ready, _)| *ready == 0)
    }

    /// Returns the time between two taints in a zone, or `None` if no node may be tainted. A zone
    /// that is down entirely while another is up is evacuated at the normal rate.
    pub(super) fn interval(&self, zone: &Zone) -> Option<Duration> {
        let (ready, unready) = self.0.get(zone).copied().unwrap_or_default();
        let size = ready + unready;
        let partial = ready > 0
            && unready >= MIN_DISRUPTED_NODES
            && unready * 100 >= size * MIN_DISRUPTED_PERCENT;
        if partial {
            (size > MAX_SMALL_ZONE_NODES).then_some(DISRUPTED_TAINT_INTERVAL)
        } else {
            (!self.is_all_down()).then_some(TAINT_INTERVAL)
        }
    }
}

/// The state that limits the rate of tainting in one zone.
#[derive(Debug, Default)]
pub(super) struct ZoneRateLimiter {
    /// The last time at which a node was tainted.
    pub(super) tainted: Option<MonotonicTime>,
    /// The last time at which no node could be tainted.
    pub(super) halted: Option<MonotonicTime>,
    /// Whether the current halt has been logged.
    pub(super) warned: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone_counts(zones: &[(&str, usize, usize)]) -> ZoneCounts {
        let mut zone_counts = ZoneCounts::default();
        for (zone, ready, unready) in zones {
            let mut node = Node::default();
            let label = "topology.kubernetes.io/zone".to_owned();
            node.labels_mut().insert(label, (*zone).to_owned());
            (0..ready + unready).for_each(|n| zone_counts.count(&node, n < *ready));
        }
        zone_counts
    }

    #[test]
    fn taint_interval_follows_the_share_of_unready_nodes_in_the_zone() {
        for (zones, seconds) in [
            (&[("a", 1, 2)][..], Some(10)),
            (&[("a", 3, 3)], Some(10)),
            (&[("a", 2, 3)], None),
            (&[("a", 9, 11)], None),
            (&[("a", 10, 40)], None),
            (&[("a", 10, 41)], Some(100)),
            (&[("a", 0, 1)], None),
            (&[("a", 0, 60), ("b", 0, 1)], None),
            (&[("a", 0, 5), ("b", 1, 0)], Some(10)),
            (&[("a", 1, 3), ("b", 20, 0)], None),
        ] {
            let interval = zone_counts(zones).interval(&(String::new(), "a".into()));
            assert_eq!(interval.map(|i| i.as_secs()), seconds, "{zones:?}");
        }
    }

    #[test]
    fn excluded_node_does_not_hide_that_all_others_are_down() {
        let mut zone_counts = zone_counts(&[("a", 0, 2)]);
        let mut master = Node::default();
        master
            .labels_mut()
            .insert(EXCLUDE_LABEL.into(), String::new());
        zone_counts.count(&master, true);
        assert!(zone_counts.is_all_down());
    }
}
