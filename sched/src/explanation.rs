//! Per-node explanations of a scheduling decision.

use crate::{NodeId, PodInfo, Reason, Requirement, Resolution, Taint};
use std::{borrow::Cow, fmt, sync::Arc};

/// The filter and score results of every node for one pod.
///
/// ```
/// use luthier_sched::*;
///
/// let mut cluster = Snapshot::default();
/// cluster.set_node(NodeInfo::new("a").with_unschedulable(true));
/// let explanation = plugins::kubernetes().explain(&PodInfo::new("web").into(), &cluster);
/// let (_, verdict) = &explanation.nodes[0];
/// assert!(matches!(verdict, Verdict::Refused { plugin: "NodeUnschedulable", .. }));
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Explanation {
    /// The plugin and its message, if the pod was rejected before any node was filtered.
    pub pod: Option<(&'static str, String)>,
    /// The verdict of each node, in ascending order of ID.
    pub nodes: Vec<(NodeId, Verdict)>,
}

impl Explanation {
    /// Creates an explanation from per-node verdicts.
    pub fn new(nodes: Vec<(NodeId, Verdict)>) -> Self {
        Self { pod: None, nodes }
    }
}

/// The filter and score result of one node.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Verdict {
    /// The node is feasible. Holds the weighted score from each plugin.
    #[doc(alias = "Feasible")]
    Fits(Vec<(&'static str, i64)>),
    /// The node was rejected. Describes the first plugin that rejected it.
    #[doc(alias = "Rejected")]
    Refused {
        /// The plugin's name.
        plugin: &'static str,
        /// All of the plugin's reasons, at least one.
        reasons: Vec<Cow<'static, str>>,
        /// Whether preemption could resolve the rejection.
        #[doc(alias = "resolution")]
        cure: Resolution,
        /// The changes that would let the pod pass this plugin, as far as the plugin can determine.
        /// All of them are required.
        remedies: Vec<Remedy>,
    },
}

impl Verdict {
    /// Creates a rejection by `plugin` for a single reason.
    pub fn refused(plugin: &'static str, reason: &Reason) -> Self {
        Self::Refused {
            plugin,
            reasons: vec![reason.text.clone()],
            cure: reason.cure,
            remedies: vec![],
        }
    }
}

/// A change that would help a rejected pod fit on a node.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Remedy {
    /// Lower the pod's request for a resource, or free more of it. Amounts are in millicores, bytes
    /// or numbers of devices.
    #[doc(alias = "InsufficientResource")]
    Room {
        /// The Kubernetes name of the resource.
        resource: Arc<str>,
        /// The amount that the pod requests.
        #[doc(alias = "requested")]
        asked: i64,
        /// The amount that is free on the node.
        free: i64,
        /// The node's allocatable amount.
        #[doc(alias = "allocatable")]
        capacity: i64,
    },
    /// Add a toleration for this taint, or remove the taint.
    Tolerate(Taint),
    /// Uncordon the node.
    Uncordon,
    /// Label the node to meet this requirement, or remove the requirement from the pod.
    Label(Requirement),
    /// Preempt these lower-priority pods.
    #[doc(alias = "Preempt")]
    End(Vec<Arc<PodInfo>>),
}

/// Formats an amount as a Kubernetes quantity, such as `500m` or `1.5Gi`.
fn format_amount(resource: &str, amount: i64) -> String {
    let unit = |unit: i64, name: &str| {
        let tenths = (amount as f64 / unit as f64 * 10.0).round() / 10.0;
        format!("{tenths}{name}")
    };
    match resource {
        "cpu" if amount % 1_000 == 0 => (amount / 1_000).to_string(),
        "cpu" => format!("{amount}m"),
        "memory" | "ephemeral-storage" => match amount {
            n if n >= 1 << 30 => unit(1 << 30, "Gi"),
            n if n >= 1 << 20 => unit(1 << 20, "Mi"),
            n => n.to_string(),
        },
        _ => amount.to_string(),
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Room {
                resource,
                asked,
                free,
                capacity,
            } => {
                let quantity = |n: i64| format_amount(resource, n);
                let (missing, free, allocatable) =
                    (quantity(asked - free), quantity(*free), quantity(*capacity));
                write!(
                    f,
                    "{missing} more {resource} (asks for {}, {free} of {allocatable} are free)",
                    quantity(*asked)
                )
            }
            Self::Tolerate(taint) => {
                let equals = if taint.value.is_empty() { "" } else { "=" };
                let key = &taint.key;
                let value = &taint.value;
                let effect = taint.effect;
                write!(f, "a toleration of {key}{equals}{value}:{effect:?}")
            }
            Self::Uncordon => f.write_str("uncordon the node"),
            Self::Label(requirement) => {
                let values = requirement.values.join(", ");
                let key = &requirement.key;
                let operator = requirement.operator;
                write!(f, "a node label for: {key} {operator:?} {values}")
            }
            Self::End(pods) => {
                let name = |p: &Arc<PodInfo>| format!("{}/{}", p.namespace, p.name);
                let names: Vec<_> = pods.iter().map(name).collect();
                write!(f, "the end of {}", names.join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_remedy_displays_amounts_as_quantities() {
        let remedy = |resource: &str, asked, free, capacity| {
            let resource = resource.into();
            let remedy = Remedy::Room {
                resource,
                asked,
                free,
                capacity,
            };
            remedy.to_string()
        };
        let text = "3500m more cpu (asks for 4, 500m of 2 are free)";
        assert_eq!(remedy("cpu", 4_000, 500, 2_000), text);
        let text = "1.5Gi more memory (asks for 2Gi, 512Mi of 1Gi are free)";
        assert_eq!(remedy("memory", 2 << 30, 1 << 29, 1 << 30), text);
    }
}
