//! The course of a work under its [`Policy`].
//!
//! - A restart is a new run that is scheduled anew, and a changed spec resets the count. Source:
//!   SwarmKit's `manager/orchestrator/restart/restart.go`.
//! - A restart that the fleet itself causes does not count. Source: Nomad's
//!   `client/allocrunner/taskrunner/restarts/restarts.go`.
//! - A deadline counts from the first start, and expiry from the end. Source: Kubernetes'
//!   `pkg/kubelet/active_deadline.go` and `pkg/controller/ttlafterfinished`.
//! - The loss delay and the run limit do the job of `LostAfter` and `Replace` in Nomad's
//!   `DisconnectStrategy`.

use super::{Entry, Fate, Place, Run, Stamp, Status, Stray};
use crate::fleet::{
    policy::{Policy, Restart, Time},
    spec,
    unknown::Unknown,
    work::{Exit, Spec, bounded_message, is_default},
};
use luthier_env::{Backoff, WallTime};
use luthier_membership::AgreedTime;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::Duration;

/// The distance of the servers' clocks up to which a final step is dated. It is late by that much.
const MAX_CLOCK_SPREAD: Duration = Duration::from_secs(3600);

const RESTART_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// The length of a run after which the next restart has the first delay again.
const STABLE_RUN: Duration = Duration::from_secs(600);

/// A policy with its counts and times. Only work that has had a policy has one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Course {
    pub(super) policy: Policy,
    /// The runs that have begun. Their numbers may have gaps.
    runs: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) restarts: u32,
    #[serde(skip_serializing_if = "is_default")]
    doublings: u32,
    #[serde(skip_serializing_if = "is_default")]
    failed_starts: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) last_exit: Option<Box<Exit>>,
    #[serde(skip_serializing_if = "is_default")]
    stable_at: Option<Time>,
    #[serde(skip_serializing_if = "is_default")]
    restart_at: Option<Time>,
    #[serde(skip_serializing_if = "is_default")]
    end_at: Option<Time>,
    /// Whether a server has seen `end_at` pass. Its change makes the agent report.
    #[serde(skip_serializing_if = "is_default")]
    is_overdue: bool,
    #[serde(skip_serializing_if = "is_default")]
    delete_at: Option<Time>,
    #[serde(skip_serializing_if = "is_default")]
    silence: Silence,
    #[serde(flatten)]
    unknown: Unknown,
}

/// The wait for the silent agent of the latest run.
#[derive(Copy, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Silence {
    #[default]
    Unnoticed,
    Until(Time),
    Over,
}

/// A change that the policy makes without a report.
#[derive(Copy, Clone, PartialEq)]
enum Step {
    StartDeadline(Duration),
    MarkOverdue,
    EndAtDeadline(Duration),
    EndAtRunLimit,
    Restart,
    AwaitAgent(Duration),
    GiveUpAgent,
    StartExpiry(Duration),
    Expire,
}

impl<W: Spec> Entry<W> {
    /// Returns the time until a tick changes the work, if it ever does.
    pub(in crate::fleet) fn due_in(&self, time: impl Into<AgreedTime>) -> Option<Duration> {
        if self.has_lost_policy() {
            return Some(Duration::ZERO);
        }
        self.status.next_step(time.into()).map(|(wait, _)| wait)
    }

    /// Returns `true` whenever [`due_in`](Self::due_in) has a time. It calls none of the user's code.
    pub(in crate::fleet) fn may_be_timed(&self) -> bool {
        self.needs.is_none() || self.status.next_step(WallTime::default().into()).is_some()
    }

    /// Takes the steps of the policy that are due.
    pub(super) fn advance(&mut self, time: AgreedTime) {
        if self.has_lost_policy() {
            self.complete_policy();
        }
        while let Some((Duration::ZERO, step)) = self.status.next_step(time) {
            self.status.take_step(step, time.latest);
        }
    }

    /// Adds the settings that the server which stored the work did not know.
    pub(super) fn complete_policy(&mut self) {
        self.status.add_settings(self.own_policy());
    }

    /// Returns the settings of this version of the type that existing work can take over.
    pub(super) fn own_policy(&self) -> Policy {
        let policy = spec::read(&self.spec, |spec: W| spec.policy());
        policy.unwrap_or_default().without_fixed_settings()
    }
}

