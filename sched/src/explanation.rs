use crate::{NodeId, PodInfo, Reason, Requirement, Resolution, Taint};
use std::{borrow::Cow, fmt, sync::Arc};

/// What speaks for and against each node.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Explanation {
    /// Set when the pod is refused whatever the nodes: by which plugin, and why.
    pub pod: Option<(&'static str, String)>,
    /// By node, lowest id first.
    pub nodes: Vec<(NodeId, Verdict)>,
}

impl Explanation {
    /// An explanation node by node.
    pub fn new(nodes: Vec<(NodeId, Verdict)>) -> Self {
        Self { pod: None, nodes }
    }
}

/// What speaks for or against one node.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Verdict {
    /// The pod fits; points by plugin, weighted.
    Fits(Vec<(&'static str, i64)>),
    /// The first plugin that refuses it, and all its reasons.
    Refused {
        /// The plugin's name.
        plugin: &'static str,
        /// At least one.
        reasons: Vec<Cow<'static, str>>,
        /// What a scheduler could do.
        cure: Resolution,
        /// What would get the pod past this plugin, as far as the plugin can tell. Where there are several, it takes them all.
        remedies: Vec<Remedy>,
    },
}

impl Verdict {
    /// Refused by `plugin` for this one reason.
    pub fn refused(plugin: &'static str, reason: &Reason) -> Self {
        Self::Refused {
            plugin,
            reasons: vec![reason.text.clone()],
            cure: reason.cure,
            remedies: vec![],
        }
    }
}

/// A change that would help, with its numbers.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Remedy {
    /// The pod asks for less of a resource, or more of it gets free. Thousandths of a core, bytes, or numbers of a device.
    Room {
        /// By its name in Kubernetes.
        resource: Arc<str>,
        /// What the pod asks for.
        asked: i64,
        /// What is left on the node.
        free: i64,
        /// What the node has for pods.
        capacity: i64,
    },
    /// The pod tolerates this taint, or it is taken away.
    Tolerate(Taint),
    /// The node takes new pods again.
    Uncordon,
    /// The node meets this requirement, or the pod no longer has it.
    Label(Requirement),
    /// These pods end. They are less important than the pod.
    End(Vec<Arc<PodInfo>>),
}

/// An amount as people write it.
fn amount(resource: &str, amount: i64) -> String {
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
                let of = |n: i64| amount(resource, n);
                let (missing, free, has) = (of(asked - free), of(*free), of(*capacity));
                write!(
                    f,
                    "{missing} more {resource} (asks for {}, {free} of {has} are free)",
                    of(*asked)
                )
            }
            Self::Tolerate(taint) => {
                let equals = if taint.value.is_empty() { "" } else { "=" };
                let (key, value, effect) = (&taint.key, &taint.value, taint.effect);
                write!(f, "a toleration of {key}{equals}{value}:{effect:?}")
            }
            Self::Uncordon => f.write_str("uncordon the node"),
            Self::Label(requirement) => {
                let values = requirement.values.join(", ");
                let (key, operator) = (&requirement.key, requirement.operator);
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
    fn amounts_read_as_people_write_them() {
        let room = |resource: &str, asked, free, capacity| {
            let resource = resource.into();
            let room = Remedy::Room {
                resource,
                asked,
                free,
                capacity,
            };
            room.to_string()
        };
        let text = "3500m more cpu (asks for 4, 500m of 2 are free)";
        assert_eq!(room("cpu", 4_000, 500, 2_000), text);
        let text = "1.5Gi more memory (asks for 2Gi, 512Mi of 1Gi are free)";
        assert_eq!(room("memory", 2 << 30, 1 << 29, 1 << 30), text);
    }
}
