//! The waits of a search in virtual time. For a program in real time, `Pace` shortens each one.

use crate::{crash_points::LONG_TAIL, secs};
use std::time::Duration;

/// The time for which a run that differs is continued. It allows for several retries of an
/// operator that waits five minutes after each error.
pub(super) const PATIENCE: Duration = LONG_TAIL.saturating_mul(2);
/// The first part of that time, after which most correct operators have caught up.
pub(super) const FIRST_RETRY: Duration = secs(300);
/// The time for which the deletion of an owner is put off, so that its children are complete.
pub(super) const DELETION_DELAY: Duration = PATIENCE;
/// The time in which a child must be repaired. It allows for an hourly resync.
pub(super) const REPAIR_TIME: Duration = secs(3660);
/// The longest period of an operator that polls.
pub(super) const READ_TIME: Duration = LONG_TAIL;

/// The pause after which an operator is taken to have finished with a change.
pub(super) const QUIET_TIME: Duration = secs(20);
/// An operator may never come to rest, as on a spec that it cannot satisfy.
pub(super) const MAX_BUSY_TIME: Duration = secs(120);
/// The time for a process to start, to take over a Lease and to reconcile.
pub(super) const RESTART_TIME: Duration = secs(120);
pub(super) const POLL_INTERVAL: Duration = secs(1);

/// These are well below the minute for which `settle` waits.
pub(super) const LAG_OF_ONE_EVENT: Duration = secs(10);
pub(super) const LAG_OF_ALL_EVENTS: Duration = secs(3);
pub(super) const WATCH_GAP: Duration = secs(20);
pub(super) const FOREIGN_CLEANUP_TIME: Duration = secs(10);
/// The gap in which a watch misses that an object is deleted and created again.
pub(super) const RECREATION_GAP: Duration = secs(5);
/// The time by which a wait for a deleted owner may outlast that of the undisturbed run.
pub(super) const WAIT_MARGIN: Duration = secs(10);
