//! The settings by which a work is placed, restarted, ended and deleted.

use super::unknown::Unknown;
use luthier_env::WallTime;
use serde::{Deserialize, Serialize};
use std::{fmt, time::Duration};

/// An agent renews its leases every 2 s, and one renewal may be late.
const MIN_LEASE: Duration = Duration::from_secs(5);
const MAX_LEASE: Duration = Duration::from_secs(86_400);
/// With the statuses, which name the peers, a gang then fits a transaction of etcd's 1.5 MiB.
const MAX_GANG_SPEC_BYTES: usize = 512 << 10;

/// The rules by which the fleet places, restarts, ends and deletes a work. [`Spec::policy`](super::Spec::policy)
/// returns them.
///
/// By default a work runs until its first exit, on as many agents as that takes, and stays listed
/// until it is deleted. One exit does not count if the driver
/// [blames it on its machine](super::Driver::blames_machine).
///
/// ```
/// use luthier_orchestrator::fleet::{Policy, Restart};
/// use std::time::Duration;
///
/// // Up to four attempts within an hour. The result stays for a day.
/// let job = Policy::new()
///     .with_restart(Restart::OnFailure)
///     .with_restart_limit(3)
///     .with_deadline(Duration::from_secs(3_600))
///     .with_expiry(Duration::from_secs(86_400));
/// ```
///
/// # Guarantees
/// - [`State::Exited`](super::State::Exited) is final. A work that will be restarted is pending,
///   and has a [`last_exit`](super::Work::last_exit).
/// - The policy, its counts and its times are stored with the work, so they hold under any leader.
/// - Work with a policy is refused while a server of a release without policies is a member. Once
///   there is such work, no such server can join. None starts on the directory of a current one.
///   The same holds for a kept place, a lease, a gang or a queue, and a release without those.
/// - Those four are fixed when the work is created. An update that changes one is refused, unless
///   it only changes the length of the lease.
///
/// # Assumptions
/// Most servers' wall clocks are right. A time is off by as much as those differ, up to a minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct Policy {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) restart: Option<Restart>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) restart_limit: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) restart_delay: Option<(Duration, Duration)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) deadline: Option<Deadline>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expiry: Option<Duration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) start_limit: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) run_limit: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) loss_delay: Option<Duration>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_kept_place: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lease: Option<Duration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) gang: Option<Box<Gang>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) queue: Option<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

