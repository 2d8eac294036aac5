//! The decision whether a process removes a data directory's pod network.
//!
//! Even a listing of nftables needs the right to change the network, so a process without it has
//! only the directory's records to go by.

use super::DIRECTORY;
use crate::DataDir;
use luthier_env::{MissingRight, Right, Rights};

/// The leases, which a network creates before its bridge, and its removal deletes afterwards.
const LEASES: &str = "network/ipam";

/// The evidence of a pod network in a data directory.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Traces {
    None,
    /// A node has run, and may have rules although no file in the network's folder is its own.
    Node,
    /// The network's folder has settings, which outlast a removal.
    Settings,
    /// A start has created the network, and nothing has removed it since.
    Network,
}

impl Traces {
    pub(super) fn of(data: &DataDir) -> Self {
        if !data.join(DIRECTORY).is_dir() {
            Self::None
        } else if data.join(LEASES).exists() && !data.is_foreign(LEASES) {
            Self::Network
        } else if !data.is_foreign(DIRECTORY) {
            Self::Settings
        } else if data.join("agent/agent-id").exists() {
            Self::Node
        } else {
            Self::None
        }
    }
}

/// Returns whether to look for the network in the kernel and remove it, or the right that is
/// missing to remove a recorded one.
pub(super) fn is_due(traces: Traces, rights: Rights) -> Result<bool, MissingRight> {
    let may_remove = rights.has(Right::Network);
    let may_create = rights.require(Right::Network);
    match traces {
        Traces::None => Ok(false),
        Traces::Node => Ok(may_create.is_ok()),
        Traces::Settings => Ok(may_remove),
        Traces::Network if may_remove => Ok(true),
        Traces::Network => may_create.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_without_the_right_refuses_only_a_recorded_network() {
        for (is_root, missing) in [(true, "CAP_NET_ADMIN"), (false, "root")] {
            let rights = Rights::of(is_root, &[Right::Namespaces]);
            for traces in [Traces::None, Traces::Node, Traces::Settings] {
                assert_eq!(is_due(traces, rights), Ok(false), "{traces:?}");
            }

            let refusal = is_due(Traces::Network, rights).unwrap_err().to_string();
            assert!(refusal.starts_with(missing), "{refusal}");
        }
    }

    #[test]
    fn root_with_the_right_looks_for_a_network_at_any_trace() {
        let rights = Rights::of(true, &[Right::Network]);
        assert_eq!(is_due(Traces::None, rights), Ok(false));
        for traces in [Traces::Node, Traces::Settings, Traces::Network] {
            assert_eq!(is_due(traces, rights), Ok(true), "{traces:?}");
        }
    }

    #[test]
    fn user_with_the_capability_removes_a_recorded_network() {
        let rights = Rights::of(false, &[Right::Network]);
        assert_eq!(is_due(Traces::Network, rights), Ok(true));
        assert_eq!(is_due(Traces::Node, rights), Ok(false));
    }
}
