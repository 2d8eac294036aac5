//! Normalizes raw scores to the range `0..=100`.
//!
//! Source: `pkg/scheduler/framework/plugins/helper/normalize_score.go`.

use std::hint::cold_path;

/// Scales the scores so that the highest becomes 100.
pub(super) fn up_to_100(scores: &mut [i64]) {
    // Most pods score 0 on every node, and this pass is vectorised.
    if scores.iter().fold(0, |any, p| any | p) == 0 {
        return;
    }
    let (min, max) = min_max(scores.iter().copied());
    if max > 0 {
        rescale(scores, (min, max), |p| 100 * p / max);
    }
}

/// Scales and reverses the scores, so that 0 becomes 100 and the highest becomes 0.
pub(super) fn down_from_100(scores: &mut [i64]) {
    up_to_100(scores);
    scores.iter_mut().for_each(|p| *p = 100 - *p);
}

/// Returns the minimum and the maximum, or zeros if there are no scores.
pub(super) fn min_max(mut scores: impl Iterator<Item = i64>) -> (i64, i64) {
    let first = scores.next().unwrap_or(0);
    scores.fold((first, first), |(min, max), p| {
        if (min..=max).contains(&p) {
            return (min, max);
        }
        cold_path();
        (min.min(p), max.max(p))
    })
}

/// Replaces each score in `min..=max` by `scale(score)`, and every other score by 0.
///
/// `scale` usually divides and many nodes share a score, so a small range is computed once into a
/// lookup table.
pub(super) fn rescale(scores: &mut [i64], (min, max): (i64, i64), scale: impl Fn(i64) -> i64) {
    if max.abs_diff(min) < scores.len() as u64 / 2 {
        let table: Vec<_> = (min..=max).map(scale).collect();
        for p in scores {
            *p = table.get((*p - min) as usize).copied().unwrap_or(0);
        }
    } else {
        for p in scores {
            *p = if (min..=max).contains(p) {
                scale(*p)
            } else {
                0
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_table_and_direct_scaling_agree() {
        for times in [1, 50] {
            let mut scores = [3, 7, 2, 5].repeat(times);
            up_to_100(&mut scores);
            assert_eq!(scores, [42, 100, 28, 71].repeat(times));
        }
    }
}
