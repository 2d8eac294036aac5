//! The decision whether a server may act on its wall clock.
//!
//! A clock is right if most live servers are within a minute of it, and wrong if most agree on
//! another. Without such a majority, the time comes from the clock nearest to the one that the
//! steadiest server has been using. A time has then passed only once it has on every clock, and a
//! deadline is dated by the latest, as any may be behind.

use crate::MachineEvidence;
use luthier_env::WallTime;
use std::{ops::RangeInclusive, time::Duration};

/// The time that stands for a clock which has not been read, so that nothing has passed on it.
const UNREAD: WallTime = WallTime(0);

/// The time on which a server may act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AgreedTime {
    /// The time to record, and to use for what can be undone.
    pub now: WallTime,
    /// The time to use for what is final, such as a deletion. It is before `now` only while no
    /// majority of the clocks agrees.
    pub passed: WallTime,
    /// The latest time on any clock that has been read, or `now` if a majority agrees. While a
    /// clock is unread, it may be before `now`.
    pub latest: WallTime,
}

impl AgreedTime {
    /// Returns whether most clocks agree. Otherwise a deadline that is dated by `now` may pass early.
    pub fn has_majority(&self) -> bool {
        self.passed == self.latest
    }

    /// Returns the times from `passed` to `latest`, or `None` while a clock has not been read.
    pub fn range(&self) -> Option<RangeInclusive<WallTime>> {
        (self.passed != UNREAD).then_some(self.passed..=self.latest)
    }
}

impl From<WallTime> for AgreedTime {
    /// Returns a time on which all clocks agree.
    fn from(now: WallTime) -> Self {
        Self {
            now,
            passed: now,
            latest: now,
        }
    }
}

/// The present time of one server's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) wall: WallTime,
    /// The revision of the store since which the server has neither started nor had its clock set.
    pub(crate) steady_since: u64,
    /// The time that the server uses instead of `wall`, if the two differ.
    pub(crate) follows: Option<WallTime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Right,
    /// Most servers have this time instead.
    Wrong(WallTime),
    /// No time has a majority.
    Open(AgreedTime),
}

impl Verdict {
    /// Returns the time in use if the judged clock, which shows `own`, differs from it.
    pub(crate) fn followed_time(self, own: WallTime) -> Option<WallTime> {
        match self {
            Self::Right => None,
            Self::Wrong(right) => Some(right),
            Self::Open(time) => (!agree(own, time.now)).then_some(time.now),
        }
    }
}

/// Judges the `own` clock by those of the other live servers, which are `None` until they are read.
pub(crate) fn judge(own: Reading, others: &[Option<Reading>]) -> Verdict {
    let known = || others.iter().flatten().chain([&own]);
    let servers = others.len() + 1;
    let has_majority = |clock: &&Reading| {
        let near = known().filter(|it| agree(it.wall, clock.wall));
        2 * near.count() > servers
    };
    if has_majority(&&own) {
        return Verdict::Right;
    }
    if let Some(right) = known().find(has_majority) {
        return Verdict::Wrong(right.wall);
    }

    let steadiest = known().min_by_key(|it| it.steady_since).unwrap_or(&own);
    let in_use = steadiest.follows.unwrap_or(steadiest.wall);
    let nearest = known().min_by_key(|it| (distance(it.wall, in_use), it.steady_since));
    let now = match nearest {
        Some(clock) if others.iter().all(Option::is_some) || agree(clock.wall, in_use) => {
            clock.wall
        }
        // An unread clock may be nearer.
        _ => in_use,
    };

    let walls = others.iter().map(|it| it.map(|it| it.wall));
    Verdict::Open(AgreedTime {
        now,
        passed: walls.fold(own.wall, |earliest, it| earliest.min(it.unwrap_or(UNREAD))),
        latest: known().map(|it| it.wall).fold(own.wall, Ord::max),
    })
}

pub(crate) fn agree(a: WallTime, b: WallTime) -> bool {
    distance(a, b) < MachineEvidence::WRONG_CLOCK_OFFSET
}

pub(crate) fn distance(a: WallTime, b: WallTime) -> Duration {
    Duration::from_nanos(a.0.abs_diff(b.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> WallTime {
        WallTime(seconds * 1_000_000_000)
    }

    fn clock(seconds: u64, steady_since: u64) -> Reading {
        Reading {
            wall: at(seconds),
            steady_since,
            follows: None,
        }
    }

    fn open(now: u64, passed: u64, latest: u64) -> Verdict {
        Verdict::Open(AgreedTime {
            now: at(now),
            passed: at(passed),
            latest: at(latest),
        })
    }

    #[test]
    fn clock_is_judged_by_the_majority_and_else_by_steadiness() {
        let own = clock(1000, 5);
        let other = |seconds, steady_since| Some(clock(seconds, steady_since));
        let cases = [
            (vec![], Verdict::Right),
            (vec![other(1059, 1)], Verdict::Right),
            (vec![other(9000, 1), other(1000, 9)], Verdict::Right),
            (vec![None, other(1000, 9)], Verdict::Right),
            (vec![other(940, 8), other(940, 9)], Verdict::Wrong(at(940))),
            (vec![other(9000, 1)], open(9000, 1000, 9000)),
            (vec![other(100, 9)], open(1000, 100, 1000)),
            (vec![other(100, 9), other(500, 1)], open(500, 100, 1000)),
            (vec![None], open(1000, 0, 1000)),
        ];
        for (others, expected) in cases {
            assert_eq!(judge(own, &others), expected, "{others:?}");
        }
    }

    #[test]
    fn time_comes_from_the_clock_nearest_to_the_one_that_the_steadiest_follows() {
        let steadiest = Reading {
            follows: Some(at(1000)),
            ..clock(5000, 1)
        };
        let cases = [
            (1002, open(1002, 1002, 5000)),
            (70, open(70, 70, 5000)),
            (9500, open(5000, 5000, 9500)),
        ];
        for (seconds, expected) in cases {
            let restarted = clock(seconds, 9);
            assert_eq!(judge(restarted, &[Some(steadiest)]), expected);
            assert_eq!(judge(steadiest, &[Some(restarted)]), expected);
        }
        assert_eq!(judge(steadiest, &[None]), open(1000, 0, 5000));
    }
}
