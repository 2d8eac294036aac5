//! The rules for the members of a gang.
//!
//! The transaction that binds them gives each a *seat*. A member that gives up its run breaks its
//! seat but keeps its room, until one more transaction vacates all. So the store never shows a part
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
    state: SeatState,
}

#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
enum SeatState {
    Whole,
    Broken,
    /// It has no room, and waits for the next binding of this many members of the last.
    Vacant(usize),
}

/// The end of a binding, as all its members learn it. Each names the member that has caused it.
pub(in crate::fleet) enum Breakup {
    Failure(String),
    Deletion(String),
    /// It also has the number of members that must run again.
    Restart(String, usize),
}

/// Gives seats to the members that are about to be bound together.
pub(in crate::fleet) fn seat_all<W: Spec>(members: &mut [(Arc<Record<Entry<W>>>, Entry<W>)]) {
    let (first, _) = &members[0];
    let binding = format!("{}@{}", first.name(), first.revision().0);

    let mut peers = Vec::from_iter(members.iter().map(|(seen, entry)| GangMember {
        name: seen.name().to_owned(),
        agent: entry.host().unwrap_or_default().to_owned(),
        address: None,
    }));
    // Those that have succeeded keep their ranks.
    peers.extend_from_slice(first.status.peers());
    peers.sort_by(|a, b| a.name.cmp(&b.name));
    peers.dedup_by(|former, bound| former.name == bound.name);

    for (_, entry) in members {
        entry.status.seat = Some(Box::new(Seat {
            binding: binding.clone(),
            peers: peers.clone(),
            state: SeatState::Whole,
        }));
    }
}

impl Breakup {
    /// Returns it if it is due for `members`, which are all that still have a seat of one binding.
    pub(in crate::fleet) fn of<W>(members: &[Arc<Record<Entry<W>>>]) -> Option<Self> {
        let first = |is_cause: fn(&Status) -> bool| {
            let cause = members.iter().find(|it| is_cause(&it.status))?;
            Some(cause.name().to_owned())
        };
        let failure = first(Status::has_exited).map(Self::Failure);
        let deletion = || first(Status::is_deleting).map(Self::Deletion);
        let restart = || Some(Self::Restart(first(Status::breaks_gang)?, members.len()));
        failure.or_else(deletion).or_else(restart)
    }
}

impl Status {
    pub(in crate::fleet) fn binding(&self) -> Option<&str> {
        self.seat.as_ref().map(|seat| seat.binding.as_str())
    }

    /// Returns whether it has room as a member of its gang.
    pub(in crate::fleet) fn is_seated(&self) -> bool {
        matches!(
            self.seat_state(),
            Some(SeatState::Whole | SeatState::Broken)
        )
    }

    /// Returns the agent on which the work `name` has or had its seat.
    pub(in crate::fleet) fn seated_agent(&self, name: &str) -> Option<&str> {
        let own = self.peers().iter().find(|peer| peer.name == name)?;
        Some(&own.agent)
    }

    /// Returns whether it ends its binding. Within a loss delay, a silent agent may mend the seat.
    pub(in crate::fleet) fn breaks_gang(&self) -> bool {
        let has_left = self.seat.is_some() && (self.has_exited() || self.is_deleting);
        has_left || (self.has_broken_seat() && !self.awaits_agent())
    }

    pub(in crate::fleet) fn has_broken_seat(&self) -> bool {
        self.seat_state() == Some(SeatState::Broken)
    }

    pub(super) fn set_seat_broken(&mut self, is_broken: bool) {
        if self.is_seated()
            && let Some(seat) = &mut self.seat
        {
            seat.state = if is_broken {
                SeatState::Broken
            } else {
                SeatState::Whole
            };
        }
    }

    pub(in crate::fleet) fn peers(&self) -> &[GangMember] {
        self.seat.as_ref().map_or(&[], |seat| &seat.peers)
    }

    /// Returns the gang with which the work `name` must be bound, if it has one.
    pub(super) fn gang_demand(&self, name: &str, priority: i32) -> Option<GangDemand> {
        if let Some(SeatState::Vacant(size)) = self.seat_state() {
            let key = self.binding()?.to_owned();
            return Some(GangDemand { key, size });
        }
        let policy = self.policy()?;
        let gang = policy.gang.as_ref()?;
        let scope = scope_of(name).unwrap_or_default();
        let queue = policy.queue.as_deref().unwrap_or_default();
        let size = gang.size as usize;
        let key = format!("{scope}/{}/{size}/{queue}/{priority}", gang.name);
        Some(GangDemand { key, size })
    }

    /// Gives up the seat after a success, and breaks it if no run can start there.
    pub(super) fn review_seat(&mut self) {
        if self.seat_state() != Some(SeatState::Whole) {
            return;
        }
        if matches!(self.place, Place::Ended { code: 0, .. }) {
            self.seat = None;
        } else if self.should_try_another_agent() {
            let cause = std::mem::take(&mut self.message);
            self.avoid_agent();
            self.move_to(Place::Queued, Fate::CannotStart);
            self.message = cause;
        } else if self.stalled_agents().any(|agent| self.is_bound_to(agent)) {
            self.requeue();
        }
    }

    /// Returns the agents on which the stop of an earlier run has failed, or takes long.
    pub(super) fn stalled_agents(&self) -> impl Iterator<Item = &String> {
        let stalled = self
            .strays
            .iter()
            .filter(|it| it.failure.is_some() || it.is_slow);
        stalled.map(|it| &it.agent)
    }

    pub(super) fn disband(&mut self, breakup: &Breakup) {
        let own_cause = self.has_broken_seat().then(|| self.message.clone());
        let seat = self.seat.take();
        if self.has_exited() || self.is_deleting {
            return;
        }

        self.requeue();
        match breakup {
            Breakup::Failure(member) => {
                let why = format!("the member {member} of its gang has failed");
                self.end(Policy::LIMIT_EXIT_CODE, &why);
            }
            Breakup::Deletion(member) => {
                self.message = format!("the member {member} of its gang was deleted");
            }
            Breakup::Restart(member, size) => {
                let shared = || format!("stopped together with the member {member} of its gang");
                self.message = own_cause.unwrap_or_else(shared);
                let state = SeatState::Vacant(*size);
                self.seat = seat.map(|seat| Box::new(Seat { state, ..*seat }));
            }
        }
        self.condemn_strays();
    }

    /// A gang that returns to an agent which has failed it has found no other. The agent's backoff
    /// then paces the starts, until the failures clear that record.
    fn should_try_another_agent(&self) -> bool {
        let has_returned = self.failed_on.iter().any(|agent| self.is_bound_to(agent));
        self.failures() >= FAILURES_TO_MOVE && !has_returned && !self.is_at_run_limit()
    }

    fn seat_state(&self) -> Option<SeatState> {
        self.seat.as_ref().map(|seat| seat.state)
    }
}
