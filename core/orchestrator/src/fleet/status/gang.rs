//! The rules for the members of a gang.
//!
//! The transaction that binds them gives each a *seat*. A member that gives up its run breaks its
//! seat but keeps its room, until one more transaction disbands all. So the store never shows a part
//! of a gang as bound. As in Kueue's pod groups, members that have succeeded are not needed again.

use super::{Entry, Fate, Place, Status, reports::FAILURES_TO_MOVE};
use crate::{
    Record, Workload,
    fleet::{grant::scope_of, policy::Policy, run::GangMember, work::Spec},
    scheduling::GangDemand,
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Seat {
    /// A name that all members of one binding share.
    binding: String,
    peers: Vec<GangMember>,
    is_broken: bool,
}

/// The end of a binding, as all its members learn it.
pub(in crate::fleet) struct Breakup {
    /// The member whose seat has broken, or that has failed.
    cause: String,
    has_failed: bool,
    succeeded: Box<[GangMember]>,
}

/// Gives seats to the members that are about to be bound together. The oldest is the first.
pub(in crate::fleet) fn seat_all<W: Spec>(members: &mut [(Arc<Record<Entry<W>>>, Entry<W>)]) {
    let (first, _) = &members[0];
    let binding = format!("{}@{}", first.name(), first.revision().0);

    let mut peers = Vec::from_iter(members.iter().map(|(seen, entry)| GangMember {
        name: seen.name().to_owned(),
        agent: entry.host().unwrap_or_default().to_owned(),
        address: None,
    }));
    peers.extend_from_slice(&first.status.succeeded_peers);
    peers.sort_by(|a, b| a.name.cmp(&b.name));
    peers.dedup_by(|later, bound| later.name == bound.name);

    for (_, entry) in members {
        entry.status.succeeded_peers = Box::default();
        entry.status.seat = Some(Box::new(Seat {
            binding: binding.clone(),
            peers: peers.clone(),
            is_broken: false,
        }));
    }
}

impl Breakup {
    /// Returns it if it is due for `seated`, which are all that still have a seat of one binding.
    pub(in crate::fleet) fn of<W>(seated: &[Arc<Record<Entry<W>>>]) -> Option<Self> {
        let failed = seated.iter().find(|it| it.status.has_exited());
        let cause = failed.or_else(|| seated.iter().find(|it| it.status.breaks_gang()))?;

        let mut succeeded = cause.status.peers().to_vec();
        succeeded.retain(|peer| seated.iter().all(|it| it.name() != peer.name));
        Some(Self {
            cause: cause.name().to_owned(),
            has_failed: failed.is_some(),
            succeeded: succeeded.into(),
        })
    }
}

impl Status {
    pub(in crate::fleet) fn binding(&self) -> Option<&str> {
        self.seat.as_ref().map(|seat| seat.binding.as_str())
    }

    /// Returns the agent on which the work `name` has its seat.
    pub(in crate::fleet) fn seated_agent(&self, name: &str) -> Option<&str> {
        let own = self.peers().iter().find(|peer| peer.name == name)?;
        Some(&own.agent)
    }

    /// Returns whether its gang must be disbanded. A loss delay lets a silent agent mend the seat.
    pub(in crate::fleet) fn breaks_gang(&self) -> bool {
        self.has_broken_seat() && (self.is_deleting || !self.awaits_agent())
    }

    pub(in crate::fleet) fn has_broken_seat(&self) -> bool {
        self.seat.as_ref().is_some_and(|seat| seat.is_broken)
    }

    pub(super) fn set_seat_broken(&mut self, is_broken: bool) {
        if let Some(seat) = &mut self.seat {
            seat.is_broken = is_broken;
        }
    }

    pub(in crate::fleet) fn peers(&self) -> &[GangMember] {
        self.seat.as_ref().map_or(&[], |seat| &seat.peers)
    }

    /// Returns the gang with which the work `name` must be bound, if it has one.
    pub(in crate::fleet) fn gang_demand(&self, name: &str, priority: i32) -> Option<GangDemand> {
        let policy = self.policy()?;
        let gang = policy.gang.as_ref()?;
        let scope = scope_of(name).unwrap_or_default();
        let queue = policy.queue.as_deref().unwrap_or_default();
        let size = gang.size as usize;
        Some(GangDemand {
            key: format!("{scope}/{}/{size}/{queue}/{priority}", gang.name),
            size: size.saturating_sub(self.succeeded_peers.len()).max(1),
        })
    }

    /// Gives up the seat after a success, and breaks it after a failure or too many failed starts.
    pub(super) fn review_seat(&mut self) {
        if self.seat.is_none() {
            return;
        }
        match self.place {
            Place::Ended { code: 0, .. } => self.seat = None,
            Place::Ended { .. } => self.set_seat_broken(true),
            _ if self.failures() >= FAILURES_TO_MOVE && !self.is_at_run_limit() => {
                let cause = std::mem::take(&mut self.message);
                self.avoid_agent();
                self.move_to(Place::Queued, Fate::CannotStart);
                self.message = cause;
            }
            _ => {}
        }
    }

    pub(super) fn disband(&mut self, breakup: &Breakup) {
        let is_cause = self.has_broken_seat();
        self.seat = None;
        if self.has_exited() || self.is_deleting {
            return;
        }

        let member = &breakup.cause;
        if breakup.has_failed {
            let why = format!("the member {member} of its gang has failed");
            self.end(Policy::LIMIT_EXIT_CODE, &why);
        } else {
            let own = std::mem::take(&mut self.message);
            self.requeue();
            self.succeeded_peers.clone_from(&breakup.succeeded);
            self.message = if is_cause {
                own
            } else {
                format!("stopped together with the member {member} of its gang")
            };
        }
        self.condemn_strays();
    }
}
