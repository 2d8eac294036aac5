//! The settings of a queue.

use super::error::{Error, ErrorKind, Result};
use crate::scheduling::QueueRule;

/// The weight and the limits of a queue, for [`ServerBuilder::with_queue`](super::ServerBuilder::with_queue).
///
/// A queue's *share* is the largest fraction of any resource of the fleet that its work takes,
/// divided by its weight. Among waiting work of one priority, that of the queue with the lowest
/// share goes next. No work is preempted for a share.
///
/// ```
/// use luthier_orchestrator::fleet::WorkQueue;
///
/// let vision = WorkQueue::new().with_weight(3).with_limit("example.com/gpu", 64);
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct WorkQueue(pub(super) QueueRule);

impl WorkQueue {
    /// Returns a queue with the weight 1 and no limit.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets its weight, which must not be 0.
    pub fn with_weight(mut self, weight: u32) -> Self {
        self.0.weight = weight;
        self
    }

    /// Limits the sum of its work's requests for `cpu` in thousandths of a core, for `memory` or
    /// `storage` in bytes, or for an extended resource. `works` limits their number.
    ///
    /// A work counts once, from its binding until it has no room left on any agent. While one waits
    /// for the limit, the work behind it in the queue cannot take the amounts that it needs. Work
    /// that exceeds the limit alone waits with that reason, and holds up no other.
    pub fn with_limit(mut self, resource: &str, amount: i64) -> Self {
        self.0.limits.insert(resource.to_owned(), amount);
        self
    }

    pub(super) fn check(&self, name: &str) -> Result<()> {
        let negative = self.0.limits.iter().find(|(_, amount)| **amount < 0);
        let why = if !luthier_apimachinery::name::is_label(name) {
            "a name has 1 to 63 lowercase letters, digits and inner hyphens".to_owned()
        } else if self.0.weight == 0 {
            "its weight is 0; to hold its work back, give it a limit of 0 works".to_owned()
        } else if let Some((resource, _)) = negative {
            format!("its limit of {resource} is negative")
        } else {
            return Ok(());
        };
        let subject = format!("the queue {name:?}");
        Err(Error::new(ErrorKind::Invalid, "use", subject, why))
    }
}