impl Status {
    /// Returns the last exit after which the work was queued again.
    pub(super) fn last_exit(&self) -> Option<&Exit> {
        let restarted = self.course.as_ref().and_then(|it| it.last_exit.as_deref());
        let exits = restarted.into_iter().chain(self.excused_exit.as_deref());
        exits.max_by_key(|exit| exit.run)
    }

    pub(super) fn is_at_run_limit(&self) -> bool {
        self.course.as_deref().is_some_and(Course::is_at_run_limit)
    }

    pub(in crate::fleet) fn is_in_restart_delay(&self) -> bool {
        let course = self.course.as_ref();
        course.is_some_and(|it| it.restart_at.is_some())
    }

    /// Adds the settings of `policy` that the stored one lacks.
    pub(super) fn add_settings(&mut self, mut policy: Policy) {
        if let Some(course) = &self.course {
            policy.merge(&Policy::new(), &course.policy);
        }
        self.set_policy(policy);
    }

    /// Returns whether the deadline has passed for work that has not ended.
    pub(in crate::fleet) fn is_overdue(&self, now: WallTime) -> bool {
        self.time_left(now) == Some(Duration::ZERO) && !self.has_exited()
    }

    pub(in crate::fleet) fn is_marked_overdue(&self) -> bool {
        self.course.as_ref().is_some_and(|it| it.is_overdue)
    }

    pub(super) fn is_overdue_with_loss_delay(&self) -> bool {
        let course = self.course.as_ref();
        course.is_some_and(|it| it.is_overdue && it.policy.loss_delay.is_some())
    }

    /// Forbids further runs, and frees the room of one that has not begun.
    pub(super) fn mark_overdue(&mut self) {
        if let Some(course) = &mut self.course {
            course.is_overdue = true;
        }
        if self.is_pending() {
            self.place = self.vacate();
        }
    }

    /// Describes what the policy has decided since `before`, for the log.
    pub(super) fn policy_decision(&self, before: &Self) -> Option<String> {
        let course = self.course.as_ref()?;
        let silence = before.course.as_ref().map(|course| course.silence);
        if self.is_deleting && !before.is_deleting {
            Some("the finished work has expired".to_owned())
        } else if self.has_exited() && !before.has_exited() && !self.message.is_empty() {
            Some(format!("the work has ended: {}", self.message))
        } else if self.last_exit() != before.last_exit() {
            Some(self.message.clone())
        } else if Some(course.silence) == silence {
            None
        } else {
            match course.silence {
                Silence::Unnoticed => None,
                Silence::Until(_) => Some("the work waits for its silent agent".to_owned()),
                Silence::Over => Some("the work waits no longer for its silent agent".to_owned()),
            }
        }
    }

    pub(super) fn set_policy(&mut self, policy: Policy) {
        if self.course.is_none() && is_default(&policy) {
            return;
        }
        let runs = self.run_count();
        let new = || {
            Box::new(Course {
                runs,
                ..Course::default()
            })
        };
        let course = self.course.get_or_insert_with(new);
        if policy.deadline != course.policy.deadline {
            course.end_at = None;
        }
        if policy.loss_delay != course.policy.loss_delay {
            course.silence = Silence::Unnoticed;
        }
        course.policy = policy;
    }

    pub(super) fn time_left(&self, now: WallTime) -> Option<Duration> {
        self.course.as_ref()?.time_left(now)
    }

    /// Returns whether the policy forbids the next run, for now or for good.
    pub(super) fn is_held_by_policy(&self) -> bool {
        let course = self.course.as_ref().filter(|_| self.is_pending());
        course.is_some_and(|it| {
            it.is_overdue || it.restart_at.is_some() || it.is_at_run_limit() || self.awaits_agent()
        })
    }

    /// Counts a failure of a starting run, whose cause is the message.
    pub(super) fn limit_starts(&mut self, reported: Stamp) {
        let Place::Occupied(_, Run::Starting(_), stamp) = &mut self.place else {
            return;
        };
        let Some(course) = &mut self.course else {
            return;
        };
        let Some(limit) = course.policy.start_limit else {
            return;
        };
        *stamp = reported;
        course.failed_starts += 1;
        if course.failed_starts >= limit {
            let why = format!(
                "the limit of {limit} failed starts is reached: {}",
                self.message
            );
            self.end(Policy::LIMIT_EXIT_CODE, &why);
        }
    }

