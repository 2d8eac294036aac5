//! The revision at which a restored state continues.

use super::State;
use crate::Revision;
use luthier_env::Env;
use std::ops::Range;

/// The readings of a clock that has been set: from 2025 to 2112, in microseconds since 1970.
const PLAUSIBLE_MICROS: Range<u64> = 1_735_689_600_000_000..1 << 52;
/// The steps without such a clock. Thousands of them fit between 2^52 and 2^53.
const RANDOM_STEP_REVISIONS: Range<u64> = 1_000_000_000..1 << 40;

impl State {
    /// [Skips](Self::skip) to a revision that no other copy of this state has used, and that is
    /// after `seen`, the newest one that the caller knows of.
    ///
    /// That is the time in microseconds, which no store's writes overtake. If the clock is unset or
    /// behind, the step is random, so that an overlap is unlikely. Either way revisions stay below
    /// 2<sup>53</sup>, where JSON's numbers lose precision.
    pub fn skip_to_unused_revision(&mut self, env: &Env, seen: Revision) {
        let nanos = env.wall().0;
        let mut random = [0; 8];
        env.secret(&format!("unused revision {nanos}"), &mut random);

        let own = self.revision.0;
        let next = unused_revision(own.max(seen.0), nanos / 1000, u64::from_le_bytes(random));
        self.skip(next - own);
    }
}

fn unused_revision(newest: u64, now_micros: u64, random: u64) -> u64 {
    if PLAUSIBLE_MICROS.contains(&now_micros) && now_micros > newest {
        return now_micros;
    }
    let Range { start, end } = RANDOM_STEP_REVISIONS;
    newest.saturating_add(start + random % (end - start))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000_000;

    #[test]
    fn revision_follows_a_clock_that_is_set() {
        assert_eq!(unused_revision(7, NOW, 1), NOW);
        assert_eq!(unused_revision(NOW, NOW + 5000, 1), NOW + 5000);
    }

    #[test]
    fn wrong_clock_gives_a_random_step_below_2_to_the_53() {
        for (newest, clock) in [(7, 30_000_000), (NOW, NOW - 1), (7, u64::MAX / 1000)] {
            assert_eq!(unused_revision(newest, clock, 5), newest + 1_000_000_005);
            assert!(unused_revision(newest, clock, u64::MAX) < 1 << 53);
        }
    }
}
