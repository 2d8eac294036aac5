//! The stages through which a worker takes its pod.
//!
//! ```text
//! New -> Placing -> Admitted -> Stopping -> Released -> TornDown -> Reclaimed -> Settled -> Removed
//!           `-----> Rejected ------^  `---> Stopped -------^  `---------------------^
//! ```

use super::record::{Life, Termination};
use k8s_openapi::api::core::v1::Node;
use luthier_env::MonotonicTime;
use std::sync::Arc;

/// The progress of this agent with a pod.
///
/// A restarted agent begins at `New`, and catches up with the recorded [`Life`] by idempotent steps.
#[derive(Clone, Debug, Default)]
pub(crate) enum Stage {
    #[default]
    New,
    /// The spec is acceptable. Holds the Node once it was read to confirm a rejection.
    Placing(Option<Arc<Node>>),
    /// The pod fails at this time.
    Rejected(Box<Termination>, MonotonicTime),
    Admitted,
    Stopping,
    /// The network and the mounts are released, but no sync has seen the pod's end yet.
    Released,
    /// The pod has ended, but this agent has yet to release its network and mounts.
    Stopped,
    /// The pod has ended, and its network and mounts are released.
    TornDown,
    /// The volumes and containers of an evicted pod are removed.
    Reclaimed,
    /// The final status is written, and the storage of an evicted pod is freed.
    Settled,
    /// All of the pod's files are removed.
    Removed,
}

impl Stage {
    /// Returns whether the pod has not begun to end.
    pub(crate) fn is_live(&self) -> bool {
        matches!(
            self,
            Self::New | Self::Placing(_) | Self::Rejected(..) | Self::Admitted
        )
    }

    /// Returns whether the pod has neither been rejected nor ended.
    pub(crate) fn is_active(&self) -> bool {
        !self.has_ended() && !matches!(self, Self::Rejected(..))
    }

    /// Returns whether the containers and the sandbox have stopped.
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self, Self::Stopped) || self.is_torn_down()
    }

    pub(crate) fn is_torn_down(&self) -> bool {
        matches!(self, Self::TornDown) || self.is_reclaimed()
    }

    pub(crate) fn is_reclaimed(&self) -> bool {
        matches!(self, Self::Reclaimed) || self.is_settled()
    }

    pub(crate) fn is_settled(&self) -> bool {
        matches!(self, Self::Settled | Self::Removed)
    }

    /// Follows the result of a step. A pod whose sandbox turns up again has not ended after all.
    pub(crate) fn follow(&mut self, life: &Life) {
        let is_released = matches!(self, Self::Released) || self.is_torn_down();
        *self = match life {
            Life::Active | Life::Restarting(_) => return,
            Life::Terminating(_) if is_released => Self::Released,
            Life::Terminating(_) => Self::Stopping,
            Life::Terminated(_) if self.is_torn_down() => return,
            Life::Terminated(_) if is_released => Self::TornDown,
            Life::Terminated(_) => Self::Stopped,
        };
    }

    /// Takes the result of an admission, unless the pod has begun to end meanwhile.
    pub(crate) fn decide(&mut self, result: Self) {
        if self.is_live() {
            *self = result;
        }
    }

    /// Takes the Node that was read to confirm a rejection.
    pub(crate) fn confirm_node(&mut self, node: Arc<Node>) {
        if let Self::Placing(confirmed) = self {
            *confirmed = Some(node);
        }
    }

    pub(crate) fn finish_teardown(&mut self) {
        match self {
            Self::Stopping => *self = Self::Released,
            Self::Stopped => *self = Self::TornDown,
            _ => {}
        }
    }

    pub(crate) fn finish_reclaim(&mut self) {
        if matches!(self, Self::TornDown) {
            *self = Self::Reclaimed;
        }
    }

    pub(crate) fn settle(&mut self) {
        if matches!(self, Self::TornDown | Self::Reclaimed) {
            *self = Self::Settled;
        }
    }
}