    /// Accounts for what a report has changed since `before`.
    pub(super) fn follow_policy(&mut self, before: &Self, now: WallTime) {
        let Some(course) = &mut self.course else {
            return;
        };
        if self.runs != before.runs {
            course.runs = before
                .course
                .as_ref()
                .map_or(before.run_count(), |it| it.runs)
                + 1;
            course.stable_at = (course.doublings > 0).then(|| Time::after(now, STABLE_RUN));
        }
        match self.place {
            Place::Queued | Place::Reserved(_) => {}
            Place::Occupied(_, Run::Starting(_), _) => course.silence = Silence::Unnoticed,
            Place::Occupied(..) | Place::Ended { .. } => {
                course.silence = Silence::Unnoticed;
                course.failed_starts = 0;
            }
        }
    }

    /// Turns an exit that is not yet stored into the wait for a restart, if the policy allows one.
    pub(super) fn restart(&mut self, code: i32, now: WallTime, passed: WallTime) {
        let agent = self.agent().unwrap_or_default().to_owned();
        let Some(course) = &mut self.course else {
            return;
        };
        match (course.policy.restart.unwrap_or_default(), code) {
            (Restart::Never, _) | (Restart::OnFailure, 0) => return,
            _ => {}
        }
        let with_cause = |text: String| match self.message.as_str() {
            "" => text,
            cause => bounded_message(&format!("{text}: {cause}")),
        };
        if let Some(obstacle) = course.obstacle_to_restart(passed) {
            self.message = with_cause(format!("not restarted, because {obstacle}"));
            return;
        }

        let delay = course.plan_restart(now);
        let message = with_cause(format!("restarting in {delay:?} after exit code {code}"));
        course.last_exit = Some(Box::new(Exit {
            code,
            message: self.message.clone(),
            agent,
            run: self.runs,
        }));
        self.requeue();
        self.message = message;
    }

    /// Returns whether the latest run is with a silent agent, within the loss delay. After the
    /// deadline, any agent that has not reported the run's end counts as silent.
    pub(super) fn awaits_agent(&self) -> bool {
        let is_patient =
            |it: &Course| it.policy.loss_delay.is_some() && it.silence != Silence::Over;
        let is_awaited = |stray: &Stray| match stray.fate {
            Fate::Silent(_) => true,
            Fate::CannotStart | Fate::Drained => self.is_marked_overdue(),
            Fate::Condemned => false,
        };
        self.course.as_deref().is_some_and(is_patient)
            && self.latest_stray().is_some_and(is_awaited)
    }

    /// Returns whether the latest run may have an exit of its own that is not reported yet.
    fn may_have_exited(&self) -> bool {
        let is_awaited = |it: &Course| it.silence != Silence::Over;
        let is_revocable = self
            .latest_stray()
            .is_some_and(|it| it.fate != Fate::Condemned);
        !self.is_pending() || (is_revocable && self.course.as_deref().is_some_and(is_awaited))
    }

    /// Returns the next step, after the time until it is due.
    ///
    /// A step that cannot be undone is due once its time has passed on every clock. That time is
    /// set by the latest clock, because one that is behind would make it pass early.
    fn next_step(&self, time: AgreedTime) -> Option<(Duration, Step)> {
        let AgreedTime { now, passed, .. } = time;
        let spread = Duration::from_nanos(time.latest.0.saturating_sub(passed.0));
        let dating = |step| (spread <= MAX_CLOCK_SPREAD).then_some((Duration::ZERO, step));
        let course = self.course.as_ref().filter(|_| !self.is_deleting)?;
        let policy = &course.policy;
        if self.has_exited() {
            return match course.delete_at {
                Some(at) => Some((at.left(passed), Step::Expire)),
                None => dating(Step::StartExpiry(policy.expiry?)),
            };
        }

        let deadline = policy.deadline.filter(|_| course.runs > 0);
        let deadline = deadline.and_then(|deadline| match course.end_at {
            None => dating(Step::StartDeadline(deadline.after)),
            Some(at) if !course.is_overdue => Some((at.left(passed), Step::MarkOverdue)),
            Some(_) if self.may_have_exited() => None,
            Some(_) => Some((Duration::ZERO, Step::EndAtDeadline(deadline.after))),
        });
        let restart = course.restart_at.map(|at| (at.left(now), Step::Restart));
        let loss = policy.loss_delay.filter(|_| self.awaits_agent());
        let loss = loss.and_then(|delay| match course.silence {
            Silence::Until(at) => Some((at.left(passed), Step::GiveUpAgent)),
            _ => dating(Step::AwaitAgent(delay)),
        });

        let may_return = course.silence != Silence::Over && self.latest_stray().is_some();
        let is_spent = self.is_pending() && course.is_at_run_limit() && !may_return;
        let limit = is_spent.then_some((Duration::ZERO, Step::EndAtRunLimit));

        let steps = [deadline, limit, restart, loss].into_iter().flatten();
        steps.min_by_key(|(wait, _)| *wait)
    }

