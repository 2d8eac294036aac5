//! The facts about a workload on which the planner decides.

use super::Fault;
use crate::Record;
use luthier_sched::{PodInfo, Resources};
use std::sync::Arc;

pub(crate) struct Demand {
    /// Its description, or the reason why there is none.
    pub(crate) pod: Result<PodInfo, Fault>,
    /// The room that it takes if there is no description.
    pub(crate) last_requests: Option<Resources>,
    /// The description that it is to have instead, without leaving its host.
    pub(crate) resized: Option<Box<PodInfo>>,
    /// The hosts on which an earlier run still takes room.
    pub(crate) stopping_on: Vec<String>,
    /// Those of them that have failed to stop it, or keep that room.
    pub(crate) stuck_on: Vec<String>,
    /// Those of them on which the run has another description than `pod`.
    pub(crate) stopping_as: Vec<(String, PodInfo)>,
    /// The hosts that could not start it. It leaves such a host as soon as another has room.
    pub(crate) avoided: Vec<String>,
    /// The host on which its last run has failed. Any other with room is preferred.
    pub(crate) last_failed_on: Option<String>,
    /// Whether it must not get a host of an earlier release.
    pub(crate) needs_current_host: bool,
    pub(crate) gang: Option<GangDemand>,
    /// The queue that it names.
    pub(crate) queue: Option<String>,
    /// The queue that it is in otherwise, if that is declared.
    pub(crate) scope: Option<String>,
}

/// The workloads with which one must be bound.
#[cfg_attr(not(feature = "fleet"), allow(dead_code))]
pub(crate) struct GangDemand {
    /// It is the same for all of them.
    pub(crate) key: String,
    /// Their number, with this one.
    pub(crate) size: usize,
}

/// Returns the demand of the workload of a name, or `None` if it neither takes nor needs room.
pub(crate) type Supervisor<W> = fn(&W, &str) -> Option<Demand>;

/// Amends the new values of a gang's members, which have their hosts, before they are written.
pub(crate) type SeatGang<W> = fn(&mut [(Arc<Record<W>>, W)]);

impl Demand {
    pub(crate) fn new(pod: Result<PodInfo, Fault>) -> Self {
        Self {
            pod,
            last_requests: None,
            resized: None,
            stopping_on: vec![],
            stuck_on: vec![],
            stopping_as: vec![],
            avoided: vec![],
            last_failed_on: None,
            needs_current_host: false,
            gang: None,
            queue: None,
            scope: None,
        }
    }
}