/// The exits after which a work gets another run.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Restart {
    /// None.
    #[default]
    Never,
    /// Those with a code other than 0.
    OnFailure,
    /// All.
    Always,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Deadline {
    pub(super) after: Duration,
    pub(super) is_renewable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Gang {
    pub(super) name: String,
    pub(super) size: u32,
}

impl Policy {
    /// The most members of a [gang](Self::with_gang).
    pub const MAX_GANG_SIZE: u32 = 64;
    /// The exit code of a work that was ended at its deadline, as with `timeout(1)`.
    pub const DEADLINE_EXIT_CODE: i32 = 124;
    /// The exit code of a work that was ended at its limit of starts or runs, or with its gang.
    pub const LIMIT_EXIT_CODE: i32 = 125;

    /// Returns the default policy.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the exits after which the work runs again, on any agent. It takes no room in between,
    /// unless it has a [kept place](Self::with_kept_place).
    pub fn with_restart(mut self, restart: Restart) -> Self {
        self.restart = Some(restart);
        self
    }

    /// Sets the number of restarts after which an exit is final. The default is no limit. Moves do
    /// not count, and an update that changes the spec resets the count.
    pub fn with_restart_limit(mut self, restarts: u32) -> Self {
        self.restart_limit = Some(restarts);
        self
    }

    /// Sets the wait before a restart, which doubles from `first` to `max`. It returns to `first`
    /// after a run of 10 minutes. The default is from 1 s to 5 minutes.
    pub fn with_restart_delay(mut self, first: Duration, max: Duration) -> Self {
        self.restart_delay = Some((first, max));
        self
    }

    /// Ends the work with [`DEADLINE_EXIT_CODE`](Self::DEADLINE_EXIT_CODE) this long after its
    /// first run began to start. Restarts and moves do not extend the time.
    ///
    /// After an [update](super::Client::update) that sets or changes the duration, it counts from
    /// that update. So it can be the time to live of a claim.
    ///
    /// An agent that reaches no server stops the run itself 2 to 6 s later, even after a restart. It
    /// goes by the last deadline that it has received.
    ///
    /// A run that has exited before it is stopped keeps its exit and its result, however late they are
    /// reported. So the work waits for a silent agent to return, and for a driver that cannot list to
    /// recover, until the agent is removed or the [loss delay](Self::with_loss_delay) has passed. No
    /// run begins after the deadline.
    ///
    /// # Caveats
    /// - An agent of a release without policies stops the run only when it reaches a server.
    /// - While the work waits for its driver to list, the run is not stopped, since that would
    ///   discard its exit. Set a loss delay to bound that time.
    pub fn with_deadline(mut self, after: Duration) -> Self {
        self.deadline = Some(Deadline {
            after,
            is_renewable: false,
        });
        self
    }

    /// Sets a [deadline](Self::with_deadline) that counts anew from every update, even from one
    /// that changes nothing.
    pub fn with_renewable_deadline(mut self, after: Duration) -> Self {
        self.deadline = Some(Deadline {
            after,
            is_renewable: true,
        });
        self
    }

    /// Deletes the work this long after its final exit. Leave clients time to read the result.
    pub fn with_expiry(mut self, after: Duration) -> Self {
        self.expiry = Some(after);
        self
    }

    /// Ends the work with [`LIMIT_EXIT_CODE`](Self::LIMIT_EXIT_CODE) once this many starts in a row
    /// have failed, on all agents together. 0 counts as 1. The default is no limit.
    pub fn with_start_limit(mut self, failures: u32) -> Self {
        self.start_limit = Some(failures.max(1));
        self
    }

    /// Sets the most runs that may begin, for any reason. With 1 the work never runs twice, and 0
    /// counts as 1. The default is no limit.
    ///
    /// If the last run is lost, drained, preempted or replaced for an update, the work ends with
    /// [`LIMIT_EXIT_CODE`](Self::LIMIT_EXIT_CODE). It waits for a silent agent to return or to be
    /// removed, or for the [loss delay](Self::with_loss_delay) if there is one.
    ///
    /// # Caveats
    /// A [restore](super::Server::restore) forgets the runs that began after its backup, so such
    /// work runs again even with a limit of 1.
    pub fn with_run_limit(mut self, runs: u32) -> Self {
        self.run_limit = Some(runs.max(1));
        self
    }

    /// Waits this long beyond the [agent timeout](super::ServerBuilder::with_agent_timeout) before
    /// the run of a silent agent is replaced. The work is pending meanwhile.
    pub fn with_loss_delay(mut self, delay: Duration) -> Self {
        self.loss_delay = Some(delay);
        self
    }

    /// Keeps the agent of the work's first run, and its room there, for all later runs. Use it for
    /// work with a local disk, which its driver finds by [`Run::place`](super::Run::place).
    ///
    /// # Guarantees
    /// - Only the work's deletion, [`relocate`](super::Client::relocate) or the agent's removal ends
    ///   the place. The work waits for an agent that is silent, draining or failing, is never
    ///   preempted, and keeps its room even after its final exit.
    /// - The driver is asked to [release](super::Driver::release) a place only after a deletion or
    ///   a relocation has been stored.
    /// - An update of its requests or constraints is [offered to the driver](super::Driver::update)
    ///   once it fits on that agent. Until then, runs keep the last spec that did.
    ///
    /// # Caveats
    /// A [restore](super::Server::restore) brings back the places of its backup, but no disk that
    /// was released since. Disks that the backup does not know stay until you delete them.
    pub fn with_kept_place(mut self) -> Self {
        self.has_kept_place = true;
        self
    }

    /// Makes the work [exclusive](super::Spec::is_exclusive), and ends each run once its agent has
    /// reached no majority of the servers for `length`, which is from 5 s to a day.
    ///
    /// Once that agent has been lost for twice the length, the run counts as stopped, and the next
    /// can begin. That also holds if the agent is removed. Unless an exit was recorded before the
    /// lease ended, the work runs again whatever its restart policy.
    /// A length below 15 s may not outlast the failure of one server.
    ///
    /// # Assumptions
    /// - A run ends within `length` of the end of its lease. The agent calls
    ///   [`stop`](super::Driver::stop) at that time. If runs outlive the agent's process, the driver
    ///   must make them watch [`Run::lease`](super::Run::lease) too.
    /// - No wall clock matters. A difference in the rates of the agent's and the leader's monotonic
    ///   clocks, or a pause that the machine's clock does not count, uses up that margin. Storage
    ///   that others share should therefore also check the [fence](super::Work::fence).
    ///
    /// # Caveats
    /// An outage of the servers that outlasts the lease ends every leased run.
    pub fn with_lease(mut self, length: Duration) -> Self {
        self.lease = Some(length);
        self
    }

    /// Makes the work one of `size` members that run together, and [know](super::Run::peers) each
    /// other. They must have the same gang name, size, queue, priority and [scope](super::Grant).
    ///
    /// # Guarantees
    /// - No member takes room until all exist and fit. One transaction then binds them.
    /// - When one member needs another run, for any reason, all stop and are scheduled anew. Members
    ///   that have ended with code 0 are left out of that.
    /// - When one ends with another code, the others end with
    ///   [`LIMIT_EXIT_CODE`](Self::LIMIT_EXIT_CODE). When one is deleted before it has ended, they
    ///   stop and wait until the gang has `size` unfinished members again.
    ///
    /// # Caveats
    /// - A gang preempts nothing, and cannot have kept places.
    /// - It has at most [`MAX_GANG_SIZE`](Self::MAX_GANG_SIZE) members, and a member's spec has at
    ///   most 512 KiB divided by `size`. Further works with the same gang name form the next gang.
    pub fn with_gang(mut self, name: impl Into<String>, size: u32) -> Self {
        let name = name.into();
        self.gang = Some(Box::new(Gang { name, size }));
        self
    }

    /// Puts the work into a queue that the servers [declare](super::ServerBuilder::with_queue).
    pub fn with_queue(mut self, name: impl Into<String>) -> Self {
        self.queue = Some(name.into());
        self
    }

    /// Returns whether it has a setting that only agents with `Driver::start_run` can follow.
    pub(super) fn needs_current_agent(&self) -> bool {
        self.has_kept_place || self.lease.is_some() || self.gang.is_some()
    }

    /// Returns whether it has one of the settings that are fixed at creation.
    pub(super) fn has_fixed_settings(&self) -> bool {
        self.needs_current_agent() || self.queue.is_some()
    }

    pub(super) fn without_fixed_settings(self) -> Self {
        Self {
            has_kept_place: false,
            lease: None,
            gang: None,
            queue: None,
            ..self
        }
    }

    /// Rejects settings that no work with a spec of this size can have.
    pub(super) fn check(&self, spec_bytes: usize) -> Result<(), PolicyError> {
        if let Some(length) = self.lease
            && !(MIN_LEASE..=MAX_LEASE).contains(&length)
        {
            return Err(PolicyError::LeaseLength(length));
        }
        let Some(gang) = &self.gang else {
            return Ok(());
        };
        if !luthier_apimachinery::name::is_label(&gang.name) {
            Err(PolicyError::GangName)
        } else if !(1..=Self::MAX_GANG_SIZE).contains(&gang.size) {
            Err(PolicyError::GangSize(gang.size))
        } else if spec_bytes * gang.size as usize > MAX_GANG_SPEC_BYTES {
            Err(PolicyError::GangBytes(gang.size, spec_bytes))
        } else if self.has_kept_place {
            Err(PolicyError::KeptGang)
        } else {
            Ok(())
        }
    }

    /// Rejects an update from this policy to `after` that changes a fixed setting.
    pub(super) fn check_change(&self, after: &Self) -> Result<(), PolicyError> {
        let changes = [
            ("kept place", self.has_kept_place != after.has_kept_place),
            ("lease", self.lease.is_some() != after.lease.is_some()),
            ("gang", self.gang != after.gang),
            ("queue", self.queue != after.queue),
        ];
        match changes.into_iter().find(|(_, has_changed)| *has_changed) {
            Some((setting, _)) => Err(PolicyError::Fixed(setting)),
            None => Ok(()),
        }
    }

    /// Takes over the settings that differ between two policies. They may come from a version of
    /// the spec's type that does not know the others.
    pub(super) fn merge(&mut self, before: &Self, after: &Self) {
        macro_rules! take_changed {
            ($($setting:ident),*) => {$(
                if before.$setting != after.$setting {
                    self.$setting.clone_from(&after.$setting);
                }
            )*};
        }
        take_changed!(restart, restart_limit, restart_delay, deadline);
        take_changed!(expiry, start_limit, run_limit, loss_delay);
        take_changed!(has_kept_place, lease, gang, queue);
        if after.unknown != Unknown::default() {
            self.unknown = after.unknown.clone();
        }
    }
}

/// The reason why a work cannot have a policy.
#[derive(Debug)]
pub(super) enum PolicyError {
    LeaseLength(Duration),
    GangName,
    GangSize(u32),
    /// The size of the gang, and the bytes of the spec.
    GangBytes(u32, usize),
    KeptGang,
    Fixed(&'static str),
}

impl fmt::Display for PolicyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LeaseLength(length) => {
                write!(f, "a lease lasts from 5 s to a day, not {length:?}")
            }
            Self::GangName => {
                f.write_str("a gang's name has 1 to 63 lowercase letters, digits and inner hyphens")
            }
            Self::GangSize(size) => {
                let limit = Policy::MAX_GANG_SIZE;
                write!(f, "a gang has 1 to {limit} members, not {size}")
            }
            Self::GangBytes(size, bytes) => write!(
                f,
                "the spec has {bytes} bytes of JSON, and the limit in a gang of {size} is {}",
                MAX_GANG_SPEC_BYTES / *size as usize
            ),
            Self::KeptGang => f.write_str(
                "a gang is scheduled anew as a whole, so its members cannot have kept places",
            ),
            Self::Fixed(setting) => write!(
                f,
                "a work's {setting} is fixed when it is created; create another work instead"
            ),
        }
    }
}

impl std::error::Error for PolicyError {}

/// A stored time, in nanoseconds since the Unix epoch.
#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Time(u64);

impl Time {
    pub(super) fn after(now: WallTime, wait: Duration) -> Self {
        Self(
            now.0
                .saturating_add(wait.as_nanos().try_into().unwrap_or(u64::MAX)),
        )
    }

    pub(super) fn left(self, now: WallTime) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(now.0))
    }
}
