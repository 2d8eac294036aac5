//! Values that are an absolute number or a percentage: `3`, `"25%"`.
//!
//! Source: `k8s.io/apimachinery/pkg/util/intstr/intstr.go`.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// The direction in which a scaled percentage is rounded.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Round {
    Up,
    Down,
}

/// Resolves `part` against the total `whole`. Returns `None` for a string that is not a percentage.
pub(crate) fn scaled_value(part: &IntOrString, whole: i32, round: Round) -> Option<i32> {
    match part {
        IntOrString::Int(n) => Some(*n),
        IntOrString::String(s) => {
            let percent: i64 = s.strip_suffix('%')?.parse().ok()?;
            let hundredths = i128::from(percent) * i128::from(whole);
            let n = match round {
                Round::Up => (hundredths + 99).div_euclid(100),
                Round::Down => hundredths.div_euclid(100),
            };
            i32::try_from(n.min(i32::MAX.into())).ok()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_rounded_in_the_given_direction() {
        let quarter = IntOrString::String("25%".into());
        assert_eq!(scaled_value(&quarter, 10, Round::Up), Some(3));
        assert_eq!(scaled_value(&quarter, 10, Round::Down), Some(2));
        assert_eq!(scaled_value(&quarter, 0, Round::Up), Some(0));
        let huge = IntOrString::String(format!("{}%", i64::MAX));
        assert_eq!(scaled_value(&huge, 10, Round::Up), Some(i32::MAX));
        assert_eq!(scaled_value(&IntOrString::Int(4), 10, Round::Up), Some(4));
        assert_eq!(
            scaled_value(&IntOrString::String("4".into()), 10, Round::Up),
            None
        );
    }
}
