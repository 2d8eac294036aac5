//! The fence and the lease of a run.
//!
//! A fence is a sequencer of Chubby, and the wait beyond the end of a lease is its lock-delay
//! (Burrows 2006, section 2.4). Nomad's `stop_on_client_after` also stops a run whose agent is cut
//! off and delays its replacement, but needs that agent to be alive.

use super::{Fate, Place, Stamp, Status};
use crate::fleet::protocol::Terms;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The terms on which a run began. A server of an earlier release keeps those of an older run.
#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Begun {
    run: u64,
    fence: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<Duration>,
}

/// A run with a lease that may be alive.
#[derive(Clone, PartialEq)]
pub(in crate::fleet) struct LeasedRun {
    pub(in crate::fleet) agent: String,
    pub(in crate::fleet) length: Duration,
    fence: u64,
    /// It changes with each verdict to start the run, since that grants the lease.
    stamp: Stamp,
}

impl Status {
    pub(super) fn fence(&self) -> u64 {
        self.latest_terms().map_or(0, |begun| begun.fence)
    }

    /// Returns the leased run that must end before another begins, unless a loss delay awaits it.
    /// Leased work is exclusive, so only its latest run can be alive.
    pub(in crate::fleet) fn leased_run(&self) -> Option<LeasedRun> {
        let begun = self.latest_terms().filter(|_| !self.awaits_agent())?;
        let length = begun.lease?;
        let (agent, stamp) = match &self.place {
            Place::Occupied(agent, _, stamp) => (agent, *stamp),
            _ => self.latest_stray().map(|it| (&it.agent, it.stamp))?,
        };
        Some(LeasedRun {
            agent: agent.clone(),
            length,
            fence: begun.fence,
            stamp,
        })
    }

    /// Gives the run that has just begun a fence of at least `fence`, and the policy's lease.
    pub(super) fn record_terms(&mut self, fence: u64) {
        let least = self.begun.map_or(0, |last| last.fence + 1);
        self.begun = Some(Begun {
            run: self.runs,
            fence: fence.max(least),
            lease: self.policy().and_then(|policy| policy.lease),
        });
    }

    /// Returns the terms of the latest run. The peers lack their addresses.
    pub(super) fn terms(&self) -> Terms {
        Terms {
            fence: self.fence(),
            place: self.home().map(|home| home.number),
            lease: self.latest_terms().and_then(|begun| begun.lease),
            peers: self.peers().to_vec(),
        }
    }

    /// Gives up a run whose agent has seen the end of its lease.
    pub(super) fn lapse(&mut self, agent: &str, run: u64) {
        if self.is_current(agent, run) && !self.is_pending() {
            self.requeue();
            self.message = format!("the lease of its run on {agent} has ended");
        }
        if let Some(stray) = self.stray_mut(agent, run) {
            stray.fate = Fate::Condemned;
        }
    }

    /// Counts the leased run as stopped. Its agent stops what is left of it before it begins any run.
    pub(super) fn end_lease(&mut self) {
        if let Some(LeasedRun { agent, .. }) = self.leased_run() {
            self.lapse(&agent, self.runs);
            self.strays.retain(|stray| stray.agent != agent);
        }
    }

    fn latest_terms(&self) -> Option<Begun> {
        self.begun.filter(|begun| begun.run == self.runs)
    }
}