    fn take_step(&mut self, step: Step, now: WallTime) {
        let Some(course) = &mut self.course else {
            return;
        };
        match step {
            Step::StartDeadline(wait) => course.end_at = Some(Time::after(now, wait)),
            Step::MarkOverdue => self.mark_overdue(),
            Step::EndAtDeadline(after) => {
                let why = format!("the deadline of {after:?} has passed");
                self.end(Policy::DEADLINE_EXIT_CODE, &why);
            }
            Step::EndAtRunLimit => {
                let why = "the run was lost or had to stop, and the run limit allows no other";
                self.end(Policy::LIMIT_EXIT_CODE, why);
            }
            Step::Restart => course.restart_at = None,
            Step::AwaitAgent(wait) => course.silence = Silence::Until(Time::after(now, wait)),
            Step::GiveUpAgent => course.silence = Silence::Over,
            Step::StartExpiry(wait) => course.delete_at = Some(Time::after(now, wait)),
            Step::Expire => self.delete(),
        }
    }

    /// Ends the work for good. A run that may be alive takes its room until it has stopped.
    pub(super) fn end(&mut self, code: i32, why: &str) {
        self.requeue();
        self.place = Place::Ended {
            code,
            agent: self.latest_stray().map(|stray| stray.agent.clone()),
            detail: Value::Null,
            stamp: Stamp::default(),
        };
        self.message = bounded_message(why);
    }
}

impl Course {
    pub(super) fn renew_deadline(&mut self) {
        if self.policy.deadline.is_some_and(|it| it.is_renewable) {
            self.end_at = None;
        }
    }

    /// Forgets the failures of an earlier spec.
    pub(super) fn forget_failures(&mut self) {
        self.restarts = 0;
        self.doublings = 0;
        self.failed_starts = 0;
        self.restart_at = None;
    }

    fn is_at_run_limit(&self) -> bool {
        let limit = self.policy.run_limit;
        limit.is_some_and(|limit| self.runs >= limit.into())
    }

    fn time_left(&self, now: WallTime) -> Option<Duration> {
        // The server that has marked it may have a faster clock.
        if self.is_overdue {
            return Some(Duration::ZERO);
        }
        Some(self.end_at?.left(now))
    }

    fn obstacle_to_restart(&self, now: WallTime) -> Option<&'static str> {
        if self.time_left(now) == Some(Duration::ZERO) {
            Some("the deadline has passed")
        } else if self
            .policy
            .restart_limit
            .is_some_and(|limit| self.restarts >= limit)
        {
            Some("the restart limit is reached")
        } else {
            self.is_at_run_limit().then_some("the run limit is reached")
        }
    }

    /// Counts a restart, and returns its delay.
    fn plan_restart(&mut self, now: WallTime) -> Duration {
        if self
            .stable_at
            .take()
            .is_some_and(|at| at.left(now).is_zero())
        {
            self.doublings = 0;
        }
        let (first, max) = self.policy.restart_delay.unwrap_or(RESTART_DELAY);
        let delay = Backoff::new(first, max).nth(self.doublings);

        self.doublings = self.doublings.saturating_add(1);
        self.restarts = self.restarts.saturating_add(1);
        self.restart_at = Some(Time::after(now, delay));
        delay
    }
}
