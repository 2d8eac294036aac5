//! Brings raw points to the scale from 0 to 100.

use std::hint::cold_path;

/// Scales points so that the highest becomes 100.
pub(super) fn up_to_100(points: &mut [i64]) {
    // Most pods get no points anywhere, and this pass is vectorised
    if points.iter().fold(0, |any, p| any | p) == 0 {
        return;
    }
    let (least, most) = extremes(points.iter().copied());
    if most > 0 {
        rescale(points, (least, most), |p| 100 * p / most);
    }
}

/// Scales points so that none becomes 100 and the highest 0.
pub(super) fn down_from_100(points: &mut [i64]) {
    up_to_100(points);
    points.iter_mut().for_each(|p| *p = 100 - *p);
}

/// The lowest and the highest; zeros when there are no points.
pub(super) fn extremes(mut points: impl Iterator<Item = i64>) -> (i64, i64) {
    let first = points.next().unwrap_or(0);
    points.fold((first, first), |(least, most), p| {
        if (least..=most).contains(&p) {
            return (least, most);
        }
        cold_path();
        (least.min(p), most.max(p))
    })
}

/// Replaces each of `points` that lies from `least` to `most` by `scale` of it, and others by 0.
///
/// Scales divide, and many nodes have the same points: so each result is worked out once where there are few.
pub(super) fn rescale(points: &mut [i64], (least, most): (i64, i64), scale: impl Fn(i64) -> i64) {
    if most.abs_diff(least) < points.len() as u64 / 2 {
        let table: Vec<_> = (least..=most).map(scale).collect();
        for p in points {
            *p = table.get((*p - least) as usize).copied().unwrap_or(0);
        }
    } else {
        for p in points {
            *p = if (least..=most).contains(p) {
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
    fn many_points_are_scaled_like_few() {
        for times in [1, 50] {
            let mut points = [3, 7, 2, 5].repeat(times);
            up_to_100(&mut points);
            assert_eq!(points, [42, 100, 28, 71].repeat(times));
        }
    }
}
